//! Protects the ConfigMaps, Secrets and Leases in `kube-system` through which servers talk to each other and to their agents.
//!
//! Many add-ons may write all ConfigMaps or Leases there, for their own settings or for leader election. The end-to-end test
//! with two teams fails if a server creates a record that this table lacks.

use api_machinery::meta;
use api_machinery::status::ApiError;
use serde_json::Value;

use super::write::{Authority, Write};
use crate::storage::loopback;
use crate::types::Operation;

const SETTINGS: &str = "skiff-cluster-settings";

/// Which objects of a resource are records.
enum Selector {
    Name(&'static str),
    NamePrefix(&'static str),
    Label(&'static str, &'static str),
}

struct Record {
    plural: &'static str,
    selectors: &'static [Selector],
    /// Completes "…, so this requires permission".
    reason: &'static str,
}

const RECORDS: [Record; 6] = [
    Record {
        plural: "configmaps",
        selectors: &[Selector::Name(SETTINGS)],
        reason: "it tells agents how to set up and encrypt the pod network",
    },
    Record {
        plural: "configmaps",
        selectors: &[Selector::NamePrefix("skiff-addon-"), Selector::Label("skiff.dev/addon", "record")],
        reason: "it tells servers which manifest to apply and which objects to delete",
    },
    Record {
        plural: "configmaps",
        selectors: &[Selector::Name("extension-apiserver-authentication")],
        reason: "it tells aggregated API servers whom to trust",
    },
    Record {
        plural: "leases",
        selectors: &[Selector::Label("apiserver.kubernetes.io/identity", "kube-apiserver")],
        reason: "it announces an API server to clients and to other servers",
    },
    Record {
        plural: "leases",
        selectors: &[
            Selector::Name("skiff-upgrade"),
            Selector::Name("skiff-helm-controller"),
            Selector::Name("skiff-volume-controller"),
        ],
        reason: "it admits one upgrade, one Helm controller or one volume controller at a time",
    },
    Record {
        plural: "secrets",
        selectors: &[Selector::Name("skiff-volume-backup")],
        reason: "it is the key of the volumes' backups",
    },
];

/// Written by a cloud controller manager, which is no administrator.
const CLOUD_CLUSTER_NAME: Record = Record {
    plural: "configmaps",
    selectors: &[Selector::Name("skiff-cloud-cluster-name")],
    reason: "it decides which cloud resources are this cluster's",
};

impl Selector {
    fn matches(&self, object: &Value) -> bool {
        match *self {
            Self::Name(name) => meta::name(object) == name,
            Self::NamePrefix(prefix) => meta::name(object).starts_with(prefix),
            Self::Label(key, value) => meta::label(object, key) == Some(value),
        }
    }
}

impl Record {
    fn is_written_by(&self, write: &Write<'_, '_>) -> bool {
        let resource = write.request.resource;
        let is_built_in = matches!(&*resource.group, "" | "coordination.k8s.io");
        let is_selected = |object| self.selectors.iter().any(|selector| selector.matches(object));
        is_built_in && resource.plural == self.plural && write.versions().into_iter().any(is_selected)
    }
}

/// Checks a write in `kube-system`.
pub async fn validate(write: &Write<'_, '_>) -> Result<(), ApiError> {
    if CLOUD_CLUSTER_NAME.is_written_by(write) && !is_cloud_manager(write).await? {
        return write.require(Authority::Administrator, CLOUD_CLUSTER_NAME.reason).await;
    }
    let Some(record) = RECORDS.iter().find(|record| record.is_written_by(write)) else { return Ok(()) };

    if !is_server(write) && changes_settings(write).await? {
        return Err(write.refuse(
            "servers write it from their flags; to change a setting, restart every server with the new flag",
        ));
    }
    write.require(Authority::Administrator, record.reason).await
}

/// An administrator may delete the settings, which is how a cluster is renumbered. Agents then keep their copies.
async fn changes_settings(write: &Write<'_, '_>) -> Result<bool, ApiError> {
    if meta::name(write.new_object()) != SETTINGS {
        return Ok(false);
    }

    // A tool that restores a backup expects to hear that they exist already.
    if write.request.operation == Operation::Create {
        let namespace = &write.request.info.namespace;
        return Ok(write.lookup.get("", "configmaps", namespace, SETTINGS).await?.is_none());
    }
    // An immutable ConfigMap would shut the servers out.
    Ok(write.changes_field("data") || write.changes_field("immutable"))
}

async fn is_cloud_manager(write: &Write<'_, '_>) -> Result<bool, ApiError> {
    Ok(write.user_may("delete", "", "nodes").await?
        && write.user_may("create", "", "persistentvolumes").await?)
}

/// Anyone else who took this name would still need an administrator's permissions.
fn is_server(write: &Write<'_, '_>) -> bool {
    write.request.user.name == loopback::identity().name
}
