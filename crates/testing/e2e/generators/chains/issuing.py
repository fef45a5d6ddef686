"""Creates certificates with the openssl program, including ones that it would refuse to create."""

import ssl
import subprocess
from dataclasses import dataclass
from pathlib import Path

SEQUENCE = 0x30
BIT_STRING = 0x03
UTC_TIME = 0x17
GENERALIZED_TIME = 0x18


@dataclass(frozen=True)
class Certificate:
    #: Lines of openssl's x509v3_config. `None` gives an X.509 version 1 certificate.
    extensions: tuple[str, ...] | None
    #: A curve, `ED25519`, or the bits of an RSA key.
    key: str = "P-256"
    #: The options with which the issuer signs it.
    signing: str = "-sha256"
    serial: int = 1
    #: The last two digits of the years in which it begins and ends. By default it is valid now.
    years: tuple[str, str] = ("20", "49")
    has_wrong_signature: bool = False
    #: Whether it ends at RFC 5280's "no expiry" instead.
    never_expires: bool = False
    #: Whether it claims version 1, although it has extensions.
    hides_version: bool = False
    #: The position in the chain of the certificate whose name it has, and of the one whose key. By default its own.
    name_of: int | None = None
    key_of: int | None = None
    #: Bytes of the extensions, and what they are replaced by, in hexadecimal.
    patch: tuple[str, str] = ("", "")


def openssl(*arguments: str | Path) -> bytes:
    done = subprocess.run(["openssl", *arguments], capture_output=True, check=False)
    if done.returncode:
        raise RuntimeError(f"openssl {arguments}: {done.stderr.decode()}")
    return done.stdout


def key_file(directory: Path, kind: str, depth: int) -> Path:
    """Chains share their keys, which take long to generate. Their CAs differ by name."""
    path = directory / f"{kind}-{depth}.key"
    if path.exists():
        return path

    if kind.isdigit():
        algorithm = ["RSA", "-pkeyopt", f"rsa_keygen_bits:{kind}"]
    elif kind == "ED25519":
        algorithm = [kind]
    else:
        algorithm = ["EC", "-pkeyopt", f"ec_paramgen_curve:{kind}"]
    openssl("genpkey", "-out", path, "-algorithm", *algorithm)
    return path


def encode(tag: int, content: bytes) -> bytes:
    length = len(content).to_bytes((len(content).bit_length() + 7) // 8)
    prefix = bytes([0x80 + len(length)]) if len(content) >= 0x80 else b""
    return bytes([tag]) + prefix + length + content


def content_bounds(element: bytes) -> tuple[int, int]:
    if element[1] < 0x80:
        return 2, 2 + element[1]
    start = 2 + element[1] - 0x80
    return start, start + int.from_bytes(element[2:start])


def children(sequence: bytes) -> list[bytes]:
    rest = sequence[content_bounds(sequence)[0] :]
    found = []
    while rest:
        _, end = content_bounds(rest)
        found.append(rest[:end])
        rest = rest[end:]
    return found


def rewrite(der: bytes, wanted: Certificate, issuer_key: Path) -> bytes:
    """Sets the validity and the version, for which each release of openssl has other options, and signs again."""
    body, algorithm, _ = children(der)
    fields = children(body)
    times = [encode(UTC_TIME, f"{year}0101000000Z".encode()) for year in wanted.years]
    if wanted.never_expires:
        times[1] = encode(GENERALIZED_TIME, b"99991231235959Z")
    fields[4] = encode(SEQUENCE, b"".join(times))
    original, replacement = map(bytes.fromhex, wanted.patch)
    fields[-1] = fields[-1].replace(original, replacement)
    if wanted.extensions is None:
        fields = fields[1:7]
    elif wanted.hides_version:
        fields = fields[1:]
    body = encode(SEQUENCE, b"".join(fields))

    message = issuer_key.with_name("message")
    message.write_bytes(b"another message" if wanted.has_wrong_signature else body)
    if wanted.signing:
        signature = openssl("dgst", "-sign", issuer_key, *wanted.signing.split(), message)
    else:
        signature = openssl("pkeyutl", "-sign", "-rawin", "-inkey", issuer_key, "-in", message)
    return encode(SEQUENCE, body + algorithm + encode(BIT_STRING, b"\0" + signature))


def issue_chain(directory: Path, name: str, chain: list[Certificate]) -> tuple[list[str], Path]:
    """Returns the certificates in PEM, from the root to the leaf, and the leaf's key."""
    owners = [depth if wanted.key_of is None else wanted.key_of for depth, wanted in enumerate(chain)]
    keys = [key_file(directory, chain[owner].key, owner) for owner in owners]
    issuer = directory / "issuer.crt"
    config = directory / "extensions"
    issued = []

    for depth, wanted in enumerate(chain):
        issuer_key = keys[max(depth - 1, 0)]
        signer: list[str | Path] = ["-CA", issuer, "-CAkey", issuer_key] if depth else []
        config.write_text("\n".join(["[all]", "authorityKeyIdentifier=none", *(wanted.extensions or ["nsComment=none"])]))
        common_name = f"{name}-{depth if wanted.name_of is None else wanted.name_of}"
        options = f"-subj /O=system:masters/CN={common_name} -set_serial {wanted.serial} -outform DER {wanted.signing}"
        der = openssl("req", "-x509", "-key", keys[depth], "-config", config, "-extensions", "all", *signer, *options.split())

        issued.append(ssl.DER_cert_to_PEM_cert(rewrite(der, wanted, issuer_key)))
        issuer.write_text(issued[-1])
    return issued, keys[-1]
