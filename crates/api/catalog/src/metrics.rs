//! `metrics.k8s.io`: resource usage of nodes and pods, for `kubectl top` and autoscalers.
//!
//! Nothing is stored: the API server queries the kubelets. An installed APIService for the group takes precedence.

use std::sync::Arc;

use api_machinery::quantity::Quantity;
use api_machinery::resource::{Cell, Column, Resource, Scope};
use api_machinery::schema::Arena;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::entry::{GroupVersion, column, columns_reading, computed};

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.metrics.pkg.apis.metrics.v1beta1";
    let group_version = GroupVersion { arena, group: "metrics.k8s.io", version: "v1beta1", package };
    let kind = |kind, plural| Resource {
        // These resources have no singular name.
        singular: "".into(),
        columns: table(),
        ..group_version.computed(kind, plural)
    };
    vec![Resource { scope: Scope::Cluster, ..kind("NodeMetrics", "nodes") }, kind("PodMetrics", "pods")]
}

fn table() -> Vec<Column> {
    columns_reading(
        &["containers.usage", "usage"],
        &[
            column("CPU", "string", computed(|object, _| usage_cell(object, "cpu"))),
            column("Memory", "string", computed(|object, _| usage_cell(object, "memory"))),
            column("Window", "string", Cell::Path(".window".into())),
        ],
    )
}

/// The usage of a node, or the sum over a pod's containers.
fn usage_cell(object: &Value, resource: &str) -> Value {
    let containers = object["containers"].array_or_empty().iter();
    let parts = containers.chain([object]).filter_map(|part| Quantity::from_json(&part["usage"][resource]));
    parts.fold(Quantity::ZERO, Quantity::plus).to_string().into()
}
