//! The deleted volumes in `skiff volume list`, `undelete` and `purge`.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::{Api, Context};
use api_machinery::names::is_dns1123_label;
use api_machinery::table::{human_duration, since};
use api_machinery::terminal::escape;
use api_machinery::terminal::table;
use bytesize::ByteSize;
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolumeClaim, PersistentVolumeClaimSpec, VolumeResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::ListParams;
use pod_rules::deleted_volumes::{
    self, DeletedVolume, PURGE, RETENTION, Report, describe_old_release, erases_at_once,
};
use pod_rules::node_status::is_ready;
use pod_rules::volume_data::reported_loss;
use pod_rules::volume_status::{REQUEST, Request, restored_volume_name};
use pod_rules::volumes::{self, SELECTED_NODE};
use serde_json::json;
use small_code::StableSort;
use tokio::time::Instant;

use super::request::{POLL_INTERVAL, Requester};
use crate::node_reports;
use crate::protocol::describe_error;

const PURGE_TIMEOUT: Duration = Duration::from_mins(5);
/// What `--namespace-uid` takes for a volume whose namespace was not recorded.
const UNKNOWN_UID: &str = "unknown";

/// What the user may see.
#[derive(Default)]
pub struct Listing {
    volumes: Vec<DeletedVolume>,
    /// Why there may be more.
    gaps: Vec<String>,
    /// Otherwise it is from Namespaces, which lag behind the nodes.
    is_from_nodes: bool,
    /// For 0.5: the nodes that run it.
    old_nodes: Vec<String>,
    /// The names and UIDs of the namespaces that exist.
    namespaces: Vec<(String, String)>,
}

/// `None` if the user lacks the permission.
fn unless_forbidden<T>(result: kube::Result<T>) -> kube::Result<Option<T>> {
    match result {
        Err(kube::Error::Api(refusal)) if refusal.code == 403 => Ok(None),
        other => other.map(Some),
    }
}

impl Listing {
    /// From the Nodes, or else from the Namespace `own`. `None` if the user may read neither. It has at least the volumes of
    /// `filter`, which is empty, a namespace, or a namespace and a PVC.
    pub async fn read(context: &Context, own: &str, filter: &[&str]) -> Result<Option<Listing>> {
        let all = ListParams::default();
        let namespaces_api = Api::<Namespace>::all(context.client.clone());
        let namespaces = match unless_forbidden(namespaces_api.list(&all).await)? {
            Some(listed) => listed.items,
            None => match unless_forbidden(namespaces_api.get_opt(own).await)? {
                Some(namespace) => Vec::from_iter(namespace),
                None => return Ok(None),
            },
        };

        let mut listing = Listing::default();
        match unless_forbidden(Api::<Node>::all(context.client.clone()).list(&all).await)? {
            Some(nodes) => listing.add_nodes(&context.client, &nodes.items, filter).await,
            None => listing.add_namespaces(&namespaces, filter.first().copied()),
        }

        let identify = |Namespace { metadata, .. }| {
            (metadata.name.unwrap_or_default(), metadata.uid.unwrap_or_default())
        };
        listing.namespaces = namespaces.into_iter().map(identify).collect();
        Ok(Some(listing))
    }

    async fn add_nodes(&mut self, client: &kube::Client, nodes: &[Node], filter: &[&str]) {
        let mut lists = Vec::new();
        for node in nodes {
            let name = node.metadata.name.as_deref().unwrap_or_default();
            let (report, advice) = match node_reports::read(client, node, filter).await {
                Ok(report) => (report, "pass -n to list one namespace".to_owned()),
                Err(error) => (Report::of(&node.metadata), describe_error(&error)),
            };

            if report.omitted > 0 {
                self.gaps.push(format!(
                    "{} older deleted volumes of node {name} are not listed: {advice}",
                    report.omitted
                ));
            }
            if report.has_unread_disk {
                self.gaps.push(format!(
                    "node {name} has a disk that is not mounted or cannot be read, whose deleted volumes are not listed"
                ));
            }
            if erases_at_once(node) {
                self.old_nodes.push(name.to_owned());
            }
            lists.push((name, report.volumes));
        }

        self.volumes = node_reports::join(lists);
        self.is_from_nodes = true;
    }

    fn add_namespaces(&mut self, namespaces: &[Namespace], only: Option<&str>) {
        for Namespace { metadata, .. } in namespaces {
            let name = metadata.name.as_deref().unwrap_or_default();
            let Report { volumes, omitted, .. } = Report::of(metadata);
            if omitted > 0 && only.is_none_or(|only| only == name) {
                self.gaps.push(format!(
                    "{omitted} older deleted volumes of namespace {name} are listed only for administrators; \
                     `skiff history --revert` of their PVCs finds them too"
                ));
            }
            self.volumes.extend(volumes);
        }
    }

    fn print_gaps(&self) {
        for gap in &self.gaps {
            eprintln!("Note: {}.", escape(gap));
        }
    }

    fn is_of_current_namespace(&self, volume: &DeletedVolume) -> bool {
        self.namespaces.iter().any(|(name, uid)| *name == volume.namespace && *uid == volume.namespace_uid)
    }

    /// Prints the table of one namespace or of all, if it has rows. Returns whether it has.
    pub fn print(mut self, context: &Context, namespace: Option<&str>, follows_table: bool) -> bool {
        self.volumes.retain(|volume| namespace.is_none_or(|namespace| namespace == volume.namespace));
        self.volumes.stable_sort_by_key(|volume| (volume.namespace.clone(), volume.claim.clone()));

        let now = context.clock.now();
        let describe = |volume: &DeletedVolume| {
            let left = RETENTION.as_secs().saturating_sub(volume.kept_seconds);
            let mut notes = Vec::from_iter(volume.is_copy.then(|| "an earlier copy".to_owned()));
            if volume.is_being_purged {
                notes.push("being purged".to_owned());
            } else if !self.is_of_current_namespace(volume) {
                notes.push(format!("needs --namespace-uid {}", namespace_uid(volume)));
            }
            [
                volume.namespace.clone(),
                volume.claim.clone(),
                volume.node.clone(),
                volume.bytes.map_or_else(|| "unknown".to_owned(), |bytes| ByteSize(bytes).to_string()),
                volume
                    .deleted
                    .map_or_else(|| "unknown".to_owned(), |time| format!("{} ago", since(time, now))),
                human_duration(left.cast_signed()),
                volume.id.clone(),
                notes.join("; "),
            ]
        };

        let rows: Vec<_> = self.volumes.iter().map(describe).collect();
        if !rows.is_empty() {
            if follows_table {
                println!();
            }
            print!(
                "{}",
                table(
                    ["NAMESPACE", "DELETED PVC", "NODE", "USED", "DELETED", "KEPT FOR", "ID", "NOTES"],
                    &rows,
                )
            );
        }
        self.print_gaps();
        !rows.is_empty()
    }

    /// Several of one name may be different data, so none is guessed. A copy is taken only by its ID.
    fn choose(&self, namespace: &str, claim: &str, id: Option<&str>) -> Result<&DeletedVolume> {
        let is_wanted = |volume: &&DeletedVolume| match id {
            Some(id) => volume.id == id,
            None => !volume.is_copy,
        };
        let of_claim =
            self.volumes.iter().filter(|volume| volume.namespace == namespace && volume.claim == claim);
        let of_claim = Vec::from_iter(of_claim);

        match of_claim.iter().copied().filter(is_wanted).collect::<Vec<_>>()[..] {
            [only] => Ok(only),
            [] if !of_claim.is_empty() => bail!(
                "PVC {namespace}/{claim} has only earlier copies or other deleted volumes; choose one from `skiff volume list` with --id"
            ),
            [] if !self.gaps.is_empty() => bail!(
                "no deleted volume of PVC {namespace}/{claim} is listed, but {}",
                escape(&self.gaps.join("; and "))
            ),
            [] if !self.is_from_nodes => bail!(
                "the namespace lists no deleted volume of PVC {namespace}/{claim}; only an administrator sees all that the nodes keep"
            ),
            [] if let Some(node) = self.old_nodes.first() => bail!(
                "no node keeps such a deleted volume of PVC {namespace}/{claim}; {}",
                describe_old_release(node)
            ),
            [] => bail!(
                "no node keeps such a deleted volume of PVC {namespace}/{claim}; see `skiff volume list`"
            ),
            ref several => bail!(
                "PVC {namespace}/{claim} has {} deleted volumes; choose one from `skiff volume list` with --id",
                several.len()
            ),
        }
    }
}

fn namespace_uid(volume: &DeletedVolume) -> &str {
    if volume.namespace_uid.is_empty() { UNKNOWN_UID } else { &volume.namespace_uid }
}

async fn read_listing(context: &Context, namespace: &str, claim: &str) -> Result<Listing> {
    let listing = Listing::read(context, namespace, &[namespace, claim]).await?;
    listing.with_context(|| {
        format!("finding deleted volumes requires permission to get the Namespace {namespace}")
    })
}

/// Brings the files back: to a new PVC, or to an existing one whose data is missing, as after the restore of a snapshot.
pub async fn undelete(
    context: &Context,
    namespace: &str,
    source: &str,
    new_name: Option<&str>,
    mut request: Request,
) -> Result<()> {
    let listing = read_listing(context, namespace, source).await?;
    let deleted = listing.choose(namespace, source, request.deleted.as_deref())?;
    ensure!(!deleted.is_being_purged, "the files of PVC {namespace}/{source} are being purged");
    ensure!(
        request.namespace_uid.is_some() || listing.is_of_current_namespace(deleted),
        "the volume may be of an earlier namespace {namespace}, which may have been another team's. If this one is to get it, an \
         administrator can pass --namespace-uid {}",
        escape(namespace_uid(deleted))
    );
    request.deleted = Some(deleted.id.clone());
    request.to = Some(deleted.node.clone());

    let name = new_name.unwrap_or(source);
    let requester = Requester::new(context, namespace);
    if let Some(existing) =
        Api::<PersistentVolumeClaim>::namespaced(context.client.clone(), namespace).get_opt(name).await?
    {
        ensure!(
            reported_loss(&existing).is_some() || volumes::volume_name(&existing) == Some(&deleted.volume),
            "PVC {name} exists. Pass --as to get the files in a new PVC, or stop its pods and delete it first"
        );
        return requester.submit(name, request).await;
    }

    // A copy may be of a volume that still exists.
    let volume_name = if deleted.is_copy {
        restored_volume_name(namespace, name, &request.id)
    } else {
        deleted.volume.clone()
    };
    let requests = Some([("storage".to_owned(), Quantity(deleted.least_request().to_owned()))].into());
    let spec = PersistentVolumeClaimSpec {
        access_modes: Some(deleted.access_modes.clone()),
        resources: Some(VolumeResourceRequirements { requests, limits: None }),
        storage_class_name: Some(deleted.class.clone()),
        volume_name: Some(volume_name),
        ..PersistentVolumeClaimSpec::default()
    };

    let mut claim = PersistentVolumeClaim { spec: Some(spec), ..PersistentVolumeClaim::default() };
    claim.metadata.name = Some(name.to_owned());
    let annotations = [(REQUEST, serde_json::to_string(&request)?), (SELECTED_NODE, deleted.node.clone())];
    claim.metadata.annotations = Some(annotations.map(|(key, value)| (key.to_owned(), value)).into());
    requester.create(name, &claim, &request).await
}

/// Has the node erase the files, and waits until it has.
pub async fn purge(context: &Context, namespace: &str, claim: &str, id: Option<&str>) -> Result<()> {
    let listing = read_listing(context, namespace, claim).await?;
    let DeletedVolume { id, node, .. } = listing.choose(namespace, claim, id)?;
    ensure!(is_dns1123_label(id).is_empty(), "node {} has listed an invalid ID", escape(node));
    // Its list is from before it went back to that release.
    ensure!(
        !listing.old_nodes.contains(node),
        "{}; remove .deleted/{id} there yourself",
        describe_old_release(node)
    );

    let nodes = Api::<Node>::all(context.client.clone());
    let request = json!({"metadata": {"annotations": {format!("{PURGE}{id}"): "wanted"}}});
    nodes.merge(node, request).await.context("cannot purge the volume, which only an administrator may")?;

    let deadline = Instant::now() + PURGE_TIMEOUT;
    loop {
        let current = nodes.get(node).await?;
        if !deleted_volumes::purge_requests(&current).any(|requested| requested == id) {
            let report = node_reports::read(&context.client, &current, &[namespace, claim]).await;
            let report = report.with_context(|| format!("cannot confirm the purge with node {node}"))?;
            let is_listed = report.volumes.iter().any(|volume| volume.id == *id);
            ensure!(!is_listed, "the request was withdrawn, and node {node} still keeps the files");
            println!("purged the deleted volume {id} of PVC {namespace}/{claim} on node {node}");

            let is_another = |volume: &&DeletedVolume| {
                volume.namespace == namespace && volume.claim == claim && volume.id != *id
            };
            for other in listing.volumes.iter().filter(is_another) {
                let (node, id) = (escape(&other.node), escape(&other.id));
                eprintln!(
                    "Note: node {node} keeps other files of this PVC; to purge them too, pass --id {id}."
                );
            }
            listing.print_gaps();
            return Ok(());
        }

        ensure!(is_ready(&current), "node {node} is not ready, and purges the files when it is back");
        ensure!(
            Instant::now() < deadline,
            "node {node} has not finished the purge yet, and goes on; see its events, and whether its disks are mounted"
        );
        let waited = context.shutdown.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await;
        waited.with_context(|| format!("node {node} goes on with the purge"))?;
    }
}
