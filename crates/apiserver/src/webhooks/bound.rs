//! Admission policies with their bindings: matching against a request, and resolving parameters.

use std::sync::Arc;

use api_machinery::field::{Errors, Path};
use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::selector::LabelSelector;
use api_machinery::status::ApiError;
use cel::policy::Policy;
use serde_json::Value;

use super::matching::MatchCriteria;
use super::subject::Subject;
use crate::catalog::Catalog;
use crate::memory::estimate;
use crate::references::{items, text};
use crate::types::Lookup;
use crate::watch::Cache;

/// The memory of the parameters that one binding selects.
const MAX_PARAMS_BYTES: usize = 32 << 20;

/// A policy with its bindings.
pub struct BoundPolicy {
    pub name: String,
    /// `failurePolicy: Ignore`.
    pub ignores_failure: bool,
    /// `reinvocationPolicy: IfNeeded`.
    pub reinvoke: bool,
    /// Its `matchConstraints`, or why the policy is invalid.
    matching: Result<MatchCriteria, String>,
    pub policy: Policy,
    /// `apiVersion` and `kind` of its parameters.
    params: Option<(String, String)>,
    pub bindings: Vec<Binding>,
}

pub struct Binding {
    pub name: String,
    matching: Result<Option<MatchCriteria>, String>,
    params: Value,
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

pub fn compile([policies, bindings]: [Vec<Arc<Value>>; 2]) -> Vec<BoundPolicy> {
    let of = |policy: &Value| {
        let name = meta::name(policy);
        let own = bindings.iter().filter(|binding| text(binding, "/spec/policyName") == name);
        let bindings: Vec<Binding> = own.map(|binding| Binding::of(binding)).collect();
        (!bindings.is_empty()).then(|| BoundPolicy::of(policy, bindings))
    };
    policies.iter().filter_map(|policy| of(policy)).collect()
}

impl BoundPolicy {
    /// The resource as which the request matches the policy, if it does.
    pub async fn matching_resource(
        &self,
        cache: &Cache,
        subject: &Subject<'_>,
        object: Option<&Value>,
    ) -> Result<Option<Arc<Resource>>, String> {
        let matching = self.matching.as_ref().map_err(Clone::clone)?;
        let form = matching.matching_resource(cache, subject, object).await;
        form.map_err(|error| error.message().to_owned())
    }

    /// Whether the policy's rules match a request. An invalid policy applies its failure policy to all.
    pub fn has_rule_for(&self, catalog: &Catalog, subject: &Subject<'_>) -> bool {
        self.matching.as_ref().ok().is_none_or(|matching| matching.has_rule_for(catalog, subject))
    }

    /// The parameters that a binding selects; a single `None` if the policy takes none.
    pub async fn params(
        &self,
        cache: &Cache,
        subject: &Subject<'_>,
        binding: &Binding,
    ) -> Result<Vec<Option<Arc<Value>>>, String> {
        let Some((version, kind)) = &self.params else { return Ok(vec![None]) };
        if !binding.params.is_object() {
            return Ok(vec![None]);
        }
        let catalog = cache.catalog();
        let resource = catalog.of_kind(version, kind);
        let resource =
            resource.ok_or_else(|| format!("paramKind kind `{version}, Kind={kind}` not known"))?;
        let reference = &binding.params;
        let (named, name) = (text(reference, "/namespace"), text(reference, "/name"));
        let namespace = match (resource.namespaced(), named, subject.namespace()) {
            (false, "", _) => "",
            (false, _, _) => {
                return Err(
                    "paramRef.namespace must not be provided for a cluster-scoped `paramKind`".to_owned()
                );
            }
            (true, "", "") => {
                let why =
                    "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources";
                return Err(why.to_owned());
            }
            (true, "", own) => own,
            (true, named, _) => named,
        };
        let (group, plural) = (&*resource.group, &*resource.plural);
        let found = if name.is_empty() {
            let selector = LabelSelector::from_object(reference.get("selector"));
            let selector = selector.map_err(|error| error.to_string())?;
            let within = resource.namespaced().then_some(namespace);
            let is_selected = |one: &Result<Arc<Value>, ApiError>| {
                one.as_ref().ok().is_none_or(|one| selector.matches(meta::labels(one)))
            };
            let all = cache.scan(group, plural, within, "").await;
            all.and_then(|all| within_limit(all.filter(is_selected)))
        } else {
            cache.get(group, plural, namespace, name).await.map(|found| found.into_iter().collect())
        };
        let found = found.map_err(|error| error.message().to_owned())?;
        if found.is_empty() && reference["parameterNotFoundAction"] == "Deny" {
            return Err("no params found for policy binding with `Deny` parameterNotFoundAction".to_owned());
        }
        Ok(found.into_iter().map(Some).collect())
    }

    fn of(policy: &Value, bindings: Vec<Binding>) -> BoundPolicy {
        let spec = &policy["spec"];
        let mut errors = Errors::new();
        let compiled = Policy::compile(spec, &Path::new("spec"), &mut errors);
        let matching = match cel::fatal_error(&errors) {
            Some(error) => Err(error.to_string()),
            None => MatchCriteria::of_resources(&spec["matchConstraints"]).map_err(|error| error.to_string()),
        };
        let kind = spec.get("paramKind").filter(|kind| kind.is_object());
        BoundPolicy {
            name: meta::name(policy).to_owned(),
            ignores_failure: spec["failurePolicy"] == "Ignore",
            reinvoke: spec["reinvocationPolicy"] == "IfNeeded",
            matching,
            policy: compiled,
            params: kind.map(|kind| (text(kind, "/apiVersion").to_owned(), text(kind, "/kind").to_owned())),
            bindings,
        }
    }
}

impl Binding {
    /// Whether the binding matches the request.
    pub async fn applies(
        &self,
        cache: &Cache,
        subject: &Subject<'_>,
        object: Option<&Value>,
    ) -> Result<bool, String> {
        let Some(matching) = self.matching.as_ref().map_err(Clone::clone)? else { return Ok(true) };
        let matched = matching.matching_resource(cache, subject, object).await;
        matched.map(|form| form.is_some()).map_err(|error| error.message().to_owned())
    }

    fn of(binding: &Value) -> Binding {
        let spec = &binding["spec"];
        let resources = spec.get("matchResources").filter(|resources| resources.is_object());
        let matching = resources.map(MatchCriteria::of_resources).transpose();
        let actions = items(spec, "validationActions").filter_map(|action| match action.as_str()? {
            "Deny" => Some(Action::Deny),
            "Warn" => Some(Action::Warn),
            "Audit" => Some(Action::Audit),
            _ => None,
        });
        Binding {
            name: meta::name(binding).to_owned(),
            matching: matching.map_err(|error| error.to_string()),
            params: spec["paramRef"].clone(),
            actions: actions.collect(),
        }
    }
}

/// Collects parameters, unless they take too much memory together.
fn within_limit(
    params: impl Iterator<Item = Result<Arc<Value>, ApiError>>,
) -> Result<Vec<Arc<Value>>, ApiError> {
    let mut bytes = 0;
    let counted = params.map(|one| {
        bytes += one.as_deref().map_or(0, estimate::value);
        if bytes > MAX_PARAMS_BYTES {
            return Err(ApiError::too_large(format_args!(
                "the params that paramRef.selector selects take more than {} MiB when decoded",
                MAX_PARAMS_BYTES >> 20
            )));
        }
        one
    });
    counted.collect()
}

/// The namespace of a request's object; a namespace itself has none.
pub async fn namespace(cache: &Cache, subject: &Subject<'_>) -> Result<Option<Arc<Value>>, ApiError> {
    let name = subject.namespace();
    if name.is_empty() || subject.is_about_namespaces() {
        return Ok(None);
    }
    let found = cache.get("", "namespaces", "", name).await?;
    found.map(Some).ok_or_else(|| ApiError::not_found("", "namespaces", name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selected_params_are_limited_and_the_rest_is_not_read() {
        let param = Arc::new(Value::String("x".repeat(1 << 20)));
        let params = |count: usize| std::iter::repeat_n(param.clone(), count).map(Ok::<_, ApiError>);
        assert_eq!(within_limit(params(32)).expect("at the limit").len(), 32);
        let mut too_many = params(40);
        let error = within_limit(too_many.by_ref()).map(|all| all.len()).expect_err("over the limit");
        assert!(error.message().contains("more than 32 MiB"), "{}", error.message());
        assert_eq!(too_many.count(), 7);
    }
}
