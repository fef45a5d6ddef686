//! Gives a PVC the files of a deleted volume, and records whose each volume is, so that only its own namespace gets them (ADR 51).
//!
//! The PV is created first, and does not count as new. So until the node has renamed the directory, a pod waits for its missing data.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::{Api, ObjectKey};
use api_machinery::quantity::Quantity;
use controllers::local_path::{VOLUME_TYPE, default_class, is_valid_node_path, plan_volume};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use kube::api::PostParams;
use pod_rules::deleted_volumes::{DeletedVolume, describe_old_release, erases_at_once};
use pod_rules::local_path::{self, SIZE_ENFORCED, directory_name};
use pod_rules::path_pattern::{self, PATTERN_PATH};
use pod_rules::volume_record::{Operation, Owner, Place, RECORD, Record, SmallerRequest};
use pod_rules::volume_status::{Action, Request, restored_volume_name};
use pod_rules::volumes;

use super::environment::Environment;
use super::job::{Job, Objects};
use super::session::Session;
use super::state::{HOSTNAME, LocalVolume, set_place};
use super::{plan, record};
use crate::protocol::{Found, Step, describe_error};

/// How long a PVC waits for the end of the PV whose name it is to get.
const DELETION_TIMEOUT: SignedDuration = SignedDuration::from_secs(30);
/// A node responds from memory.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

/// How far the PV of a PVC with a request has come.
pub enum Creation {
    Done,
    MustWait,
    Refused(String),
}

/// Whether the volume's record lacks something about its PVC.
pub fn is_owner_outdated(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    Owner::of(volume).is_none_or(|owner| {
        owner.is_ephemeral != local_path::is_ephemeral(&claim.metadata)
            || owner.smaller_request != SmallerRequest::of(claim, volume)
    })
}

/// With the PVC as it is now, and without what depends on the PV. `None` if the PVC is gone.
async fn read_owner(
    client: &kube::Client,
    claim: &PersistentVolumeClaim,
) -> Result<Option<(Owner, PersistentVolumeClaim)>> {
    let key = ObjectKey::of(claim);
    let Some(namespace) = Api::<Namespace>::all(client.clone()).get_opt(&key.namespace).await? else {
        return Ok(None);
    };

    // The PVC has existed before and after that read, so it was of its own namespace, and not of a later one.
    let current =
        Api::<PersistentVolumeClaim>::namespaced(client.clone(), &key.namespace).get_opt(&key.name).await?;
    let Some(current) = current.filter(|current| current.metadata.uid == claim.metadata.uid) else {
        return Ok(None);
    };

    let owner = Owner {
        is_ephemeral: local_path::is_ephemeral(&current.metadata),
        claim_uid: current.metadata.uid.clone().unwrap_or_default(),
        namespace_uid: namespace.metadata.uid.unwrap_or_default(),
        smaller_request: None,
    };
    Ok(Some((owner, current)))
}

/// Returns whether it has written the PV.
pub async fn record_owner(
    client: &kube::Client,
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Result<bool> {
    let Some((mut owner, current)) = read_owner(client, claim).await? else { return Ok(false) };
    // An expansion raises the request first. So the PVC must be read after the PV, or its request would only seem smaller.
    owner.smaller_request = SmallerRequest::of(&current, volume);

    let change = |volume: &mut LocalVolume| {
        volume.set_owner(owner.clone());
        Ok(())
    };
    record::update(client, &ObjectKey::of(volume).name, &change).await.map(|_| true)
}

/// Whether a PVC in this namespace may get these files. Admission leaves `namespace_uid` to administrators.
fn may_have(deleted: &DeletedVolume, namespace: &str, namespace_uid: &str, request: &Request) -> bool {
    let is_named = |uid: &str| deleted.namespace_uid == uid || deleted.namespace_uid.is_empty();
    let is_own = !deleted.namespace_uid.is_empty() && deleted.namespace_uid == namespace_uid;
    deleted.namespace == namespace && (is_own || request.namespace_uid.as_deref().is_some_and(is_named))
}

/// Asks the request's node for the deleted volume. Another team's is reported as a missing one is.
async fn find(
    environment: &Environment,
    claim: &PersistentVolumeClaim,
    request: &Request,
) -> Result<(Found, Owner)> {
    let client = &environment.context.client;
    let node = request.to.as_deref().unwrap_or_default();
    let volume = volumes::volume_name(claim).context("the PVC names no PersistentVolume")?;
    ensure!(!environment.node(node).is_some_and(|node| erases_at_once(&node)), describe_old_release(node));
    environment.ready_node(node)?;

    let search = async {
        let mut session = Session::open(client, node, volume, "", Default::default()).await?;
        session.call(Step::FindDeleted { id: request.deleted.clone() }).await
    };
    let reply = tokio::time::timeout(SEARCH_TIMEOUT, search)
        .await
        .with_context(|| format!("node {node} does not respond"))??;

    let (owner, _) = read_owner(client, claim).await?.context("the PVC was deleted")?;
    let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
    match reply.found.filter(|found| may_have(&found.volume, namespace, &owner.namespace_uid, request)) {
        Some(found) if request.access_since > Some(found.volume.revision.unwrap_or_default()) => bail!(
            "volume {} was deleted before the last change of the role or binding that gives you access, so only an \
             administrator can bring it back",
            found.volume.volume
        ),
        Some(found) => Ok((found, owner)),
        None => bail!(
            "node {node} keeps no files of volume {} for this namespace. They were purged, or never deleted, or are those of an \
             earlier namespace {namespace}, which only an administrator gets, with `skiff volume undelete --namespace-uid`",
            request.deleted.as_deref().unwrap_or(volume)
        ),
    }
}

/// Creates the PV that a PVC with this request names.
pub async fn create_volume(
    environment: &Environment,
    claim: &PersistentVolumeClaim,
    request: &Request,
) -> Result<Creation> {
    let client = &environment.context.client;
    let volumes_api = Api::<PersistentVolume>::all(client.clone());
    let Some(name) = volumes::volume_name(claim) else {
        return Ok(Creation::Refused("the PVC has no volume yet, and names none".to_owned()));
    };

    if let Some(existing) = volumes_api.get_opt(name).await? {
        let created = claim.metadata.creation_timestamp.as_ref().map(|time| time.0).unwrap_or_default();
        let may_wait = environment.context.clock.now().duration_since(created).abs() < DELETION_TIMEOUT;
        let is_deleted_with_claim = existing
            .spec
            .as_ref()
            .is_some_and(|spec| spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete"));
        return Ok(match (local_path::is_local_path(&existing), plan::is_claim_of(claim, &existing)) {
            (true, true) => Creation::Done,
            (true, false) if is_deleted_with_claim && may_wait => Creation::MustWait,
            _ => Creation::Refused(format!(
                "PersistentVolume {name} still exists with its files: it is retained or in use, or its node is down"
            )),
        });
    }

    let class = match volumes::class_of_claim(claim) {
        "" => None,
        class => Api::<StorageClass>::all(client.clone()).get_opt(class).await?,
    };
    let planned = find(environment, claim, request).await.and_then(|(found, owner)| {
        let node = environment.ready_node(request.to.as_deref().unwrap_or_default())?;
        plan_undeleted_volume(claim, class, &node, request, &found, owner)
    });

    match planned {
        Ok(volume) => {
            Ok(volumes_api.create(&PostParams::default(), &volume).await.map(|_| Creation::Done)?)
        }
        Err(refusal) => Ok(Creation::Refused(describe_error(&refusal))),
    }
}

/// The PV as it was, as far as that matters to its files and to quotas. What the node has said leads to no other files.
fn plan_undeleted_volume(
    claim: &PersistentVolumeClaim,
    class: Option<StorageClass>,
    node: &Node,
    request: &Request,
    Found { volume: deleted, base }: &Found,
    owner: Owner,
) -> Result<PersistentVolume> {
    let key = ObjectKey::of(claim);
    let name = volumes::volume_name(claim).unwrap_or_default();
    let has_old_name = name == deleted.volume && !deleted.is_copy;
    ensure!(
        has_old_name || name == restored_volume_name(&key.namespace, &key.name, &request.id),
        "the PVC names another PersistentVolume than the deleted one"
    );
    ensure!(
        volumes::class_of_claim(claim) == deleted.class
            && volumes::requested_size(claim) >= Quantity::parse(deleted.least_request()).ok(),
        "the PVC must have the deleted volume's StorageClass {:?}, and request at least its {}; `skiff volume undelete` creates such a PVC",
        deleted.class,
        deleted.least_request()
    );
    ensure!(is_valid_node_path(base), "the node has named an invalid directory");

    // The type decides whether `fsGroup` changes the files' modes.
    let mut typed = claim.clone();
    let kind = if deleted.is_host_path { "hostPath" } else { "local" };
    typed.metadata.annotations.get_or_insert_default().insert(VOLUME_TYPE.to_owned(), kind.to_owned());
    let class =
        class.filter(|class| class.provisioner == local_path::PROVISIONER).unwrap_or_else(default_class);
    let mut volume = plan_volume(&typed, &class, node).map_err(anyhow::Error::msg)?;
    volume.metadata.name = Some(name.to_owned());
    volume.spec.get_or_insert_default().storage_class_name = Some(deleted.class.clone());
    if volumes::capacity(&volume) < Quantity::parse(&deleted.capacity).ok() {
        let capacity = [("storage".to_owned(), ApiQuantity(deleted.capacity.clone()))];
        volume.spec.get_or_insert_default().capacity = Some(capacity.into());
    }

    // A PVC of another name leaves the path of a pattern to that of the old name.
    let pattern_path = deleted.pattern_path.clone();
    let pattern_path =
        pattern_path.filter(|path| *key.name == *deleted.claim && path_pattern::is_valid(path, name));
    let relative = pattern_path.clone().unwrap_or_else(|| directory_name(name, &key.namespace, &key.name));
    let place =
        Place { node: node.metadata.name.clone().unwrap_or_default(), path: format!("{base}/{relative}") };
    let hostname =
        node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME)).unwrap_or(&place.node);
    set_place(&mut volume, &place, hostname);

    let mut record = Record::default();
    record.owner = Some(Owner { smaller_request: SmallerRequest::of(claim, &volume), ..owner });
    let annotations = volume.metadata.annotations.get_or_insert_default();
    annotations.insert(RECORD.to_owned(), record.encode());
    annotations.extend(pattern_path.map(|path| (PATTERN_PATH.to_owned(), path)));
    annotations.remove(SIZE_ENFORCED);
    annotations.extend(deleted.is_size_enforced.then(|| (SIZE_ENFORCED.to_owned(), "true".to_owned())));
    Ok(volume)
}

impl Job {
    /// Has the node make the deleted volume the PV's missing directory. Returns the outcome's message.
    pub async fn undelete(&self, objects: &Objects, request: &Request) -> Result<String> {
        let node = &objects.place.node;
        ensure!(
            request.to.as_ref() == Some(node),
            "the PVC has a volume on node {node}; use --as to get a new PVC"
        );
        self.slot.set_step("bringing the files back");
        let (found, _) = find(&self.environment, &objects.claim, request).await?;

        let operation =
            Operation { id: found.volume.id, ..self.new_operation(&request.id, Action::Undelete, None) };
        let mut session = self.open_session(node, &operation.id).await?;
        self.begin(&operation, &objects.place).await?;
        self.unless_stopped(session.call(Step::Undelete)).await?;

        let message =
            format!("PVC {} has the files of the deleted volume back, on node {node}", self.claim.name);
        self.update(&|volume| volume.finish(&operation.id, &message)).await?;
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn request(namespace_uid: Option<&str>) -> Request {
        let request = Request::new("r".to_owned(), Action::Undelete, jiff::Timestamp::UNIX_EPOCH);
        Request { namespace_uid: namespace_uid.map(str::to_owned), ..request }
    }

    #[test]
    fn files_go_only_to_their_own_namespace_or_where_an_administrator_says() {
        // The namespace of the files and its UID, and the UID that the request names. The PVC is in `shop`, whose UID is `new`.
        for (namespace, uid, named, expected) in [
            ("shop", "new", None, true),
            ("shop", "new", Some("old"), true),
            ("shop", "old", None, false),
            ("shop", "old", Some("old"), true),
            ("shop", "old", Some("older"), false),
            ("shop", "", None, false),
            ("shop", "", Some("unknown"), true),
            ("bank", "new", Some("new"), false),
        ] {
            let deleted = from_value(json!({"namespace": namespace, "namespaceUid": uid})).unwrap();
            assert_eq!(
                may_have(&deleted, "shop", "new", &request(named)),
                expected,
                "{namespace} {uid} {named:?}"
            );
        }
    }

    #[test]
    fn the_pv_is_as_it_was_and_a_pvc_cannot_get_it_for_less() {
        let plan = |volume: &str, class: &str, size: &str, pattern_path: &str| {
            let spec = json!({"volumeName": volume, "storageClassName": class, "resources": {"requests": {"storage": size}}});
            let claim = from_value(
                json!({"metadata": {"namespace": "shop", "name": "db", "uid": "c"}, "spec": spec}),
            )
            .unwrap();
            let node =
                from_value(json!({"metadata": {"name": "n1", "annotations": {local_path::DIRECTORY: "/d"}}}))
                    .unwrap();
            let deleted = json!({"volume": "pvc-1", "claim": "db", "class": "big", "capacity": "5Gi", "smallerRequest": "2Gi",
                "isHostPath": true, "isSizeEnforced": true, "patternPath": pattern_path});
            let found = Found { volume: from_value(deleted).unwrap(), base: "/big".to_owned() };
            let owner = from_value(json!({"claimUid": "c", "namespaceUid": "n"})).unwrap();
            plan_undeleted_volume(&claim, None, &node, &request(None), &found, owner)
                .map_or(Value::Null, |volume| json!(volume))
        };

        let volume = plan("pvc-1", "big", "2Gi", "shop/db");
        assert_eq!(volume["spec"]["hostPath"]["path"], "/big/shop/db");
        assert_eq!(volume["spec"]["capacity"]["storage"], "5Gi");
        assert_eq!(volume["metadata"]["annotations"][SIZE_ENFORCED], "true");
        assert_eq!(
            volume["metadata"]["annotations"][local_path::TRACKED_BY],
            Value::Null,
            "no pod may start it empty"
        );

        assert_eq!(plan("pvc-1", "big", "2Gi", "../etc")["spec"]["hostPath"]["path"], "/big/pvc-1_shop_db");
        for (volume, class, size) in
            [("pvc-2", "big", "2Gi"), ("pvc-1", "free", "2Gi"), ("pvc-1", "big", "1Gi")]
        {
            assert_eq!(plan(volume, class, size, "a"), Value::Null, "{volume} {class} {size}");
        }
    }
}
