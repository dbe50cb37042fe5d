"""TLS settings for connections to the API server, using only the public ``ssl`` API.

kubectl and kube-proxy verify certificates with Go's crypto/x509. Python's defaults are stricter, so
we relax three checks to match Go:

- Key identifier and key usage extensions are optional. Python requires them
  (``VERIFY_X509_STRICT``), but the certificates of older EKS and MicroK8s clusters have none.
- An intermediate CA in the CA bundle is trusted even if its own issuer is unknown.
- An invalid certificate in the CA bundle is skipped, rather than invalidating the whole bundle.

OpenSSL still rejects a few unusual certificates that Go accepts, and ``describe_failure`` explains
the cause and the fix. Overriding its checks with ``ctypes`` would be too risky in a root daemon.

This module imports only the standard library, so that tests can run it on every installed Python.
"""

import contextlib
import re
import ssl
from pathlib import Path

#: Match Go's cipher suites and security level: RSA keys of 1,024 bits or more, no SHA-1 signatures.
_CIPHERS = "@SECLEVEL=1:ECDH+AESGCM:ECDH+CHACHA20:ECDH+AES:!aNULL"

_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")

_REISSUE = "issue a new certificate for the API server"
_PROVIDE_CA = (
    "provide the certificate of the CA that signed it (certificate-authority in the kubeconfig, or"
    " the service account's ca.crt)"
)
_USE_MATCHING_NAME = (
    "set --tls-server-name to a name in the certificate, or --api-server to an address in it"
)
_IF_KUBECTL_WORKS = "If kubectl accepts it,"
#: Suggested fixes, keyed by the ``X509_V_ERR_*`` codes in OpenSSL's x509_vfy.h.
_ADVICE = {
    2: _PROVIDE_CA,
    7: (
        f"{_PROVIDE_CA}. {_IF_KUBECTL_WORKS} two CAs have the same name:"
        f" remove the unused one, or {_REISSUE} with an authority key identifier"
    ),
    9: "fix this node's clock, or wait until the certificate is valid",
    10: "renew the API server's certificate, or fix this node's clock",
    18: (
        f"{_PROVIDE_CA}. {_IF_KUBECTL_WORKS} it has the same subject as its CA:"
        f" {_REISSUE} with a different subject"
    ),
    19: _PROVIDE_CA,
    20: (
        f"{_PROVIDE_CA}. {_IF_KUBECTL_WORKS} the CA was renewed with a different key"
        f" identifier or serial number: {_REISSUE}"
    ),
    21: _PROVIDE_CA,
    26: (
        f"{_REISSUE} with the extended key usage serverAuth (the usage 'any' is not enough),"
        " and without nsCertType"
    ),
    62: (
        f"{_USE_MATCHING_NAME}. Wildcards do not match names with underscores, and must be"
        " followed by at least two labels (*.local does not work)"
    ),
    64: _USE_MATCHING_NAME,
    66: f"{_REISSUE} with a longer key",
    67: "issue a new certificate for the CA with a longer key",
    68: f"{_REISSUE} that is signed with SHA-256",
}


def client_context(
    ca_file: str | None,
    cert_file: str | None = None,
    key_file: str | None = None,
    *,
    key_name: str = "",
    verify: bool = True,
) -> ssl.SSLContext:
    """Build the SSL context for connections to the API server.

    Args:
        ca_file: Path to a PEM CA bundle, or None to trust the system's CAs.
        cert_file: Path to the client certificate, if any.
        key_file: Path to the client key, or None if ``cert_file`` contains it.
        key_name: What to call the key in errors, since ``key_file`` may be a temporary file.
        verify: If False, accept any server certificate (``insecure-skip-tls-verify``).

    Raises:
        OSError: A file can't be read, or contains no valid certificate or key.
        ValueError: The client key is encrypted.
    """

    # Without a password callback, OpenSSL would prompt for the passphrase on the terminal.
    def reject_encrypted_key() -> str:
        raise ValueError(
            f"the client key {key_name} is encrypted. Remove the passphrase with"
            " 'openssl pkey -in KEY -out NEW-KEY'"
        )

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(_CIPHERS)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.hostname_checks_common_name = False

    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif ca_file is None:
        context.load_default_certs()
    else:
        _load_ca_bundle(context, Path(ca_file))
    if cert_file is not None:
        context.load_cert_chain(cert_file, key_file, password=reject_encrypted_key)
    return context


def _load_ca_bundle(context: ssl.SSLContext, ca_file: Path) -> None:
    """Trust each valid certificate in a CA bundle. Raises OSError if there is none."""
    for certificate in _CERTIFICATE.findall(ca_file.read_text("ascii", "replace")):
        with contextlib.suppress(ssl.SSLError):  # Go skips an invalid certificate, too
            context.load_verify_locations(cadata=certificate)
    if not context.cert_store_stats()["x509"]:
        raise OSError(f"{ca_file} contains no valid certificate")


def describe_failure(error: BaseException) -> str:
    """Explain a certificate verification failure and its fix. Return "" for any other error."""
    for cause in error_chain(error):
        if isinstance(cause, ssl.SSLCertVerificationError):
            advice = _ADVICE.get(cause.verify_code, _REISSUE)
            problem = cause.verify_message.rstrip(".")
            return f"the API server's certificate was rejected: {problem}; {advice}"
    return ""


def error_chain(error: BaseException) -> list[BaseException]:
    """Return an error and the errors that it wraps, the outermost first (PEP 3134)."""
    errors = [error]
    while cause := errors[-1].__cause__ or errors[-1].__context__:
        errors.append(cause)
    return errors
