//! Validation of a CRD's schema: unsupported OpenAPI keywords, Kubernetes extensions and CEL rules.
//!
//! The errors of a rule are reported only if its schema is valid, since its types derive from that.

use api_machinery::field::{Errors, FieldError, Path};
use cel::{Pattern, rules};
use serde_json::{Value, json};

use super::structural;
use crate::at::At;
use crate::custom;

/// The values of `type`.
const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
/// The keywords allowed at the root with a status subresource, as upstream's internal type names them.
const ROOT_KEYWORDS: &str = "Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum MaxLength MinLength \
                       Pattern MaxItems MinItems UniqueItems MultipleOf Required Items Properties ExternalDocs Example \
                       XPreserveUnknownFields XValidations";
const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Checks `validation`, which holds the schema of `version`.
pub fn validate(validation: &At, version: &Value, errors: &mut Errors) {
    let schema = validation.get("openAPIV3Schema");
    let Some(value) = schema.value() else { return };

    let mut schema_errors = Errors::new();
    if version["subresources"]["status"].is_object() {
        validate_root_with_status(validation, &schema, &mut schema_errors);
    }
    if schema.get("nullable").flag() {
        schema.get("nullable").forbidden(&mut schema_errors, "nullable cannot be true at the root");
    }

    let unsupported = unsupported_keyword(&schema);
    let mut structural_errors = Errors::new();
    if unsupported.is_none() {
        structural::validate(&schema, &mut structural_errors);
        if structural_errors.is_empty() {
            custom::validate_defaults(&schema, &mut structural_errors);
        }
    }

    let mut node_errors = Errors::new();
    validate_node(&schema, Context { root: true, ..Context::default() }, &mut node_errors);
    let is_structural = unsupported.is_none() && structural_errors.is_empty();
    let cel_errors =
        if is_structural { rule_errors(value, &schema.path(), &node_errors) } else { Vec::new() };

    schema_errors.extend(structural_errors.into_vec());
    schema_errors.extend(node_errors.into_vec());
    schema_errors.extend(cel_errors);
    // These come last and hide no other error, because an update may keep them.
    if is_structural {
        validate_patterns(&schema, &mut schema_errors);
        structural::forbid_metadata_documentation(&schema, &mut schema_errors);
    }

    // Most unsupported keywords have errors of their own.
    if schema_errors.is_empty()
        && let Some(detail) = unsupported
    {
        schema.invalid_as(&mut schema_errors, "", detail);
    }
    errors.extend(schema_errors.into_vec());
}

/// The errors of compiling the rules, except for those of a node that has one of `node_errors` in it or below it.
fn rule_errors(schema: &Value, path: &str, node_errors: &Errors) -> Vec<FieldError> {
    let mut errors = Errors::new();
    rules::compile(schema, &Path::new(path), &mut errors);

    let has_valid_node = |error: &FieldError| {
        let node = error.field.rsplit_once(".x-kubernetes-validations").map_or(path, |(node, _)| node);
        !node_errors.iter().any(|node_error| node_error.field.starts_with(node))
    };
    errors.into_vec().into_iter().filter(has_valid_node).collect()
}

/// Refuses the patterns that compile, but not in Go.
fn validate_patterns(schema: &At, errors: &mut Errors) {
    let pattern = schema.get("pattern");
    if pattern.is_set()
        && let Some(error) = Pattern::go_error(pattern.text())
    {
        structural::report_invalid_pattern(&pattern, &error, errors);
    }
    visit_children(schema, &mut |child, _| validate_patterns(child, errors));
}

/// Stored data: whether a stored schema may keep an error while other parts of it change. None of these errors keeps a schema
/// from being served.
pub(super) fn may_keep(error: &FieldError) -> bool {
    let keyword = error.field.rsplit('.').next().unwrap_or_default();
    matches!(keyword, "pattern" | "rule" | "messageExpression" | "example" | "externalDocs")
}

fn validate_root_with_status(validation: &At, schema: &At, errors: &mut Errors) {
    let kind = schema.get("type");
    // Upstream reports the first keyword that is not allowed, and these precede `type`.
    let has_earlier_keyword = ["id", "$schema", "$ref"].iter().any(|field| schema.get(field).is_set());
    if kind.is_set() && kind.text() != "object" && !has_earlier_keyword {
        let detail = "only \"object\" is allowed as the type at the root of the schema if the status subresource is enabled";
        return kind.invalid(errors, detail);
    }

    let mut fields = schema.object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    if fields.any(|(field, _)| !ROOT_KEYWORDS.split_whitespace().any(|known| known == go_name(field))) {
        let known: Vec<&str> = ROOT_KEYWORDS.split_whitespace().collect();
        let detail = format!(
            "only [{}] fields are allowed at the root of the schema if the status subresource is enabled",
            known.join(" ")
        );
        validation.get("openAPIV3Schema").invalid(errors, detail);
    }
}

/// The name of a keyword in upstream's internal type: `XListType` for `x-kubernetes-list-type`.
fn go_name(keyword: &str) -> String {
    let hyphenated = match keyword.strip_prefix("x-kubernetes-") {
        Some(extension) => format!("X-{extension}"),
        None => keyword.to_owned(),
    };
    hyphenated.split('-').map(|word| word[..1].to_uppercase() + &word[1..]).collect()
}

/// The error for the first keyword, in a schema or below it, that upstream's `NewStructural` cannot convert. Such a schema
/// gets no structural validation.
pub(super) fn unsupported_keyword(schema: &At) -> Option<String> {
    let keywords =
        ["id", "$schema", "$ref", "patternProperties", "dependencies", "additionalItems", "definitions"];
    let is_present = |keyword: &&str| match *keyword {
        "additionalItems" => schema.get(keyword).is_set(),
        _ => !schema.get(keyword).is_empty(),
    };
    if let Some(keyword) = keywords.into_iter().find(is_present) {
        let name = if keyword == "$schema" { "schema" } else { keyword };
        return Some(format!("OpenAPIV3Schema '{name}' is not supported"));
    }

    if let Some(detail) = unsupported_keyword_below(schema, &["not", "allOf", "anyOf", "oneOf"]) {
        return Some(detail);
    }

    if schema.get("x-kubernetes-preserve-unknown-fields").value() == Some(&Value::Bool(false)) {
        return Some(
            "internal error: 'x-kubernetes-preserve-unknown-fields' must be true or undefined".to_owned(),
        );
    }
    if !schema.get("items").array().is_empty() {
        return Some("OpenAPIV3Schema 'items' must be a schema, but is an array".to_owned());
    }

    unsupported_keyword_below(schema, &["items", "properties", "additionalProperties"])
}

/// Searches the child schemas under each of `fields`, in that order.
fn unsupported_keyword_below(schema: &At, fields: &[&str]) -> Option<String> {
    let mut found = None;
    for wanted in fields {
        visit_children(schema, &mut |child, field| {
            if field == *wanted && found.is_none() {
                found = unsupported_keyword(child);
            }
        });
        if found.is_some() {
            break;
        }
    }
    found
}

/// The error of Go's decoder for `JSONSchemaPropsOrBool`, a type that OpenAPI publishes as free-form.
pub(super) fn decoding_error(crd: &Value) -> Option<String> {
    let versions = crd["spec"]["versions"].as_array()?;
    let is_malformed =
        |version: &Value| has_malformed_additional(&At::root(&version["schema"]["openAPIV3Schema"]));
    versions.iter().any(is_malformed).then(|| "boolean or JSON schema expected".to_owned())
}

fn has_malformed_additional(schema: &At) -> bool {
    let mut found = ["additionalProperties", "additionalItems"].iter().any(|field| {
        schema.get(field).value().is_some_and(|value| !value.is_boolean() && !value.is_object())
    });
    visit_children(schema, &mut |child, _| found = found || has_malformed_additional(child));
    found
}

/// Whether a schema or one below it has a default.
pub(super) fn has_default(schema: &At) -> bool {
    let mut found = schema.get("default").is_set();
    visit_children(schema, &mut |child, _| found = found || has_default(child));
    found
}

/// What a schema node inherits from its ancestors.
#[derive(Clone, Copy, Default)]
struct Context<'a> {
    root: bool,
    /// Inside `metadata`, `kind` or `apiVersion`.
    metadata: bool,
    /// Why a default is forbidden here.
    no_default: Option<&'a str>,
}

/// Calls `visit` with each child schema and the keyword that holds it.
fn visit_children<'a>(schema: &At<'_, 'a>, visit: &mut dyn FnMut(&At<'_, 'a>, &str)) {
    for field in ["items", "additionalProperties", "not"] {
        let child = schema.get(field);
        if child.object().is_some() {
            visit(&child, field);
        }
    }

    for field in ["properties", "definitions", "dependencies"] {
        let children = schema.get(field);
        for (_, child) in children.entries().filter(|(_, child)| child.object().is_some()) {
            visit(&child, field);
        }
    }

    for field in ["items", "allOf", "oneOf", "anyOf"] {
        let children = schema.get(field);
        for child in children.items() {
            visit(&child, field);
        }
    }
}

/// Follows upstream's `ValidateCustomResourceDefinitionOpenAPISchema`.
fn validate_node(schema: &At, context: Context, errors: &mut Errors) {
    forbid_unsupported_keywords(schema, context, errors);
    validate_extensions(schema, errors);
    validate_list_type(schema, errors);
    validate_cel_rule_fields(schema, errors);

    let embedded = schema.get("x-kubernetes-embedded-resource").flag();
    let properties = schema.get("properties");
    let additional = schema.get("additionalProperties");
    if properties.len_of_map() > 0 && additional.is_set() && !additional.flag() {
        additional.forbidden(errors, "additionalProperties and properties are mutual exclusive");
    }

    for (name, child) in properties.entries() {
        let metadata = (context.root || embedded) && matches!(name, "metadata" | "kind" | "apiVersion");
        let reason = format!("in top-level {name}");
        let no_default = if metadata && context.root { Some(reason.as_str()) } else { context.no_default };
        validate_node(
            &child,
            Context { root: false, metadata: context.metadata || metadata, no_default },
            errors,
        );
    }

    visit_children(schema, &mut |child, field| {
        if field == "properties" {
            return;
        }
        let no_default = if context.metadata && field == "additionalProperties" {
            Some("inside additionalProperties applying to object metadata")
        } else {
            context.no_default
        };
        validate_node(child, Context { root: false, no_default, ..context }, errors);
    });
}

fn forbid_unsupported_keywords(schema: &At, context: Context, errors: &mut Errors) {
    let kind = schema.get("type");
    if !kind.is_empty() && !TYPES.contains(&kind.text()) {
        kind.not_supported(errors, &TYPES);
    }
    if let Some(reason) = context.no_default
        && schema.get("default").is_set()
    {
        schema.get("default").forbidden(errors, &format!("must not be set {reason}"));
    }

    for field in ["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"] {
        let may_be_empty = matches!(field, "patternProperties" | "definitions");
        if schema.get(field).is_set() && !(may_be_empty && schema.get(field).is_empty()) {
            schema.get(field).forbidden(errors, &format!("{field} is not supported"));
        }
    }

    if kind.text() == "null" {
        kind.forbidden(errors, "type cannot be set to null, use nullable as an alternative");
    }
    if !schema.get("items").array().is_empty() {
        schema.get("items").forbidden(errors, "items must be a schema object and not an array");
    }

    if context.metadata && schema.get("x-kubernetes-embedded-resource").flag() {
        schema
            .get("x-kubernetes-embedded-resource")
            .forbidden(errors, "must not be used inside of resource meta");
    }
    if schema.get("uniqueItems").flag() {
        let detail = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        schema.get("uniqueItems").forbidden(errors, detail);
    }
}

/// Checks the `type` that `keyword` requires, and returns whether the schema has it.
fn require_type(schema: &At, wanted: &str, keyword: &str, errors: &mut Errors) -> bool {
    let kind = schema.get("type");
    let detail = format!("must be {wanted} if {keyword} is specified");
    match kind.text() {
        text if text == wanted => return true,
        "" => kind.required(errors, &detail),
        _ => kind.invalid(errors, detail),
    }
    false
}

fn validate_extensions(schema: &At, errors: &mut Errors) {
    let preserve_unknown = schema.get("x-kubernetes-preserve-unknown-fields");
    if preserve_unknown.value() == Some(&Value::Bool(false)) {
        preserve_unknown.invalid(errors, "must be true or undefined");
    }

    let map = schema.get("x-kubernetes-map-type");
    if map.is_set() {
        require_type(schema, "object", "x-kubernetes-map-type", errors);
        if !matches!(map.text(), "atomic" | "granular") {
            map.not_supported(errors, &["atomic", "granular"]);
        }
    }
}

fn validate_list_type(schema: &At, errors: &mut Errors) {
    let list_type = schema.get("x-kubernetes-list-type");
    let keys = schema.get("x-kubernetes-list-map-keys");
    let items = schema.get("items");
    let must_be_map = "must be map if x-kubernetes-list-map-keys is non-empty";

    if list_type.is_set() {
        let is_list = require_type(schema, "array", "x-kubernetes-list-type", errors);
        if is_list && list_type.text() == "set" {
            validate_set_items(&items, errors);
        }
        if !matches!(list_type.text(), "atomic" | "set" | "map") {
            list_type.not_supported(errors, &["atomic", "set", "map"]);
        }
        if !keys.is_empty() && list_type.text() != "map" {
            list_type.invalid(errors, must_be_map);
        }
    } else if !keys.is_empty() {
        list_type.required(errors, must_be_map);
    }

    if list_type.text() == "map" {
        validate_keyed_items(&keys, &items, errors);
    }
    if matches!(list_type.text(), "map" | "set") && items.get("nullable").flag() {
        let detail = format!("cannot be nullable when x-kubernetes-list-type is {}", list_type.text());
        items.get("nullable").forbidden(errors, &detail);
    }
    if list_type.text() == "map" {
        require_map_keys(&keys, &items, errors);
    }
}

fn validate_set_items(items: &At, errors: &mut Errors) {
    let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
    let list = items.get("x-kubernetes-list-type");
    let map = items.get("x-kubernetes-map-type");
    match items.get("type").text() {
        "array" if list.is_set() && list.text() != "atomic" => list.invalid(errors, detail),
        "object" if map.text() != "atomic" => {
            // Upstream shows the list type here.
            map.invalid_as(errors, list.value().cloned().unwrap_or_default(), detail);
        }
        _ => {}
    }
}

fn validate_keyed_items(keys: &At, items: &At, errors: &mut Errors) {
    if keys.is_empty() {
        keys.required(errors, "must not be empty if x-kubernetes-list-type is map");
    }
    if !items.is_set() {
        return items.required(errors, "must have a schema if x-kubernetes-list-type is map");
    }

    if items.object().is_none() {
        // Upstream shows its internal type.
        let shown = json!({"Schema": null, "JSONSchemas": items.value()});
        return items.invalid_as(
            errors,
            shown,
            "must only have a single schema if x-kubernetes-list-type is map",
        );
    }
    let kind = items.get("type");
    if kind.text() != "object" {
        return kind.invalid_text(errors, "must be object if parent array's x-kubernetes-list-type is map");
    }

    let properties = items.get("properties");
    let mut seen = Vec::new();
    for key in keys.texts() {
        let property = properties.key(key);
        if !property.is_set() {
            keys.invalid(errors, "entries must all be names of item properties");
        }
        if matches!(property.get("type").text(), "array" | "object") {
            let detail = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            property.get("type").invalid_as(errors, kind.text(), detail);
        }
        if seen.contains(&key) {
            keys.invalid(errors, "must not contain duplicate entries");
        }
        seen.push(key);
    }
}

/// Every item of a map list has a value for each key.
/// Follows upstream's `validateMapListKeysMapSet`.
fn require_map_keys(keys: &At, items: &At, errors: &mut Errors) {
    let properties = items.get("properties");
    let required = items.get("required");
    for key in keys.texts() {
        let property = properties.key(key);

        let always_has_value = required.texts().any(|name| name == key) || property.get("default").is_set();
        if property.is_set() && !always_has_value {
            let detail = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required \
                          property";
            property.get("default").required(errors, detail);
        }
        if property.get("nullable").flag() {
            let detail = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            property.get("nullable").forbidden(errors, detail);
        }
    }
}

/// The fields of `x-kubernetes-validations`. Rules are compiled once the rest is valid.
fn validate_cel_rule_fields(schema: &At, errors: &mut Errors) {
    let validations = schema.get("x-kubernetes-validations");
    for rule in validations.items() {
        let source = rule.get("rule");
        let message = rule.get("message");
        let has_line_breaks = |text: &str| text.trim().contains(['\n', '\r']);
        if source.text().trim().is_empty() {
            source.required(errors, "rule is not specified");
        } else if !message.is_empty() && message.text().trim().is_empty() {
            message.invalid(errors, "must be non-empty if specified");
        } else if has_line_breaks(message.text()) {
            message.invalid(errors, "must not contain line breaks");
        } else if has_line_breaks(source.text()) && message.is_empty() {
            message.required(errors, "message must be specified if rule contains line breaks");
        }

        let expression = rule.get("messageExpression");
        if !expression.is_empty() && expression.text().trim().is_empty() {
            expression.required(errors, "messageExpression must be non-empty if specified");
        }

        let reason = rule.get("reason");
        if reason.is_set() && !REASONS.contains(&reason.text()) {
            reason.not_supported(errors, &REASONS);
        }

        let path = rule.get("fieldPath");
        if !path.is_empty() && path.text().trim().is_empty() {
            path.invalid(errors, "must be non-empty if specified");
        }
        if path.text().contains(['\n', '\r']) {
            path.invalid(errors, "must not contain line breaks");
        }
        let resolves =
            schema.value().is_some_and(|schema| cel::field_path::resolve(schema, path.text()).is_some());
        if !resolves && unsupported_keyword(schema).is_none() {
            path.invalid(errors, "must be a valid path");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn additional_properties_decode_only_as_a_boolean_or_a_schema() {
        for (value, decodes) in
            [(json!(false), true), (json!({}), true), (json!("x"), false), (json!([]), false)]
        {
            let schema = json!({"properties": {"list": {"items": {"additionalProperties": value}}}});
            let crd = json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": schema}}]}});
            assert_eq!(decoding_error(&crd).is_none(), decodes, "{value}");
        }
    }
}
