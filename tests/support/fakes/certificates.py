"""Generate TLS certificates, including server chains that the API client must accept or reject.

The chains are grouped by how Go's verifier treats them, because that is what kube-proxy uses.
"""

import datetime as dt
import ipaddress
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

_NOW = dt.datetime.now(dt.UTC)
_DAY = dt.timedelta(days=1)
_USAGES = (
    "digital_signature", "content_commitment", "key_encipherment", "data_encipherment",
    "key_agreement", "key_cert_sign", "crl_sign", "encipher_only", "decipher_only",
)  # fmt: skip
#: The legacy Netscape nsCertType extension, with only the "SSL client" bit set.
_NETSCAPE_CLIENT = x509.UnrecognizedExtension(
    x509.ObjectIdentifier("2.16.840.1.113730.1.1"), b"\x03\x02\x07\x80"
)
_SERVER = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
_LOCALHOST = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
_CA_CONSTRAINTS = x509.BasicConstraints(ca=True, path_length=None)


def _key_usage(*names: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{name: name in names for name in _USAGES})


class Certificate:
    """A newly issued X.509 certificate and its private key.

    Args:
        name: The subject's common name.
        issuer: The signing certificate, or None to self-sign.
        extensions: X.509 extensions other than the key identifiers.
        key_ids: Whether to add the subject and authority key identifier extensions.
        expired: Whether the certificate expired yesterday. Otherwise, it expires in 30 days.
        key: The private key to reuse, or None to generate one.
    """

    def __init__(
        self,
        name: str,
        issuer: Certificate | None,
        *extensions: Any,
        key_ids: bool = True,
        expired: bool = False,
        key: ec.EllipticCurvePrivateKey | None = None,
    ) -> None:
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        issuer = issuer or self
        builder = (
            x509.CertificateBuilder()
            .subject_name(self.name)
            .issuer_name(issuer.name)
            .public_key(self.key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(_NOW - 30 * _DAY)
            .not_valid_after(_NOW + (-_DAY if expired else 30 * _DAY))
        )
        if key_ids:
            own, other = self.key.public_key(), issuer.key.public_key()
            extensions += (
                x509.SubjectKeyIdentifier.from_public_key(own),
                x509.AuthorityKeyIdentifier.from_issuer_public_key(other),
            )
        for extension in extensions:
            critical = isinstance(extension, x509.BasicConstraints | x509.KeyUsage)
            builder = builder.add_extension(extension, critical=critical)
        self.certificate = builder.sign(issuer.key, hashes.SHA256())

    @property
    def pem(self) -> bytes:
        """The PEM-encoded certificate, without its key or issuers."""
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        """The private key as unencrypted PKCS #8 PEM."""
        return self.key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )


def make_ca(name: str = "authority", issuer: Certificate | None = None) -> Certificate:
    """Return a root CA, or an intermediate CA if ``issuer`` is given."""
    return Certificate(name, issuer, _CA_CONSTRAINTS, _key_usage("key_cert_sign", "crl_sign"))


def make_server(issuer: Certificate | None, *extensions: Any, **options: Any) -> Certificate:
    """Return a serving certificate for 127.0.0.1.

    ``extensions`` are additional X.509 extensions, and default to just the extended key usage
    ``serverAuth``. ``options`` are passed to ``Certificate``.
    """
    basic = x509.BasicConstraints(ca=False, path_length=None)
    usage = _key_usage("digital_signature", "key_encipherment")
    return Certificate(
        "server", issuer, basic, usage, _LOCALHOST, *(extensions or (_SERVER,)), **options
    )


def make_client(name: str, issuer: Certificate) -> Certificate:
    """Return a client certificate that authenticates as the user ``name``."""
    return Certificate(name, issuer, x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]))


def write(directory: Path, authority: Certificate, *chain: Certificate) -> None:
    """Create ``directory`` with the files for one TLS setup.

    ca.pem holds the CA for the client to trust, leaf.pem the server's chain (leaf first), and
    leaf.key the server's private key.
    """
    directory.mkdir(parents=True)
    (directory / "ca.pem").write_bytes(authority.pem)
    (directory / "leaf.pem").write_bytes(b"".join(certificate.pem for certificate in chain))
    (directory / "leaf.key").write_bytes(chain[0].key_pem)


def write_accepted(directory: Path) -> None:
    """Write chains that both Go's verifier and onenth accept, one per subdirectory."""
    root = make_ca()
    write(directory / "usual", root, make_server(root))
    old = Certificate(
        "old",
        None,
        _CA_CONSTRAINTS,
        _key_usage("key_cert_sign", "digital_signature"),
        key_ids=False,
    )
    write(directory / "no key identifiers", old, make_server(old, key_ids=False))
    silent = Certificate("silent", None, _CA_CONSTRAINTS)
    write(directory / "authority without key usage", silent, make_server(silent))
    middle = make_ca("intermediate", root)
    write(directory / "only an intermediate is trusted", middle, make_server(middle))
    write(directory / "intermediate from the server", root, make_server(middle), middle)
    same_name = Certificate("authority", root, _LOCALHOST, key_ids=False)
    write(directory / "subject of its authority, trusted itself", same_name, same_name)
    alone = make_server(None)
    write(directory / "self-signed and trusted", alone, alone)
    write(directory / "invalid certificates beside the authority", root, make_server(root))
    lines = make_ca().pem.splitlines(keepends=True)
    without_a_line, without_an_end = b"".join(lines[:3] + lines[4:]), b"".join(lines[:4])
    bundle = directory / "invalid certificates beside the authority/ca.pem"
    bundle.write_bytes(without_a_line + without_an_end + root.pem + without_a_line)


def write_unusual(directory: Path) -> None:
    """Write chains that Go accepts but onenth (using OpenSSL) rejects, one per subdirectory."""
    root = make_ca()
    write(directory / "netscape type client", root, make_server(root, _SERVER, _NETSCAPE_CLIENT))
    write(directory / "netscape type alone", root, make_server(root, _NETSCAPE_CLIENT))
    both = x509.ExtendedKeyUsage(
        [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE]
    )
    write(directory / "for any use", root, make_server(root, both))
    same_name = Certificate("authority", root, _LOCALHOST, key_ids=False)
    write(directory / "subject of its authority", root, same_name)
    renewed = Certificate("authority", None, _CA_CONSTRAINTS, key_ids=False, key=root.key)
    issuer = x509.AuthorityKeyIdentifier(
        b"another", [x509.DirectoryName(root.name)], root.certificate.serial_number
    )
    write(
        directory / "authority renewed", renewed, make_server(root, _SERVER, issuer, key_ids=False)
    )
    write(directory / "two authorities of one name", root, make_server(root, key_ids=False))
    bundle = directory / "two authorities of one name/ca.pem"
    bundle.write_bytes(make_ca().pem + root.pem + make_ca().pem)


def write_rejected(directory: Path) -> None:
    """Write chains that Go's verifier rejects, one per subdirectory."""
    root = make_ca()
    write(directory / "unknown authority", make_ca("other"), make_server(root))
    write(directory / "unknown authority of that name", make_ca(), make_server(root))
    forged = Certificate("authority", make_ca(), _LOCALHOST, key_ids=False)
    write(directory / "subject of the authority, forged", root, forged)
    write(directory / "self-signed", root, make_server(None))
    write(directory / "expired", root, make_server(root, expired=True))
    old = Certificate("old", None, _CA_CONSTRAINTS, expired=True)
    write(directory / "authority expired", old, make_server(old))
    name = x509.SubjectAlternativeName([x509.DNSName("kubernetes.default.svc")])
    write(directory / "another name", root, Certificate("server", root, name, _SERVER))
    write(directory / "a common name alone", root, Certificate("127.0.0.1", root, _SERVER))
    client = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
    write(directory / "for clients", root, make_server(root, client))
    write(directory / "for clients, netscape", root, make_server(root, client, _NETSCAPE_CLIENT))
    server = make_server(root)
    write(directory / "signed by a server", root, make_server(server), server)
    mute = Certificate("mute", None, _CA_CONSTRAINTS, _key_usage("crl_sign"))
    write(directory / "authority that may not sign", mute, make_server(mute))
    short = Certificate("short", None, x509.BasicConstraints(ca=True, path_length=0))
    below = make_ca("below", short)
    write(directory / "path too long", short, make_server(below), below)
    narrow = Certificate("narrow", None, _CA_CONSTRAINTS, client)
    write(directory / "authority for clients", narrow, make_server(narrow))
