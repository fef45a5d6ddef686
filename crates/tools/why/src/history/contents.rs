//! `skiff history namespace/NAME --contents`: lists and recreates the objects that were deleted with a namespace.

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::terminal::escape;
use api_machinery::value_ext::ValueExt;
use http::Method;
use pod_rules::deleted_volumes::DeletedVolume;
use serde_json::Value;
use small_code::StableSort;

use super::revert::{self, Options};
use super::target::{self, Target};
use super::timeline::{self, Entry};
use super::volumes;
use crate::command::print;
use crate::query::reader::ResourcePath;

/// Limits on the objects that are held in memory. Those that controllers own are only counted.
const MAX_OBJECTS: usize = 10_000;
const MAX_BYTES: usize = 128 << 20;
/// The server keeps no history of these.
const UNRECORDED_KINDS: [&str; 2] = ["Event", "Lease"];
/// These come before all other kinds: what others refer to, and what restricts the pods that will start.
const FIRST_KINDS: [&str; 9] = [
    "ServiceAccount",
    "Secret",
    "ConfigMap",
    "Role",
    "RoleBinding",
    "NetworkPolicy",
    "PersistentVolumeClaim",
    "LimitRange",
    "Service",
];
/// This comes last, because a new quota refuses objects until its usage is counted.
const LAST_KIND: &str = "ResourceQuota";
const PVC_MISSING: &str = "no workload is recreated while a PVC is missing; restore it from a backup with `skiff volume \
    restore`, or else repeat the command with --force to accept empty volumes";

/// The last deletion of a namespace.
struct Deletion {
    /// The namespace's last state.
    namespace: Value,
    /// The revisions between which its objects were deleted.
    start: u64,
    end: u64,
    /// Why there may have been a later one.
    doubt: Option<String>,
}

/// An object that was deleted with its namespace.
struct DeletedObject {
    target: Target,
    revision: u64,
    state: Value,
}

#[derive(Default)]
struct Contents {
    objects: Vec<DeletedObject>,
    bytes: usize,
    /// The number of objects that controllers recreate.
    controlled: usize,
    /// The number of resources whose history could not be read.
    unreadable: usize,
    is_damaged: bool,
    hides_changes: bool,
    /// Why they may be only a part, or those of an earlier deletion.
    doubt: Option<String>,
}

/// Prints what the namespace held.
pub async fn list(namespace: &Target) -> Result<()> {
    let contents = Contents::read(namespace, &last_deletion(namespace).await?).await?;
    print(&format!("{:9} DELETED WITH {}\n", "REVISION", namespace.label()))?;
    for object in &contents.objects {
        let remark = if has_finished(&object.state) { " (finished)" } else { "" };
        print(&format!("{:<9} {}{remark}\n", object.revision, object.target.label()))?;
    }
    contents.summarize()
}

/// Recreates the namespace and what it held. Existing objects are kept, so it can be repeated after a failure.
pub async fn restore(namespace: &Target, options: Options) -> Result<()> {
    let deletion = last_deletion(namespace).await?;
    let current = namespace.current(&namespace.path()).await?;
    revert::ensure_not_deleting(namespace, current.as_ref())?;
    let contents = Contents::read(namespace, &deletion).await?;
    // A repetition keeps what exists, so it could not correct objects of an earlier deletion.
    if !options.is_forced
        && let Some(doubt) = &contents.doubt
    {
        bail!(
            "nothing is recreated, since {doubt}. --contents lists what is known; --force recreates that, and accepts \
             empty volumes where the files do not come back"
        );
    }
    let has_unrecorded_pvc = report_unrecorded_pvcs(namespace, &deletion).await?;

    if current.is_none() {
        revert::recreate(namespace, &deletion.namespace, options).await?;
        print(&format!("{} recreated{}.\n", namespace.label(), options.suffix()))?;
    }

    let mut failures = 0;
    let mut lacks_pvc = has_unrecorded_pvc && !options.is_forced;
    for object in &contents.objects {
        // A StatefulSet or an operator would create the PVC afresh, and start with no data.
        ensure!(!lacks_pvc || FIRST_KINDS.contains(&object.target.resource.kind.as_str()), PVC_MISSING);

        let label = object.target.label();
        let outcome = if has_finished(&object.state) {
            Ok("had finished, and is not run again")
        } else if options.is_dry_run {
            // Admission would refuse it for lack of the namespace and of the objects before it.
            let existing = object.target.current(&object.target.path()).await;
            existing.map(|existing| if existing.is_some() { "exists" } else { "would be recreated" })
        } else {
            restore_object(object, options).await
        };
        match outcome {
            Ok(outcome) => print(&format!("{label} {outcome}.\n"))?,
            Err(error) => {
                eprintln!("Error: {}", escape(&format!("{error:#}")));
                failures += 1;
                lacks_pvc |= volumes::is_pvc(&object.state);
            }
        }
    }

    contents.summarize()?;
    ensure!(
        failures == 0,
        "{failures} of {} objects were not recreated; the command can be repeated",
        contents.objects.len()
    );
    ensure!(!lacks_pvc, PVC_MISSING);
    Ok(())
}

/// Names the PVCs that went with the namespace but are missing from the history, and tells whether there are any.
async fn report_unrecorded_pvcs(namespace: &Target, deletion: &Deletion) -> Result<bool> {
    let unrecorded = volumes::find_unrecorded(namespace, &deletion.namespace).await?;
    for DeletedVolume { claim, namespace_uid, .. } in &unrecorded {
        let name = &namespace.name;
        let message = format!(
            "the history lacks the deletion of PersistentVolumeClaim {name}/{claim}; \
             bring it back with `skiff volume undelete {claim} -n {name} --namespace-uid {namespace_uid}`"
        );
        eprintln!("Error: {}", escape(&message));
    }
    Ok(!unrecorded.is_empty())
}

async fn restore_object(
    DeletedObject { target, state, .. }: &DeletedObject,
    options: Options,
) -> Result<&'static str> {
    let path = target.path_for(state);
    let existing = match target.current(&path).await? {
        Some(existing) => existing,
        None => match revert::recreate(target, state, options).await {
            Ok(recreation) if recreation.has_files => return Ok("recreated with its files"),
            Ok(_) => return Ok("recreated"),
            // A controller may have been faster.
            Err(error) => target.current(&path).await?.ok_or(error)?,
        },
    };

    // Every new namespace gets this account, but without the old one's pull secrets and annotations.
    if target.resource.kind == "ServiceAccount" && target.name == "default" && is_blank(&existing) {
        let written =
            target.write(Method::PUT, &path, &revert::object_to_write(state, Some(&existing)), false).await;
        written
            .map_err(target::quote_refusal)
            .with_context(|| format!("cannot restore {}", target.label()))?;
        return Ok("recreated");
    }
    if volumes::is_pvc(state) {
        ensure!(
            !timeline::is_deleting(&existing) && !volumes::lacks_files(&existing),
            "{} exists, but has not got its files; delete it, and try again",
            target.label()
        );
        if existing["spec"]["volumeName"] != state["spec"]["volumeName"]
            && !state["spec"]["volumeName"].is_null()
        {
            return Ok("exists without its earlier volume, and is kept");
        }
    }
    Ok("exists, and is kept")
}

fn is_blank(object: &Value) -> bool {
    let has_only_metadata = object.as_object().is_some_and(|fields| {
        fields.keys().all(|key| ["apiVersion", "kind", "metadata"].contains(&key.as_str()))
    });
    has_only_metadata && object["metadata"]["labels"].is_null() && object["metadata"]["annotations"].is_null()
}

/// Whether it is a Job or pod that had done its work, which must not happen twice.
fn has_finished(object: &Value) -> bool {
    let status = &object["status"];
    if object["apiVersion"] == "batch/v1" && object["kind"] == "Job" {
        let mut conditions = status["conditions"].array_or_empty().iter();
        return conditions.any(|condition| {
            condition["status"] == "True"
                && (condition["type"] == "Complete" || condition["type"] == "Failed")
        });
    }

    // A running pod also reaches a final phase when it is deleted, but only after it was marked.
    let is_pod = object["apiVersion"] == "v1" && object["kind"] == "Pod";
    is_pod
        && (status["phase"] == "Succeeded" || status["phase"] == "Failed")
        && !timeline::is_deleting(object)
}

/// Whether a controller creates the object. A Service's Endpoints have no owner, but are not recorded.
fn is_controlled(object: &Value) -> bool {
    // Its StatefulSet or operator would create it without its data.
    if volumes::is_pvc(object) {
        return volumes::is_ephemeral(object);
    }

    let mut owners = object["metadata"]["ownerReferences"].array_or_empty().iter();
    owners.any(|owner| owner["controller"] == true)
        || (object["kind"] == "ConfigMap" && object["metadata"]["name"] == "kube-root-ca.crt")
}

/// Whether the change marked its object for deletion.
fn is_marking(entry: &Entry) -> bool {
    entry.after.as_ref().is_some_and(timeline::is_deleting)
        && !entry.before.as_ref().is_some_and(timeline::is_deleting)
}

async fn last_deletion(namespace: &Target) -> Result<Deletion> {
    let label = namespace.label();
    ensure!(namespace.is_namespace(), "--contents applies to a namespace, not to {label}");

    let changes = namespace.changes(&|entries| entries.iter().any(is_marking)).await?;

    let mut newest_first =
        changes.entries.iter().rev().filter_map(|entry| Some((entry, entry.state_at(entry.revision)?)));
    let (last, state) = newest_first
        .find(|(_, state)| timeline::is_deleting(state))
        .with_context(|| format!("no deletion of {label} is recorded"))?;

    let is_same = |entry: &&Entry| {
        entry.after.as_ref().is_some_and(|after| after["metadata"]["uid"] == state["metadata"]["uid"])
    };
    // A server that is down may have marked it. Then only the time tells which deletions belong to it.
    let marking = changes.entries.iter().filter(is_same).find(|entry| is_marking(entry));
    Ok(Deletion {
        namespace: state.clone(),
        start: marking.map_or(0, |entry| entry.revision),
        end: if last.after.is_none() { last.revision } else { u64::MAX },
        doubt: namespace.doubt_after(&changes, last).await?,
    })
}

impl Contents {
    /// The objects, in the order in which they are recreated.
    async fn read(namespace: &Target, deletion: &Deletion) -> Result<Contents> {
        let mut contents = Contents { doubt: deletion.doubt.clone(), ..Contents::default() };
        let resources = crate::query::reader::discover_namespaced(&namespace.client).await?;
        for resource in
            resources.iter().filter(|resource| !UNRECORDED_KINDS.contains(&resource.kind.as_str()))
        {
            if let Err(error) = contents.add_resource(namespace, resource, deletion).await {
                eprintln!(
                    "Error: cannot read the history of {}",
                    escape(&format!("{}: {error:#}", resource.kind))
                );
                contents.unreadable += 1;
            }
            ensure!(
                !contents.is_full(),
                "{} held more than {MAX_OBJECTS} objects or {} MiB; restore a snapshot instead",
                namespace.label(),
                MAX_BYTES >> 20
            );
        }

        if contents.is_damaged {
            target::warn_of_damage();
        }
        contents.objects.stable_sort_by_key(|object| {
            let kind = object.target.resource.kind.as_str();
            let rank = FIRST_KINDS.iter().position(|first| *first == kind).unwrap_or(FIRST_KINDS.len());
            (kind == LAST_KIND, rank, object.target.label())
        });
        Ok(contents)
    }

    fn is_full(&self) -> bool {
        self.objects.len() > MAX_OBJECTS || self.bytes > MAX_BYTES
    }

    async fn add_resource(
        &mut self,
        namespace: &Target,
        resource: &ResourcePath,
        deletion: &Deletion,
    ) -> Result<()> {
        let path = resource.collection(&namespace.name);
        // Times of one format in UTC are ordered as text.
        let marked_at = deletion.namespace["metadata"]["deletionTimestamp"].as_str();

        let mut next = Some(deletion.end);
        while let Some(below) = next
            && !self.is_full()
        {
            // An aggregated API has no history.
            let Some(page) = target::read_page(&namespace.client, &path, deletion.start, below).await? else {
                break;
            };
            self.is_damaged |= !page.is_complete;
            self.hides_changes |= page.hides_changes;
            if self.doubt.is_none() {
                let since = marked_at.unwrap_or_default();
                self.doubt = page.missing.iter().find_map(|server| server.doubt_since(since));
            }
            next = page.next;

            for entry in page.entries.into_iter().filter(|entry| Some(entry.time.as_str()) >= marked_at) {
                let state = entry.before.context("the server sent a deletion without the object")?;
                let was_deleted_earlier = timeline::is_deleting(&state)
                    && state["metadata"]["deletionTimestamp"].as_str() < marked_at;
                if is_controlled(&state) {
                    self.controlled += 1;
                } else if !was_deleted_earlier {
                    self.bytes += state.to_string().len();
                    let target = Target {
                        client: namespace.client.clone(),
                        resource: resource.clone(),
                        namespace: namespace.name.clone(),
                        name: state["metadata"]["name"].str_or_empty().to_owned(),
                        cluster_flags: namespace.cluster_flags.clone(),
                    };
                    self.objects.push(DeletedObject { target, revision: entry.revision, state });
                }
            }
        }
        Ok(())
    }

    /// Reports what was left out, and fails if the list is incomplete.
    fn summarize(&self) -> Result<()> {
        if self.controlled > 0 {
            print(&format!("Objects that are left to their controllers: {}.\n", self.controlled))?;
        }
        ensure!(!self.hides_changes, "some objects are missing. {}", target::HIDDEN_CHANGES);
        if let Some(doubt) = &self.doubt {
            bail!("some objects may be missing or outdated, since {doubt}");
        }
        ensure!(self.unreadable == 0, "the objects of {} resources are missing", self.unreadable);
        Ok(())
    }
}
