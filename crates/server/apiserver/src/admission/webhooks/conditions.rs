//! The variables of CEL expressions about a request, and their `authorizer` checks.
//!
//! Evaluation is synchronous. An authorization check without a result yet is recorded and resolved afterwards, and
//! the expression is evaluated again.

use std::borrow::Cow;
use std::cell::RefCell;
use std::sync::{Arc, LazyLock};

use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use cel::Variables;
use cel::authorizer::{Attributes, Authorizer, Decision, authorizer, request_resource};
use cel::conditions::{MatchResult, request_schema};
use cel::value::Value as CelValue;
use serde_json::Value;

use super::subject::Subject;
use crate::auth::authn::account_user;
use crate::conversion::Converter;
use crate::types::{self, Gate, RequestInfo, UserInfo};

/// The limit on authorization checks. The CEL cost limit is reached first.
const MAX_AUTHORIZER_CHECKS: usize = 64;

/// The variables of an expression.
pub struct CelInput<'a> {
    request: Value,
    object: Option<Cow<'a, Value>>,
    old: Option<Cow<'a, Value>>,
    resource: Attributes,
    user: &'a UserInfo,
    pub namespace: Option<Arc<Value>>,
    pub params: Option<Arc<Value>>,
}

impl<'a> CelInput<'a> {
    pub async fn new(
        converter: &Converter,
        subject: &Subject<'a>,
        matched_resource: &Resource,
        object: Option<&'a Value>,
    ) -> Result<CelInput<'a>, ApiError> {
        let resource = Attributes {
            // The user was authorized for the resource of the request, not for an equivalent one.
            group: subject.resource().group.to_string(),
            resource: subject.resource().plural.to_string(),
            subresource: subject.subresource().to_owned(),
            namespace: subject.namespace().to_owned(),
            name: subject.name().to_owned(),
            ..Attributes::default()
        };

        let [object, old] = subject.convert_new_and_old(converter, matched_resource, object).await?;
        Ok(CelInput {
            request: Value::Object(subject.request(matched_resource)),
            object,
            old,
            resource,
            user: subject.user(),
            namespace: None,
            params: None,
        })
    }
}

/// The resolved authorization checks, and the first unresolved one.
#[derive(Default)]
pub struct AuthorizerChecks {
    resolved: Vec<(Attributes, Decision)>,
    unresolved: RefCell<Option<Attributes>>,
}

impl Authorizer for AuthorizerChecks {
    fn authorize(&self, attributes: &Attributes) -> Decision {
        if let Some((_, decision)) = self.resolved.iter().find(|(checks, _)| checks == attributes) {
            return decision.clone();
        }
        self.unresolved.borrow_mut().get_or_insert_with(|| attributes.clone());
        Decision::default()
    }
}

/// Evaluates repeatedly until all authorization checks are resolved.
pub async fn evaluate<T>(
    gate: &dyn Gate,
    input: &CelInput<'_>,
    evaluate: impl Fn(&AuthorizerChecks) -> T,
) -> Result<T, ApiError> {
    let mut resolved = Vec::new();
    loop {
        let (verdict, unresolved) = evaluate_once(&evaluate, &mut resolved);
        let Some(attributes) = unresolved else { return Ok(verdict) };
        if resolved.len() >= MAX_AUTHORIZER_CHECKS {
            return Err(ApiError::internal("too many authorization checks in one expression"));
        }

        let decision = authorize_check(gate, input.user, &attributes).await;
        resolved.push((attributes, decision));
    }
}

/// Counts an expression that does not compile as a match condition that fails: only a false one overrides it.
pub fn with_compile_error(verdict: MatchResult, error: Option<&str>) -> MatchResult {
    match (verdict, error) {
        (MatchResult::Matches, Some(error)) => MatchResult::Failed(vec![error.to_owned()]),
        (verdict, _) => verdict,
    }
}

/// One evaluation, with its first unresolved check.
fn evaluate_once<T>(
    evaluate: &impl Fn(&AuthorizerChecks) -> T,
    resolved: &mut Vec<(Attributes, Decision)>,
) -> (T, Option<Attributes>) {
    let checks = AuthorizerChecks { resolved: std::mem::take(resolved), unresolved: RefCell::default() };
    let verdict = evaluate(&checks);
    *resolved = checks.resolved;
    (verdict, checks.unresolved.into_inner())
}

impl CelInput<'_> {
    pub fn variables<'a>(&'a self, checks: &'a AuthorizerChecks) -> Variables<'a> {
        static SCHEMA: LazyLock<Arc<cel::types::Schema>> = LazyLock::new(request_schema);
        fn object(object: Option<&Value>) -> CelValue<'_> {
            object.map_or(CelValue::Null, |object| CelValue::from_json(object, None))
        }

        Variables(vec![
            ("object", object(self.object.as_deref())),
            ("oldObject", object(self.old.as_deref())),
            ("request", CelValue::from_json(&self.request, Some(&SCHEMA))),
            ("authorizer", authorizer(checks)),
            ("authorizer.requestResource", request_resource(checks, self.resource.clone())),
            ("namespaceObject", object(self.namespace.as_deref())),
            ("params", object(self.params.as_deref())),
        ])
    }
}

async fn authorize_check(gate: &dyn Gate, user: &UserInfo, attributes: &Attributes) -> Decision {
    let account =
        attributes.service_account.as_ref().map(|(namespace, name)| account_user(namespace, name, ""));
    let info = RequestInfo {
        verb: attributes.verb.clone(),
        api_group: attributes.group.clone(),
        api_version: if attributes.path.is_none() { "*".to_owned() } else { String::new() },
        resource: attributes.resource.clone(),
        subresource: attributes.subresource.clone(),
        namespace: attributes.namespace.clone(),
        name: attributes.name.clone(),
        path: attributes.path.clone().unwrap_or_default(),
        is_resource: attributes.path.is_none(),
        label_selector: attributes.label_selector.clone(),
        field_selector: attributes.field_selector.clone(),
    };

    match gate.authorize(account.as_ref().unwrap_or(user), &info).await {
        Ok(types::Decision::Allow) => Decision { allowed: true, ..Decision::default() },
        Ok(types::Decision::Deny(reason)) => Decision { reason, ..Decision::default() },
        Err(error) => Decision { error: Some(error.message().to_owned()), ..Decision::default() },
    }
}
