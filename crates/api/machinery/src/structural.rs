//! Pruning, defaulting and type checks of a value against its structural schema.
//!
//! Other validation (names, ranges, related fields) is in each kind's rules. Traversals recurse as deep as the value,
//! which decoding and patching keep within [`crate::decode::MAX_DEPTH`].

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

use crate::decode::{Findings, is_closed, null_is_absence};
use crate::field::{Errors, Path};
use crate::quantity::Quantity;
use crate::schema::{Format, Kind, View};
use crate::status::ApiError;
use crate::{timestamp, zero_value};

/// The `fieldValidation` directive: how a request handles unknown and duplicate fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldValidation {
    /// Refused.
    Strict,
    /// Reported in `Warning` headers. The default.
    #[default]
    Warn,
    /// Dropped silently.
    Ignore,
}

impl FieldValidation {
    /// Reads the query parameter; empty is the default.
    pub fn parse(text: &str) -> Option<FieldValidation> {
        match text {
            "" | "Warn" => Some(FieldValidation::Warn),
            "Strict" => Some(FieldValidation::Strict),
            "Ignore" => Some(FieldValidation::Ignore),
            _ => None,
        }
    }

    /// The warnings for the response, or the error. `kind` and `version` are the object's.
    pub fn evaluate(self, findings: Vec<String>, kind: &str, version: &str) -> Result<Vec<String>, ApiError> {
        self.evaluate_with_duplicate_keys(findings, 0, kind, version)
    }

    /// The same for findings that begin with [duplicate YAML keys](crate::decode::Decoded::duplicate_keys).
    pub fn evaluate_with_duplicate_keys(
        self,
        findings: Vec<String>,
        duplicate_keys: usize,
        kind: &str,
        version: &str,
    ) -> Result<Vec<String>, ApiError> {
        match self {
            FieldValidation::Strict if !findings.is_empty() => Err(ApiError::bad_request(format!(
                "{kind} in version {version:?} cannot be handled as a {kind}: strict decoding error: {}",
                crate::decode::yaml::strict_message(&findings, duplicate_keys)
            ))),
            FieldValidation::Strict | FieldValidation::Ignore => Ok(Vec::new()),
            FieldValidation::Warn => Ok(findings),
        }
    }
}

/// Removes unknown and null fields, as decoding does, and returns the unknown ones.
pub fn prune(value: &mut Value, schema: View<'_>) -> Vec<String> {
    let mut findings = Findings::new(Some(schema));
    prune_at(value, schema, &Path::root(), &mut findings);
    findings.into_list()
}

fn prune_at(value: &mut Value, schema: View<'_>, path: &Path<'_>, findings: &mut Findings) {
    match value {
        Value::Object(fields) => {
            let closed = is_closed(schema);
            fields.retain(|key, value| match schema.field(key) {
                Some(inner) if value.is_null() => !null_is_absence(schema, inner),
                Some(inner) => {
                    prune_at(value, inner, &path.child(key), findings);
                    true
                }
                None => {
                    if closed {
                        findings.add_unknown(&path.child(key), schema);
                    }
                    !closed
                }
            });
        }
        Value::Array(items) => {
            if let Some(inner) = schema.items() {
                for (index, item) in items.iter_mut().enumerate() {
                    prune_at(item, inner, &path.index(index), findings);
                }
            }
        }
        _ => {}
    }
}

/// Fills in the schema's defaults, outermost first, so that a default object gets its own fields' defaults.
pub fn apply_defaults(value: &mut Value, schema: View<'_>) {
    if !schema.is_defaulted() {
        return;
    }

    match (value, schema.kind()) {
        (Value::Object(object), Kind::Object(fields)) => {
            for field in fields {
                let inner = schema.arena.view(field.node);
                if !inner.is_defaulted() {
                    continue;
                }

                if let Some(value) = object.get_mut(&field.name)
                    && !zero_value::is_unset(value, inner)
                {
                    apply_defaults(value, inner);
                } else if let Some(default) = inner.default() {
                    let mut default = default.clone();
                    apply_defaults(&mut default, inner);
                    object.insert(field.name.clone(), default);
                }
            }
        }
        (Value::Object(object), Kind::Map(values)) => {
            for value in object.values_mut() {
                apply_defaults(value, schema.arena.view(*values));
            }
        }
        (Value::Array(items), Kind::Array(inner)) => {
            for item in items {
                apply_defaults(item, schema.arena.view(*inner));
            }
        }
        (value @ Value::Null, _) => {
            if let Some(default) = default_for_null(schema) {
                *value = default.clone();
                apply_defaults(value, schema);
            }
        }
        _ => {}
    }
}

/// The default that replaces a null item of a list or entry of a map.
fn default_for_null(schema: View<'_>) -> Option<&Value> {
    schema.default().filter(|default| !schema.nullable() && !default.is_null())
}

/// The sum of `size_of` over the defaults that [`apply_defaults`] would add. A default in the items of a list is added
/// once for each, so the sum can be huge; counting stops soon after `limit`.
pub fn size_of_defaults(
    value: &Value,
    schema: View<'_>,
    size_of: fn(&Value) -> usize,
    limit: usize,
) -> usize {
    let mut counter = DefaultsCounter { size_of, limit, total: 0 };
    counter.add(value, schema);
    counter.total
}

struct DefaultsCounter {
    size_of: fn(&Value) -> usize,
    limit: usize,
    total: usize,
}

impl DefaultsCounter {
    fn add(&mut self, value: &Value, schema: View<'_>) {
        if self.total > self.limit || !schema.is_defaulted() {
            return;
        }

        match (value, schema.kind()) {
            (Value::Object(object), Kind::Object(fields)) => {
                for field in fields.iter().filter(|field| schema.arena.view(field.node).is_defaulted()) {
                    let inner = schema.arena.view(field.node);
                    if let Some(value) = object.get(&field.name)
                        && !zero_value::is_unset(value, inner)
                    {
                        self.add(value, inner);
                    } else if let Some(default) = inner.default() {
                        self.total += crate::decode::FIELD_BYTES + field.name.len() + (self.size_of)(default);
                        self.add(default, inner);
                    }
                }
            }
            (Value::Object(entries), Kind::Map(inner)) => {
                for entry in entries.values() {
                    self.add(entry, schema.arena.view(*inner));
                }
            }
            (Value::Array(items), Kind::Array(inner)) => {
                for item in items {
                    self.add(item, schema.arena.view(*inner));
                }
            }
            (Value::Null, _) => {
                if let Some(default) = default_for_null(schema) {
                    self.total += (self.size_of)(default);
                    self.add(default, schema);
                }
            }
            _ => {}
        }
    }
}

/// The checks that [`validate`] runs besides types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checks {
    /// Required fields must be there.
    pub required: bool,
    /// Enumerated values must be among those listed; the empty string counts as absent.
    pub enumerations: bool,
    /// The object is about to be stored: times must be portable, and a field that the server set to null is absent.
    pub stored: bool,
}

impl Checks {
    /// Types and enumerations. Upstream's built-in kinds check presence in their rules.
    pub const BUILT_IN: Checks = Checks { required: false, enumerations: true, stored: false };
    /// What typed clients need in order to decode an object.
    pub const STORED: Checks = Checks { required: false, enumerations: false, stored: true };
    /// Every check, as for custom resources.
    pub const ALL: Checks = Checks { required: true, enumerations: true, stored: false };
}

/// Checks that values have the types of the schema; quantities, times and encoded bytes too.
pub fn validate(value: &Value, schema: View<'_>, checks: Checks, errors: &mut Errors) {
    Validator { checks, errors }.validate_value(value, schema, &Path::root());
}

/// Like [`validate`], for one top-level field.
pub fn validate_field(value: &Value, schema: View<'_>, field: &str, checks: Checks, errors: &mut Errors) {
    if let (Some(value), Some(schema)) = (value.get(field), schema.field(field)) {
        Validator { checks, errors }.validate_value(value, schema, &Path::new(field));
    }
}

struct Validator<'a> {
    checks: Checks,
    errors: &'a mut Errors,
}

impl Validator<'_> {
    fn validate_value(&mut self, value: &Value, schema: View<'_>, path: &Path<'_>) {
        if value.is_null() && schema.nullable() {
            return;
        }

        match (schema.kind(), value) {
            (Kind::Any, _) | (Kind::Boolean, Value::Bool(_)) => {}
            (Kind::Object(fields), Value::Object(object)) => {
                if self.checks.required {
                    for field in fields.iter().filter(|field| field.required) {
                        if !object.contains_key(&field.name) {
                            self.errors.required(&path.child(&field.name), "");
                        }
                    }
                }
                self.validate_members(object, schema, path);
            }
            (Kind::Map(_), Value::Object(object)) => self.validate_members(object, schema, path),
            (Kind::Array(items), Value::Array(list)) => {
                for (index, item) in list.iter().enumerate() {
                    self.validate_value(item, schema.arena.view(*items), &path.index(index));
                }
            }
            (Kind::String, Value::String(text)) => self.validate_string(text, schema, path),
            (Kind::Integer | Kind::IntOrString, Value::Number(number)) => {
                self.validate_integer(number, schema, path)
            }
            (Kind::Number, Value::Number(_)) | (Kind::IntOrString, Value::String(_)) => {}
            (Kind::Quantity, Value::String(text)) => self.validate_quantity(text, path),
            (Kind::Quantity, Value::Number(number)) => self.validate_quantity(&number.to_string(), path),
            (kind, _) => self.report_wrong_type(value, type_name(kind), path),
        }

        self.validate_enum(value, schema, path);
    }

    fn validate_members(&mut self, object: &Map<String, Value>, schema: View<'_>, path: &Path<'_>) {
        let null_is_absent = self.checks.stored && matches!(schema.kind(), Kind::Object(_));
        for (key, value) in object {
            if null_is_absent && value.is_null() {
                continue;
            }
            if let Some(inner) = schema.field(key) {
                self.validate_value(value, inner, &path.child(key));
            }
        }
    }

    fn report_wrong_type(&mut self, value: &Value, expected: &str, path: &Path<'_>) {
        let actual = match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(number) if number.is_f64() => "number",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };

        let detail = format!("{path} in body must be of type {expected}: {actual:?}");
        self.errors.type_invalid(path, actual, detail);
    }

    fn report_wrong_format(&mut self, shown: Value, expected: &str, path: &Path<'_>) {
        let detail = format!("{path} in body must be of type {expected}: {shown}");
        self.errors.type_invalid(path, shown, detail);
    }

    fn validate_string(&mut self, text: &str, schema: View<'_>, path: &Path<'_>) {
        let is_valid_time = match schema.format() {
            Format::Byte => return self.validate_base64(text, path),
            format @ (Format::DateTime | Format::MicroTime) if self.checks.stored => {
                timestamp::is_portable(text, format)
            }
            Format::DateTime | Format::MicroTime => crate::clock::parse(text).is_some(),
            _ => return,
        };

        if !is_valid_time {
            self.report_wrong_format(text.into(), "date-time", path);
        }
    }

    /// Bytes are often secret, so the error gives a position and never the text.
    fn validate_base64(&mut self, text: &str, path: &Path<'_>) {
        let offset = match STANDARD.decode(text) {
            Ok(_) => return,
            Err(base64::DecodeError::InvalidByte(offset, _)) => offset,
            Err(_) => text.len().saturating_sub(1) / 4 * 4,
        };

        let detail =
            format!("{path} in body must be of type byte: illegal base64 data at input byte {offset}");
        self.errors.type_invalid(path, "<redacted>", detail);
    }

    fn validate_integer(&mut self, number: &serde_json::Number, schema: View<'_>, path: &Path<'_>) {
        if number.is_f64() {
            return self.report_wrong_type(&Value::Number(number.clone()), "integer", path);
        }
        let Some(integer) = number.as_i64() else {
            return self.report_wrong_format(Value::Number(number.clone()), "int64", path);
        };

        let is_int32 = *schema.kind() == Kind::IntOrString || schema.format() == Format::Int32;
        if is_int32 && i32::try_from(integer).is_err() {
            self.report_wrong_format(integer.into(), "int32", path);
        }
    }

    fn validate_quantity(&mut self, text: &str, path: &Path<'_>) {
        if let Err(error) = Quantity::parse(text) {
            self.errors.invalid(path, text, error.to_string());
        }
    }

    fn validate_enum(&mut self, value: &Value, schema: View<'_>, path: &Path<'_>) {
        let allowed = schema.enumeration();
        let unset = value.as_str() == Some("");
        if !self.checks.enumerations || allowed.is_empty() || unset || allowed.contains(value) {
            return;
        }

        // A value of the wrong type has its error already.
        if value.is_string() {
            let names: Vec<&str> = allowed.iter().filter_map(Value::as_str).collect();
            self.errors.not_supported(path, value.clone(), &names);
        }
    }
}

fn type_name(kind: &Kind) -> &'static str {
    match kind {
        Kind::Object(_) | Kind::Map(_) => "object",
        Kind::Array(_) => "array",
        Kind::String => "string",
        Kind::Integer => "integer",
        Kind::Number => "number",
        Kind::Boolean => "boolean",
        Kind::IntOrString => "integer,string",
        Kind::Quantity => "string",
        Kind::Any | Kind::Ref(_) => "any",
    }
}

#[cfg(test)]
mod properties;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{Arena, Field, Node, NodeId, SchemaRef};
    use serde_json::json;

    fn schema() -> SchemaRef {
        let mut arena = Arena::new();
        let field =
            |name: &str, node: NodeId| Field { name: name.to_owned(), node, required: name == "name" };
        let string = arena.add(Node::of(Kind::String));
        let int32 = arena.add(Node { format: Format::Int32, ..Node::of(Kind::Integer) });
        let mut one = Node { format: Format::Int32, ..Node::of(Kind::Integer) };
        one.extra_mut().default = Some(json!(1));
        let one = arena.add(one);
        let mut policy = Node::of(Kind::String);
        policy.extra_mut().default = Some(json!("Always"));
        policy.extra_mut().enumeration = vec![json!("Always"), json!("Never")];
        let policy = arena.add(policy);
        let port = arena.add(Node::of(Kind::IntOrString));
        let quantity = arena.add(Node::of(Kind::Quantity));
        let limits = arena.add(Node::of(Kind::Map(quantity)));
        let bytes = arena.add(Node { format: Format::Byte, ..Node::of(Kind::String) });
        let time = arena.add(Node { format: Format::DateTime, ..Node::of(Kind::String) });
        let item = arena.add(Node::of(Kind::Object(vec![
            field("name", string),
            field("port", port),
            field("policy", policy),
            field("limits", limits),
        ])));
        let mut strategy = Node::of(Kind::Ref(item));
        strategy.extra_mut().default = Some(json!({}));
        let strategy = arena.add(strategy);
        let items = arena.add(Node::of(Kind::Array(item)));
        let spec = arena.add(Node::of(Kind::Object(vec![
            field("count", int32),
            field("one", one),
            field("items", items),
            field("strategy", strategy),
            field("data", bytes),
            field("at", time),
        ])));
        let root = arena.add(Node::of(Kind::Object(vec![field("spec", spec)])));
        SchemaRef { arena: arena.into(), root }
    }

    fn errors(value: &Value, checks: Checks) -> Vec<String> {
        let mut errors = Errors::new();
        validate(value, schema().view(), checks, &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn defaults_fill_absent_fields() {
        let mut value = json!({"spec": {"items": [{"policy": "Never"}, {}]}});
        apply_defaults(&mut value, schema().view());
        let expected = json!({"spec": {
            "one": 1, "strategy": {"policy": "Always"},
            "items": [{"policy": "Never"}, {"policy": "Always"}],
        }});
        assert_eq!(value, expected);
        let again = value.clone();
        apply_defaults(&mut value, schema().view());
        assert_eq!(value, again);
    }

    #[test]
    fn pruning_reports_unknown_fields() {
        let mut value =
            json!({"spec": {"count": 1, "at": null, "x": null, "items": [{"name": "a", "y": 1}]}});
        let findings = prune(&mut value, schema().view());
        assert_eq!(findings, ["unknown field \"spec.items[0].y\"", "unknown field \"spec.x\""]);
        assert_eq!(value, json!({"spec": {"count": 1, "items": [{"name": "a"}]}}));
        assert_eq!(prune(&mut value, schema().view()), Vec::<String>::new());
    }

    #[test]
    fn types() {
        let valid = json!({"spec": {
            "count": -5, "data": "YWI=", "at": "2026-01-01T00:00:00Z",
            "items": [{"name": "a", "port": "http", "limits": {"cpu": 1, "memory": "1Gi"}}, {"port": 80}],
        }});
        assert_eq!(errors(&valid, Checks::BUILT_IN), Vec::<String>::new());
        let wrong = json!({"spec": {
            "count": "three", "one": 4294967296i64, "data": "*", "at": "noon", "strategy": [],
            "items": [{"name": 1, "port": 1.5, "policy": "Sometimes", "limits": {"cpu": "1 Gi", "memory": true}}],
        }});
        assert_eq!(
            errors(&wrong, Checks::BUILT_IN),
            [
                "spec.at: Invalid value: \"noon\": spec.at in body must be of type date-time: \"noon\"",
                "spec.count: Invalid value: \"string\": spec.count in body must be of type integer: \"string\"",
                "spec.data: Invalid value: \"<redacted>\": spec.data in body must be of type byte: illegal base64 data at input byte 0",
                "spec.items[0].limits.cpu: Invalid value: \"1 Gi\": quantities must match the regular expression \
                 '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'",
                "spec.items[0].limits.memory: Invalid value: \"boolean\": spec.items[0].limits.memory in body must \
                 be of type string: \"boolean\"",
                "spec.items[0].name: Invalid value: \"integer\": spec.items[0].name in body must be of type string: \
                 \"integer\"",
                "spec.items[0].policy: Unsupported value: \"Sometimes\": supported values: \"Always\", \"Never\"",
                "spec.items[0].port: Invalid value: \"number\": spec.items[0].port in body must be of type integer: \
                 \"number\"",
                "spec.one: Invalid value: 4294967296: spec.one in body must be of type int32: 4294967296",
                "spec.strategy: Invalid value: \"array\": spec.strategy in body must be of type object: \"array\"",
            ]
        );
    }

    #[test]
    fn one_field_and_no_other() {
        let value = json!({"spec": {"count": "x"}, "other": 1});
        let mut errors = Errors::new();
        validate_field(&value, schema().view(), "spec", Checks::BUILT_IN, &mut errors);
        validate_field(&value, schema().view(), "absent", Checks::BUILT_IN, &mut errors);
        let paths: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        assert_eq!(paths, ["spec.count"]);
    }

    #[test]
    fn required_fields_are_checked_on_request() {
        let value = json!({"spec": {"items": [{}]}});
        assert_eq!(errors(&value, Checks::BUILT_IN), Vec::<String>::new());
        assert_eq!(errors(&value, Checks::ALL), ["spec.items[0].name: Required value"]);
    }

    #[test]
    fn field_validation_directives() {
        let findings = vec!["unknown field \"a\"".to_owned(), "duplicate field \"b\"".to_owned()];
        let refused = FieldValidation::Strict.evaluate(findings.clone(), "Pod", "v1").expect_err("is strict");
        assert_eq!(
            (refused.code(), refused.message()),
            (
                400,
                "Pod in version \"v1\" cannot be handled as a Pod: strict decoding error: \
                 unknown field \"a\", duplicate field \"b\""
            )
        );
        assert_eq!(FieldValidation::Warn.evaluate(findings.clone(), "Pod", "v1"), Ok(findings.clone()));
        assert_eq!(FieldValidation::Ignore.evaluate(findings, "Pod", "v1"), Ok(Vec::new()));
        assert_eq!(FieldValidation::parse("strict"), None);
    }
}
