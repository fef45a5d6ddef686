//! Brings a local-path PVC back with its files, which the node keeps for a while after a deletion.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_machinery::meta;
use api_machinery::shell::ShellCommand;
use api_machinery::value_ext::ValueExt;
use http::Method;
use pod_rules::deleted_volumes::{self, Report};
use pod_rules::local_path::PROVISIONER;
use pod_rules::volume_status::{Protection, REQUEST, Request, Status};
use pod_rules::volumes::{self, SELECTED_NODE};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::bindings::{self, ANNOTATIONS, PVC_BINDING_ANNOTATIONS, RECREATED_FROM};
use super::target::{Target, quote_refusal, read_optional, status_code};
use super::timeline::Entry;
use crate::explanation::hazards;
use crate::query::reader::ResourcePath;
use crate::volumes::backup_state::{self, Restorable};

/// A new PVC has had no other request.
const REQUEST_ID: &str = "revert";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(90);

pub fn is_pvc(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "PersistentVolumeClaim"
}

/// Whether it is the PVC of a pod's generic ephemeral volume.
pub fn is_ephemeral(pvc: &Value) -> bool {
    meta::controller(pvc).is_some_and(|owner| owner["apiVersion"] == "v1" && owner["kind"] == "Pod")
}

fn status(pvc: &Value) -> Status {
    backup_state::status(pvc).unwrap_or_default()
}

/// Whether the PVC was created by a revert that was interrupted, and has not got its files.
pub fn lacks_files(pvc: &Value) -> bool {
    match status(pvc).outcome {
        Some(outcome) => outcome.request == REQUEST_ID && !outcome.succeeded,
        None => meta::annotation(pvc, REQUEST)
            .is_some_and(|text| Request::decode(text).is_ok_and(|request| request.id == REQUEST_ID)),
    }
}

/// The volumes that nodes keep of a deleted namespace, and whose PVCs neither exist nor have a recorded deletion.
/// A crash loses the newest history, and a server that is down may have served their deletion.
pub async fn find_unrecorded(
    namespace: &Target,
    last_state: &Value,
) -> Result<Vec<deleted_volumes::DeletedVolume>> {
    let nodes = match read_optional(&namespace.client, "/api/v1/nodes").await {
        // Such a user cannot get the files of an earlier namespace either.
        Err(error) if status_code(&error) == Some(403) => None,
        read => read?,
    };
    let reports = nodes
        .iter()
        .flat_map(|nodes| nodes["items"].array_or_empty())
        .filter_map(|node| Some(Report::of(&serde_json::from_value(node["metadata"].clone()).ok()?).volumes));

    // A node's clock may be wrong, so it cannot tell which of them went with the namespace.
    let candidates: Vec<_> = reports
        .flatten()
        .filter(|kept| kept.namespace_uid == meta::uid(last_state) && !kept.is_copy)
        .collect();

    let mut unrecorded = Vec::new();
    for kept in candidates {
        let pvc = Target {
            client: namespace.client.clone(),
            resource: ResourcePath::of_pvcs(),
            namespace: namespace.name.clone(),
            name: kept.claim.clone(),
            cluster_flags: Vec::new(),
        };
        let is_its_deletion = |entry: &Entry| {
            entry.after.is_none()
                && entry.before.as_ref().is_some_and(|before| before["spec"]["volumeName"] == kept.volume)
        };
        let changes = pvc.changes(&|entries| entries.iter().any(is_its_deletion)).await?;
        if !changes.entries.iter().any(is_its_deletion) && pvc.current(&pvc.path()).await?.is_none() {
            unrecorded.push(kept);
        }
    }
    Ok(unrecorded)
}

/// The local-path volume that a PVC had when it was deleted.
pub struct DeletedVolume {
    node: String,
    /// The PVC's last state.
    last: Value,
}

impl DeletedVolume {
    /// `None` if `version` is not of such a PVC, or if its volume is retained.
    pub async fn of(target: &Target, version: &Value) -> Result<Option<DeletedVolume>> {
        if !is_pvc(version) {
            return Ok(None);
        }

        // An earlier version may be from before the PVC got its volume, was expanded or was moved.
        let is_its_deletion = |entry: &Entry| {
            entry.after.is_none()
                && entry.before.as_ref().is_some_and(|before| meta::uid(before) == meta::uid(version))
        };
        let changes = target.changes(&|entries| entries.iter().any(is_its_deletion)).await?;
        let last = changes.entries.into_iter().find(is_its_deletion).and_then(|entry| entry.before);
        let Some(deleted) = Self::of_last_state(last.unwrap_or_else(|| version.clone())) else {
            return Ok(None);
        };

        // A user who may not read the PV learns from the server that it still exists.
        let volume = bindings::read_named(
            &target.client,
            "persistentvolumes",
            None,
            &deleted.last["spec"]["volumeName"],
        )
        .await;
        Ok(match volume {
            Ok(Some(volume)) if hazards::is_retained(&volume) => None,
            _ => Some(deleted),
        })
    }

    fn of_last_state(last: Value) -> Option<DeletedVolume> {
        let reported = status(&last).node;
        let is_local_path =
            !reported.is_empty() || meta::annotation(&last, volumes::PROVISIONER) == Some(PROVISIONER);
        if !is_local_path || is_ephemeral(&last) || last["spec"].str_field("volumeName").is_empty() {
            return None;
        }

        let node =
            if reported.is_empty() { meta::annotation(&last, SELECTED_NODE)?.to_owned() } else { reported };
        Some(DeletedVolume { node, last })
    }

    /// The command that creates the PVC from its latest backup, unless it is known to have none.
    pub fn restore_command(&self) -> Option<ShellCommand> {
        // One may have been taken since the status was written.
        let status = status(&self.last);
        if Restorable::of(&status) == Restorable::Nothing && status.protection != Protection::Scheduled {
            return None;
        }

        let mut restore = ShellCommand::new("skiff volume restore")
            .operand(meta::name(&self.last))
            .in_namespace(self.last.str_at("/metadata/namespace"))
            .option("--size", self.last.str_at("/spec/resources/requests/storage"));
        if let Some(class) =
            self.last["spec"]["storageClassName"].as_str().filter(|class| *class != "local-path")
        {
            restore = restore.option("--storage-class", class);
        }
        Some(restore)
    }

    /// Creates the PVC `object` and waits until it has the files. If it does not get them, it is deleted again.
    pub async fn bring_back(&self, target: &Target, object: &Value, is_dry_run: bool) -> Result<()> {
        let namespace =
            match read_optional(&target.client, &format!("/api/v1/namespaces/{}", target.namespace)).await {
                Err(error) if status_code(&error) == Some(403) => None,
                read => read?,
            };
        let earlier = namespace.as_ref().and_then(|namespace| meta::annotation(namespace, RECREATED_FROM));

        let collection = target.resource.collection(&target.namespace);
        let mut created =
            target.write(Method::POST, &collection, &self.request(object, earlier), is_dry_run).await;
        // Any other user still gets the files of the present namespace.
        if earlier.is_some() && created.as_ref().is_err_and(|error| status_code(error) == Some(403)) {
            created = target.write(Method::POST, &collection, &self.request(object, None), is_dry_run).await;
        }
        created.map_err(quote_refusal)?;
        if is_dry_run {
            return Ok(());
        }

        let Err(failure) = wait_for_files(target).await else { return Ok(()) };
        let options = json!({"apiVersion": "v1", "kind": "DeleteOptions"});
        let deleted = target.write(Method::DELETE, &target.path(), &options, false).await;
        deleted
            .map_err(quote_refusal)
            .with_context(|| format!("{failure}; and the PVC without them cannot be deleted"))?;
        wait_until_gone(target).await?;
        Err(failure)
    }

    /// The PVC that asks for the files. It names its PV, so the provisioner does not give it an empty one.
    fn request(&self, object: &Value, namespace_uid: Option<&str>) -> Value {
        let mut pvc = object.clone();
        bindings::remove_keys(&mut pvc, ANNOTATIONS, &PVC_BINDING_ANNOTATIONS);
        for field in ["volumeName", "storageClassName", "resources"] {
            pvc["spec"][field] = self.last["spec"][field].clone();
        }

        // If this attempt fails, the next starts from this PVC's deletion.
        meta::set_annotation(&mut pvc, volumes::PROVISIONER, PROVISIONER);
        meta::set_annotation(&mut pvc, SELECTED_NODE, &self.node);

        let request =
            json!({"id": REQUEST_ID, "action": "Undelete", "to": self.node, "namespaceUid": namespace_uid});
        meta::set_annotation(&mut pvc, REQUEST, &request.to_string());
        pvc
    }
}

async fn wait_for_files(target: &Target) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let pvc = target.current(&target.path()).await?.context("it was deleted again")?;
        match status(&pvc).outcome {
            Some(outcome) if outcome.succeeded => return Ok(()),
            Some(outcome) => {
                return Err(anyhow!(text!("its files do not come back: {}", outcome.message).line()));
            }
            None if Instant::now() >= deadline => bail!("its files have not come back within {TIMEOUT:?}"),
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

async fn wait_until_gone(target: &Target) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while target.current(&target.path()).await?.is_some() {
        ensure!(Instant::now() < deadline, "it did not get its files, and is still being deleted");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use pod_rules::volume_status::{Action, STATUS};

    use super::*;

    fn pvc(annotations: Value) -> Value {
        json!({"metadata": {"annotations": annotations}, "spec": {"volumeName": "pvc-1"}})
    }

    #[test]
    fn only_a_bound_local_path_pvc_asks_for_its_files_and_on_its_last_node() {
        let node = |pvc: Value| DeletedVolume::of_last_state(pvc).map(|deleted| deleted.node);
        let provisioned = json!({volumes::PROVISIONER: PROVISIONER, SELECTED_NODE: "n1"});
        let mut ephemeral = pvc(provisioned.clone());
        ephemeral["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "v1", "kind": "Pod", "controller": true}]);

        assert_eq!(node(pvc(provisioned.clone())).as_deref(), Some("n1"));
        assert_eq!(
            node(pvc(json!({STATUS: r#"{"node":"n2"}"#, SELECTED_NODE: "n1"}))).as_deref(),
            Some("n2")
        );
        assert_eq!(node(pvc(json!({volumes::PROVISIONER: "csi.example.com", SELECTED_NODE: "n1"}))), None);
        assert_eq!(node(json!({"metadata": {"annotations": provisioned}})), None);
        assert_eq!(node(ephemeral), None);
    }

    #[test]
    fn a_restore_is_suggested_unless_the_pvc_is_known_to_have_no_backup() {
        let command = |status: &str| {
            let metadata = json!({"name": "db", "namespace": "shop", "annotations": {STATUS: status}});
            let spec = json!({"volumeName": "pvc-1", "resources": {"requests": {"storage": "1Gi"}}});
            let deleted = DeletedVolume::of_last_state(json!({"metadata": metadata, "spec": spec}));
            deleted.expect("a volume").restore_command().map(|line| line.to_string())
        };

        let expected = Some("skiff volume restore db -n shop --size 1Gi");
        assert_eq!(command(r#"{"node": "a", "protection": "Scheduled"}"#).as_deref(), expected);
        assert_eq!(command(r#"{"node": "a", "isUnlisted": true}"#).as_deref(), expected);
        assert_eq!(command(r#"{"node": "a"}"#), None);
    }

    #[test]
    fn the_pvc_of_a_failed_attempt_leads_to_the_same_files() {
        let deleted =
            DeletedVolume::of_last_state(pvc(json!({STATUS: r#"{"node":"n2"}"#}))).expect("a volume");
        let attempt = deleted.request(&json!({"metadata": {}, "spec": {}}), None);

        let request =
            Request::decode(meta::annotation(&attempt, REQUEST).expect("a request")).expect("valid");
        assert_eq!((request.action, request.to.as_deref()), (Action::Undelete, Some("n2")));
        let again = DeletedVolume::of_last_state(attempt).expect("a volume");
        assert_eq!((again.node.as_str(), again.last["spec"].str_field("volumeName")), ("n2", "pvc-1"));
    }
}
