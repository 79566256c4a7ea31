"""Self-signed certificates. Whoever knows one can recognize its holder, without an authority."""

import base64
import datetime
import os
import ssl

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

_SIGNATURE = ec.ECDSA(hashes.SHA256())


class KeyAndCertificate:
    """A new private key and its certificate.

    Attributes:
      certificate: The certificate, as base64 of its DER encoding.
      pem: The key and the certificate, as TLS servers read them.
    """

    def __init__(self) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "jaxdec")])
        made = x509.CertificateBuilder(
            name,
            name,
            self._key.public_key(),
            x509.random_serial_number(),
            datetime.datetime(2000, 1, 1),  # A wrong clock must not keep a peer out.
            datetime.datetime(2200, 1, 1),
        ).sign(self._key, hashes.SHA256())
        pem = serialization.Encoding.PEM
        self.certificate = base64.b64encode(made.public_bytes(serialization.Encoding.DER)).decode()
        self.pem = made.public_bytes(pem) + self._key.private_bytes(
            pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )

    def sign(self, content: bytes) -> bytes:
        """Returns a signature that `is_signed` accepts."""
        return self._key.sign(content, _SIGNATURE)

    def server_context(self, folder: str) -> ssl.SSLContext:
        """Returns the TLS context of a server. The key passes through the private `folder`."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        path = os.path.join(folder, "tls.pem")
        with open(path, "wb") as file:
            file.write(self.pem)
        context.load_cert_chain(path)
        os.remove(path)
        return context


def is_signed(certificate: str, content: bytes, signature: bytes) -> bool:
    """Returns whether the holder of `certificate` has signed `content`."""
    try:
        key = x509.load_der_x509_certificate(base64.b64decode(certificate)).public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey):
            return False
        key.verify(signature, content, _SIGNATURE)
    except (ValueError, InvalidSignature):
        return False
    return True


def client_context(certificate: str | None) -> ssl.SSLContext:
    """Returns a TLS context that trusts only `certificate`, or else the system's authorities."""
    if certificate is None:
        return ssl.create_default_context()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # Only one server has the key, whatever it is called.
    context.load_verify_locations(cadata=base64.b64decode(certificate))
    return context
