//! `--node-label`, `--node-taint` and `--node-external-ip`, and the control-plane label.
//!
//! A kubelet sets labels and taints when it creates its Node. Later changes of the flags are found by comparing them with
//! an annotation, so that labels and taints from other sources are kept.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context as _, Result, bail};
use api_client::informer::{Change, Informer, Selection};
use api_client::selector;
use api_client::{Api, Context, ObjectKey};
use api_machinery::names::{is_qualified_name, is_valid_label_value};
use api_machinery::shell::ShellCommand;
use clap::Args;
use k8s_openapi::api::core::v1::{Node, Taint};
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tokio::sync::watch;
use transport::retry::Backoff;

const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// The annotations with the labels and taints that flags have set, separated by commas.
const APPLIED_LABELS: &str = "skiff.dev/node-labels";
const APPLIED_TAINTS: &str = "skiff.dev/node-taints";
/// The labels in Kubernetes' own domains that NodeRestriction lets a kubelet set, apart from two whole domains.
const KUBELET_LABELS: [&str; 5] = [
    "beta.kubernetes.io/instance-type",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];
const RETRY: Backoff = Backoff::from_millis(250, 30_000);

/// Flags for what a node says about itself.
#[derive(Args, Clone, Debug, Default)]
pub struct RegistrationFlags {
    /// Labels of the node, as KEY=VALUE
    #[arg(long, value_delimiter = ',', value_parser = parse_label)]
    pub node_label: Vec<(String, String)>,
    /// Taints of the node, as KEY=VALUE:EFFECT or KEY:EFFECT
    #[arg(long, value_delimiter = ',', value_parser = parse_taint)]
    pub node_taint: Vec<Taint>,
    /// Public IP addresses of the node, which it reports as ExternalIP
    #[arg(long, value_delimiter = ',')]
    pub node_external_ip: Vec<IpAddr>,
}

fn validate_key_and_value(key: &str, value: &str) -> Result<()> {
    match (is_qualified_name(key).first(), is_valid_label_value(value).first()) {
        (Some(problem), _) => bail!("invalid key {key:?}: {problem}"),
        (_, Some(problem)) => bail!("invalid value {value:?}: {problem}"),
        _ => Ok(()),
    }
}

fn parse_label(text: &str) -> Result<(String, String)> {
    let (key, value) = text.trim().split_once('=').context("must be of the form KEY=VALUE")?;
    validate_key_and_value(key, value)?;
    if is_restricted_label(key) {
        bail!("a node may not give itself the label {key}; use `kubectl label node`");
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Upstream's NodeRestriction (`getForbiddenLabels`) refuses a Node whose kubelet sets such a label.
fn is_restricted_label(key: &str) -> bool {
    let Some((domain, _)) = key.split_once('/') else { return false };
    let domain = format!(".{domain}");

    let is_reserved = domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io");
    let is_for_kubelets = domain.ends_with(".node.kubernetes.io")
        || domain.ends_with(".kubelet.kubernetes.io")
        || KUBELET_LABELS.contains(&key);
    is_reserved && !is_for_kubelets
}

fn parse_taint(text: &str) -> Result<Taint> {
    let (pair, effect) = text.trim().rsplit_once(':').context("must be of the form KEY=VALUE:EFFECT")?;
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    validate_key_and_value(key, value)?;
    if !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
        bail!("the effect must be NoSchedule, PreferNoSchedule or NoExecute");
    }

    let value = if value.is_empty() { None } else { Some(value.to_owned()) };
    Ok(Taint { key: key.to_owned(), value, effect: effect.to_owned(), time_added: None })
}

fn taint_text(taint: &Taint) -> String {
    let Taint { key, effect, .. } = taint;
    match taint.value.as_deref() {
        None | Some("") => format!("{key}:{effect}"),
        Some(value) => format!("{key}={value}:{effect}"),
    }
}

fn has_same_key_and_effect(one: &Taint, other: &Taint) -> bool {
    one.key == other.key && one.effect == other.effect
}

/// Adds a taint. It replaces one of the same key and effect, which the API would refuse as a duplicate.
fn upsert_taint(taints: &mut Vec<Taint>, new: &Taint) {
    if !taints.iter().any(|old| taint_text(old) == taint_text(new)) {
        taints.retain(|old| !has_same_key_and_effect(old, new));
        taints.push(new.clone());
    }
}

fn annotation_or_empty<'a>(node: &'a Node, annotation: &str) -> &'a str {
    node.metadata.annotations.as_ref().and_then(|all| all.get(annotation)).map_or("", String::as_str)
}

fn label_value<'a>(node: &'a Node, key: &str) -> Option<&'a String> {
    node.metadata.labels.as_ref()?.get(key)
}

/// An empty value removes the annotation.
fn patch_annotation(patch: &mut Value, annotation: &str, value: String) {
    patch["metadata"]["annotations"][annotation] = if value.is_empty() { Value::Null } else { value.into() };
}

fn advise_tainting(node: &str, taints: &[String]) {
    let mut command = ShellCommand::new("kubectl taint node").operand(node).flag("--overwrite");
    for taint in taints {
        command = command.operand(taint);
    }
    tracing::warn!(
        "--node-taint changed, but a registered node may not change its own taints; run: {command}"
    );
}

async fn patch_node(api: &Api<Node>, name: &str, node: &Node, mut patch: Value) -> kube::Result<()> {
    // A merge patch replaces the whole list of taints, so it must not apply to a Node that has changed since.
    patch["metadata"]["resourceVersion"] = json!(node.metadata.resource_version);
    match api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await {
        // The newer Node is on its way through the watch.
        Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
        patched => patched.map(drop),
    }
}

/// Who updates a Node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    /// The server on the node's machine.
    Server,
    /// The node itself, which may not change its taints.
    Agent,
}

/// A merge patch, and what the user must do instead.
#[derive(Debug, Default, PartialEq)]
struct Update {
    patch: Option<Value>,
    advice: Option<Vec<String>>,
}

impl RegistrationFlags {
    /// Adds the labels and taints to those that a kubelet registers with.
    pub fn add_to(&self, labels: &mut BTreeMap<String, String>, taints: &mut Vec<Taint>) {
        labels.extend(self.node_label.iter().cloned());
        for taint in &self.node_taint {
            upsert_taint(taints, taint);
        }
    }

    fn plan_update(&self, node: &Node, writer: Writer) -> Update {
        let mut patch = json!({});
        self.plan_labels(node, &mut patch);
        if writer == Writer::Server && label_value(node, CONTROL_PLANE).is_none() {
            patch["metadata"]["labels"][CONTROL_PLANE] = json!("true");
        }
        let advice = self.plan_taints(node, writer, &mut patch);

        Update { patch: if patch == json!({}) { None } else { Some(patch) }, advice }
    }

    fn plan_labels(&self, node: &Node, patch: &mut Value) {
        let applied = annotation_or_empty(node, APPLIED_LABELS);
        let wanted: Vec<String> =
            self.node_label.iter().map(|(key, value)| format!("{key}={value}")).collect();
        if applied == wanted.join(",") {
            return;
        }

        // A label that someone else has changed since is theirs, and stays.
        for (key, value) in applied.split(',').filter_map(|text| parse_label(text).ok()) {
            if label_value(node, &key) == Some(&value) {
                patch["metadata"]["labels"][key] = Value::Null;
            }
        }

        for (key, value) in &self.node_label {
            patch["metadata"]["labels"][key] = json!(value);
        }
        patch_annotation(patch, APPLIED_LABELS, wanted.join(","));
    }

    /// Returns the arguments for `kubectl taint` if the writer may not make the change itself.
    fn plan_taints(&self, node: &Node, writer: Writer, patch: &mut Value) -> Option<Vec<String>> {
        let applied = annotation_or_empty(node, APPLIED_TAINTS);
        let wanted: Vec<String> = self.node_taint.iter().map(taint_text).collect();
        if applied == wanted.join(",") {
            return None;
        }

        let current = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
        let mut taints = current.to_vec();
        taints.retain(|taint| {
            let text = taint_text(taint);
            wanted.contains(&text) || !applied.split(',').any(|old| old == text)
        });
        for taint in &self.node_taint {
            upsert_taint(&mut taints, taint);
        }

        if taints != current && writer == Writer::Agent {
            let mut arguments = wanted;
            for old in current {
                if !taints.iter().any(|new| has_same_key_and_effect(old, new)) {
                    arguments.push(format!("{}:{}-", old.key, old.effect));
                }
            }
            return Some(arguments);
        }

        if taints != current {
            patch["spec"]["taints"] = json!(taints);
        }
        patch_annotation(patch, APPLIED_TAINTS, wanted.join(","));
        None
    }

    /// Keeps the Node in line with the flags, until shutdown.
    pub async fn apply(self, context: Context, name: String, writer: Writer) -> Result<()> {
        let api = Api::<Node>::all(context.client.clone());
        let selection = Selection::from(selector::named(&name));
        let own_node = Informer::start(&context.tasks, context.shutdown.clone(), api.clone(), selection);
        let (sender, mut changed) = watch::channel(());
        own_node.on_change(move |_: Change<'_, Node>| sender.send_replace(()));

        let follow = async {
            let mut backoff = RETRY;
            let mut advised = false;
            loop {
                changed.mark_unchanged();
                let node = own_node.get(&ObjectKey::new("", &name));
                let update = node.as_ref().map(|node| self.plan_update(node, writer)).unwrap_or_default();
                if let Some(taints) = update.advice
                    && !advised
                {
                    advised = true;
                    advise_tainting(&name, &taints);
                }

                if let (Some(patch), Some(node)) = (update.patch, node)
                    && let Err(error) = patch_node(&api, &name, &node, patch).await
                {
                    tracing::warn!(%error, "failed to update the node's labels and taints; retrying");
                    backoff.wait().await;
                    continue;
                }

                if changed.changed().await.is_err() {
                    return;
                }
            }
        };

        context.shutdown.run_until_cancelled(follow).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(labels: &[&str], taints: &[&str]) -> RegistrationFlags {
        RegistrationFlags {
            node_label: labels.iter().map(|text| parse_label(text).expect(text)).collect(),
            node_taint: taints.iter().map(|text| parse_taint(text).expect(text)).collect(),
            node_external_ip: Vec::new(),
        }
    }

    fn node() -> Node {
        let node = json!({
            "metadata": {
                "labels": {"old": "1", "edited": "2", "foreign": "1"},
                "annotations": {APPLIED_LABELS: "old=1,edited=1", APPLIED_TAINTS: "old:NoSchedule"},
            },
            "spec": {"taints": [{"key": "old", "effect": "NoSchedule"}, {"key": "foreign", "effect": "NoExecute"}]},
        });
        serde_json::from_value(node).expect("a node")
    }

    #[test]
    fn changed_flags_replace_only_what_flags_have_set() {
        let patch = flags(&["new=1"], &["new=1:NoSchedule"])
            .plan_update(&node(), Writer::Server)
            .patch
            .expect("a patch");
        assert_eq!(patch["metadata"]["labels"], json!({"old": null, "new": "1", CONTROL_PLANE: "true"}));
        assert_eq!(
            patch["spec"]["taints"],
            json!([{"key": "foreign", "effect": "NoExecute"}, {"key": "new", "value": "1", "effect": "NoSchedule"}])
        );
        assert_eq!(
            flags(&["old=1", "edited=1"], &["old:NoSchedule"]).plan_update(&node(), Writer::Agent),
            Update::default()
        );
        assert_eq!(flags(&[], &[]).plan_update(&Node::default(), Writer::Agent), Update::default());
    }

    #[test]
    fn an_agent_leaves_taints_to_the_administrator() {
        let update = flags(&["old=1", "edited=1"], &["new:NoExecute"]).plan_update(&node(), Writer::Agent);
        assert_eq!(
            update,
            Update { patch: None, advice: Some(vec!["new:NoExecute".into(), "old:NoSchedule-".into()]) }
        );
    }

    #[test]
    fn what_the_api_would_refuse_is_refused_at_once() {
        for good in ["a=", "example.com/a=b", "topology.kubernetes.io/zone=z", "node.kubernetes.io/a=b"] {
            assert!(parse_label(good).is_ok(), "{good}");
        }
        for bad in ["a", "=b", "a=b c", "node-role.kubernetes.io/worker=true", "k8s.io/a=b"] {
            assert!(parse_label(bad).is_err(), "{bad}");
        }
        for bad in ["a", "a=b", "a=b:Sometimes", ":NoSchedule", "a b:NoSchedule"] {
            assert!(parse_taint(bad).is_err(), "{bad}");
        }
    }
}
