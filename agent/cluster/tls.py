"""TLS to the API server: accepts the certificates that kubectl and kube-proxy accept.

Those verify with Go's crypto/x509. Python's defaults are stricter, and clusters have certificates
that they reject:

- Python 3.13 and later ask for key identifiers and key usages (``VERIFY_X509_STRICT``).
- An authority in ``ca.crt`` is trusted although its own issuer is unknown.
- OpenSSL asks whether a certificate is for servers. Its answer depends on the obsolete Netscape
  certificate type, and it does not accept the extended key usage "any". ``ssl`` has no setting for
  this check, so ``_check_purpose_as_go`` replaces it.
- OpenSSL selects the issuer by name, serial number and key identifier, which change when an
  authority is renewed. Go tries every authority with that name, and so does ``_issuer_check``.
- OpenSSL reads no authority from a file with one invalid certificate. Go skips that certificate.
- The host name is compared with subject alternative names only.
- OpenSSL accepts fewer wildcards, and no server with its authority's name: see ``_chain_check``.

One difference remains: of several certificates of one intermediate authority, OpenSSL tries one.

This module needs nothing but the standard library, so that tests can run it on every Python.
"""

from __future__ import annotations

import _ssl
import contextlib
import ctypes
import functools
import re
import ssl
import traceback
from pathlib import Path
from typing import Any

#: Keys, signatures and suites as in Go: RSA from 1,024 bits, and no signatures with SHA-1.
_CIPHERS = "@SECLEVEL=1:ECDH+AESGCM:ECDH+CHACHA20:ECDH+AES:!aNULL"

_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")

#: Names and values of x509v3.h.
_X509_PURPOSE_SSL_SERVER = 2
_X509_TRUST_SSL_SERVER = 3
_XKU_SSL_SERVER = 0x1
_XKU_ANYEKU = 0x100
_MBSTRING_ASC = 0x1001
#: Results of X509_check_ca: by its basic constraints, and a root of version 1, which has none.
_AUTHORITIES = (1, 3)
_ISSUER_CHECK = ctypes.CFUNCTYPE(ctypes.c_int, *[ctypes.c_void_p] * 3)
_CHAIN_CHECK = ctypes.CFUNCTYPE(ctypes.c_int, *[ctypes.c_void_p] * 2)
_CHECK = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int)

_ISSUE_AGAIN = "issue a new certificate for the API server"
_OTHER_AUTHORITY = (
    "give the certificate of the authority that signed it (certificate-authority in the kubeconfig,"
    " ca.crt of the service account)"
)
_OTHER_NAME = (
    "give a name of the certificate with --tls-server-name, or an address of it with --api-server"
)
#: What to do, by the error codes of x509_vfy.h.
_ADVICE = {
    **dict.fromkeys((2, 7, 18, 19, 20, 21), _OTHER_AUTHORITY),
    9: "correct the clock of this node, or wait until the certificate is valid",
    10: "renew the certificate of the API server, or correct the clock of this node",
    26: f"{_ISSUE_AGAIN} with the extended key usage serverAuth",
    **dict.fromkeys((62, 64), _OTHER_NAME),
    66: f"{_ISSUE_AGAIN} with a longer key",
    67: "issue a new certificate for the authority with a longer key",
    68: f"{_ISSUE_AGAIN} that is signed with SHA-256",
}


def client_context(
    ca_file: str | None,
    cert_file: str | None = None,
    key_file: str | None = None,
    *,
    key_name: str = "",
    verify: bool = True,
) -> ssl.SSLContext:
    """Return the settings of connections to the API server.

    Args:
        ca_file: certificates of trusted authorities; None for those of the system.
        cert_file: certificate of the client, if it has one.
        key_file: its key; None if ``cert_file`` contains it.
        key_name: where the user stored the key, for an error.
        verify: False accepts any certificate, as ``insecure-skip-tls-verify`` asks for.

    Raises:
        OSError: a file cannot be read, or contains no certificate or key.
        ValueError: the key is encrypted.
    """

    def reject() -> str:  # without this function, OpenSSL asks for the passphrase on the terminal
        raise ValueError(
            f"the client's key {key_name} is encrypted. Store it without a passphrase, as"
            " 'openssl pkey -in KEY -out NEW-KEY' writes it"
        )

    _check_purpose_as_go()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(_CIPHERS)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.hostname_checks_common_name = False
    _verify_as_go(context)
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif ca_file is None:
        context.load_default_certs()
    else:
        _trust(context, Path(ca_file))
    if cert_file is not None:
        context.load_cert_chain(cert_file, key_file, password=reject)
    return context


def _trust(context: ssl.SSLContext, ca_file: Path) -> None:
    """Trust each valid certificate of a file. Raises OSError if there is none."""
    for certificate in _CERTIFICATE.findall(ca_file.read_text("ascii", "replace")):
        with contextlib.suppress(ssl.SSLError):
            context.load_verify_locations(cadata=certificate)
    if not context.cert_store_stats()["x509"]:
        raise OSError(f"{ca_file} contains no valid certificate")


def describe_failure(error: BaseException) -> str:
    """Return what is wrong with the server's certificate and what to do; empty if nothing is."""
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, ssl.SSLCertVerificationError):
        cause = cause.__cause__ or cause.__context__
    if cause is None:
        return ""
    advice = _ADVICE.get(cause.verify_code, _ISSUE_AGAIN)
    problem = cause.verify_message.rstrip(".")
    return f"the certificate of the API server is rejected: {problem}; {advice}"


@functools.cache
def _check_purpose_as_go() -> Any:
    """Replace OpenSSL's check whether a certificate is for servers, in this process.

    Every certificate of the chain has the extended key usage serverAuth or any, or none at all. A
    Python whose OpenSSL cannot be called keeps OpenSSL's check.

    Returns:
        The function that OpenSSL calls. It has to exist as long as the process.
    """
    with contextlib.suppress(AttributeError, OSError):
        openssl = _openssl()
        extended_key_usage = openssl.X509_get_extended_key_usage
        extended_key_usage.argtypes, extended_key_usage.restype = [ctypes.c_void_p], ctypes.c_uint32
        check_ca = openssl.X509_check_ca
        check_ca.argtypes = [ctypes.c_void_p]

        def check(_purpose: int, certificate: int, is_issuer: int) -> int:
            # All bits are set if the certificate does not have the extension.
            if not extended_key_usage(certificate) & (_XKU_SSL_SERVER | _XKU_ANYEKU):
                return 0
            return int(not is_issuer or check_ca(certificate) in _AUTHORITIES)

        function = _CHECK(_rejecting_on_error(check))
        add = openssl.X509_PURPOSE_add
        add.argtypes = [*[ctypes.c_int] * 3, _CHECK, *[ctypes.c_char_p] * 2, ctypes.c_void_p]
        names = (b"SSL server", b"sslserver")
        add(_X509_PURPOSE_SSL_SERVER, _X509_TRUST_SSL_SERVER, 0, function, *names, None)
        return function
    return None


@functools.cache
def _issuer_check() -> Any:
    """Return a function for OpenSSL: whether the issuer's name and key match a certificate."""
    openssl, pointer = _openssl(), ctypes.c_void_p
    issuer_name, subject_name, public_key = map(
        _getter, ("X509_get_issuer_name", "X509_get_subject_name", "X509_get0_pubkey")
    )
    compare, verify = openssl.X509_NAME_cmp, openssl.X509_verify
    compare.argtypes = verify.argtypes = [pointer, pointer]

    def check(_context: int, certificate: int, issuer: int) -> int:
        if compare(issuer_name(certificate), subject_name(issuer)):
            return 0
        openssl.ERR_set_mark()  # an error that stays here would end the handshake
        is_signed = verify(certificate, public_key(issuer)) == 1
        openssl.ERR_pop_to_mark()
        return int(is_signed)

    return _ISSUER_CHECK(_rejecting_on_error(check))


@functools.cache
def _chain_check() -> Any:
    """Return a function that prepares OpenSSL's verification of a chain, and then runs it."""
    openssl, is_issuer = _openssl(), _issuer_check()
    parameters, server = map(_getter, ("X509_STORE_CTX_get0_param", "X509_STORE_CTX_get0_cert"))
    issuer_name, subject_name = map(_getter, ("X509_get_issuer_name", "X509_get_subject_name"))
    openssl.X509_VERIFY_PARAM_get0_host.restype = ctypes.c_char_p

    def check(address: int, _argument: int) -> int:
        chain = ctypes.c_void_p(address)
        # OpenSSL does not expand *.local, or a wildcard to x_y. It does compare them literally.
        host = openssl.X509_VERIFY_PARAM_get0_host(parameters(chain), 0) or b""
        if domain := host.partition(b".")[2]:
            openssl.X509_VERIFY_PARAM_add1_host(parameters(chain), b"*." + domain, None)
        # Equal names without key identifiers mean self-signed to OpenSSL. So the decoded subject
        # gets one more part. The signature is still checked, against the bytes that arrived.
        leaf, authority = server(chain), ctypes.c_void_p()
        name = subject_name(leaf)
        if not openssl.X509_NAME_cmp(name, issuer_name(leaf)) and not is_issuer(chain, leaf, leaf):
            openssl.X509_STORE_CTX_get1_issuer(ctypes.byref(authority), chain, leaf)
        if authority.value:
            openssl.X509_free(authority)
            openssl.X509_NAME_add_entry_by_txt(name, b"OU", _MBSTRING_ASC, b"server", -1, -1, 0)
        return int(openssl.X509_verify_cert(chain))

    return _CHAIN_CHECK(_rejecting_on_error(check))


def _verify_as_go(context: ssl.SSLContext) -> None:
    """Install the checks of issuers and chains, unless this Python's OpenSSL cannot be called."""
    with contextlib.suppress(AttributeError, OSError):
        openssl, check = _openssl(), _issuer_check()
        # CPython's object begins with its header and the pointer to the SSL_CTX.
        pointer = ctypes.c_void_p.from_address(id(context) + object.__basicsize__)
        openssl.X509_STORE_set_check_issued(_getter("SSL_CTX_get_cert_store")(pointer), check)
        openssl.SSL_CTX_set_cert_verify_callback(pointer, _chain_check(), None)


def _rejecting_on_error(check: Any) -> Any:
    """Wrap a check for OpenSSL. After an exception, ctypes would return an undefined value."""

    def run(*arguments: int) -> int:
        try:
            return int(check(*arguments))
        except BaseException:  # noqa: BLE001  it cannot pass through OpenSSL
            traceback.print_exc()
            return 0

    return run


def _getter(name: str) -> Any:
    """Return a function of OpenSSL that takes a pointer and returns a pointer."""
    function = ctypes.CFUNCTYPE(ctypes.c_void_p, ctypes.c_void_p)((name, _openssl()))
    return lambda pointer: ctypes.c_void_p(function(pointer))


def _openssl() -> ctypes.CDLL:
    """Return Python's own OpenSSL, which is linked with its module or with the program."""
    return ctypes.CDLL(getattr(_ssl, "__file__", None))
