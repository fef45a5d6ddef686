//! The certificates of Ingresses and Gateways, and of what the API server calls: webhooks and extension API servers.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::connections::service_ports;
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::culprit::ObjectName;
use crate::explanation::remedy::{self, Effect, Verb};
use crate::explanation::{Cause, PROBLEM, merge_causes};
use crate::general::certificate::{self, Certificate, Notice};
use crate::general::conditions::{self, group_of};
use crate::general::schedules;
use crate::general::sources::{self, SECRET, SERVICE};
use crate::snapshot::evidence::Request;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};

/// Somebody may have to order a site's certificate.
const SITE_NOTICE_DAYS: i64 = 15;
/// Operators renew those of their webhooks themselves, some only a week before the end.
const WEBHOOK_NOTICE_DAYS: i64 = 6;
/// The Secrets of a webhook's pod are read only if their names have one of these.
const SERVING_SECRET_WORDS: [&str; 5] = ["admission", "cert", "serving", "tls", "webhook"];

/// A wildcard stands for one label.
pub fn matches_host(pattern: &str, host: &str) -> bool {
    if pattern == host {
        return true;
    }
    let Some(domain) = pattern.strip_prefix("*.") else { return false };
    host.split_once('.').is_some_and(|(_, rest)| rest == domain)
}

/// The certificates in a Secret; `None` if it has none or cannot be read.
fn read_chain(snapshot: &ClusterSnapshot, namespace: &str, secret: &str) -> Option<Vec<Certificate>> {
    let request = Request::get(SECRET.resource, namespace, secret)?.certificate_only();
    let field = snapshot.evidence.get(request.needed_as("the certificates in Secrets"))?;
    // Some controllers create an empty Secret, and fill it later.
    if field.str_or_empty().is_empty() { None } else { Some(certificate::parse_base64(&field)) }
}

/// The Certificate of cert-manager that keeps a Secret current.
fn renewer(snapshot: &ClusterSnapshot, namespace: &str, secret: &str) -> Option<Value> {
    let list = snapshot.evidence.get(Request::list("cert-manager.io/v1/certificates", namespace))?;
    list.array_field("items").iter().find(|item| item["spec"]["secretName"] == secret).cloned()
}

/// The problems of the certificate with which a Secret serves `hosts`.
pub fn secret_causes(
    snapshot: &ClusterSnapshot,
    namespace: &str,
    secret: &str,
    hosts: &[&str],
) -> Vec<Cause> {
    // A copy has no real Secrets.
    if snapshot.is_copy || secret.is_empty() {
        return Vec::new();
    }

    let renewer = renewer(snapshot, namespace, secret);
    let mut causes = Vec::new();
    if let Some(chain) = read_chain(snapshot, namespace, secret) {
        let notice = Notice { days: SITE_NOTICE_DAYS, is_renewed: renewer.is_some() };
        let fix = if renewer.is_some() {
            "cert-manager should renew it. Check its Certificate, and that cert-manager runs."
        } else {
            "Put a new certificate and its key into that Secret."
        };
        let cause = chain_cause(snapshot, &chain, secret, notice);
        causes.extend(cause.map(|cause| cause.fix(fix).blame(ObjectName::new("Secret", namespace, secret))));
        causes.extend(chain.first().and_then(|leaf| uncovered_host(leaf, secret, hosts)));
    }

    // This also tells a user who may not read Secrets.
    causes.extend(renewer.and_then(|renewer| failed_renewal(snapshot, &renewer)));
    causes
}

fn chain_cause(
    snapshot: &ClusterSnapshot,
    chain: &[Certificate],
    secret: &str,
    notice: Notice,
) -> Option<Cause> {
    let Some(leaf) = chain.first() else {
        let cause = Cause::new(text!("Secret {} has no valid certificate in PEM format", secret));
        return Some(cause.of_kind(CauseKind::InvalidCertificate));
    };

    // Clients find their own way from there, so a later link may be an expired cross-signature.
    let own = leaf.expiry_cause(snapshot.now, &text!("the certificate in Secret {}", secret), notice);
    let issuer = chain.iter().find(|other| other.is_issuer_of(leaf));
    let label = text!("the issuer's certificate in Secret {}", secret);
    let of_issuer = issuer.and_then(|issuer| issuer.expiry_cause(snapshot.now, &label, notice));
    let both = [of_issuer, own].into_iter().flatten();
    both.max_by_key(|cause| (cause.kind == CauseKind::InvalidCertificate, cause.is_problem()))
}

/// A guess, since some controllers choose among the certificates of all Ingresses.
fn uncovered_host(leaf: &Certificate, secret: &str, hosts: &[&str]) -> Option<Cause> {
    let is_covered =
        |host: &str| host.starts_with('*') || leaf.hosts.iter().any(|own| matches_host(own, host));
    let host = hosts.iter().take(MAX_PARTS).find(|host| !leaf.hosts.is_empty() && !is_covered(host))?;

    let cause =
        Cause::new(text!("clients refuse {}: the certificate in Secret {} is for other names", host, secret));
    Some(cause.of_kind(CauseKind::InvalidCertificate).guess().fix("Use a certificate that has this name."))
}

fn failed_renewal(snapshot: &ClusterSnapshot, renewer: &Value) -> Option<Cause> {
    let mut because = conditions::causes(snapshot, renewer, &[]);
    because.extend(schedules::causes(snapshot, renewer));
    if !because.iter().any(Cause::is_problem) {
        return None;
    }

    let cause = Cause::summary(PROBLEM, because).about(text!("Certificate {}", meta::name(renewer)));
    let cause = cause.blame(ObjectName::new("Certificate", meta::namespace(renewer), meta::name(renewer)));
    let explain = remedy::suggest(Verb::Explain, renewer);
    Some(cause.of_kind(CauseKind::MissedRenewal).fix("For its cause").command(Effect::Inspects, explain))
}

/// The problems of the certificates that an object of a kind without its own rules has or refers to.
pub fn causes(snapshot: &ClusterSnapshot, object: &Value) -> Vec<Cause> {
    let spec = &object["spec"];
    match (group_of(object), meta::kind(object)) {
        _ if snapshot.is_copy => Vec::new(),
        ("admissionregistration.k8s.io", _) => {
            let mut causes = Vec::new();
            for webhook in object.array_field("webhooks").iter().take(MAX_PARTS) {
                let found = backend_causes(snapshot, object, &webhook["clientConfig"]).into_iter();
                causes.extend(found.map(|cause| cause.about(text!("webhook {}", webhook.str_field("name")))));
            }
            merge_causes(causes)
        }
        ("apiregistration.k8s.io", "APIService") if spec["insecureSkipTLSVerify"] != true => {
            backend_causes(snapshot, object, spec)
        }
        ("apiextensions.k8s.io", _) => {
            backend_causes(snapshot, object, &spec["conversion"]["webhook"]["clientConfig"])
        }
        ("traefik.io", "IngressRoute" | "IngressRouteTCP") => {
            secret_causes(snapshot, meta::namespace(object), spec.str_at("/tls/secretName"), &[])
        }
        _ => Vec::new(),
    }
}

/// `config` has a `caBundle` and a `service`.
fn backend_causes(snapshot: &ClusterSnapshot, object: &Value, config: &Value) -> Vec<Cause> {
    let is_renewed = meta::annotations(object)
        .is_some_and(|all| all.keys().any(|key| key.starts_with("cert-manager.io/")));
    let notice = Notice { days: WEBHOOK_NOTICE_DAYS, is_renewed };

    let mut causes = Vec::from_iter(bundle_cause(snapshot, object, config, notice));
    causes.extend(serving_cause(snapshot, &config["service"], notice));
    causes
}

fn bundle_cause(snapshot: &ClusterSnapshot, object: &Value, config: &Value, notice: Notice) -> Option<Cause> {
    let fix = "Put the current CA of its server into caBundle, or check the controller that does so.";
    let bundle = certificate::parse_base64(&config["caBundle"]);
    if let Some(authority) = certificate::newest(&bundle) {
        return Some(
            authority.expiry_cause(snapshot.now, &"the CA in its caBundle".into(), notice)?.fix(fix),
        );
    }

    // Without a bundle, the public CAs count. They sign the name in a URL, but not a Service's.
    if config["service"].is_null() && config.str_field("caBundle").is_empty() {
        return None;
    }
    let cause = Cause::new("the API server cannot verify its server: its caBundle has no certificate");
    let cause = cause.of_kind(CauseKind::InvalidCertificate).guess().fix(fix);
    Some(if snapshot.is_new(object) { cause.note() } else { cause })
}

/// Nothing in the API names a server's certificate. It is the one for its Service's name among the Secrets of its pods.
fn serving_cause(snapshot: &ClusterSnapshot, service: &Value, notice: Notice) -> Option<Cause> {
    let (namespace, name) = (service["namespace"].as_str()?, service["name"].as_str()?);
    let service = SERVICE.get(snapshot, namespace, name)?;
    let pod = service_ports::sample_pods(snapshot, namespace, service["spec"].get("selector")?)?.pop()?;
    let host = format!("{name}.{namespace}.svc");

    let volumes = pod.spec().array_field("volumes").iter().take(MAX_PARTS);
    for source in volumes.flat_map(sources::of_volume) {
        if source.kind != SECRET || !SERVING_SECRET_WORDS.iter().any(|word| source.name.contains(word)) {
            continue;
        }
        let chain = read_chain(snapshot, namespace, source.name).unwrap_or_default();
        if chain.first().is_some_and(|leaf| leaf.hosts.iter().any(|own| matches_host(own, &host))) {
            let is_renewed = notice.is_renewed || renewer(snapshot, namespace, source.name).is_some();
            let secret = format!("{namespace}/{}", source.name);
            let cause = chain_cause(snapshot, &chain, &secret, Notice { is_renewed, ..notice })?;
            return Some(
                cause
                    .fix("Renew it, or check the controller that does so. Its pods may need a restart then."),
            );
        }
    }
    None
}
