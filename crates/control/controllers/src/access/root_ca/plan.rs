//! Plans the root CA ConfigMap of a namespace. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::framework::informers::ROOT_CA;

const KEY: &str = "ca.crt";
const DESCRIPTION: &str = "kubernetes.io/description";
const DESCRIPTION_TEXT: &str = "Certificate authority by which pods verify the API server at its address inside the cluster. \
                         It says nothing about other servers.";

/// What to do in a namespace.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// It is up to date, or the namespace is terminating.
    Nothing,
    /// The ConfigMap does not exist.
    Create(ConfigMap),
    /// The ConfigMap exists with different data.
    Repair(ConfigMap),
}

/// Decides for one namespace.
pub fn plan(namespace: Option<&Namespace>, known: Option<&ConfigMap>, authority: &str) -> Action {
    let Some(namespace) = namespace else { return Action::Nothing };
    if namespace.metadata.deletion_timestamp.is_some() {
        return Action::Nothing;
    }

    let data = BTreeMap::from([(KEY.to_owned(), authority.to_owned())]);
    let Some(known) = known else {
        return Action::Create(ConfigMap {
            metadata: ObjectMeta {
                name: Some(ROOT_CA.to_owned()),
                namespace: namespace.metadata.name.clone(),
                annotations: Some(BTreeMap::from([(DESCRIPTION.to_owned(), DESCRIPTION_TEXT.to_owned())])),
                ..ObjectMeta::default()
            },
            data: Some(data),
            ..ConfigMap::default()
        });
    };

    let mut repaired = known.clone();
    repaired.data = Some(data);
    repaired.binary_data = None;
    let annotations = repaired.metadata.annotations.get_or_insert_default();
    annotations.entry(DESCRIPTION.to_owned()).or_insert_with(|| DESCRIPTION_TEXT.to_owned());

    if repaired == *known { Action::Nothing } else { Action::Repair(repaired) }
}
