//! `skiff history --revert`: undoes a change, puts back a revision, or recreates a deleted object.

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::terminal::escape;
use http::Method;
use serde_json::{Map, Value};
use small_code::CollectBTree;

use super::intent::{self, NoIntent, VOLUME_ANNOTATIONS};
use super::target::{Target, Version, quote_refusal, status_code};
use super::timeline::{self, Entry};
use super::volumes::DeletedVolume;
use super::{bindings, text, undo};
use crate::command::print;
use crate::explanation::diff;
use crate::explanation::hazards::{self, Hazard};
use crate::explanation::remedy::select_cluster;

/// The metadata that is a part of a version. The rest belongs to the server and to controllers.
const RESTORED_METADATA: [&str; 5] = ["name", "namespace", "generateName", "labels", "annotations"];
/// The fields that an existing object keeps. With its `resourceVersion`, a concurrent change is a conflict.
const KEPT_METADATA: [&str; 4] = ["uid", "resourceVersion", "finalizers", "ownerReferences"];
/// Counters of rollouts, which advance whatever the user writes.
const ROLLOUT_COUNTERS: [&str; 2] =
    ["deployment.kubernetes.io/revision", "deprecated.daemonset.template.generation"];
/// Attempts at a write that conflicts with controllers' writes, or at a Service whose addresses are taken.
const MAX_ATTEMPTS: usize = 10;

/// The flags that apply to every revert.
#[derive(Clone, Copy)]
pub struct Options {
    pub is_dry_run: bool,
    pub is_forced: bool,
    pub show_secrets: bool,
}

impl Options {
    /// The end of a line that reports a write.
    pub fn suffix(self) -> &'static str {
        if self.is_dry_run { " (dry run)" } else { "" }
    }

    /// Fails if the write has a hazard, unless it is forced.
    fn permit(self, target: &Target, hazard: Option<Hazard>) -> Result<()> {
        let Some(hazard) = hazard else { return Ok(()) };
        let consequence = hazard.consequence();
        ensure!(
            self.is_forced,
            "{} is not reverted. {consequence} --force reverts it anyway.",
            target.label()
        );
        eprintln!("Warning: {consequence}");
        Ok(())
    }
}

/// What a revert does to an existing object.
enum Edit<'a> {
    /// Replaces all that users own.
    Restore(&'a Value),
    /// Takes back one change, and keeps later ones.
    Undo { before: &'a Value, after: &'a Value, author: &'a str },
}

impl Edit<'_> {
    fn apply(&self, current: &Value) -> Result<Value> {
        let version = match *self {
            Edit::Restore(version) => version.clone(),
            Edit::Undo { before, after, .. } => {
                ensure!(
                    before["apiVersion"] == after["apiVersion"],
                    "the change also converted it to another API version; give --revert a revision"
                );
                undo::undo(&user_fields(before), &user_fields(after), &object_to_write(current, None))?
            }
        };
        Ok(object_to_write(&version, Some(current)))
    }

    fn author(&self) -> Option<&str> {
        match self {
            Edit::Restore(_) => None,
            Edit::Undo { author, .. } => Some(author),
        }
    }
}

/// Puts back the version of a revision.
pub async fn restore(target: &Target, revision: u64, options: Options) -> Result<()> {
    let current = target.current(&target.path()).await?;
    let Version { object: version, is_confidential } = target.version(revision).await?;
    if current.is_none() {
        return recreate_revision(target, &version, revision, options).await;
    }

    let label = target.label();
    let heading = format!("Reverting {label} to revision {revision}");
    let outcome = update(target, &Edit::Restore(&version), &heading, is_confidential, options).await?;
    print(&match outcome {
        Outcome::Written => format!("{label} reverted to revision {revision}{}.\n", options.suffix()),
        Outcome::Unchanged => format!("{label} already is as at revision {revision}.\n"),
    })
}

/// Undoes the change with this revision, or else the last one that was not a controller's.
pub async fn undo_change(target: &Target, revision: Option<u64>, options: Options) -> Result<()> {
    let label = target.label();
    let current = target.current(&target.path()).await?;
    ensure_not_deleting(target, current.as_ref())?;

    let is_wanted = |entry: &Entry| match revision {
        Some(revision) => entry.revision == revision,
        None => intent::ends_search(entry),
    };
    let changes = target.changes(&|entries| entries.iter().any(is_wanted)).await?;
    let entry = match revision {
        Some(revision) => {
            let found = changes.entries.iter().find(|entry| is_wanted(entry));
            found.with_context(|| format!("the history of {label} has no change with revision {revision}"))?
        }
        None => match intent::last_change(&changes.entries, current.as_ref()) {
            Ok(entry) => entry,
            Err(NoIntent::NotRecorded) if changes.hides_changes => {
                bail!("no change of {label} by a user is visible to you")
            }
            Err(NoIntent::NotRecorded) => bail!("no change of {label} by a user is recorded"),
            Err(NoIntent::Gap) => {
                bail!("the last change of {label} is not recorded; give --revert a revision")
            }
        },
    };

    if revision.is_none()
        && !intent::is_current(entry, current.as_ref())
        && let Some(doubt) = target.doubt_after(&changes, entry).await?
    {
        let (found, time) = (entry.revision, escape(&entry.time));
        bail!(
            "{label} is not reverted: revision {found} of {time} may not be its last change, since {doubt}. \
             To undo that revision anyway, add --change={found}"
        );
    }

    let Entry { before: Some(before), before_revision: Some(before_revision), .. } = entry else {
        ensure!(revision.is_none(), "that change of {label} is its creation, which only a deletion undoes");
        bail!(
            "the last change of {label}, apart from controllers', is its creation; give --revert a revision"
        );
    };
    let Some(after) = &entry.after else {
        return recreate_revision(target, before, *before_revision, options).await;
    };
    let revision = entry.revision;
    ensure!(
        user_fields(before) != user_fields(after),
        "revision {revision} of {label} changed only metadata that a revert keeps, such as finalizers or owners"
    );

    let heading = text!("Undoing revision {}, written at {} by {}", revision, entry.time, entry.user).line();
    let edit = Edit::Undo { before, after, author: &entry.user };
    let outcome = update(target, &edit, &heading, changes.is_confidential, options).await?;
    print(&match outcome {
        Outcome::Written => format!("{label} reverted: revision {revision} is undone{}.\n", options.suffix()),
        Outcome::Unchanged => format!("{label} is unchanged: revision {revision} is already undone.\n"),
    })
}

enum Outcome {
    Written,
    Unchanged,
}

/// Prints the fields that the edit changes, and then writes it.
async fn update(
    target: &Target,
    edit: &Edit<'_>,
    heading: &str,
    is_confidential: bool,
    options: Options,
) -> Result<Outcome> {
    let (Edit::Restore(version) | Edit::Undo { before: version, .. }) = edit;
    let path = target.path_for(version);
    let failed = || format!("cannot revert {}", target.label());

    let mut announced = None;
    for _ in 0..MAX_ATTEMPTS {
        let current = target.current(&path).await?;
        let current =
            current.context("it is gone, or that API version is no longer served").with_context(failed)?;
        ensure_not_deleting(target, Some(&current))?;

        let wanted = edit.apply(&current).with_context(failed)?;
        // The object that is written lacks what the server maintains, which is no change.
        let comparable = object_to_write(&current, Some(&current));
        let fields = diff::changes(&comparable, &wanted, false);
        match &announced {
            None if fields.is_empty() => return Ok(Outcome::Unchanged),
            None => {
                options.permit(target, Hazard::of_revert(&comparable, &wanted, edit.author()))?;
                if let Some(warning) = hazards::overwrite_warning(&current) {
                    eprintln!("Warning: {warning}");
                }

                let shown = diff::changes(&comparable, &wanted, is_confidential && !options.show_secrets);
                print(&format!("{heading}:\n{}", text::format_fields(&shown)))?;
                announced = Some(fields);
            }
            // A retry may only do what was printed.
            Some(announced) if *announced != fields => break,
            Some(_) => {}
        }

        match target.write(Method::PUT, &path, &wanted, options.is_dry_run).await {
            Err(error) if status_code(&error) == Some(409) => {}
            written => return written.map(|()| Outcome::Written).map_err(quote_refusal).with_context(failed),
        }
    }
    bail!("{}: it was changed in the meantime; try again", failed())
}

pub fn ensure_not_deleting(target: &Target, current: Option<&Value>) -> Result<()> {
    ensure!(
        !current.is_some_and(timeline::is_deleting),
        "{} is being deleted, which cannot be undone; revert it once it is gone",
        target.label()
    );
    Ok(())
}

async fn recreate_revision(target: &Target, version: &Value, revision: u64, options: Options) -> Result<()> {
    options.permit(target, Hazard::of_recreation(version))?;
    let files = if recreate(target, version, options).await?.has_files { " with its files" } else { "" };
    print(&format!("{} recreated from revision {revision}{files}{}.\n", target.label(), options.suffix()))?;
    if target.is_namespace() {
        eprintln!(
            "Note: it is empty. --contents lists the objects that it held, and --contents --revert recreates them."
        );
    }
    Ok(())
}

/// What has come back.
pub struct Recreation {
    /// Whether it is a PVC that has got the files of its deleted volume.
    pub has_files: bool,
    /// What does not come back with it.
    pub warnings: Vec<String>,
}

/// Creates a deleted object again, and warns of what does not come back with it.
pub async fn recreate(target: &Target, version: &Value, options: Options) -> Result<Recreation> {
    let recreation = create(target, version, options.is_dry_run, options.is_forced).await?;
    for warning in &recreation.warnings {
        eprintln!("Warning: {}: {}", target.label(), escape(warning));
    }
    Ok(recreation)
}

/// Creates a deleted object again. Fails for a local-path PVC that does not get its files back.
pub async fn create_again(target: &Target, version: &Value, is_dry_run: bool) -> Result<Recreation> {
    create(target, version, is_dry_run, false).await
}

async fn create(
    target: &Target,
    version: &Value,
    is_dry_run: bool,
    accepts_empty_volume: bool,
) -> Result<Recreation> {
    let label = target.label();
    let failed = || format!("cannot recreate {label}");
    let mut object = object_to_write(version, None);

    let mut warnings = Vec::new();
    if let Some(volume) = DeletedVolume::of(target, version).await.with_context(failed)? {
        match volume.bring_back(target, &object, is_dry_run).await {
            Ok(()) if is_dry_run => {
                let warning = "a dry run does not check that its node still keeps its files".to_owned();
                return Ok(Recreation { has_files: false, warnings: vec![warning] });
            }
            Ok(()) => return Ok(Recreation { has_files: true, warnings }),
            Err(error) if accepts_empty_volume => {
                warnings.push(format!("it gets a new, empty volume, since {error:#}"));
                bindings::remove_keys(&mut object, "/spec", &["volumeName"]);
            }
            Err(error) => {
                let restore =
                    volume.restore_command().map(|line| select_cluster(line, &target.cluster_flags));
                let backup =
                    restore.map(|line| format!(" To create it from its latest backup, run `{line}`."));
                bail!(
                    "{}: {error:#}.{} With --force, `skiff history` recreates it with an empty volume",
                    failed(),
                    backup.unwrap_or_default()
                )
            }
        }
    }
    warnings.extend(bindings::release(target, version, &mut object).await.with_context(failed)?);

    let path = target.path_for(version);
    let collection = path.rsplit_once('/').map_or("", |(collection, _)| collection);
    let mut attempts = 1;
    while let Err(error) = target.write(Method::POST, collection, &object, is_dry_run).await {
        match bindings::release_taken_address(&mut object, &error.to_string()) {
            Some(warning) if attempts < MAX_ATTEMPTS => warnings.push(warning),
            _ => return Err(quote_refusal(error).context(failed())),
        }
        attempts += 1;
    }
    Ok(Recreation { has_files: false, warnings })
}

/// The part of a state that an undo compares.
pub fn user_fields(state: &Value) -> Value {
    let mut object = object_to_write(state, None);
    bindings::remove_keys(&mut object, "/metadata/annotations", &ROLLOUT_COUNTERS);
    object
}

/// An old version as it is written over `current`, or as it is created again. A new object has no owners: if they are
/// gone, the garbage collector would delete it at once.
pub fn object_to_write(version: &Value, current: Option<&Value>) -> Value {
    let mut object = version.as_object().cloned().unwrap_or_default();
    object.remove("status");
    let mut metadata = pick_metadata(version, &RESTORED_METADATA);
    keep_volume_annotations(&mut metadata, current.unwrap_or(&Value::Null));

    if let Some(current) = current {
        metadata.extend(pick_metadata(current, &KEPT_METADATA));
        if let Some(status) = current.get("status") {
            object.insert("status".to_owned(), status.clone());
        }
    }

    object.insert("metadata".to_owned(), metadata.into());
    Value::Object(object)
}

fn keep_volume_annotations(metadata: &mut Map<String, Value>, current: &Value) {
    let mut annotations =
        metadata.remove("annotations").unwrap_or_default().as_object().cloned().unwrap_or_default();
    for key in VOLUME_ANNOTATIONS {
        match current["metadata"]["annotations"].get(key) {
            Some(value) => annotations.insert(key.to_owned(), value.clone()),
            None => annotations.remove(key),
        };
    }
    if !annotations.is_empty() {
        metadata.insert("annotations".to_owned(), annotations.into());
    }
}

fn pick_metadata(object: &Value, fields: &[&str]) -> Map<String, Value> {
    let metadata = &object["metadata"];
    fields.iter().filter_map(|&field| Some((field.to_owned(), metadata.get(field)?.clone()))).collect_btree()
}

#[cfg(test)]
mod tests {
    use pod_rules::volume_status;

    use super::*;
    use serde_json::json;

    #[test]
    fn an_order_for_a_volume_is_never_given_again() {
        let pvc = |annotations: Value| json!({"metadata": {"name": "db", "annotations": annotations}});
        let ordered =
            pvc(json!({volume_status::REQUEST: "restore", volume_status::STATUS: "old", "team": "a"}));
        let taken = pvc(json!({volume_status::STATUS: "new", "team": "b"}));
        let expected = pvc(json!({volume_status::STATUS: "new", "team": "a"}));

        let undo = Edit::Undo { before: &ordered, after: &taken, author: "ann" };
        for edit in [Edit::Restore(&ordered), undo] {
            assert_eq!(edit.apply(&taken).expect("no conflict"), expected);
        }
        assert_eq!(object_to_write(&ordered, None), pvc(json!({"team": "a"})));
    }

    #[test]
    fn only_what_users_own_is_restored() {
        let version = json!({"spec": {"a": 1}, "status": {"s": 1}, "metadata": {"name": "x", "labels": {"l": "1"}, "uid": "old",
            "deletionTimestamp": "t", "finalizers": ["f"], "ownerReferences": [{"uid": "o"}], "managedFields": [{}]}});
        assert_eq!(
            object_to_write(&version, None),
            json!({"metadata": {"name": "x", "labels": {"l": "1"}}, "spec": {"a": 1}})
        );
        let current = json!({"spec": {"b": 2}, "status": {"s": 2},
            "metadata": {"name": "x", "annotations": {"n": "2"}, "uid": "new", "resourceVersion": "9", "finalizers": ["g"]}});
        let expected = json!({"spec": {"a": 1}, "status": {"s": 2},
            "metadata": {"name": "x", "labels": {"l": "1"}, "uid": "new", "resourceVersion": "9", "finalizers": ["g"]}});
        assert_eq!(object_to_write(&version, Some(&current)), expected);
    }
}
