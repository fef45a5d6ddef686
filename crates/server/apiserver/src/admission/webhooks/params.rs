//! The parameters of admission policies: the objects that a binding's `paramRef` selects, in the version of `paramKind`.

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::selector::{LabelSelector, SelectorError};
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::subject::Subject;
use crate::call::ResourceCall;
use crate::conversion::Converter;
use crate::limits::memory::estimate;
use crate::storage::catalog::Catalog;
use crate::storage::keys;
use crate::storage::watch::Cache;
use crate::types::Lookup;

/// The memory of the parameters that one binding selects.
const MAX_PARAMS_BYTES: usize = 32 << 20;

/// Why a policy or a binding cannot be applied to a request. The policy's failure policy decides what follows.
#[derive(Debug, thiserror::Error)]
pub enum ConfigurationError {
    #[error("failed to find resource referenced by paramKind: '{group}/{version}, Kind={kind}'")]
    UnknownParamKind { group: String, version: String, kind: String },
    #[error("paramRef.namespace must not be provided for a cluster-scoped `paramKind`")]
    UnexpectedNamespace,
    #[error("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources")]
    MissingNamespace,
    #[error("no params found for policy binding with `Deny` parameterNotFoundAction")]
    NoParams,
    #[error("{0}")]
    Selector(SelectorError),
    #[error("failed to convert object version: {}", .0.message())]
    Conversion(ApiError),
    #[error("{}", .0.message())]
    Lookup(ApiError),
}

/// A policy's `paramKind`.
pub struct ParamKind {
    api_version: String,
    kind: String,
}

impl ParamKind {
    pub fn of(policy_spec: &Value) -> Option<ParamKind> {
        let param_kind = policy_spec.get("paramKind").filter(|kind| kind.is_object())?;
        Some(ParamKind {
            api_version: param_kind.str_field("apiVersion").to_owned(),
            kind: param_kind.str_field("kind").to_owned(),
        })
    }

    pub fn resource(&self, catalog: &Catalog) -> Result<Arc<Resource>, ConfigurationError> {
        catalog.of_kind(&self.api_version, &self.kind).cloned().ok_or_else(|| {
            let (group, version) = self.api_version.split_once('/').unwrap_or(("", &self.api_version));
            ConfigurationError::UnknownParamKind {
                group: group.to_owned(),
                version: version.to_owned(),
                kind: self.kind.clone(),
            }
        })
    }
}

/// The objects of `resource` that a `paramRef` selects for a request.
pub async fn select(
    cache: &Cache,
    converter: &Converter,
    subject: &Subject<'_>,
    resource: &Arc<Resource>,
    param_ref: &Value,
) -> Result<Vec<Arc<Value>>, ConfigurationError> {
    let namespace = match (resource.namespaced(), param_ref.str_field("namespace"), subject.namespace()) {
        (false, "", _) => "",
        (false, _, _) => return Err(ConfigurationError::UnexpectedNamespace),
        (true, "", "") => return Err(ConfigurationError::MissingNamespace),
        (true, "", of_request) => of_request,
        (true, named, _) => named,
    };

    let name = param_ref.str_field("name");
    let stored = if name.is_empty() {
        select_by_labels(cache, resource, namespace, param_ref).await?
    } else {
        let found = cache.get(&resource.group, &resource.plural, namespace, name).await;
        Vec::from_iter(found.map_err(ConfigurationError::Lookup)?)
    };

    let params =
        as_served(cache, converter, subject, resource, stored).await.map_err(ConfigurationError::Lookup)?;
    if params.is_empty() && param_ref["parameterNotFoundAction"] == "Deny" {
        return Err(ConfigurationError::NoParams);
    }
    Ok(params)
}

async fn select_by_labels(
    cache: &Cache,
    resource: &Resource,
    namespace: &str,
    param_ref: &Value,
) -> Result<Vec<Arc<Value>>, ConfigurationError> {
    let selector =
        LabelSelector::from_object(param_ref.get("selector")).map_err(ConfigurationError::Selector)?;
    let scope = resource.namespaced().then_some(namespace);
    let candidates =
        cache.scan(&resource.group, &resource.plural, scope, "").await.map_err(ConfigurationError::Lookup)?;

    let selected = candidates.filter(|param| match param {
        Ok(param) => selector.matches(meta::labels(param)),
        // An unreadable object may have any labels.
        Err(_) => true,
    });
    within_limit(selected).map_err(ConfigurationError::Lookup)
}

/// Stored objects as a client of `resource` reads them: in its version, and with the current defaults of its CRD.
async fn as_served(
    cache: &Cache,
    converter: &Converter,
    subject: &Subject<'_>,
    resource: &Arc<Resource>,
    mut params: Vec<Arc<Value>>,
) -> Result<Vec<Arc<Value>>, ApiError> {
    if let Some(view) = &resource.view_of {
        for param in &mut params {
            (view.from_stored)(Arc::make_mut(param));
        }
    }

    let custom = cache.catalog().crd(&resource.group, &resource.plural).cloned();
    if custom.is_none() {
        return Ok(params);
    }

    let call = ResourceCall {
        resource: resource.clone(),
        stored: resource.clone(),
        custom,
        ..subject.call().clone()
    };

    let cache = cache.by_name(&resource.group, &resource.plural);
    let mut served = Vec::new();
    for param in params {
        let key = keys::key(meta::namespace(&param), meta::name(&param));
        // One that was deleted meanwhile is left out.
        if let Some(stored) = cache.as_ref().and_then(|cache| cache.get(&key)) {
            served.push(converter.convert_decoded(&call, &stored, param).await?);
        }
    }
    Ok(served)
}

/// Collects parameters, unless they take too much memory together.
fn within_limit(
    params: impl Iterator<Item = Result<Arc<Value>, ApiError>>,
) -> Result<Vec<Arc<Value>>, ApiError> {
    let mut bytes = 0;
    let mut collected = Vec::new();
    for param in params {
        let param = param?;
        bytes += estimate::value(&param);
        if bytes > MAX_PARAMS_BYTES {
            return Err(ApiError::too_large(format_args!(
                "the params that paramRef.selector selects take more than {} MiB when decoded",
                MAX_PARAMS_BYTES >> 20
            )));
        }
        collected.push(param);
    }
    Ok(collected)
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
