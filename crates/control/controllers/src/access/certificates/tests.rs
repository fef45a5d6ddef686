//! Tests of the CSR approver, signer and cleaner.

use api_machinery::entropy::Entropy;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::Node;
use rcgen::{CertificateParams, DnType, KeyPair, SanType};
use serde_json::{Value, json};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::approver::{self, Verdict};
use super::cleaner::expires_at;
use super::names::NamesInUse;
use super::request::{ParsedCsr, parse};
use super::signer::needs_signing;
use super::{API_CLIENT, Authority, KUBELET_CLIENT, KUBELET_SERVING};

fn pkcs10(name: &str, group: &str, alternatives: &[&str]) -> String {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.distinguished_name.push(DnType::OrganizationName, group);
    for name in alternatives {
        params.subject_alt_names.push(match name.parse() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName((*name).try_into().unwrap()),
        });
    }
    params
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .pem()
        .unwrap()
}

fn csr(name: &str, group: &str, alternatives: &[&str]) -> ParsedCsr {
    parse(pkcs10(name, group, alternatives).as_bytes()).unwrap()
}

fn request(signer: &str, usages: &[&str], user: &str, rest: Value) -> CertificateSigningRequest {
    let mut object = json!({
        "metadata": {"name": "r", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {
            "request": "", "signerName": signer, "usages": usages, "username": user,
            "groups": ["system:nodes", "system:authenticated"],
        },
    });
    object["status"] = rest;
    serde_json::from_value(object).unwrap()
}

fn decide(request: &CertificateSigningRequest, csr: &ParsedCsr, node: Option<&Node>) -> Verdict {
    approver::decide(request, csr, node, &NamesInUse::default())
}

const CLIENT: [&str; 2] = ["digital signature", "client auth"];
const SERVER: [&str; 2] = ["digital signature", "server auth"];

#[test]
fn signer_rules() {
    let node = "system:node:a";
    let nodes = "system:nodes";
    let table: [(&str, &[&str], ParsedCsr, bool); 13] = [
        (KUBELET_CLIENT, &CLIENT, csr(node, nodes, &[]), true),
        (
            KUBELET_CLIENT,
            &["key encipherment", "digital signature", "client auth"],
            csr(node, nodes, &[]),
            true,
        ),
        (KUBELET_CLIENT, &SERVER, csr(node, nodes, &[]), false),
        (KUBELET_CLIENT, &["client auth"], csr(node, nodes, &[]), false),
        (KUBELET_CLIENT, &CLIENT, csr(node, "system:masters", &[]), false),
        (KUBELET_CLIENT, &CLIENT, csr("admin", nodes, &[]), false),
        (KUBELET_CLIENT, &CLIENT, csr(node, nodes, &["a"]), false),
        (KUBELET_SERVING, &SERVER, csr(node, nodes, &["a", "192.0.2.1"]), true),
        (KUBELET_SERVING, &SERVER, csr(node, nodes, &[]), false),
        (KUBELET_SERVING, &CLIENT, csr(node, nodes, &["a"]), false),
        (API_CLIENT, &["client auth"], csr("ann", "team", &[]), true),
        (API_CLIENT, &["client auth", "server auth"], csr("ann", "team", &[]), false),
        ("example.com/x", &CLIENT, csr(node, nodes, &[]), false),
    ];
    for (signer, usages, csr, good) in table {
        let usages: Vec<String> = usages.iter().map(|usage| (*usage).to_owned()).collect();
        assert_eq!(csr.validate_for_signer(signer, &usages).is_ok(), good, "{signer} {usages:?} {csr:?}");
    }
}

#[test]
fn refusals_have_upstreams_messages() {
    let request = csr("system:node:a", "system:nodes", &[]);
    for (signer, expected) in [
        (KUBELET_CLIENT, "usages did not match [client auth digital signature key encipherment]"),
        (KUBELET_SERVING, "DNS or IP subjectAltName is required"),
        (API_CLIENT, "invalid usage for client certificate: server auth"),
    ] {
        assert_eq!(
            request.validate_for_signer(signer, &SERVER.map(str::to_owned)).unwrap_err().to_string(),
            expected
        );
    }
}

#[test]
fn a_csr_signed_by_another_key_is_invalid() {
    let text = pkcs10("system:node:a", "system:nodes", &[]);
    let mut bytes = pem::parse(&text).unwrap().into_contents();
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    let forged = pem::encode(&pem::Pem::new("CERTIFICATE REQUEST", bytes));
    assert!(parse(forged.as_bytes()).is_err());
    assert!(parse(b"nonsense").is_err());
    assert!(parse(text.replace("CERTIFICATE REQUEST", "CERTIFICATE").as_bytes()).is_err());
}

#[test]
fn approval_decisions() {
    let node: Node = serde_json::from_value(json!({
        "metadata": {"name": "a"}, "status": {"addresses": [
            {"type": "InternalIP", "address": "192.0.2.1"}, {"type": "Hostname", "address": "a.example.com"},
        ]},
    }))
    .unwrap();
    let name = "system:node:a";
    let nodes = "system:nodes";
    let client = csr(name, nodes, &[]);
    let by = |user: &str| request(KUBELET_CLIENT, &CLIENT, user, json!({}));
    let reviews = |verdict: Verdict| match verdict {
        Verdict::Authorize(reviews) => {
            reviews.into_iter().map(|review| review.subresource).collect::<Vec<_>>()
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(reviews(decide(&by(name), &client, None)), ["selfnodeclient", "nodeclient"]);
    assert_eq!(reviews(decide(&by("system:bootstrap:abcdef"), &client, None)), ["nodeclient"]);
    let serving = |user: &str, names: &[&str], node: Option<&Node>| {
        let request = request(KUBELET_SERVING, &SERVER, user, json!({}));
        matches!(decide(&request, &csr(name, nodes, names), node), Verdict::Approve(_))
    };
    assert!(serving(name, &["a", "a.example.com", "192.0.2.1"], Some(&node)));
    assert!(!serving(name, &["a", "192.0.2.2"], Some(&node)), "not its address");
    assert!(!serving(name, &["kubernetes.default.svc"], Some(&node)), "not its name");
    assert!(!serving(name, &["a"], None), "no such node yet");
    assert!(!serving("system:node:b", &["a"], Some(&node)), "another node is the requester");
    assert!(!serving("system:bootstrap:abcdef", &["a"], Some(&node)), "a token is not a node");
    let network = |user: &str, common_name: &str, group: &str| {
        let request = request(API_CLIENT, &CLIENT, user, json!({}));
        matches!(decide(&request, &csr(common_name, group, &[]), None), Verdict::Approve(_))
    };
    let group = "skiff:node-network";
    assert!(network(name, "skiff:node-network:a", group));
    assert!(!network(name, "skiff:node-network:b", group), "another node's");
    assert!(!network(name, "skiff:node-network:a", "system:masters"), "another group");
    assert!(!network(name, "ann", group), "another name");
    assert!(!network("ann", "skiff:node-network:a", group), "the requester is not a node");
}

#[test]
fn signing_decisions() {
    let approved = json!({"conditions": [{"type": "Approved", "status": "True"}]});
    assert!(needs_signing(&request(KUBELET_CLIENT, &CLIENT, "u", approved.clone())));
    assert!(!needs_signing(&request("example.com/x", &CLIENT, "u", approved.clone())));
    for status in [
        json!({}),
        json!({"conditions": [{"type": "Approved", "status": "True"}, {"type": "Failed", "status": "True"}]}),
        json!({"conditions": approved["conditions"], "certificate": "eA=="}),
    ] {
        assert!(!needs_signing(&request(KUBELET_CLIENT, &CLIENT, "u", status.clone())), "{status}");
    }
}

fn authority() -> (Authority, String) {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_before = rcgen::date_time_ymd(2026, 1, 1);
    params.not_after = rcgen::date_time_ymd(2027, 6, 1);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = params.self_signed(&key).unwrap().pem();
    let authority = Authority::from_pem(&certificate, &key.serialize_pem(), Entropy::seeded(1)).unwrap();
    let key_first = trust::pem::encode_private_key(key.serialized_der()) + &certificate;
    Authority::from_pem(&key_first, &key_first, Entropy::seeded(1)).expect("one file with both");
    let other = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();
    assert!(Authority::from_pem(&certificate, &other, Entropy::seeded(1)).is_err(), "another key");
    (authority, certificate)
}

#[test]
fn a_certificate_matches_its_csr() {
    let (authority, ca) = authority();
    let now: Timestamp = "2026-06-01T00:00:00Z".parse().unwrap();
    let usages = SERVER.map(str::to_owned);
    let csr = csr("system:node:a", "system:nodes", &["a", "192.0.2.1"]);
    let text = authority.sign(&csr, &usages, Some(7200), now).unwrap();
    let block = pem::parse(&text).unwrap();
    let (rest, parsed) = X509Certificate::from_der(block.contents()).unwrap();
    assert!(rest.is_empty());
    let ca = pem::parse(ca).unwrap();
    let (_, ca) = X509Certificate::from_der(ca.contents()).unwrap();
    parsed.verify_signature(Some(ca.public_key())).unwrap();
    assert_eq!(parsed.issuer().as_raw(), ca.subject().as_raw());
    assert_eq!(parsed.subject().as_raw(), csr.subject);
    assert_eq!(parsed.public_key().raw, csr.public_key);
    assert!(!parsed.is_ca());
    let validity = parsed.validity();
    assert_eq!(validity.not_before.timestamp(), now.as_second() - 300);
    assert_eq!(validity.not_after.timestamp(), now.as_second() + 7200);
    let usage = parsed.extended_key_usage().unwrap().unwrap().value;
    assert!(usage.server_auth && !usage.client_auth);
    let usage = parsed.key_usage().unwrap().unwrap().value;
    assert!(usage.digital_signature() && !usage.key_encipherment() && !usage.key_cert_sign());
    let names = parsed.subject_alternative_name().unwrap().unwrap().value;
    assert_eq!(names.general_names.len(), 2);
}

#[test]
fn a_certificate_does_not_outlive_its_authority() {
    let (authority, _) = authority();
    let usages = CLIENT.map(str::to_owned);
    let csr = csr("system:node:a", "system:nodes", &[]);
    let ends = |seconds: Option<i32>, now: &str| {
        let now: Timestamp = now.parse().unwrap();
        let text = authority.sign(&csr, &usages, seconds, now).map_err(|error| error.to_string())?;
        let block = pem::parse(&text).map_err(|error| error.to_string())?;
        let (_, parsed) = X509Certificate::from_der(block.contents()).map_err(|error| error.to_string())?;
        Ok::<_, String>(parsed.validity().not_after.timestamp() - now.as_second())
    };
    assert_eq!(ends(None, "2026-01-02T00:00:00Z"), Ok(365 * 24 * 3600));
    assert_eq!(ends(Some(i32::MAX), "2026-01-02T00:00:00Z"), Ok(365 * 24 * 3600));
    assert_eq!(ends(Some(1), "2026-01-02T00:00:00Z"), Ok(600));
    assert_eq!(ends(None, "2027-05-31T00:00:00Z"), Ok(24 * 3600));
    assert!(ends(None, "2027-06-02T00:00:00Z").is_err());
}

#[test]
fn a_short_lived_certificate_is_barely_backdated() {
    let authority = authority().0.with_max_duration(SignedDuration::from_secs(30));
    let now: Timestamp = "2026-06-01T00:00:00Z".parse().unwrap();
    for wanted in [None, Some(600), Some(i32::MAX)] {
        let text = authority.sign(&csr("a", "b", &[]), &CLIENT.map(str::to_owned), wanted, now).unwrap();
        let block = pem::parse(&text).unwrap();
        let (_, parsed) = X509Certificate::from_der(block.contents()).unwrap();
        let validity = parsed.validity();
        let life = (validity.not_before.timestamp(), validity.not_after.timestamp());
        assert_eq!(life, (now.as_second() - 3, now.as_second() + 30), "{wanted:?}");
    }
}

#[test]
fn stale_csrs_are_deleted() {
    let created: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
    let hours = |request: &CertificateSigningRequest| expires_at(request).duration_since(created).as_hours();
    let decided = |kind: &str| {
        let condition = json!({"type": kind, "status": "True", "lastUpdateTime": "2026-01-01T02:00:00Z"});
        request(KUBELET_CLIENT, &CLIENT, "u", json!({"conditions": [condition]}))
    };
    assert_eq!(hours(&request(KUBELET_CLIENT, &CLIENT, "u", json!({}))), 24);
    assert_eq!(hours(&decided("Approved")), 26, "it still waits for its signer");
    for kind in ["Denied", "Failed"] {
        assert_eq!(hours(&decided(kind)), 3, "{kind}");
    }
    let (authority, _) = authority();
    let now = created + SignedDuration::from_hours(2);
    let certificate =
        authority.sign(&csr("a", "b", &[]), &CLIENT.map(str::to_owned), Some(600), now).unwrap();
    let mut issued = decided("Approved");
    issued.status.as_mut().unwrap().certificate = Some(ByteString(certificate.into_bytes()));
    assert_eq!(expires_at(&issued), now + SignedDuration::from_mins(10));
}

fn node_listing(name: &str, addresses: &[&str]) -> Node {
    let addresses: Vec<Value> =
        addresses.iter().map(|address| json!({"type": "InternalIP", "address": address})).collect();
    serde_json::from_value(json!({"metadata": {"name": name}, "status": {"addresses": addresses}})).unwrap()
}

#[test]
fn names_of_others_are_not_approved_although_the_node_lists_them() {
    let service: k8s_openapi::api::core::v1::Service = serde_json::from_value(json!({
        "metadata": {"name": "web", "namespace": "shop"},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.200"}]}},
    }))
    .unwrap();
    let other = node_listing("b", &["192.0.2.2", "2001:DB8:0::2", "a", "A.taken.example."]);
    let in_use = NamesInUse {
        api_servers: ["api.example.com", "192.0.2.100"].map(str::to_owned).into(),
        nodes: vec![other.into(), node_listing("a.b", &[]).into()],
        services: vec![service.into()],
        service_ranges: vec!["10.43.0.0/16".parse().unwrap()],
        ..NamesInUse::default()
    };
    let verdict = |node: &str, names: &[&str]| {
        let user = format!("system:node:{node}");
        let request = request(KUBELET_SERVING, &SERVER, &user, json!({}));
        approver::decide(
            &request,
            &csr(&user, "system:nodes", names),
            Some(&node_listing(node, names)),
            &in_use,
        )
    };
    let listed = "kubernetes.default.svc KUBERNETES *.default.svc * a.*.com a. A b future-node a.b a.taken.example \
                  a.shop.svc 192.0.2.2 2001:db8::2 ::ffff:192.0.2.2 192.0.2.100 192.0.2.200 10.43.0.1 10.43.9.9 \
                  127.0.0.1 ::1 ::ffff:127.0.0.1 0.0.0.0";
    for name in listed.split(' ') {
        assert!(matches!(verdict("a", &["a", name]), Verdict::Conflict(_)), "{name}");
    }
    let node_names = "kubernetes kubernetes.default kubernetes.default.svc.other.domain localhost api.example.com \
                      web.shop hook.team.svc 10.43.0.1";
    for name in node_names.split(' ') {
        assert!(matches!(verdict(name, &[name]), Verdict::Conflict(_)), "{name}");
    }
    assert!(matches!(verdict("a", &["a", "192.0.2.1", "127.0.0.1"]), Verdict::Conflict(_)));
    for names in [&["a"][..], &["a", "a.example.com", "192.0.2.1"]] {
        assert!(matches!(verdict("a", names), Verdict::Approve(_)), "{names:?}");
    }
}

#[test]
fn a_token_does_not_obtain_the_identity_of_a_running_node() {
    let request = request(KUBELET_CLIENT, &CLIENT, "system:bootstrap:abcdef", json!({}));
    let csr = csr("system:node:a", "system:nodes", &[]);
    for (ready, conflict) in [("True", true), ("False", true), ("Unknown", false)] {
        let node = json!({"metadata": {"name": "a"}, "status": {"conditions": [{"type": "Ready", "status": ready}]}});
        let verdict = decide(&request, &csr, Some(&serde_json::from_value(node).unwrap()));
        assert_eq!(matches!(verdict, Verdict::Conflict(_)), conflict, "{ready}");
    }
    let in_use = NamesInUse { server_node: Some("a".to_owned()), ..NamesInUse::default() };
    assert!(matches!(approver::decide(&request, &csr, None, &in_use), Verdict::Conflict(_)));
    let in_use = NamesInUse { peer_servers: ["a".to_owned()].into(), ..NamesInUse::default() };
    assert!(matches!(approver::decide(&request, &csr, None, &in_use), Verdict::Conflict(_)));
}

#[test]
fn a_second_common_name_is_not_approved() {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "skiff:node-network:a");
    params.distinguished_name.push(DnType::OrganizationName, "skiff:node-network");
    params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), "system:kube-controller-manager");
    let text = params
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .pem()
        .unwrap();
    let request = request(API_CLIENT, &CLIENT, "system:node:a", json!({}));
    assert!(matches!(decide(&request, &parse(text.as_bytes()).unwrap(), None), Verdict::Conflict(_)));
}

#[test]
fn loopback_is_omitted_from_the_encoded_names() {
    let mut request = csr("system:node:a", "system:nodes", &["a", "127.0.0.1", "192.0.2.1", "2001:db8::1"]);
    request.omit_loopback();
    let expected = csr("system:node:a", "system:nodes", &["a", "192.0.2.1", "2001:db8::1"]);
    assert_eq!(request.alternatives, expected.alternatives);
}

#[test]
fn the_index_finds_the_service_that_a_csr_conflicts_with() {
    let service = serde_json::from_value(json!({
        "metadata": {"name": "web", "namespace": "shop"},
        "spec": {"clusterIPs": ["2001:DB8:0::7"]},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.200"}]}},
    }));
    let hosts = super::names::service_hosts(&service.unwrap());
    for (name, found) in
        [("web.shop", true), ("2001:db8::7", true), ("::ffff:192.0.2.200", true), ("web", false)]
    {
        let csr = csr("system:node:a", "system:nodes", &[name]);
        assert_eq!(super::names::requested_hosts(&csr).any(|host| hosts.contains(&host)), found, "{name}");
    }
}

/// From `openssl req -sha512`, with a P-521 and a P-256 key. rcgen can create neither.
const SHA512_REQUESTS: [&str; 2] = [
    "-----BEGIN CERTIFICATE REQUEST-----
MIIBUTCBswIBADAOMQwwCgYDVQQDDANhbm4wgZswEAYHKoZIzj0CAQYFK4EEACMD
gYYABADEEjPC6p/5dQPfn2RUHmpDO84SjxHhDOFN2bGStEfCJZ5lLlk0+wtybhKW
M3cJRlKq57kVduDSKn8QojNjm0IV4QCwBut1d7e/QuyUHkbdVwzV9BWksFVSdfVz
oDazWbJcFimLSHPN+9u/iq924XlySXbBBKFewhq40O32XhuNfe0U9aAAMAoGCCqG
SM49BAMEA4GMADCBiAJCATGrf/xs3nUgFIgZz0n2VN1mCC4roIMkzSSkckyo3XqE
c3YTxfSNsA6g8SbVNRMWmpFl2wBH3k9oetMfIj6Wk/7jAkIAslzWHUOOtbTuwau2
Pcv9XdlAGKJD7XtX0CoRKZrqnZia0WnlmrHZS+zSHwAw/sFnN2D0JLsE7s2iXMuO
p4dDHI8=
-----END CERTIFICATE REQUEST-----",
    "-----BEGIN CERTIFICATE REQUEST-----
MIHIMHACAQAwDjEMMAoGA1UEAwwDYW5uMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcD
QgAEhe5ZEN21RJec+PjHucyzCbustwb4Xvmtcoo5tPMyx59pMz7um8+4/1yT7Kqr
BnIMXJA8FP9JRZBcbICOjc8EhKAAMAoGCCqGSM49BAMEA0gAMEUCIQCNuraxUbnG
4aKoTRiPdnTDMXlt8RefZLzhxP6MFJq8+gIgE3OWrGkRi3Wd1CJlKygcWM7gehIa
D40+rUEP79Ypa74=
-----END CERTIFICATE REQUEST-----",
];

#[test]
fn requests_with_p521_or_sha512_are_signed_unless_forged() {
    let (authority, _) = authority();
    let now: Timestamp = "2026-06-01T00:00:00Z".parse().unwrap();
    for text in SHA512_REQUESTS {
        let csr = parse(text.as_bytes()).unwrap();
        let signed =
            pem::parse(authority.sign(&csr, &CLIENT.map(str::to_owned), None, now).unwrap()).unwrap();
        assert_eq!(X509Certificate::from_der(signed.contents()).unwrap().1.public_key().raw, csr.public_key);

        let mut forged = pem::parse(text).unwrap().into_contents();
        *forged.last_mut().unwrap() ^= 1;
        assert!(parse(pem::encode(&pem::Pem::new("CERTIFICATE REQUEST", forged)).as_bytes()).is_err());
    }
}
