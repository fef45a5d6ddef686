//! The certificates of Ingresses, Gateways, webhooks and the cluster.

use std::time::Duration;

use api_machinery::clock::Clock;
use k8s_openapi::ByteString;
use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use serde_json::{Value, json};
use why::{CauseKind, ObjectQuery, Severity};

use crate::chains::api_refusing;
use crate::general::{explain, has_kind, objects, problems};

/// A certificate for `host` that is valid between these numbers of days from now.
fn pem(host: &str, from: i64, until: i64) -> String {
    let time = |days: i64| {
        let second = Clock::system().now().as_second() + days * 24 * 3600;
        date_time_ymd(1970, 1, 1) + Duration::from_secs(second.cast_unsigned())
    };
    let mut params = CertificateParams::new([host.to_owned()]).expect("a name");
    params.not_before = time(from);
    params.not_after = time(until);

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    params.self_signed(&key).expect("a certificate").pem()
}

fn base64(text: &str) -> Value {
    json!(ByteString(text.into()))
}

fn site(pem: &str, further: &str) -> Vec<Value> {
    let certificate = base64(pem);
    objects(&format!(
        "
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {{name: site}}
  spec: {{tls: [{{hosts: [shop.example], secretName: site}}]}}
  status: {{loadBalancer: {{ingress: [{{ip: 192.0.2.1}}]}}}}
- {{kind: Secret, metadata: {{name: site}}, data: {{tls.crt: {certificate}, tls.key: c2VjcmV0}}}}
{further}"
    ))
}

const RENEWER: &str =
    "- {apiVersion: cert-manager.io/v1, kind: Certificate, metadata: {name: site}, spec: {secretName: site}}";

#[tokio::test]
async fn a_sites_certificate_is_reported_before_and_after_its_end() {
    let host = "shop.example";
    for (pem, renewer, expected, severity) in [
        (pem(host, -90, -1), "", "in Secret site expired at", Severity::Outage),
        (pem(host, 2, 90), "", "is not valid before", Severity::Outage),
        ("no certificate".to_owned(), "", "has no valid certificate", Severity::Outage),
        (pem("other.example", -1, 90), "", "is for other names", Severity::Problem),
        (pem(host, 0, 3), "", "in Secret site expires at", Severity::Problem),
        (pem(host, -70, 20), "", "Note: the certificate in Secret site expires", Severity::Note),
        (pem("*.example", -1, 90), "", "has an address.\n", Severity::Note),
        (pem(host, -3, 3), RENEWER, "has an address.\n", Severity::Note),
        (pem(host, -85, 5), RENEWER, "cert-manager should renew it", Severity::Problem),
    ] {
        let explanation = explain(site(&pem, renewer), "ingress/site").await;
        assert!(
            explanation.to_string().contains(expected) && explanation.severity() == severity,
            "{explanation}"
        );
        assert!(!explanation.to_object("shop").to_string().contains("c2VjcmV0"));
    }
}

#[tokio::test]
async fn a_user_without_secrets_learns_of_a_failed_renewal_and_of_the_gap() {
    let failing = RENEWER
        .replace("spec:", "status: {conditions: [{type: Issuing, status: 'False', reason: Failed}]}, spec:");
    let api = api_refusing(site(&pem("shop.example", -70, 20), &failing), "secrets", 403);

    let query = ObjectQuery::parse("ingress/site").expect("a query");
    let explanation = why::explain_object(&api, "shop", &query).await.expect("an explanation");
    assert!(has_kind(&explanation.causes, CauseKind::MissedRenewal), "{explanation}");
    assert_eq!(explanation.severity(), Severity::Problem);
    assert!(explanation.to_string().contains("the certificates in Secrets (forbidden)"), "{explanation}");
}

/// Everything else that has or names a certificate, each with this one.
fn holders(pem: &str, bundle: &str) -> Vec<Value> {
    let (certificate, bundle, plain) = (base64(pem), base64(bundle), json!(bundle));
    objects(&format!(
        "
- {{kind: Secret, metadata: {{name: hook-tls}}, data: {{tls.crt: {certificate}}}}}
- {{kind: ConfigMap, metadata: {{name: kube-root-ca.crt, namespace: default}}, data: {{ca.crt: {plain}}}}}
- {{kind: Service, metadata: {{name: hook}}, spec: {{selector: {{app: hook}}}}}}
- kind: Pod
  metadata: {{labels: {{app: hook}}}}
  spec: {{nodeName: n1, containers: [], volumes: [{{name: tls, secret: {{secretName: hook-tls}}}}]}}
  status: {{phase: Running, conditions: [{{type: Ready, status: 'True'}}]}}
- apiVersion: gateway.networking.k8s.io/v1
  kind: Gateway
  spec: {{listeners: [{{name: web, tls: {{certificateRefs: [{{name: hook-tls}}]}}}}]}}
  status: {{addresses: [{{value: 192.0.2.1}}], conditions: [{{type: Accepted, status: 'True'}}]}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingWebhookConfiguration
  webhooks: [{{name: a.example, clientConfig: &config {{caBundle: {bundle}, service: {{namespace: shop, name: hook}}}}}}]
- {{apiVersion: apiregistration.k8s.io/v1, kind: APIService, spec: *config}}
- {{apiVersion: a.example/v1, kind: Pool}}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {{name: pools.a.example, managedFields: [{{fieldsV1: {{'f:spec': {{'f:conversion': {{'f:webhook': {{}}}}}}}}}}]}}
  spec: {{conversion: {{webhook: {{clientConfig: *config}}}}}}"
    ))
}

#[tokio::test]
async fn every_holder_of_a_certificate_is_warned() {
    let host = "hook.shop.svc";
    let (lasting, ending) = (pem(host, -1, 900), pem(host, -90, 2));
    let with_retired = [pem(host, -90, -1), lasting.clone()].concat();

    for (serving, bundle, expected) in [
        (&lasting, &with_retired, ""),
        (&ending, &lasting, "APIService CustomResourceDefinition Gateway MutatingWebhookConfiguration"),
        (
            &lasting,
            &ending,
            "APIService ComponentStatus CustomResourceDefinition MutatingWebhookConfiguration",
        ),
    ] {
        let found = problems(holders(serving, bundle)).await;
        let mut kinds = Vec::from_iter(found.iter().map(|one| one.kind.as_str()));
        kinds.sort_unstable();

        assert_eq!(kinds.join(" "), expected, "{found:#?}");
        for explanation in &found {
            assert!(has_kind(&explanation.causes, CauseKind::ExpiringCertificate), "{explanation}");
            assert_eq!(explanation.severity(), Severity::Problem, "{explanation}");
        }
    }
}
