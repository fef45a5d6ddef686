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

fn check_pair(key: &str, value: &str) -> Result<()> {
    match (is_qualified_name(key).first(), is_valid_label_value(value).first()) {
        (Some(problem), _) => bail!("invalid key {key:?}: {problem}"),
        (_, Some(problem)) => bail!("invalid value {value:?}: {problem}"),
        _ => Ok(()),
    }
}

fn parse_label(text: &str) -> Result<(String, String)> {
    let (key, value) = text.trim().split_once('=').context("must be of the form KEY=VALUE")?;
    check_pair(key, value)?;
    let domain = format!(".{}", key.split_once('/').map_or("", |(domain, _)| domain));
    let within = |parents: [&str; 2]| parents.iter().any(|parent| domain.ends_with(parent));
    if within([".kubernetes.io", ".k8s.io"])
        && !within([".node.kubernetes.io", ".kubelet.kubernetes.io"])
        && !KUBELET_LABELS.contains(&key)
    {
        bail!("a node may not give itself the label {key}; use `kubectl label node`");
    }
    Ok((key.to_owned(), value.to_owned()))
}

fn parse_taint(text: &str) -> Result<Taint> {
    let (pair, effect) = text.trim().rsplit_once(':').context("must be of the form KEY=VALUE:EFFECT")?;
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    check_pair(key, value)?;
    if !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
        bail!("the effect must be NoSchedule, PreferNoSchedule or NoExecute");
    }
    let value = (!value.is_empty()).then(|| value.to_owned());
    Ok(Taint { key: key.to_owned(), value, effect: effect.to_owned(), time_added: None })
}

fn taint_text(taint: &Taint) -> String {
    let value = taint.value.iter().filter(|value| !value.is_empty()).map(|value| format!("={value}"));
    format!("{}{}:{}", taint.key, value.collect::<String>(), taint.effect)
}

/// Adds a taint. It replaces one of the same key and effect, which the API would refuse as a duplicate.
fn upsert_taint(taints: &mut Vec<Taint>, new: &Taint) {
    if !taints.iter().any(|old| taint_text(old) == taint_text(new)) {
        taints.retain(|old| (&old.key, &old.effect) != (&new.key, &new.effect));
        taints.push(new.clone());
    }
}

fn annotation_or_empty<'a>(node: &'a Node, annotation: &str) -> &'a str {
    node.metadata.annotations.as_ref().and_then(|all| all.get(annotation)).map_or("", String::as_str)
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
        let mut advice = None;
        let or_null = |text: String| Some(text).filter(|text| !text.is_empty());
        let wanted: Vec<String> =
            self.node_label.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let label_value = |key: &str| node.metadata.labels.as_ref().and_then(|labels| labels.get(key));
        if annotation_or_empty(node, APPLIED_LABELS) != wanted.join(",") {
            for (key, value) in
                annotation_or_empty(node, APPLIED_LABELS).split(',').filter_map(|text| parse_label(text).ok())
            {
                if label_value(&key) == Some(&value) {
                    patch["metadata"]["labels"][key] = Value::Null;
                }
            }
            for (key, value) in &self.node_label {
                patch["metadata"]["labels"][key] = json!(value);
            }
            patch["metadata"]["annotations"][APPLIED_LABELS] = json!(or_null(wanted.join(",")));
        }
        if writer == Writer::Server && label_value(CONTROL_PLANE).is_none() {
            patch["metadata"]["labels"][CONTROL_PLANE] = json!("true");
        }
        let wanted: Vec<String> = self.node_taint.iter().map(taint_text).collect();
        if annotation_or_empty(node, APPLIED_TAINTS) != wanted.join(",") {
            let current = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
            let is_dropped = |taint: &Taint| {
                let text = taint_text(taint);
                !wanted.contains(&text)
                    && annotation_or_empty(node, APPLIED_TAINTS).split(',').any(|old| old == text)
            };
            let mut taints: Vec<Taint> = current.iter().filter(|taint| !is_dropped(taint)).cloned().collect();
            for taint in &self.node_taint {
                upsert_taint(&mut taints, taint);
            }
            if taints != current && writer == Writer::Agent {
                let is_gone = |old: &&Taint| {
                    !taints.iter().any(|new| (&old.key, &old.effect) == (&new.key, &new.effect))
                };
                let removals =
                    current.iter().filter(is_gone).map(|old| format!("{}:{}-", old.key, old.effect));
                advice = Some(wanted.iter().cloned().chain(removals).collect());
            } else {
                if taints != current {
                    patch["spec"]["taints"] = json!(taints);
                }
                patch["metadata"]["annotations"][APPLIED_TAINTS] = json!(or_null(wanted.join(",")));
            }
        }
        Update { patch: Some(patch).filter(|patch| *patch != json!({})), advice }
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
                    let command = ShellCommand::new("kubectl taint node").operand(&name).flag("--overwrite");
                    let command = taints.iter().fold(command, |command, taint| command.operand(taint));
                    tracing::warn!(
                        "--node-taint changed, but a registered node may not change its own taints; run: {command}"
                    );
                }
                if let Some((mut patch, node)) = update.patch.zip(node) {
                    // A merge patch replaces the whole list of taints.
                    patch["metadata"]["resourceVersion"] = json!(node.metadata.resource_version);
                    match api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await {
                        Ok(_) => {}
                        // The newer Node is on its way through the watch.
                        Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => {}
                        Err(error) => {
                            tracing::warn!(%error, "failed to update the node's labels and taints; retrying");
                            backoff.wait().await;
                            continue;
                        }
                    }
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
