//! Admission policies with their bindings: matching against a request.

use std::sync::Arc;

use api_machinery::field::{Errors, Path};
use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use cel::policy::Policy;
use serde_json::Value;

use super::matching::MatchCriteria;
use super::params::{self, ConfigurationError, ParamKind};
use super::subject::Subject;
use crate::conversion::Converter;
use crate::storage::catalog::Catalog;
use crate::storage::watch::Cache;
use crate::types::Lookup;

/// A policy with its bindings.
pub struct BoundPolicy {
    pub name: String,
    /// `failurePolicy: Ignore`.
    pub ignores_failure: bool,
    /// `reinvocationPolicy: IfNeeded`.
    pub reinvoke: bool,
    /// Its `matchConstraints`.
    matching: MatchCriteria,
    /// The expressions that compile.
    pub policy: Policy,
    /// Why another does not, which can be if another API server stored the policy. It fails the requests that match.
    pub compile_error: Option<String>,
    param_kind: Option<ParamKind>,
    pub bindings: Vec<Binding>,
}

pub struct Binding {
    pub name: String,
    matching: Option<MatchCriteria>,
    param_ref: Value,
    pub actions: Vec<Action>,
}

/// An entry of `validationActions`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Deny,
    Warn,
    /// An audit annotation is recorded.
    Audit,
}

impl Action {
    fn parse(action: &Value) -> Option<Action> {
        match action.as_str()? {
            "Deny" => Some(Action::Deny),
            "Warn" => Some(Action::Warn),
            "Audit" => Some(Action::Audit),
            _ => None,
        }
    }
}

pub fn compile([policies, bindings]: [Vec<Arc<Value>>; 2]) -> Vec<BoundPolicy> {
    let mut bound = Vec::new();
    for policy in &policies {
        let name = meta::name(policy);
        let matching = bindings.iter().filter(|binding| binding.str_at("/spec/policyName") == name);
        let policy_bindings: Vec<Binding> = matching.map(|binding| Binding::of(binding)).collect();
        // A policy without a binding has no effect.
        if !policy_bindings.is_empty() {
            bound.push(BoundPolicy::of(policy, policy_bindings));
        }
    }
    bound
}

impl BoundPolicy {
    /// The resource as which the request matches the policy, if it does.
    pub async fn matching_resource(
        &self,
        cache: &Cache,
        subject: &Subject<'_>,
        object: Option<&Value>,
    ) -> Result<Option<Arc<Resource>>, ConfigurationError> {
        let matched_resource = self.matching.matching_resource(cache, subject, object).await;
        let matched_resource = matched_resource.map_err(ConfigurationError::Lookup)?;
        // An unknown `paramKind` is an error of the policy, whatever its bindings match or refer to.
        if matched_resource.is_some()
            && let Some(param_kind) = &self.param_kind
        {
            param_kind.resource(&cache.catalog())?;
        }
        Ok(matched_resource)
    }

    /// Whether the policy's rules match a request.
    pub fn has_rule_for(&self, catalog: &Catalog, subject: &Subject<'_>) -> bool {
        self.matching.has_rule_for(catalog, subject)
    }

    /// The parameters with which a binding applies the policy to a request: none if the binding does not match, and a
    /// single `None` if it needs no parameter.
    pub async fn params(
        &self,
        cache: &Cache,
        converter: &Converter,
        subject: &Subject<'_>,
        object: Option<&Value>,
        binding: &Binding,
    ) -> Result<Vec<Option<Arc<Value>>>, ConfigurationError> {
        if let Some(matching) = &binding.matching {
            let matched_resource = matching.matching_resource(cache, subject, object).await;
            if matched_resource.map_err(ConfigurationError::Lookup)?.is_none() {
                return Ok(Vec::new());
            }
        }

        let Some(param_kind) = &self.param_kind else { return Ok(vec![None]) };
        if !binding.param_ref.is_object() {
            return Ok(vec![None]);
        }

        let resource = param_kind.resource(&cache.catalog())?;
        // Boxed: the future is large, and most policies have no parameters.
        let params =
            Box::pin(params::select(cache, converter, subject, &resource, &binding.param_ref)).await?;
        Ok(params.into_iter().map(Some).collect())
    }

    fn of(policy: &Value, bindings: Vec<Binding>) -> BoundPolicy {
        let spec = &policy["spec"];
        let mut errors = Errors::new();
        let compiled = Policy::compile(spec, &Path::new("spec"), &mut errors);

        BoundPolicy {
            name: meta::name(policy).to_owned(),
            ignores_failure: spec["failurePolicy"] == "Ignore",
            reinvoke: spec["reinvocationPolicy"] == "IfNeeded",
            matching: MatchCriteria::of_resources(&spec["matchConstraints"]),
            policy: compiled,
            compile_error: cel::fatal_error(&errors).map(|error| format!("compilation error: {error}")),
            param_kind: ParamKind::of(spec),
            bindings,
        }
    }
}

impl Binding {
    fn of(binding: &Value) -> Binding {
        let spec = &binding["spec"];
        let resources = spec.get("matchResources").filter(|resources| resources.is_object());

        Binding {
            name: meta::name(binding).to_owned(),
            matching: resources.map(MatchCriteria::of_resources),
            param_ref: spec["paramRef"].clone(),
            actions: spec.array_field("validationActions").iter().filter_map(Action::parse).collect(),
        }
    }
}

/// The namespace of a request's object; a namespace itself has none.
pub async fn namespace_object(cache: &Cache, subject: &Subject<'_>) -> Result<Option<Arc<Value>>, ApiError> {
    let name = subject.namespace();
    if name.is_empty() || subject.is_about_namespaces() {
        return Ok(None);
    }
    let found = cache.get("", "namespaces", "", name).await?;
    found.map(Some).ok_or_else(|| ApiError::not_found("", "namespaces", name))
}
