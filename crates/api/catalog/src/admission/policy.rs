//! Validating and mutating admission policies, and their bindings.

use std::collections::BTreeSet;

use api_machinery::field::{Errors, Path};
use api_machinery::names;
use api_machinery::selector::LabelSelector;
use api_machinery::value_ext::ValueExt;
use cel::policy::Policy;
use serde_json::Value;

use super::{rule, webhook};
use crate::at::At;
use crate::check;
use crate::fill::{Fill, each_mut, fill};

/// The API also documents `Unauthorized`, but upstream refuses it.
const REASONS: [&str; 3] = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
const ACTIONS: [&str; 3] = ["Audit", "Deny", "Warn"];
/// The operations that mutating policies may match.
const MUTABLE_OPERATIONS: [&str; 4] = ["*", "CONNECT", "CREATE", "UPDATE"];
const MAX_ANNOTATIONS: usize = 20;
const MAX_VALUE_EXPRESSION_BYTES: usize = 5 << 10;
const NO_VALIDATIONS: &str = "validations or auditAnnotations must contain at least one item";

pub fn default_policy(policy: &mut Value) {
    let Some(spec) = policy.get_mut("spec") else { return };
    fill(spec, &[("failurePolicy", Fill::TextIfAbsent("Fail"))]);
    default_resources(spec.get_mut("matchConstraints"));
}

pub fn default_binding(binding: &mut Value) {
    default_resources(binding.pointer_mut("/spec/matchResources"));
}

fn default_resources(resources: Option<&mut Value>) {
    let Some(resources) = resources else { return };
    let fields = [
        ("matchPolicy", Fill::TextIfAbsent("Equivalent")),
        ("namespaceSelector", Fill::Object),
        ("objectSelector", Fill::Object),
    ];
    fill(resources, &fields);

    for list in ["resourceRules", "excludeResourceRules"] {
        for rule in each_mut(resources, list) {
            fill(rule, &[("scope", Fill::TextIfAbsent("*"))]);
        }
    }
}

/// Follows upstream's `validateValidatingAdmissionPolicySpec`.
pub fn validate_policy(policy: &Value, errors: &mut Errors) {
    let root = At::root(policy);
    let spec = root.get("spec");
    validate_common_spec(&spec, errors);

    let validations = spec.get("validations");
    let annotations = spec.get("auditAnnotations");
    if validations.is_empty() && annotations.is_empty() {
        validations.required(errors, NO_VALIDATIONS);
        annotations.required(errors, NO_VALIDATIONS);
    }

    for validation in validations.items() {
        validate_validation_rule(&validation, errors);
    }
    validate_audit_annotations(root.get("metadata").get("name").text(), &annotations, errors);
    compile_expressions(&spec, errors);
}

pub fn validate_status(new: &Value, _: &Value, errors: &mut Errors) {
    let status = At::named("status", &new["status"]);
    for warning in status.get("typeChecking").get("expressionWarnings").items() {
        warning.get("warning").must_be_set(errors);
        if warning.get("fieldRef").text().trim().is_empty() {
            warning.get("fieldRef").required(errors, "");
        }
    }

    check::conditions(&status.get("conditions"), usize::MAX, errors);
}

/// Follows upstream's `validateMutatingAdmissionPolicySpec`.
pub fn validate_mutating_policy(policy: &Value, errors: &mut Errors) {
    let root = At::root(policy);
    let spec = root.get("spec");
    validate_common_spec(&spec, errors);
    validate_mutable_operations(&spec.get("matchConstraints").get("resourceRules"), errors);

    let mutations = spec.get("mutations");
    if mutations.is_empty() {
        mutations.required(errors, "mutations must contain at least one item");
    }
    for mutation in mutations.items() {
        validate_mutation(&mutation, errors);
    }

    check::required_one_of(&spec.get("reinvocationPolicy"), &["IfNeeded", "Never"], errors);
    compile_expressions(&spec, errors);
}

fn compile_expressions(spec: &At, errors: &mut Errors) {
    if let Some(value) = spec.value() {
        Policy::compile(value, &Path::new("spec"), errors);
    }
}

/// A DELETE cannot be mutated. Upstream's field path has no index of the rule.
fn validate_mutable_operations(rules: &At, errors: &mut Errors) {
    let error_path = rules.get("operations");
    for rule in rules.items() {
        for operation in
            rule.get("operations").texts().filter(|operation| !MUTABLE_OPERATIONS.contains(operation))
        {
            error_path.not_supported_as(errors, operation, &MUTABLE_OPERATIONS);
        }
    }
}

fn validate_mutation(mutation: &At, errors: &mut Errors) {
    let patch_type = mutation.get("patchType");
    let (own, other) = match patch_type.text() {
        "JSONPatch" => ("jsonPatch", "applyConfiguration"),
        "ApplyConfiguration" => ("applyConfiguration", "jsonPatch"),
        "" => return patch_type.required(errors, ""),
        _ => return patch_type.not_supported(errors, &["ApplyConfiguration", "JSONPatch"]),
    };

    let wanted = mutation.get(own);
    let unwanted = mutation.get(other);
    if !wanted.is_set() {
        wanted.required(errors, &format!("must be specified when patchType is {}", patch_type.text()));
    } else if wanted.get("expression").text().trim().is_empty() {
        wanted.get("expression").required(errors, "");
    }

    if unwanted.is_set() {
        let detail = format!("must not be specified when patchType is {}", patch_type.text());
        unwanted.invalid_as(errors, format!("{{{other}}}"), detail);
    }
}

fn validate_common_spec(spec: &At, errors: &mut Errors) {
    check::supported(&spec.get("failurePolicy"), &["Fail", "Ignore"], errors);
    let kind = spec.get("paramKind");
    if kind.is_set() {
        validate_param_kind(&kind, errors);
    }

    let constraints = spec.get("matchConstraints");
    if constraints.is_set() {
        validate_match_resources(&constraints, errors);
        constraints.get("resourceRules").must_be_set(errors);
    } else {
        constraints.required(errors, "");
    }

    webhook::validate_condition_names(&spec.get("matchConditions"), errors);
    for variable in spec.get("variables").items() {
        let name = variable.get("name");
        if name.text().trim().is_empty() {
            name.required(errors, "name is not specified");
        } else if !is_identifier(name.text()) {
            name.invalid(errors, "must be a valid CEL identifier");
        }
        require_expression(&variable.get("expression"), "expression", errors);
    }
}

fn require_expression(expression: &At, field: &str, errors: &mut Errors) {
    if expression.text().trim().is_empty() {
        expression.required(errors, &format!("{field} is not specified"));
    }
}

fn is_identifier(name: &str) -> bool {
    const RESERVED: &str = "true false null in as break const continue else for function if import let loop package namespace \
                            return var void while";

    let begins = |first: char| first.is_ascii_alphabetic() || first == '_';
    !RESERVED.split(' ').any(|word| word == name)
        && name.starts_with(begins)
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
}

fn validate_param_kind(kind: &At, errors: &mut Errors) {
    let version = kind.get("apiVersion");
    if version.must_be_set(errors) {
        validate_api_version(&version, errors);
    }

    let name = kind.get("kind");
    if name.must_be_set(errors) {
        let messages = names::is_dns1035_label(&name.text().to_lowercase());
        if !messages.is_empty() {
            name.invalid(
                errors,
                format!("may have mixed case, but should otherwise match: {}", messages.join(",")),
            );
        }
    }
}

fn validate_api_version(api_version: &At, errors: &mut Errors) {
    let text = api_version.text();
    let (group, version) = text.rsplit_once('/').unwrap_or(("", text));
    if group.contains('/') {
        return api_version.invalid(errors, format!("unexpected GroupVersion string: {text}"));
    }

    let group_errors = if group.is_empty() { Vec::new() } else { names::is_dns1123_subdomain(group) };
    if !group_errors.is_empty() {
        api_version.invalid_as(errors, group, group_errors.join(","));
    }

    let version_errors = names::is_dns1035_label(version);
    if version.is_empty() {
        api_version.invalid(errors, "version must be specified");
    } else if !version_errors.is_empty() {
        api_version.invalid_as(errors, version, version_errors.join(","));
    }
}

fn validate_match_resources(resources: &At, errors: &mut Errors) {
    check::supported(&resources.get("matchPolicy"), &["Equivalent", "Exact"], errors);
    for field in ["namespaceSelector", "objectSelector"] {
        let selector = resources.get(field);
        if selector.is_set() {
            check::label_selector(&selector, errors);
        } else {
            selector.required(errors, "");
        }
    }

    for field in ["resourceRules", "excludeResourceRules"] {
        for resource_rule in resources.get(field).items() {
            let mut seen = BTreeSet::new();
            for name in resource_rule.get("resourceNames").items() {
                name.all_invalid(errors, names::path_segment_name(name.text(), false));
                if !seen.insert(name.text()) {
                    name.duplicate(errors);
                }
            }
            rule::validate(&resource_rule, errors);
        }
    }
}

fn validate_validation_rule(validation: &At, errors: &mut Errors) {
    require_expression(&validation.get("expression"), "expression", errors);

    let expression = validation.get("messageExpression");
    let message = validation.get("message");
    if !expression.is_empty() && expression.text().trim().is_empty() {
        expression.invalid(errors, "must be non-empty if specified");
    }

    let text = message.text().trim();
    if !message.is_empty() && text.is_empty() {
        message.invalid(errors, "must be non-empty if specified");
    } else if text.contains(['\n', '\r']) {
        message.invalid(errors, "must not contain line breaks");
    }

    check::one_of(&validation.get("reason"), &REASONS, errors);
}

fn validate_audit_annotations(policy: &str, list: &At, errors: &mut Errors) {
    if list.len() > MAX_ANNOTATIONS {
        list.invalid(errors, format!("must not have more than {MAX_ANNOTATIONS} auditAnnotations"));
    }

    let mut seen = BTreeSet::new();
    for annotation in list.items() {
        let key = annotation.get("key");
        let value = annotation.get("valueExpression");
        let qualified_key =
            if policy.is_empty() { key.text().to_owned() } else { format!("{policy}/{}", key.text()) };
        for message in names::is_qualified_name(&qualified_key) {
            key.invalid_as(errors, qualified_key.as_str(), message);
        }

        if value.text().trim().len() > MAX_VALUE_EXPRESSION_BYTES {
            value.required(errors, &format!("must not exceed {MAX_VALUE_EXPRESSION_BYTES} bytes in length"));
        }
        require_expression(&value, "valueExpression", errors);

        if !seen.insert(key.text()) {
            key.duplicate(errors);
        }
    }
}

pub fn validate_binding(binding: &Value, errors: &mut Errors) {
    validate_binding_spec(binding, errors);
    let root = At::root(binding);
    let spec = root.get("spec");
    validate_validation_actions(&spec.get("validationActions"), errors);
}

pub fn validate_mutating_binding(binding: &Value, errors: &mut Errors) {
    validate_binding_spec(binding, errors);
    let root = At::root(binding);
    let spec = root.get("spec");
    validate_mutable_operations(&spec.get("matchResources").get("resourceRules"), errors);
}

fn validate_binding_spec(binding: &Value, errors: &mut Errors) {
    let root = At::root(binding);
    let spec = root.get("spec");
    check::required_name(&spec.get("policyName"), names::is_dns1123_subdomain, errors);

    let reference = spec.get("paramRef");
    if reference.is_set() {
        validate_param_ref(&reference, errors);
    }

    let resources = spec.get("matchResources");
    if resources.is_set() {
        validate_match_resources(&resources, errors);
    }
}

/// Follows upstream's `validateParamRef`.
fn validate_param_ref(reference: &At, errors: &mut Errors) {
    let name = reference.get("name");
    let selector = reference.get("selector");
    let exclusive = "name and selector are mutually exclusive";

    if !name.is_empty() {
        name.all_invalid(errors, names::path_segment_name(name.text(), false));
        if selector.is_set() {
            name.forbidden(errors, exclusive);
        }
    }

    check::label_selector(&selector, errors);
    if selector.is_set() && !name.is_empty() {
        selector.forbidden(errors, exclusive);
    }

    if !selector.is_set() && name.is_empty() {
        reference.required(errors, "one of name or selector must be specified");
    }
    check::required_one_of(&reference.get("parameterNotFoundAction"), &["Deny", "Allow"], errors);
}

fn validate_validation_actions(actions: &At, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for action in actions.items() {
        check::supported(&action, &ACTIONS, errors);
        if !seen.insert(action.text()) {
            action.duplicate(errors);
        }
    }

    if seen.contains("Deny") && seen.contains("Warn") {
        let detail = "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)";
        actions.invalid(errors, detail);
    }
    if seen.is_empty() {
        actions.required(errors, "at least one validation action is required");
    }
}

pub fn param_kind_cell(policy: &Value) -> Value {
    let kind = &policy["spec"]["paramKind"];
    if !kind.is_object() {
        return "<unset>".into();
    }
    let text = |field: &str| kind[field].str_or_empty();
    format!("{}/{}", text("apiVersion"), text("kind")).into()
}

pub fn param_ref_cell(binding: &Value) -> Value {
    let reference = &binding["spec"]["paramRef"];
    let text = |field: &str| reference[field].str_or_empty();
    let selector = reference.get("selector").filter(|selector| selector.is_object());

    match (text("namespace"), text("name"), selector) {
        ("", "", None) => "<unset>".into(),
        (_, "", Some(selector)) => match LabelSelector::from_object(Some(selector)) {
            Ok(selector) => selector.to_string().into(),
            Err(_) => "<unset>".into(),
        },
        ("", name, _) => name.into(),
        (namespace, name, _) => format!("{namespace}/{name}").into(),
    }
}
