//! PodNodeSelector: adds its namespace's node selector to a new pod, and rejects selectors that the namespace does not allow.

use std::collections::BTreeMap;

use api_machinery::meta;
use api_machinery::status::ApiError;
use serde_json::{Map, Value};

use super::{forbidden, is_core_resource};
use crate::types::references::spec;
use crate::types::{AdmissionRequest, Lookup, Operation};

const ANNOTATION: &str = "scheduler.alpha.kubernetes.io/node-selector";
/// The key of the configuration for namespaces without the annotation. Other keys are namespaces, with the labels allowed there.
const CLUSTER_DEFAULT: &str = "clusterDefaultNodeSelector";

/// `podNodeSelectorPluginConfig`, parsed.
pub type NodeSelectors = BTreeMap<String, Map<String, Value>>;

/// Parses `a=b,c=d`.
pub fn parse(selector: &str) -> anyhow::Result<Map<String, Value>> {
    let labels: Option<_> = selector.trim().split_terminator(',').map(parse_label).collect();
    labels.ok_or_else(|| anyhow::anyhow!("invalid node selector {selector:?}: expected key=value,key=value"))
}

fn parse_label(label: &str) -> Option<(String, Value)> {
    let (key, value) = label.split_once('=').map(|(key, value)| (key.trim(), value.trim()))?;
    if key.is_empty() || !has_only_label_characters(key) || !has_only_label_characters(value) {
        return None;
    }
    Some((key.to_owned(), value.into()))
}

fn has_only_label_characters(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
}

pub async fn admit(
    lookup: &dyn Lookup,
    selectors: &NodeSelectors,
    request: &mut AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let Some(merged) = merge_selectors(lookup, selectors, request).await? else { return Ok(()) };
    if !merged.is_empty()
        && let Some(pod) = request.object.as_deref_mut()
        && let Some(Value::Object(spec)) = pod.get_mut("spec")
    {
        spec.insert("nodeSelector".to_owned(), merged.into());
    }
    Ok(())
}

pub async fn validate(
    lookup: &dyn Lookup,
    selectors: &NodeSelectors,
    request: &AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let Some(merged) = merge_selectors(lookup, selectors, request).await? else { return Ok(()) };
    let Some(allowed) = selectors.get(&request.info.namespace) else { return Ok(()) };

    if !allowed.is_empty() && merged.iter().any(|(key, value)| allowed.get(key) != Some(value)) {
        return Err(forbidden(
            request,
            "pod node label selector labels conflict with its namespace whitelist",
        ));
    }
    Ok(())
}

/// The selectors of a new pod and of its namespace together; `None` for other requests.
async fn merge_selectors(
    lookup: &dyn Lookup,
    selectors: &NodeSelectors,
    request: &AdmissionRequest<'_>,
) -> Result<Option<Map<String, Value>>, ApiError> {
    if request.operation != Operation::Create || !is_core_resource(request, "pods", "") {
        return Ok(None);
    }
    let Some(pod) = request.object.as_deref() else { return Ok(None) };

    let name = &request.info.namespace;
    let namespace = lookup.get("", "namespaces", "", name).await?;
    let namespace = namespace.ok_or_else(|| ApiError::not_found("", "namespaces", name))?;
    let mut merged = match meta::annotation(&namespace, ANNOTATION) {
        Some(selector) => {
            parse(selector).map_err(|why| forbidden(request, format_args!("{ANNOTATION}: {why}")))?
        }
        None => selectors.get(CLUSTER_DEFAULT).cloned().unwrap_or_default(),
    };

    for (key, value) in spec(pod)["nodeSelector"].as_object().into_iter().flatten() {
        if merged.insert(key.clone(), value.clone()).is_some_and(|required| required != *value) {
            return Err(forbidden(
                request,
                "pod node label selector conflicts with its namespace node label selector",
            ));
        }
    }
    Ok(Some(merged))
}
