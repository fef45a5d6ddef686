//! The name that marks a cluster's cloud resources.
//!
//! With upstream's default, all clusters of an account would take each other's resources for their own. The name is
//! recorded when it is first needed, also that of `--cluster-name`, because a manager that changed it would lose what it has created.

use anyhow::{Context as _, Result, bail, ensure};
use api_client::{Api, Context};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, PersistentVolume, Service};
use kube::Client;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::json;
use transport::retry::Backoff;

use crate::{aws, azure, gce, route, service, volume};

const NAMESPACE: &str = "kube-system";
const RECORD: &str = "skiff-cloud-cluster-name";
const LEASE: &str = "cloud-controller-manager";
const FORMAT: &str = "1";
/// Stored data: the name on resources that were created without the flag before 0.6.
const SHARED_NAME: &str = "kubernetes";

/// Reads the cluster's name, or records `given` or a chosen one. Waits while the API server is unavailable.
pub async fn resolve(context: &Context, given: Option<&str>) -> Result<String> {
    let mut backoff = Backoff::from_millis(500, 10_000);
    let record = loop {
        match read_or_record(&context.client, given).await {
            Ok(record) => break record,
            Err(kube::Error::Api(status)) if (400..500).contains(&status.code) && status.code != 429 => {
                let Some(name) = given else {
                    bail!(
                        "failed to read or record the cluster's name: {}; bind the ClusterRole skiff:cloud-controller-manager, \
                         or pass --cluster-name",
                        status.message
                    );
                };
                tracing::warn!(
                    error = status.message,
                    "cannot record --cluster-name; always pass the same one"
                );
                return Ok(name.to_owned());
            }
            Err(error) => tracing::warn!(%error, "failed to read or record the cluster's name; retrying"),
        }
        context
            .shutdown
            .run_until_cancelled(backoff.wait())
            .await
            .context("stopped before the cluster's name was known")?;
    };

    let name = parse(&record)
        .with_context(|| format!("ConfigMap {NAMESPACE}/{RECORD} is not of format {FORMAT}"))?;
    ensure!(
        given.is_none_or(|given| given == name),
        "--cluster-name: the cluster's recorded name is {name:?}, and with another it would lose its load balancers, routes and \
         disks. Remove the flag. If the record is wrong, run: kubectl delete configmap {RECORD} -n {NAMESPACE}"
    );
    tracing::info!(name, "cloud resources are marked with the cluster's name");
    Ok(name.to_owned())
}

fn parse(record: &ConfigMap) -> Option<&str> {
    let data = record.data.as_ref()?;
    let name = data.get("name")?;
    (data.get("format")? == FORMAT && !name.is_empty()).then_some(name)
}

async fn read_or_record(client: &Client, given: Option<&str>) -> kube::Result<ConfigMap> {
    let records = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
    if let Some(record) = records.get_opt(RECORD).await? {
        return Ok(record);
    }

    let name = if let Some(given) = given {
        given.to_owned()
    } else if has_cloud_resources(client).await? || has_leader(client).await? {
        SHARED_NAME.to_owned()
    } else {
        let uid =
            Api::<Namespace>::all(client.clone()).get(NAMESPACE).await?.metadata.uid.unwrap_or_default();
        format!("{SHARED_NAME}-{}", String::from_iter(uid.chars().filter(char::is_ascii_hexdigit).take(12)))
    };

    // Another replica may have recorded its choice and created resources meanwhile.
    if let Some(record) = records.get_opt(RECORD).await? {
        return Ok(record);
    }
    // Unlike a create, an apply can be permitted for one name.
    let record = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": RECORD, "namespace": NAMESPACE},
        "immutable": true, "data": {"format": FORMAT, "name": name},
    });
    records.patch(RECORD, &PatchParams::apply("cloud-controller-manager"), &Patch::Apply(record)).await
}

/// Whether a manager has created a disk, a load balancer or a route for this cluster.
async fn has_cloud_resources(client: &Client) -> kube::Result<bool> {
    let all = ListParams::default();
    let volumes = Api::<PersistentVolume>::all(client.clone()).list(&all).await?.items;
    let services = Api::<Service>::all(client.clone()).list(&all).await?.items;
    let nodes = Api::<Node>::all(client.clone()).list(&all).await?.items;

    Ok(volumes.iter().any(is_provisioned_disk)
        || services.iter().any(service::may_have_load_balancer)
        || nodes.iter().any(route::has_route))
}

/// For 0.5: its manager records no name, and may create resources for as long as it leads.
async fn has_leader(client: &Client) -> kube::Result<bool> {
    let lease = Api::<Lease>::namespaced(client.clone(), NAMESPACE).get_opt(LEASE).await?;
    Ok(lease.and_then(|lease| lease.spec?.holder_identity).is_some_and(|holder| !holder.is_empty()))
}

/// A disk that the user has brought does not have the cluster's name.
fn is_provisioned_disk(volume: &PersistentVolume) -> bool {
    [aws::PROVISIONER, azure::PROVISIONER, gce::PROVISIONER]
        .into_iter()
        .any(|provisioner| volume::provisioned_handle(volume, provisioner).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_format_1_is_read() {
        let fixture = include_str!("../../../testing/e2e/fixtures/cloud-cluster-name.json");
        let mut record: ConfigMap = serde_json::from_str(fixture).expect("a ConfigMap");
        assert_eq!(record.metadata.name.as_deref(), Some(RECORD));
        assert_eq!(parse(&record), Some("kubernetes-3f1c9a7be402"));

        record.data.get_or_insert_default().insert("format".to_owned(), "2".to_owned());
        assert_eq!(parse(&record), None);
    }
}
