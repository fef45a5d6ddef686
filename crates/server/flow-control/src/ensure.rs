//! Plans the writes that maintain the default configuration and the `Dangling` condition of FlowSchemas.

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::defaults::{self, API_VERSION, AUTO_UPDATE, EXEMPT};
use crate::spec::{LevelSpec, SchemaSpec};

/// The two resources of the API group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// FlowSchemas.
    Schemas,
    /// PriorityLevelConfigurations.
    Levels,
}

impl Resource {
    /// The plural name.
    pub fn plural(self) -> &'static str {
        match self {
            Resource::Schemas => "flowschemas",
            Resource::Levels => "prioritylevelconfigurations",
        }
    }

    fn has_spec_of(self, stored: &Value, default: &Value) -> bool {
        match self {
            Resource::Schemas => SchemaSpec::read(stored) == SchemaSpec::read(default),
            // Validation lets users change only the shares of `exempt`, and that change is kept.
            Resource::Levels => {
                meta::name(stored) == EXEMPT || LevelSpec::read(stored) == LevelSpec::read(default)
            }
        }
    }
}

/// A write that restores the default configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// A default object is missing.
    Create(Value),
    /// A default object needs this spec or annotation.
    Update(Value),
    /// This object is a default of another version.
    Delete(Value),
}

/// The annotation's value, as Go parses a boolean.
fn auto_update(object: &Value) -> Option<bool> {
    api_machinery::go_text::parse_bool(meta::annotation(object, AUTO_UPDATE)?)
}

/// The writes that bring the stored objects of one resource up to date.
///
/// The server maintains the spec of a suggested object unless its annotation is `false`, or is absent after a user has
/// changed the spec.
pub fn plan_default_writes(resource: Resource, stored: &[Arc<Value>]) -> Vec<Write> {
    let wanted = match resource {
        Resource::Schemas => defaults::schemas(),
        Resource::Levels => defaults::levels(),
    };

    let mut writes = Vec::new();
    for object in stored {
        let is_default = wanted.iter().any(|default| meta::name(default) == meta::name(object));
        if !is_default && auto_update(object) == Some(true) && !meta::is_deleting(object) {
            writes.push(Write::Delete(Value::clone(object)));
        }
    }

    for default in wanted {
        let Some(current) = stored.iter().find(|object| meta::name(object) == meta::name(&default)) else {
            writes.push(Write::Create(default));
            continue;
        };

        let maintained = defaults::is_mandatory(meta::name(current))
            || auto_update(current).unwrap_or(meta::generation(current) == 1);
        let outdated = maintained && !resource.has_spec_of(current, &default);
        if outdated || auto_update(current) != Some(maintained) {
            let mut updated = Value::clone(current);
            meta::set_annotation(&mut updated, AUTO_UPDATE, &maintained.to_string());
            if outdated {
                updated["spec"] = default["spec"].clone();
            }
            writes.push(Write::Update(updated));
        }
    }
    writes
}

/// The status to apply to a FlowSchema, unless its `Dangling` condition is up to date.
pub fn dangling_status(schema: &Value, levels: &[Arc<Value>], now: &str) -> Option<Value> {
    let level = schema["spec"]["priorityLevelConfiguration"]["name"].str_or_empty();
    let (status, reason, outcome) = if levels.iter().any(|known| meta::name(known) == level) {
        ("False", "Found", "and it exists")
    } else {
        ("True", "NotFound", "but there is no such object")
    };
    let message =
        format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?} {outcome}");
    let mut condition = json!({"type": "Dangling", "status": status, "reason": reason, "message": message});

    for known in schema["status"]["conditions"].array_or_empty() {
        if ["type", "status", "reason", "message"].iter().all(|key| known[key] == condition[key]) {
            return None;
        }
    }

    condition["lastTransitionTime"] = now.into();
    Some(json!({
        "apiVersion": API_VERSION, "kind": "FlowSchema", "metadata": {"name": meta::name(schema)},
        "status": {"conditions": [condition]},
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The writes after one default level was edited: each with its annotation and shares.
    fn after_edit(name: &str, annotation: Option<&str>, generation: i64) -> Vec<(Option<bool>, u32)> {
        let mut stored = defaults::levels();
        let level = stored.iter_mut().find(|level| meta::name(level) == name).expect("a default level");
        level["metadata"] =
            json!({"name": name, "generation": generation, "annotations": {AUTO_UPDATE: annotation}});
        level["spec"][if name == EXEMPT { EXEMPT } else { "limited" }]["nominalConcurrencyShares"] =
            77.into();
        let writes =
            plan_default_writes(Resource::Levels, &stored.into_iter().map(Arc::new).collect::<Vec<_>>());
        let describe = |write| match write {
            Write::Update(level) => (auto_update(&level), LevelSpec::read(&level).shares),
            other => panic!("unexpected {other:?}"),
        };
        writes.into_iter().map(describe).collect()
    }

    #[test]
    fn the_annotation_decides_who_controls_a_spec() {
        assert_eq!(after_edit("system", Some("true"), 2), [(Some(true), 30)]);
        assert_eq!(after_edit("system", Some("false"), 2), []);
        assert_eq!(after_edit("system", None, 1), [(Some(true), 30)]);
        assert_eq!(after_edit("system", Some("perhaps"), 2), [(Some(false), 77)]);
        assert_eq!(after_edit("catch-all", Some("false"), 2), [(Some(true), 5)]);
        assert_eq!(after_edit(EXEMPT, Some("true"), 2), []);
    }

    #[test]
    fn missing_defaults_are_created_and_obsolete_ones_deleted() {
        let mut stored = defaults::schemas();
        let missing = stored.remove(3);
        let named = |name: &str, value: &str| json!({"metadata": {"name": name, "annotations": {AUTO_UPDATE: value}}});
        stored.extend([
            named("old", "true"),
            named("adopted", "false"),
            json!({"metadata": {"name": "custom"}}),
        ]);
        let writes =
            plan_default_writes(Resource::Schemas, &stored.into_iter().map(Arc::new).collect::<Vec<_>>());
        assert_eq!(writes, [Write::Delete(named("old", "true")), Write::Create(missing)]);
    }

    #[test]
    fn the_dangling_condition_is_written_once_per_change() {
        let mut schema =
            json!({"metadata": {"name": "s"}, "spec": {"priorityLevelConfiguration": {"name": "l"}}});
        schema["status"] = dangling_status(&schema, &[], "then").expect("no condition yet")["status"].clone();
        assert_eq!(schema["status"]["conditions"][0]["status"], "True");
        assert_eq!(dangling_status(&schema, &[], "now"), None);
        let found = dangling_status(&schema, &[Arc::new(json!({"metadata": {"name": "l"}}))], "now")
            .expect("a change");
        assert_eq!(found["status"]["conditions"][0]["reason"], "Found");
    }
}
