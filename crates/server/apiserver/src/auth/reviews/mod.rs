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
use crate::auth::authn::{self, Authenticator, user_value};
use crate::auth::authz::rules::Rule;
use crate::auth::authz::{Authorizer, Verdict};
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
    let spec = &review["spec"];
    let extra = spec["extra"].as_object().into_iter().flatten();
    UserInfo {
        name: spec.str_field("user").to_owned(),
        uid: spec.str_field("uid").to_owned(),
        groups: string_list(&spec["groups"]),
        extra: extra.map(|(key, values)| (key.clone(), string_list(values))).collect_btree(),
    }
}

fn string_list(list: &Value) -> Vec<String> {
    list.array_or_empty().iter().filter_map(Value::as_str).map(str::to_owned).collect()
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
        api_version: match attributes.str_field("version") {
            "" => "*".to_owned(),
            version => version.to_owned(),
        },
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
    match selector.array_field("requirements") {
        [] => selector.str_field("rawSelector").to_owned(),
        requirements => requirements.iter().filter_map(field_term).collect::<FieldSelector>().to_string(),
    }
}

fn field_term(requirement: &Value) -> Option<FieldTerm> {
    let field = requirement.str_field("key");
    let operator = requirement.str_field("operator");
    let [Value::String(value)] = requirement.array_field("values") else { return None };
    if !matches!(operator, "In" | "NotIn") || field.contains([',', '=', '!', '\\']) {
        return None;
    }
    Some(FieldTerm { field: field.to_owned(), negated: operator == "NotIn", value: value.clone() })
}

/// Like [`field_selector`].
fn label_selector(selector: &Value) -> String {
    let requirements = selector.array_field("requirements");
    if requirements.is_empty() {
        return selector.str_field("rawSelector").to_owned();
    }

    let mut terms = Vec::new();
    for requirement in requirements {
        if let Ok(term) = LabelSelector::from_object(Some(&json!({"matchExpressions": [requirement]}))) {
            terms.push(term.to_string());
        }
    }
    terms.join(",")
}

async fn review_access(authorizer: &Authorizer, user: &UserInfo, review: &mut Value) -> Result<(), ApiError> {
    let verdict = authorizer.explain(user, &reviewed_request(review)).await?;
    let mut status = json!({"allowed": matches!(verdict, Verdict::Allow(_))});
    if matches!(verdict, Verdict::Deny(_) | Verdict::Failed { denied: true, .. }) {
        status["denied"] = true.into();
    }

    let (reason, mut errors) = match verdict {
        Verdict::Allow(reason) | Verdict::NoOpinion(reason) | Verdict::Deny(reason) => (reason, Vec::new()),
        Verdict::Failed { reason, error, .. } => (reason, vec![error]),
    };
    if !reason.is_empty() {
        status["reason"] = reason.into();
    }

    errors.extend(selector_error(review, "fieldSelector"));
    errors.extend(selector_error(review, "labelSelector"));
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
        "In" | "NotIn" => is_label_selector || requirement.array_field("values").len() == 1,
        "Exists" | "DoesNotExist" => is_label_selector,
        _ => false,
    };
    let usable = requirements.iter().filter(is_usable).count();
    let parses =
        if is_label_selector { LabelSelector::parse(raw).is_ok() } else { FieldSelector::parse(raw).is_ok() };
    if parses && usable == requirements.len() {
        return None;
    }

    let extent = if usable > 0 { "partially " } else { "" };
    Some(format!("spec.resourceAttributes.{name} {extent}ignored due to parse error"))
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
