//! `status.typeChecking` of a ValidatingAdmissionPolicy: its expressions against the kinds that it matches, built in or
//! custom.
//!
//! Upstream has a controller for this. Here the status is written together with the spec. As upstream, a policy is checked
//! again only when its spec changes, not when a CRD does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::schema::{Format, Kind, NodeId, View};
use api_machinery::value_ext::ValueExt;
use cel::type_check::{Mismatch, check};
use cel::types::{Field, Object, Schema, Type, escape};
use serde_json::{Value, json};
use small_code::CollectBTree;

use crate::storage::catalog::Catalog;

/// The most kinds that a policy is checked against, as upstream.
const MAX_KINDS: usize = 10;
/// The most expressions times kinds; a policy with more is checked against fewer kinds.
const MAX_CHECKS: usize = 1000;
/// The depth at which recursive schemas are cut off.
const MAX_DEPTH: usize = 32;

/// Sets the status of a policy that is new or whose spec differs from that of `old`. Does nothing to other kinds.
pub fn update_status(catalog: &Catalog, resource: &Resource, object: &mut Value, old: Option<&Value>) {
    let is_policy =
        resource.plural == "validatingadmissionpolicies" && resource.group == "admissionregistration.k8s.io";
    if !is_policy || !object.is_object() || old.is_some_and(|old| old["spec"] == object["spec"]) {
        return;
    }

    let warnings = expression_warnings(catalog, &object["spec"]);
    if !object["status"].is_object() {
        object["status"] = json!({});
    }
    object["status"]["observedGeneration"] = meta::generation(object).into();
    object["status"]["typeChecking"] =
        if warnings.is_empty() { json!({}) } else { json!({"expressionWarnings": warnings}) };
}

/// One `ExpressionWarning` for each expression that does not fit one of the kinds.
fn expression_warnings(catalog: &Catalog, spec: &Value) -> Vec<Value> {
    let param_kind = &spec["paramKind"];
    let param_resource = catalog.of_kind(param_kind.str_field("apiVersion"), param_kind.str_field("kind"));
    let params = param_resource.map(|resource| cel_schema(resource));
    let expressions = spec.array_field("validations").len() + spec.array_field("variables").len();

    let mut warnings: BTreeMap<(usize, &str), Vec<String>> = BTreeMap::new();
    for resource in matched_kinds(catalog, spec).into_iter().take(MAX_CHECKS / expressions.max(1)) {
        let Resource { group, version, kind, .. } = resource;
        for Mismatch { validation, field, message } in check(spec, &cel_schema(resource), params.as_ref()) {
            let warning = format!("{group}/{version}, Kind={kind}: {message}\n");
            warnings.entry((validation, field)).or_default().push(warning);
        }
    }

    let warnings = warnings.into_iter().map(|((index, field), texts)| {
        json!({"fieldRef": format!("spec.validations[{index}].{field}"), "warning": texts.join("\n")})
    });
    warnings.collect()
}

/// The kinds that a policy names. Rules with a wildcard group or version name none.
fn matched_kinds<'a>(catalog: &'a Catalog, spec: &Value) -> Vec<&'a Resource> {
    let mut found: BTreeMap<(&str, &str, &str), &Resource> = BTreeMap::new();
    for rule in spec.array_at("/matchConstraints/resourceRules") {
        let strings_of = |field: &str| -> BTreeSet<&str> {
            rule[field].array_or_empty().iter().filter_map(Value::as_str).collect_btree()
        };
        let versions = strings_of("apiVersions");
        let plurals = strings_of("resources");

        let groups = strings_of("apiGroups").into_iter().filter_map(|group| catalog.group(group));
        for resource in groups.flat_map(|group| group.resources()) {
            if versions.contains(&*resource.version) && plurals.contains(&*resource.plural) {
                found.insert((&resource.group, &resource.version, &resource.kind), resource);
            }
        }
    }
    found.into_values().take(MAX_KINDS).collect()
}

fn cel_schema(resource: &Resource) -> Arc<Schema> {
    Types::default().get_or_build(resource.schema.view(), &resource.kind, 0)
}

/// The CEL types of schemas, each built once.
#[derive(Default)]
struct Types(BTreeMap<NodeId, Arc<Schema>>);

impl Types {
    fn get_or_build(&mut self, view: View<'_>, name: &str, depth: usize) -> Arc<Schema> {
        if depth > MAX_DEPTH {
            return Arc::new(Schema::of(Type::Dyn));
        }
        if let Some(known) = self.0.get(&view.id) {
            return known.clone();
        }

        let schema = Arc::new(self.build(view, name, depth));
        self.0.insert(view.id, schema.clone());
        schema
    }

    fn build(&mut self, view: View<'_>, name: &str, depth: usize) -> Schema {
        match (view.kind(), view.format()) {
            (Kind::Object(fields), _) if !fields.is_empty() => {
                let mut object = Object { name: name.to_owned(), fields: BTreeMap::new() };
                for field in fields {
                    let inner = view.arena.view(field.node);
                    let schema = self.get_or_build(inner, &format!("{name}.{}", field.name), depth + 1);
                    if let Some(escaped) = escape(&field.name) {
                        object.fields.insert(escaped, Field { json: field.name.clone(), schema });
                    }
                }
                Schema::of(Type::Object(Arc::new(object)))
            }
            (Kind::Map(values), _) => {
                let inner =
                    self.get_or_build(view.arena.view(*values), &format!("{name}.@values"), depth + 1);
                Schema { inner: Some(inner.clone()), ..Schema::of(Type::map(Type::String, inner.ty.clone())) }
            }
            (Kind::Array(items), _) => {
                let inner = self.get_or_build(view.arena.view(*items), &format!("{name}.@items"), depth + 1);
                Schema { inner: Some(inner.clone()), ..Schema::of(Type::list(inner.ty.clone())) }
            }
            (Kind::String, Format::DateTime | Format::MicroTime) => Schema::of(Type::Timestamp),
            (Kind::String, Format::Byte) => Schema::of(Type::Bytes),
            (Kind::String, Format::Duration) => Schema::of(Type::Duration),
            (Kind::String, _) => Schema::of(Type::String),
            (Kind::Integer, _) => Schema::of(Type::Int),
            (Kind::Number, _) => Schema::of(Type::Double),
            (Kind::Boolean, _) => Schema::of(Type::Bool),
            _ => Schema::of(Type::Dyn),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(resources: Value, validations: Value) -> Value {
        let rule = json!({"apiGroups": ["apps", ""], "apiVersions": ["v1"], "operations": ["*"], "resources": resources});
        let spec = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": validations,
            "variables": [{"name": "replicas", "expression": "object.spec.replicas"}]});
        json!({"metadata": {"name": "p", "generation": 1}, "spec": spec})
    }

    fn checked(mut policy: Value, old: Option<&Value>) -> Value {
        let catalog = Catalog::built_in();
        let resource = catalog.find("admissionregistration.k8s.io", "v1", "validatingadmissionpolicies");
        update_status(&catalog, resource.expect("it is built in"), &mut policy, old);
        policy
    }

    #[test]
    fn expressions_that_do_not_fit_the_named_kinds_get_warnings() {
        let validations = json!([
            {"expression": "object.spec.replicas > 1 && object.metadata.labels.all(k, k != 'a')"},
            {"expression": "object.spec.replicas > '1'", "messageExpression": "'at most ' + object.spec.nothing"},
            {"expression": "variables.replicas < 5 && object.metadata.creationTimestamp < timestamp('2030-01-01T00:00:00Z')"},
            {"expression": "object.spec.template.spec.containers.all(c, c.image.size() < 100)"},
        ]);
        let made = checked(policy(json!(["deployments", "deployments/scale", "*"]), validations), None);
        let warnings = made["status"]["typeChecking"]["expressionWarnings"].as_array().expect("warnings");
        let fields: Vec<&Value> = warnings.iter().map(|warning| &warning["fieldRef"]).collect();
        assert_eq!(fields, ["spec.validations[1].expression", "spec.validations[1].messageExpression"]);
        let text = warnings[0]["warning"].as_str().expect("text");
        let begins = "apps/v1, Kind=Deployment: ERROR: <input>:1:22: found no matching overload for '_>_'";
        assert!(text.starts_with(begins), "{text}");
        assert!(
            warnings[1]["warning"].as_str().is_some_and(|text| text.contains("undefined field 'nothing'"))
        );
        // Of several kinds each is named.
        let validations = json!([{"expression": "object.spec.nothing == 1"}]);
        let made = checked(policy(json!(["pods", "deployments"]), validations), None);
        let warning = &made["status"]["typeChecking"]["expressionWarnings"][0]["warning"];
        let lines: Vec<&str> =
            warning.as_str().expect("text").lines().filter(|line| line.contains("Kind=")).collect();
        assert!(
            lines[0].starts_with("/v1, Kind=Pod: ") && lines[1].starts_with("apps/v1, Kind=Deployment: "),
            "{lines:?}"
        );
    }

    #[test]
    fn correct_expressions_get_no_warnings() {
        // The variable does not compile for a ConfigMap, which upstream does not report either.
        let validations = json!([
            {"expression": "!has(variables.replicas) || variables.replicas == 1"},
            {"expression": "object.metadata.namespace == request.namespace && (oldObject == null || null != object)"},
            {"expression": "object.?data['a'].orValue('') != namespaceObject.metadata.name"},
        ]);
        let made = checked(policy(json!(["configmaps"]), validations), None);
        assert_eq!(made["status"], json!({"observedGeneration": 1, "typeChecking": {}}));
    }

    #[test]
    fn the_status_is_that_of_the_newest_spec() {
        let old = checked(
            policy(json!(["deployments"]), json!([{"expression": "object.spec.replicas > 1"}])),
            None,
        );
        let mut new = old.clone();
        new["metadata"]["generation"] = 2.into();
        assert_eq!(checked(new.clone(), Some(&old))["status"], old["status"]);
        new["spec"]["validations"][0]["expression"] = "object.spec.size > 1".into();
        let new = checked(new, Some(&old));
        assert_eq!(new["status"]["observedGeneration"], 2);
        assert_eq!(new["status"]["typeChecking"]["expressionWarnings"].as_array().map(Vec::len), Some(1));
    }

    #[test]
    fn every_built_in_kind_has_a_type() {
        for resource in api_catalog::catalog().iter() {
            assert!(matches!(cel_schema(resource).ty, Type::Object(_)), "{}", resource.kind);
        }
    }
}
