//! Nodes that the copy has and the cluster has not.

use std::collections::BTreeSet;
use std::str::FromStr;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use serde_json::{Value, json};
use why::{Text, text};

use super::isolation::isolate;
use crate::change::abbreviate;

const MAX_ADDED: usize = 1000;
const UID_PREFIX: &str = "node:";

/// The value of `--add-node`: `like=NODE[,count=N]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddedNodes {
    like: String,
    count: usize,
}

impl FromStr for AddedNodes {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut added = AddedNodes { like: String::new(), count: 1 };
        for part in text.split(',') {
            match part.split_once('=') {
                Some(("like", node)) if added.like.is_empty() => added.like = node.to_owned(),
                Some(("count", count)) => added.count = count.parse().context("count must be a number")?,
                _ => bail!("expected like=NODE or like=NODE,count=N"),
            }
        }
        ensure!(!added.like.is_empty(), "like=NODE is required");
        ensure!((1..=MAX_ADDED).contains(&added.count), "count must be from 1 to {MAX_ADDED}");
        Ok(added)
    }
}

/// Adds empty, healthy nodes with the capacity, labels and taints of another. Returns that as an assumption.
pub fn add_copies(objects: &mut Objects, added: &AddedNodes) -> Result<Text> {
    let like = &added.like;
    let model =
        objects.get("nodes", "", like).with_context(|| format!("--add-node: nodes {like:?} not found"))?;
    let drivers = objects.get("csinodes.storage.k8s.io", "", like);
    let free_names =
        (1..).map(|number| format!("added-{number}")).filter(|name| !objects.contains("nodes", "", name));
    let names = Vec::from_iter(free_names.take(added.count));

    for name in &names {
        // A label with the node's name ties local volumes to it, and they are not on the new node.
        let mut labels = meta::labels(&model).cloned().unwrap_or_default();
        labels.values_mut().filter(|value| *value == like).for_each(|value| *value = name.as_str().into());

        let mut node = ready_node(name, labels.into(), &model["status"]["allocatable"]);
        let taints = model.array_at("/spec/taints").iter();
        node["spec"]["taints"] = taints
            .filter(|taint| !taint.str_field("key").starts_with("node.kubernetes.io/"))
            .cloned()
            .collect();
        node["status"]["declaredFeatures"] = model.array_at("/status/declaredFeatures").into();
        objects.insert("nodes", &node)?;

        if let Some(mut drivers) = drivers.clone() {
            drivers["metadata"] = json!({"name": name, "uid": format!("csinode:{name}")});
            objects.insert("csinodes.storage.k8s.io", &drivers)?;
        }
    }
    Ok(text!("Nodes like {} have joined first: {}.", like, abbreviate(&names)))
}

/// For a user who may not read nodes: those that the pods name, and one more, all with capacity for anything.
pub fn add_stand_ins(objects: &mut Objects) -> Result<()> {
    let mut names = BTreeSet::new();
    names.insert("unknown".to_owned());
    names.extend(objects.list("pods").filter_map(|pod| pod["spec"]["nodeName"].as_str().map(str::to_owned)));

    let capacity = json!({"cpu": "100k", "memory": "1Pi", "ephemeral-storage": "1Pi", "pods": "100k"});
    for name in names {
        objects.insert("nodes", &ready_node(&name, json!({"kubernetes.io/os": "linux"}), &capacity))?;
    }
    Ok(())
}

/// Whether the cluster itself has the node.
pub fn is_real(node: &Value) -> bool {
    !meta::uid(node).starts_with(UID_PREFIX)
}

fn ready_node(name: &str, labels: Value, capacity: &Value) -> Value {
    let mut node = json!({
        "apiVersion": "v1", "kind": "Node", "spec": {},
        "metadata": {"name": name, "uid": format!("{UID_PREFIX}{name}"), "labels": labels},
        "status": {"capacity": capacity, "allocatable": capacity, "conditions": [{"type": "Ready", "status": "True"}]},
    });
    meta::set_label(&mut node, "kubernetes.io/hostname", name);
    isolate(&mut node);
    node
}
