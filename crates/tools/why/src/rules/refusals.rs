//! Withdraws suggested commands that the API server would refuse, because a webhook that must admit them cannot be called.
//!
//! What a working webhook or a policy would decide is not known: only a write would tell.

use api_machinery::meta;
use api_machinery::shell::ShellCommand;
use api_machinery::value_ext::ValueExt;
use pod_rules::labels::{self, Labels};
use serde_json::{Value, json};

use crate::explanation::Cause;
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::remedy::{self, Action, Effect, Verb};
use crate::general::certificate;
use crate::snapshot::ClusterSnapshot;
use crate::snapshot::evidence::Request;
use crate::text::Text;

const API_VERSION: &str = "admissionregistration.k8s.io/v1";
/// The kind and resource of webhook configurations, and the command that deletes one.
const CONFIGURATIONS: [(&str, &str, &str); 2] = [
    (
        "MutatingWebhookConfiguration",
        "admissionregistration.k8s.io/v1/mutatingwebhookconfigurations",
        "kubectl delete mutatingwebhookconfiguration",
    ),
    (
        "ValidatingWebhookConfiguration",
        "admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
        "kubectl delete validatingwebhookconfiguration",
    ),
];

/// Why calls to a webhook fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Defect {
    ExpiredAuthority,
    /// Only this suggests that it was uninstalled.
    MissingService,
    NoEndpoint,
}

impl Defect {
    fn to_text(self, service: &Value) -> Text {
        let (namespace, name) = (service.str_field("namespace"), service.str_field("name"));
        match self {
            Self::ExpiredAuthority => "the CA in its caBundle has expired".into(),
            Self::MissingService => text!("its Service {}/{} does not exist", namespace, name),
            Self::NoEndpoint => text!("its Service {}/{} has no ready endpoint", namespace, name),
        }
    }
}

/// Revises the remedies in the explanation of `object`.
pub fn revise(snapshot: &ClusterSnapshot, object: &Value, causes: &mut [Cause]) {
    if snapshot.is_copy {
        return;
    }

    for cause in causes.iter_mut().take_while(|_| snapshot.has_time()) {
        revise(snapshot, object, &mut cause.because);

        let action = cause.command.as_ref().and_then(|command| command.action.as_deref());
        let Some(refusal) = action.and_then(|action| find_refusal(snapshot, object, action)) else {
            continue;
        };
        if !refusal.is_guess {
            cause.command = None;
            cause.fix = Some("Deal with that webhook first. `skiff why` then suggests the next step.".into());
        }
        cause.because.push(refusal);
    }
}

fn find_refusal(snapshot: &ClusterSnapshot, object: &Value, action: &Action) -> Option<Cause> {
    let (operation, subresource) = match action.verb {
        Verb::Logs { .. } | Verb::Explain => return None,
        Verb::DeletePod => ("DELETE", ""),
        Verb::Recreate(_) => ("CREATE", ""),
        Verb::Scale(_) => ("UPDATE", "scale"),
        _ => ("UPDATE", ""),
    };
    // The API server calls no webhook for the configurations of admission.
    if action.api_version.starts_with("admissionregistration.k8s.io/") {
        return None;
    }

    for (kind, resource, delete) in CONFIGURATIONS {
        let list = snapshot.evidence.get(Request::list(resource, "")).unwrap_or_default();
        for configuration in list.array_field("items") {
            for webhook in configuration.array_field("webhooks") {
                let mut rules = webhook.array_field("rules").iter();
                if webhook["failurePolicy"] == "Ignore"
                    || !rules.any(|rule| matches(rule, action, operation, subresource))
                {
                    continue;
                }
                let selected = is_selected(snapshot, webhook, object, action);
                if selected == Some(false) {
                    continue;
                }
                let Some(defect) = defect(snapshot, &webhook["clientConfig"]) else { continue };

                let name = meta::name(configuration);
                let what = text!(
                    "the webhook {} of {} {} refuses the remedy: {}",
                    webhook.str_field("name"),
                    kind,
                    name,
                    defect.to_text(&webhook["clientConfig"]["service"])
                );
                let cause = Cause { is_guess: selected.is_none(), ..Cause::new(what) };
                let cause = cause.of_kind(CauseKind::RefusedRemedy).note();
                return Some(if defect == Defect::MissingService {
                    cause
                        .fix("Repair that webhook. Only if it was uninstalled, delete its configuration; requests then pass without its checks.")
                        .command(Effect::MayFix, ShellCommand::new(delete).operand(name))
                } else {
                    let identity =
                        json!({"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}});
                    cause
                        .fix("If that webhook is restarting, wait for it. Otherwise repair it. For the cause")
                        .command(Effect::Inspects, remedy::suggest(Verb::Explain, &identity))
                });
            }
        }
    }
    None
}

fn matches(rule: &Value, action: &Action, operation: &str, subresource: &str) -> bool {
    let has =
        |field: &str, wanted: &str| rule.array_field(field).iter().any(|item| item == "*" || item == wanted);
    let group = action.api_version.rsplit_once('/').map_or("", |(group, _)| group);
    let other_scope = if action.namespace.is_empty() { "Namespaced" } else { "Cluster" };

    let has_resource = rule.array_field("resources").iter().map(ValueExt::str_or_empty).any(|pattern| {
        let (resource, own_subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
        (resource == "*" || is_plural_of(resource, &action.kind))
            && (own_subresource == "*" || own_subresource == subresource)
    });
    has("operations", operation) && has("apiGroups", group) && has_resource && rule["scope"] != other_scope
}

fn is_plural_of(resource: &str, kind: &str) -> bool {
    let singular = kind.to_lowercase();
    resource.strip_prefix(&singular).is_some_and(|ending| matches!(ending, "" | "s" | "es"))
        || singular.strip_suffix('y').is_some_and(|stem| resource.strip_suffix("ies") == Some(stem))
}

/// Whether the webhook's selectors and conditions take the request; `None` if that is not known.
fn is_selected(snapshot: &ClusterSnapshot, webhook: &Value, object: &Value, action: &Action) -> Option<bool> {
    let is_target = |one: &&Value| meta::kind(one) == action.kind && meta::name(one) == action.name;
    let target = std::iter::once(object).chain(&snapshot.workloads).find(is_target);
    let by_object = selects(&webhook["objectSelector"], target);

    let name = if action.kind == "Namespace" { &action.name } else { &action.namespace };
    let by_namespace = match Request::get("v1/namespaces", "", name) {
        Some(request) => selects(&webhook["namespaceSelector"], snapshot.evidence.get(request).as_deref()),
        None => Some(true),
    };

    match (by_object, by_namespace) {
        (Some(false), _) | (_, Some(false)) => Some(false),
        (Some(true), Some(true)) if webhook.array_field("matchConditions").is_empty() => Some(true),
        _ => None,
    }
}

fn selects(selector: &Value, object: Option<&Value>) -> Option<bool> {
    if selector.as_object().is_none_or(serde_json::Map::is_empty) {
        return Some(true);
    }
    let selector = serde_json::from_value(selector.clone()).ok()?;
    let own: Option<Labels> = serde_json::from_value(object?["metadata"]["labels"].clone()).ok()?;
    Some(labels::selects(Some(&selector), own.as_ref()))
}

/// `None` unless it is known that calls fail.
fn defect(snapshot: &ClusterSnapshot, config: &Value) -> Option<Defect> {
    let bundle = certificate::parse_base64(&config["caBundle"]);
    if certificate::newest(&bundle).is_some_and(|authority| authority.has_expired(snapshot.now)) {
        return Some(Defect::ExpiredAuthority);
    }

    let (namespace, name) = (config["service"]["namespace"].as_str()?, config["service"]["name"].as_str()?);
    let service = snapshot.evidence.get(Request::get("v1/services", namespace, name)?)?;
    if service.is_null() {
        return Some(Defect::MissingService);
    }

    let slices = snapshot.evidence.get(Request::endpoint_slices(namespace, name))?;
    let mut endpoints = slices.array_field("items").iter().flat_map(|slice| slice.array_field("endpoints"));
    let is_served =
        service["spec"]["type"] == "ExternalName" || endpoints.any(|one| one["conditions"]["ready"] != false);
    (!is_served).then_some(Defect::NoEndpoint)
}
