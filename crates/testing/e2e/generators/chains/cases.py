"""The chains, from the root to the leaf, and the roles in which both API servers must accept them."""

import os
import random
from dataclasses import dataclass, replace

from .issuing import Certificate

BOTH = ("client", "webhook")
CLIENT = ("client",)
WEBHOOK = ("webhook",)
NEITHER = ()


@dataclass(frozen=True)
class Case:
    name: str
    #: `None` if the stock server decides.
    accepted_as: tuple[str, ...] | None
    chain: list[Certificate]
    #: The position of the certificate that the servers trust.
    trusted: int | None = 0
    #: Whether the CAs are presented from the root down, which is the reverse of the usual order.
    has_root_first: bool = False


def ca(*extensions: str, constraints: str = "CA:TRUE") -> Certificate:
    return Certificate((f"basicConstraints=critical,{constraints}", *extensions))


def leaf(*extensions: str, names: str = "IP:127.0.0.1") -> Certificate:
    return Certificate((f"subjectAltName={names}", *extensions))


def signed(key: str, signing: str, *, is_wrong: bool = False) -> list[Certificate]:
    return [replace(ca(), key=key, signing=signing), replace(leaf(), signing=signing, has_wrong_signature=is_wrong)]


def constrained(constraint: str, name: str = "DNS:a.example") -> list[Certificate]:
    return [ca(f"nameConstraints=critical,{constraint}"), ca(), leaf(names=f"IP:127.0.0.1,{name}")]


VERSION_1 = Certificate(None)
PAST = ("20", "21")
FUTURE = ("48", "49")
PSS = "-sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:"
UNKNOWN_CRITICAL = "1.2.3.4=critical,DER:0500"
POLICY_CA = ca("policyConstraints=critical,requireExplicitPolicy:0", "certificatePolicies=1.2.3")
ANY_POLICY = "2.5.29.32.0"
POLICIES = ["1.2.3", "1.2.4", ANY_POLICY]
SELF_SIGNED = leaf("basicConstraints=CA:TRUE")


def mapping_ca(mapping: str) -> Certificate:
    return ca("certificatePolicies=1.2.3", f"policyMappings={mapping}")


def random_policy_chain(seed: int) -> list[Certificate]:
    """Most have a CA that requires an explicit policy, since nothing else about policies matters without one."""
    choose = random.Random(seed)

    def policies() -> str:
        return "certificatePolicies=" + ",".join(choose.sample(POLICIES, choose.randint(1, 2)))

    chain = [ca()]
    for depth in range(1, choose.randint(2, 4)):
        limits = f"requireExplicitPolicy:{choose.choice([0, 0, 1, 2, 3])},inhibitPolicyMapping:{choose.randint(0, 2)}"
        optional = [f"inhibitAnyPolicy={choose.randint(0, 1)}", "policyMappings=" + ":".join(choose.sample(POLICIES[:2], 2))]
        issuer = ca(policies(), f"policyConstraints={limits}", *choose.sample(optional, choose.randint(0, 2)))
        is_rollover = depth == 2 and choose.random() < 0.3
        chain.append(replace(issuer, name_of=1) if is_rollover else issuer)
    return [*chain, leaf(policies())]


CASES = [
    Case("ordinary", BOTH, [ca(), leaf()]),
    # Keys and signatures.
    *(Case(f"key-{key.lower()}", BOTH, [ca(), replace(leaf(), key=key)]) for key in ["P-384", "P-521", "ED25519", "2048"]),
    *(
        Case(f"ca-{key.lower()}{digest}", NEITHER if digest == "-sha1" else BOTH, signed(key, digest))
        for key in ["P-256", "P-384", "P-521", "2048"]
        for digest in ["-sha1", "-sha256", "-sha384", "-sha512"]
    ),
    *(
        Case(f"forged-{key.lower()}", NEITHER, signed(key, "-sha512", is_wrong=True))
        for key in ["P-256", "P-384", "P-521", "2048"]
    ),
    Case("forged-intermediate", NEITHER, [ca(), replace(ca(), has_wrong_signature=True), leaf()]),
    Case("ca-ed25519", BOTH, signed("ED25519", "")),
    Case("ca-1024", BOTH, signed("1024", "-sha256")),
    Case("ca-512", NEITHER, signed("512", "-sha256")),
    Case("pss", BOTH, signed("2048", PSS + "32")),
    Case("pss-other-salt", NEITHER, signed("2048", PSS + "48")),
    Case("root-signed-with-sha1", BOTH, [replace(ca(), signing="-sha1"), leaf()]),
    # Who is trusted, and who may sign.
    Case("untrusted", NEITHER, [ca(), leaf()], trusted=None),
    Case("untrusted-self-signed", NEITHER, [leaf("basicConstraints=CA:TRUE")], trusted=None),
    Case("self-signed", BOTH, [leaf("basicConstraints=CA:TRUE")]),
    Case("trusted-leaf", BOTH, [ca(), leaf()], trusted=1),
    Case("trusted-intermediate", BOTH, [ca(), ca(), leaf()], trusted=1),
    Case("leaf-is-ca", BOTH, [ca(), leaf("basicConstraints=CA:TRUE")]),
    Case("long", BOTH, [*[ca()] * 9, leaf()]),
    Case("signed-by-leaf", NEITHER, [ca(), leaf(), leaf()]),
    Case("signed-by-trusted-leaf", NEITHER, [leaf(), leaf()]),
    Case("intermediate-is-no-ca", NEITHER, [ca(), ca(constraints="CA:FALSE"), leaf()]),
    Case("ca-may-not-sign", NEITHER, [ca(), ca("keyUsage=digitalSignature"), leaf()]),
    Case("path-length-kept", BOTH, [ca(constraints="CA:TRUE,pathlen:1"), ca(constraints="CA:TRUE,pathlen:0"), leaf()]),
    Case("path-length-exceeded", NEITHER, [ca(constraints="CA:TRUE,pathlen:0"), ca(), leaf()]),
    Case("version-1", CLIENT, [ca(), replace(VERSION_1, key="P-521")]),
    Case("version-1-root", BOTH, [VERSION_1, leaf()]),
    Case("version-1-intermediate", NEITHER, [ca(), VERSION_1, leaf()]),
    Case("version-1-with-extensions", CLIENT, [ca(), replace(leaf("extendedKeyUsage=serverAuth"), hides_version=True)]),
    Case("self-signed-renewed", NEITHER, [SELF_SIGNED, replace(SELF_SIGNED, name_of=0, key_of=0, serial=2)]),
    Case("ca-renewed", BOTH, [ca(), replace(ca(), name_of=0, key_of=0, serial=2), leaf()]),
    Case("rollovers", BOTH, [*[replace(ca(), name_of=0)] * 7, leaf()], has_root_first=True),
    # Validity.
    Case("no-expiry", BOTH, [replace(ca(), never_expires=True), replace(leaf(), never_expires=True)]),
    Case("expired", NEITHER, [ca(), replace(leaf(), years=PAST)]),
    Case("expired-self-signed", NEITHER, [replace(leaf(), years=PAST)]),
    Case("expired-intermediate", NEITHER, [ca(), replace(ca(), years=PAST), leaf()]),
    Case("expired-root", NEITHER, [replace(ca(), years=PAST), leaf()]),
    Case("future", NEITHER, [ca(), replace(leaf(), years=FUTURE)]),
    Case("future-root", NEITHER, [replace(ca(), years=FUTURE), leaf()]),
    Case("serial-zero", BOTH, [ca(), replace(leaf(), serial=0)]),
    Case("serial-negative", NEITHER, [ca(), replace(leaf(), serial=-1)]),
    # Usages and other extensions.
    Case("for-clients", CLIENT, [ca(), leaf("extendedKeyUsage=clientAuth")]),
    Case("for-servers", WEBHOOK, [ca(), leaf("extendedKeyUsage=serverAuth")]),
    Case("for-anything", BOTH, [ca(), leaf("extendedKeyUsage=anyExtendedKeyUsage")]),
    Case("for-something-else", NEITHER, [ca(), leaf("extendedKeyUsage=1.2.3")]),
    Case("root-for-servers", WEBHOOK, [ca("extendedKeyUsage=serverAuth"), leaf("extendedKeyUsage=anyExtendedKeyUsage")]),
    Case("self-signed-for-clients", CLIENT, [leaf("extendedKeyUsage=clientAuth")]),
    Case("for-nothing-listed", BOTH, [ca(), leaf("2.5.29.37=DER:3000")]),
    Case("ber-critical", NEITHER, [ca(), replace(leaf("keyUsage=critical,digitalSignature"), patch=("0f0101ff", "0f010101"))]),
    Case("ber-ca", NEITHER, [ca(), replace(ca(), patch=("30030101ff", "3003010101")), leaf()]),
    Case("unknown-critical", NEITHER, [ca(), leaf(UNKNOWN_CRITICAL)]),
    Case("unknown-critical-in-root", NEITHER, [ca(UNKNOWN_CRITICAL), leaf()]),
    Case("policy-kept", BOTH, [ca(), POLICY_CA, leaf("certificatePolicies=critical,1.2.3")]),
    Case("policy-violated", NEITHER, [ca(), POLICY_CA, leaf("certificatePolicies=1.2.4")]),
    Case("policy-mapped", BOTH, [ca(), POLICY_CA, mapping_ca("1.2.3:1.2.4"), leaf("certificatePolicies=1.2.4")]),
    Case("policy-mapped-away", NEITHER, [ca(), POLICY_CA, mapping_ca("1.2.3:1.2.4"), leaf("certificatePolicies=1.2.3")]),
    Case("policy-mapped-to-any", NEITHER, [ca(), mapping_ca(f"1.2.3:{ANY_POLICY}"), leaf()]),
    *(Case(f"policies-{seed}", None, random_policy_chain(seed)) for seed in range(40 if "SKIFF_TEST_FULL" in os.environ else 15)),
    # Names.
    Case("other-address", CLIENT, [ca(), leaf(names="IP:127.0.0.2,DNS:127.0.0.1")]),
    Case("self-signed-other-name", CLIENT, [leaf(names="DNS:a.example")]),
    Case("domain-permitted", BOTH, constrained("permitted;DNS:.example")),
    Case("domain-not-permitted", NEITHER, constrained("permitted;DNS:ample")),
    Case("domain-excluded", NEITHER, constrained("excluded;DNS:EXAMPLE")),
    Case("address-permitted", BOTH, constrained("permitted;IP:127.0.0.0/255.0.0.0")),
    Case("address-not-permitted", NEITHER, constrained("permitted;IP:10.0.0.0/255.0.0.0")),
    Case("uri-permitted", BOTH, constrained("permitted;URI:a.example", "URI:spiffe://a.example/b")),
    Case("uri-not-permitted", NEITHER, constrained("permitted;URI:a.example", "URI:spiffe://a.example@b.example/")),
    Case("mail-permitted", BOTH, constrained("permitted;email:a.example", "email:ann@a.example")),
    Case("mail-excluded", NEITHER, constrained("excluded;email:ann@a.example", "email:ann@a.example")),
    Case("mail-excluded-in-quotes", NEITHER, constrained("excluded;email:ann@a.example", r"email:\"ann\"@a.example")),
    Case("mask-with-holes", NEITHER, [ca(), ca("nameConstraints=permitted;IP:127.0.0.0/255.0.255.0"), leaf()]),
    Case("uri-malformed", NEITHER, [ca(), leaf(names="IP:127.0.0.1,URI:https://a.example:port/")]),
    Case("uri-opaque", BOTH, [ca(), leaf(names="IP:127.0.0.1,URI:urn:a:%b")]),
    Case("unknown-constraint", NEITHER, constrained("permitted;RID:1.2.3")),
]
