//! Handles TokenReviews, SubjectAccessReviews and the other reviews.

mod token;

use api_machinery::field::aggregate;
use api_machinery::resource::Resource;
use api_machinery::selector::{FieldSelector, FieldTerm, LabelSelector};
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::{Map, Value, json};
use small_code::CollectBTree;

pub use self::token::issue as token_request;
use crate::authn::{self, Authenticator, user_value};
use crate::authz::rules::Rule;
use crate::authz::{Authorizer, Verdict};
use crate::types::{RequestInfo, UserInfo};

pub async fn evaluate(
    authenticator: &Authenticator,
    authorizer: &Authorizer,
    user: &UserInfo,
    resource: &Resource,
    namespace: &str,
    review: &mut Value,
) -> Result<(), ApiError> {
    match &*resource.kind {
        "TokenReview" if review.str_at("/spec/token").is_empty() => {
            Err(ApiError::bad_request("token is required for TokenReview in authentication"))
        }
        "SelfSubjectRulesReview" if review.str_at("/spec/namespace").is_empty() => {
            Err(ApiError::bad_request("no namespace on request"))
        }
        "TokenReview" => authn::review_token(authenticator, review).await,
        "SelfSubjectReview" => {
            review["status"] = json!({"userInfo": user_value(user)});
            Ok(())
        }
        "SelfSubjectAccessReview" => review_access(authorizer, user, review).await,
        "SubjectAccessReview" => review_access(authorizer, &reviewed_user(review), review).await,
        "LocalSubjectAccessReview" => {
            let requested = review.str_at("/spec/resourceAttributes/namespace");
            if requested != namespace {
                let why = format!("spec.resourceAttributes.namespace must match namespace: {namespace}");
                return Err(ApiError::bad_request(why));
            }
            review_access(authorizer, &reviewed_user(review), review).await
        }
        "SelfSubjectRulesReview" => review_rules(authorizer, user, review).await,
        other => Err(ApiError::internal(format_args!("{other} is not a supported review"))),
    }
}

fn reviewed_user(review: &Value) -> UserInfo {
    let spec = review.get("spec").unwrap_or(&Value::Null);
    let texts = |value: &Value| -> Vec<String> {
        value.array_or_empty().iter().filter_map(|item| item.as_str().map(str::to_owned)).collect()
    };
    let extra = spec.get("extra").and_then(Value::as_object);
    UserInfo {
        name: spec.str_field("user").to_owned(),
        uid: spec.str_field("uid").to_owned(),
        groups: spec.get("groups").map(texts).unwrap_or_default(),
        extra: extra.into_iter().flatten().map(|(key, values)| (key.clone(), texts(values))).collect_btree(),
    }
}

fn reviewed_request(review: &Value) -> RequestInfo {
    if let Some(other) = review.pointer("/spec/nonResourceAttributes").filter(|value| value.is_object()) {
        return RequestInfo {
            verb: other.str_field("verb").to_owned(),
            path: other.str_field("path").to_owned(),
            ..RequestInfo::default()
        };
    }
    let attributes = review.pointer("/spec/resourceAttributes").unwrap_or(&Value::Null);
    let attribute = |field: &str| attributes.str_field(field).to_owned();
    RequestInfo {
        verb: attribute("verb"),
        api_group: attribute("group"),
        api_version: Some(attribute("version"))
            .filter(|version| !version.is_empty())
            .unwrap_or_else(|| "*".to_owned()),
        resource: attribute("resource"),
        subresource: attribute("subresource"),
        namespace: attribute("namespace"),
        name: attribute("name"),
        is_resource: true,
        field_selector: field_selector(&attributes["fieldSelector"]),
        label_selector: label_selector(&attributes["labelSelector"]),
        ..RequestInfo::default()
    }
}

/// The string form of a review's field selector. Leaving out an unusable requirement can only broaden the request.
fn field_selector(selector: &Value) -> String {
    let Some(requirements) = selector["requirements"].as_array().filter(|list| !list.is_empty()) else {
        return selector.str_field("rawSelector").to_owned();
    };
    let term = |requirement: &Value| {
        let field = requirement.str_field("key");
        let operator = requirement.str_field("operator");
        let [Value::String(value)] = &requirement["values"].as_array()?[..] else { return None };
        let is_usable = matches!(operator, "In" | "NotIn") && !field.contains([',', '=', '!', '\\']);
        is_usable.then(|| FieldTerm {
            field: field.to_owned(),
            negated: operator == "NotIn",
            value: value.clone(),
        })
    };
    requirements.iter().filter_map(term).collect::<FieldSelector>().to_string()
}

/// Like [`field_selector`].
fn label_selector(selector: &Value) -> String {
    let Some(requirements) = selector["requirements"].as_array().filter(|list| !list.is_empty()) else {
        return selector.str_field("rawSelector").to_owned();
    };
    let convert = |requirement: &Value| {
        LabelSelector::from_object(Some(&json!({"matchExpressions": [requirement]}))).ok()
    };
    requirements.iter().filter_map(convert).map(|one| one.to_string()).collect::<Vec<_>>().join(",")
}

async fn review_access(authorizer: &Authorizer, user: &UserInfo, review: &mut Value) -> Result<(), ApiError> {
    let (allowed, denied, reason, error) = match authorizer.explain(user, &reviewed_request(review)).await? {
        Verdict::Allow(reason) => (true, false, reason, None),
        Verdict::NoOpinion(reason) => (false, false, reason, None),
        Verdict::Deny(reason) => (false, true, reason, None),
        Verdict::Failed { denied, reason, error } => (false, denied, reason, Some(error)),
    };
    let mut status = json!({"allowed": allowed});
    if denied {
        status["denied"] = true.into();
    }
    if !reason.is_empty() {
        status["reason"] = reason.into();
    }
    let selectors =
        ["fieldSelector", "labelSelector"].into_iter().filter_map(|name| selector_error(review, name));
    let errors: Vec<String> = error.into_iter().chain(selectors).collect();
    if !errors.is_empty() {
        status["evaluationError"] = errors.join("; ").into();
    }
    review["status"] = status;
    Ok(())
}

/// Reports a selector of an access review that is wholly or partly unusable.
fn selector_error(review: &Value, name: &str) -> Option<String> {
    let selector = review["spec"]["resourceAttributes"].get(name)?;
    let raw = selector.str_field("rawSelector");
    let is_label_selector = name == "labelSelector";
    let requirements = selector.array_field("requirements");
    let is_usable = |requirement: &&Value| match requirement.str_field("operator") {
        "In" | "NotIn" => {
            is_label_selector || requirement["values"].as_array().is_some_and(|values| values.len() == 1)
        }
        "Exists" | "DoesNotExist" => is_label_selector,
        _ => false,
    };
    let usable = requirements.iter().filter(is_usable).count();
    let parses =
        if is_label_selector { LabelSelector::parse(raw).is_ok() } else { FieldSelector::parse(raw).is_ok() };
    let extent = if usable > 0 { "partially " } else { "" };
    (!parses || usable < requirements.len())
        .then(|| format!("spec.resourceAttributes.{name} {extent}ignored due to parse error"))
}

async fn review_rules(authorizer: &Authorizer, user: &UserInfo, review: &mut Value) -> Result<(), ApiError> {
    let namespace = review.str_at("/spec/namespace").to_owned();
    let (found, errors) = authorizer.rules(user, &namespace).await?;
    let mut resources = Vec::new();
    let mut non_resources = Vec::new();
    for rule in &found {
        let value = rule_value(rule);
        if rule.urls.is_empty() { resources.push(value) } else { non_resources.push(value) }
    }
    let mut status = json!({
        "resourceRules": resources, "nonResourceRules": non_resources, "incomplete": !errors.is_empty(),
    });
    if !errors.is_empty() {
        status["evaluationError"] = aggregate(&errors).into();
    }
    review["status"] = status;
    Ok(())
}

fn rule_value(rule: &Rule) -> Value {
    let mut value = rule.to_value();
    let fields: &mut Map<String, Value> = value.as_object_mut().expect("a rule is an object");
    fields.retain(|_, list| list.as_array().is_none_or(|list| !list.is_empty()));
    value
}
