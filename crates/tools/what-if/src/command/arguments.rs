//! Turns arguments into the nodes and objects of a change.

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::meta;
use api_machinery::selector::LabelSelector;
use serde_json::Value;

use super::flags::{NodeFlags, Unit};
use crate::change::Target;
use crate::objects::locate;
use crate::prepare::{PreparedCluster, nodes};

const ZONE: &str = "topology.kubernetes.io/zone";

/// The named or selected nodes; all of them if the flags are empty.
pub fn select_nodes(flags: &NodeFlags, cluster: &PreparedCluster) -> Result<Vec<String>> {
    if !flags.names.is_empty() {
        // As `kubectl get nodes -o name` prints them.
        return Ok(flags.names.iter().map(|name| name.trim_start_matches("node/").to_owned()).collect());
    }
    if let Some(reason) = cluster.why_unread("nodes") {
        bail!("cannot read the nodes: {reason}");
    }

    let text = flags.selector.as_deref().unwrap_or_default();
    let selector = LabelSelector::parse(text).context("--selector")?;
    let nodes = cluster.state.objects.list("nodes").filter(|node| selector.matches(meta::labels(node)));
    let names = Vec::from_iter(nodes.map(|node| meta::name(&node).to_owned()));
    ensure!(!names.is_empty(), "no node matches the selector {text:?}");
    Ok(names)
}

/// [`select_nodes`] for a drain. The nodes of `--add-node` have the labels of those that they replace, and must not be drained
/// with them.
pub fn select_old_nodes(flags: &NodeFlags, cluster: &PreparedCluster) -> Result<Vec<String>> {
    let mut names = select_nodes(flags, cluster)?;
    let is_real = |name: &String| {
        cluster.state.objects.get("nodes", "", name).is_some_and(|node| nodes::is_real(&node))
    };
    if flags.names.is_empty() && names.iter().any(is_real) {
        names.retain(is_real);
    }
    Ok(names)
}

/// The groups of nodes that fail together, with their names.
pub fn group_nodes(
    nodes: Vec<String>,
    unit: Unit,
    cluster: &PreparedCluster,
) -> Result<Vec<(String, Vec<String>)>> {
    if unit == Unit::Node {
        return Ok(nodes.into_iter().map(|node| (node.clone(), vec![node])).collect());
    }

    const NO_ZONE: &str = "(no zone)";
    let mut zones = std::collections::BTreeMap::<String, Vec<String>>::new();
    for name in nodes {
        let node = cluster.state.objects.get("nodes", "", &name).unwrap_or_default();
        zones.entry(meta::label(&node, ZONE).unwrap_or(NO_ZONE).to_owned()).or_default().push(name);
    }
    ensure!(zones.keys().any(|zone| zone != NO_ZONE), "no node has the label {ZONE}");
    Ok(Vec::from_iter(zones))
}

pub fn targets(words: &[String], namespace: &str) -> Result<Vec<Target>> {
    let words = match words {
        [kind, names @ ..] if !kind.contains('/') && !names.is_empty() => {
            names.iter().map(|name| format!("{kind}/{name}")).collect()
        }
        words => words.to_vec(),
    };

    let mut targets = Vec::new();
    for word in words {
        let query = why::ObjectQuery::parse(&word)?;
        targets.push(Target { resource: query.kind, namespace: namespace.to_owned(), name: query.name });
    }
    Ok(targets)
}

/// The objects of manifests, for `delete -f`.
pub fn targets_of_manifests(
    objects: &[Value],
    namespace: &str,
    ignores_missing: bool,
    cluster: &PreparedCluster,
) -> Result<Vec<Target>> {
    let mut targets = Vec::new();
    for object in objects {
        let live = &cluster.state.objects;
        let Some(location) = locate(live, object, namespace) else {
            bail!("no matches for kind {:?} in version {:?}", meta::kind(object), meta::api_version(object));
        };
        let namespace = if meta::namespace(object).is_empty() { namespace } else { meta::namespace(object) };

        let is_missing =
            !live.0.contains_key(location.key.as_str()) && cluster.has_read(&location.resource, namespace);
        if !(is_missing && ignores_missing) {
            targets.push(Target {
                resource: location.resource,
                namespace: namespace.to_owned(),
                name: meta::name(object).to_owned(),
            });
        }
    }

    ensure!(!targets.is_empty(), "none of the objects exists");
    Ok(targets)
}
