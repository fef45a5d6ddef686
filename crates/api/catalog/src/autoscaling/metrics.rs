//! The five HPA metric source types, and their conversion between `v1` annotations and `v2`.

use serde_json::{Map, Value, json};

use crate::fill::{at, object_at, set, text};

/// A metric source type.
pub(super) struct MetricSource {
    pub kind: &'static str,
    pub field: &'static str,
    /// Each `v1` field with its path in `v2`, for targets; see [`MetricRole`].
    names: &'static [(&'static str, &'static str)],
}

/// All metric source types, in the order of upstream's messages.
pub(super) const SOURCES: [MetricSource; 5] = [
    MetricSource {
        kind: "ContainerResource",
        field: "containerResource",
        names: &[
            ("name", "name"),
            ("container", "container"),
            ("targetAverageUtilization", "target.averageUtilization"),
            ("targetAverageValue", "target.averageValue"),
        ],
    },
    MetricSource {
        kind: "External",
        field: "external",
        names: &[
            ("metricName", "metric.name"),
            ("metricSelector", "metric.selector"),
            ("targetValue", "target.value"),
            ("targetAverageValue", "target.averageValue"),
        ],
    },
    MetricSource {
        kind: "Object",
        field: "object",
        names: &[
            ("target", "describedObject"),
            ("metricName", "metric.name"),
            ("selector", "metric.selector"),
            ("targetValue", "target.value"),
            ("averageValue", "target.averageValue"),
        ],
    },
    MetricSource {
        kind: "Pods",
        field: "pods",
        names: &[
            ("metricName", "metric.name"),
            ("selector", "metric.selector"),
            ("targetAverageValue", "target.averageValue"),
        ],
    },
    MetricSource {
        kind: "Resource",
        field: "resource",
        names: &[
            ("name", "name"),
            ("targetAverageUtilization", "target.averageUtilization"),
            ("targetAverageValue", "target.averageValue"),
        ],
    },
];

pub(super) fn find_source(kind: &str) -> Option<&'static MetricSource> {
    SOURCES.iter().find(|source| source.kind == kind)
}

/// Whether a metric is a target (spec) or a current value (status). Their field names differ in one word.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MetricRole {
    Target,
    Current,
}

impl MetricSource {
    fn names(&self, role: MetricRole) -> impl Iterator<Item = (String, String)> {
        self.names.iter().map(move |(v1_name, v2_path)| match v2_path.strip_prefix("target.") {
            Some(rest) if role == MetricRole::Current => {
                (v1_name.replacen("target", "current", 1), format!("current.{rest}"))
            }
            _ => ((*v1_name).to_owned(), (*v2_path).to_owned()),
        })
    }
}

/// Converts a `v2` metric to `v1`. `None` for an unknown type.
pub(super) fn to_v1(metric: &Value, role: MetricRole) -> Option<Value> {
    let source = find_source(text(metric, "type"))?;
    let mut fields = Map::new();
    for (v1_name, v2_path) in source.names(role) {
        let v2_path: Vec<&str> = v2_path.split('.').collect();
        if let Some(value) = at(&metric[source.field], &v2_path) {
            fields.insert(v1_name, value.clone());
        }
    }

    // This quantity is not a pointer in `v1`, so upstream always writes it.
    if role == MetricRole::Current {
        let is_total = matches!(source.kind, "External" | "Object");
        let field = if is_total { "currentValue" } else { "currentAverageValue" };
        fields.entry(field).or_insert_with(|| "0".into());
    }

    Some(json!({"type": source.kind, source.field: fields}))
}

/// Converts a `v1` metric to `v2`. `None` for an unknown type.
pub(super) fn to_v2(metric: &Value, role: MetricRole) -> Option<Value> {
    let source = find_source(text(metric, "type"))?;
    let mut fields = json!({});
    for (v1_name, v2_path) in source.names(role) {
        let (parents, last) = v2_path.rsplit_once('.').unwrap_or(("", &v2_path));
        let parents: Vec<&str> = parents.split('.').filter(|step| !step.is_empty()).collect();
        if let Some(value) = at(&metric[source.field], &[&*v1_name])
            && let Some(parent) = object_at(&mut fields, &parents)
        {
            set(parent, last, value.clone());
        }
    }

    if role == MetricRole::Target
        && let Some(target) = object_at(&mut fields, &["target"])
    {
        let has = |field: &str| at(target, &[field]).is_some();
        let kind = match (has("averageUtilization"), has("averageValue")) {
            (true, _) => "Utilization",
            (false, true) => "AverageValue",
            (false, false) => "Value",
        };
        set(target, "type", kind);
    }

    Some(json!({"type": source.kind, source.field: fields}))
}
