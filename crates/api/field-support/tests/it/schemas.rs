//! Walks the API and configuration schemas, and fails on any field that the tables do not class.

use std::collections::{BTreeMap, BTreeSet};

use api_catalog::catalog;
use api_machinery::schema::View;
use field_support::api::{ROOTS, Root};
use field_support::table::{API, CONFIG, FieldTable, PLUGIN_ARGS, Support};

/// The field names of a type, each with the fields of its value.
#[derive(Default)]
struct Schema(BTreeMap<String, Schema>);

fn api_schema(view: View<'_>) -> Schema {
    let view = view.items().unwrap_or(view);
    let fields = view.fields().iter().map(|field| match field.name.as_str() {
        // Object metadata belongs to the API machinery, not to a kind.
        "metadata" => (field.name.clone(), Schema::default()),
        _ => (field.name.clone(), api_schema(view.arena.view(field.node))),
    });
    Schema(fields.collect())
}

fn config_schemas() -> Schema {
    let mut root = Schema::default();
    for line in include_str!("../config_schemas.txt").lines().filter(|line| !line.starts_with('#')) {
        let (parent, fields) = line.split_once(": ").expect("path: fields");
        let parent =
            parent.split('.').fold(&mut root, |schema, name| schema.0.entry(name.to_owned()).or_default());
        for field in fields.split(' ') {
            parent.0.entry(field.to_owned()).or_default();
        }
    }
    root
}

/// The differences between a table and the schemas of its root types.
fn mismatches<'a>(table: &FieldTable, mut pending: Vec<(&'a str, &'a Schema)>) -> Vec<String> {
    let mut found = BTreeSet::new();
    let mut unused: BTreeSet<&str> = table.types.keys().copied().collect();
    while let Some((type_name, schema)) = pending.pop() {
        unused.remove(type_name);
        let entries = table.types.get(type_name).unwrap_or_else(|| panic!("no section [{type_name}]"));
        let stale = entries.keys().filter(|name| !schema.0.contains_key(**name));
        found.extend(stale.map(|name| format!("{type_name}.{name} is not in the schema")));
        for (name, inner) in &schema.0 {
            let problem = match entries.get(name.as_str()).map(|entry| (entry.support, entry.child)) {
                None => "is not classed",
                Some((Support::Honoured, None)) if !inner.0.is_empty() => "needs a child type",
                Some((_, None | Some(PLUGIN_ARGS))) => continue,
                Some((Support::Honoured, Some(child))) => {
                    pending.push((child, inner));
                    continue;
                }
                Some(_) => "is not honoured, so it cannot have a child type",
            };
            found.insert(format!("{type_name}.{name} {problem}"));
        }
    }
    found.into_iter().chain(unused.iter().map(|name| format!("[{name}] is unused"))).collect()
}

#[test]
fn every_api_field_is_classed() {
    let mut roots = Vec::new();
    for Root { group, kind, path, type_name } in ROOTS {
        let view = catalog().get_kind(group, "v1", kind).expect(kind).schema.view();
        roots.push((
            *type_name,
            api_schema(path.split('.').fold(view, |view, name| view.field(name).expect(name))),
        ));
    }
    assert_eq!(mismatches(&API, roots.iter().map(|(name, schema)| (*name, schema)).collect()), [""; 0]);
}

#[test]
fn every_configuration_field_is_classed() {
    let compare = |all: &Schema| {
        mismatches(&CONFIG, all.0.iter().map(|(name, schema)| (name.as_str(), schema)).collect())
    };
    let mut schemas = config_schemas();
    assert_eq!(compare(&schemas), [""; 0]);
    schemas.0.get_mut("KubeletConfiguration").expect("a root").0.insert("new".to_owned(), Schema::default());
    assert_eq!(compare(&schemas), ["KubeletConfiguration.new is not classed"]);
}

#[test]
fn every_kind_with_a_pod_template_gets_warnings() {
    fn has_pod_spec(view: View<'_>) -> bool {
        let named = |name: &str| view.fields().iter().find(|field| field.name == name);
        let mut below = ["spec", "template", "jobTemplate"].into_iter().filter_map(named);
        named("initContainers").is_some() || below.any(|field| has_pod_spec(view.arena.view(field.node)))
    }
    let with_pods = catalog().iter().filter(|resource| has_pod_spec(resource.schema.view()));
    let kinds: BTreeSet<&str> = with_pods.map(|resource| &*resource.kind).collect();
    assert_eq!(
        kinds,
        ROOTS.iter().filter(|root| root.type_name == "PodSpec").map(|root| root.kind).collect()
    );
}
