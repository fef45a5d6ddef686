//! Turns arguments into the nodes, objects and manifests of a change.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::meta;
use api_machinery::selector::LabelSelector;
use offload::PathExt;
use serde_json::Value;
use small_code::StableSort;

use super::flags::{NodeFlags, ObjectFlags, Unit};
use crate::change::Target;
use crate::prepare::PreparedCluster;

const MAX_FILE_BYTES: u64 = 32 << 20;
const MAX_OBJECTS: usize = 10_000;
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

pub fn targets(flags: &ObjectFlags, namespace: &str) -> Result<Vec<Target>> {
    let words = match flags.words.as_slice() {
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

/// The objects of files and directories, with those first that others need.
pub fn read_manifests(paths: &[PathBuf]) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for path in paths {
        for file in manifest_files(path).with_context(|| format!("cannot read {}", path.display()))? {
            let bytes = read_limited(&file).with_context(|| format!("cannot read {}", file.display()))?;
            objects.extend(addons::parse_objects(&bytes).with_context(|| file.display().to_string())?);
            ensure!(objects.len() <= MAX_OBJECTS, "the manifests have more than {MAX_OBJECTS} objects");
        }
    }
    ensure!(!objects.is_empty(), "no objects passed to apply");

    objects.stable_sort_by_key(|(order, _)| *order);
    Ok(objects.into_iter().map(|(_, object)| object).collect())
}

fn manifest_files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.is_directory() {
        return Ok(vec![path.to_owned()]);
    }

    let mut files = Vec::new();
    for entry in path.read_dir()? {
        let file = entry?.path();
        if file
            .extension()
            .is_some_and(|extension| ["json", "yaml", "yml"].iter().any(|known| extension == *known))
        {
            files.push(file);
        }
    }
    files.stable_sort();
    Ok(files)
}

fn read_limited(path: &Path) -> Result<Vec<u8>> {
    let source: Box<dyn std::io::Read> =
        if path == Path::new("-") { Box::new(std::io::stdin()) } else { Box::new(File::open(path)?) };
    let mut bytes = Vec::new();
    source.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= MAX_FILE_BYTES, "it has more than {} MiB", MAX_FILE_BYTES >> 20);
    Ok(bytes)
}
