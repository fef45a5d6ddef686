//! Protects the fields by which a Service gets traffic that is meant for something else. kube-proxy follows them on every node,
//! so each needs a permission for the whole cluster, which no role in a namespace gives.

use std::collections::BTreeSet;

use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use pod_rules::host_ports::{self, TAKE};
use serde_json::Value;
use small_code::CollectBTree;

use super::write::{Write, permission};
use crate::types::RequestInfo;

/// The API group of the permissions. It serves no resource.
const GROUP: &str = "network.skiff.dev";
const VERB: &str = "use";

/// Checks only what a write adds, so a Service keeps what it has and stays editable.
pub async fn validate(write: &Write<'_, '_>) -> Result<(), ApiError> {
    let [old, new] = write.versions();

    let old_addresses: BTreeSet<&str> =
        old.array_at("/spec/externalIPs").iter().map(ValueExt::str_or_empty).collect_btree();
    // Several teams may share an address, each with its own ports.
    let adds_port = !ports(new).is_subset(&ports(old));
    for address in new.array_at("/spec/externalIPs").iter().map(ValueExt::str_or_empty) {
        if (adds_port || !old_addresses.contains(address)) && !may_use(write, "externalips", address).await? {
            let field = if old_addresses.contains(address) { "a new port" } else { "spec.externalIPs" };
            let reason = format!("{field} would capture the cluster's traffic to {address}");
            return Err(refuse(write, &reason, "externalips"));
        }
    }

    let [old_ports, new_ports] =
        [old, new].map(|service| meta::annotation(service, TAKE).unwrap_or_default());
    let old_ports: BTreeSet<_> = host_ports::parse(old_ports).flatten().collect_btree();
    for port in host_ports::parse(new_ports).flatten() {
        if !old_ports.contains(&port) && !may_use(write, "hostports", &port.to_string()).await? {
            let reason =
                format!("the annotation {TAKE} would take port {port} from the programs of every node");
            return Err(refuse(write, &reason, "hostports"));
        }
    }
    Ok(())
}

/// The protocol and number of each port.
fn ports(service: &Value) -> BTreeSet<(&str, Option<i64>)> {
    let ports = service.array_at("/spec/ports").iter();
    ports.map(|port| (port.str_field("protocol"), port["port"].as_i64())).collect_btree()
}

/// Refuses an annotation that would have no effect, also of an administrator.
pub fn validate_syntax(write: &Write<'_, '_>) -> Result<(), ApiError> {
    let [old, new] = write.versions().map(|service| meta::annotation(service, TAKE));
    if old == new {
        return Ok(());
    }

    match host_ports::parse(new.unwrap_or_default()).find_map(Result::err) {
        Some(error) => Err(write.refuse(format_args!("the annotation {TAKE} is invalid: {error}"))),
        None => Ok(()),
    }
}

async fn may_use(write: &Write<'_, '_>, resource: &str, name: &str) -> Result<bool, ApiError> {
    write.allows(&RequestInfo { name: name.to_owned(), ..permission(VERB, GROUP, resource) }).await
}

fn refuse(write: &Write<'_, '_>, reason: &str, resource: &str) -> ApiError {
    write.refuse(format_args!(
        "{reason}, so this requires an administrator, or a ClusterRoleBinding that allows the verb {VERB:?} on {resource:?} in \
         API group {GROUP:?}"
    ))
}
