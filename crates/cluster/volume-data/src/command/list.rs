//! `skiff volume list`, from what the controller has written on the PVCs.

use anyhow::{Context as _, Result};
use api_client::{Api, Context, ObjectKey};
use api_machinery::table::since;
use api_machinery::terminal::escape;
use api_machinery::terminal::table;
use bytesize::ByteSize;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::ListParams;
use pod_rules::local_path;
use pod_rules::volume_status::{Backup, BackupHealth, Protection, Status, status};
use pod_rules::volumes::{PROVISIONER, annotation, is_bound};

use super::deleted::Listing;

/// The namespaces to list.
#[derive(Clone, Copy)]
pub enum Scope<'a> {
    All,
    Only(&'a str),
    /// All, unless the user may not read them.
    AllOrElse(&'a str),
}

fn describe_last_backup(status: &Status, now: Timestamp) -> String {
    let last = status.backups.iter().rfind(|backup| !backup.is_of_earlier_volume && !backup.is_damaged);
    match (last, status.protection) {
        (Some(backup), _) => format!("{} ago", since(backup.time, now)),
        _ if status.is_listing_uncertain() => "unknown".to_owned(),
        _ if status.backups.iter().any(|backup| !backup.is_of_earlier_volume) => "damaged".to_owned(),
        (None, Protection::Off) => "off".to_owned(),
        (None, Protection::Excluded) => "excluded".to_owned(),
        (None, Protection::Scheduled) => "none yet".to_owned(),
    }
}

/// What keeps the list of backups from being all that a user needs to know.
fn describe_health(status: &Status) -> Vec<String> {
    let BackupHealth { listing_failure, maintenance_failure, damage, left_out, .. } = &status.health;
    let mut notes = Vec::new();
    match listing_failure {
        Some(failure) => notes.push(format!(
            "the repository cannot be read, so its backups may be others: {}",
            failure.message
        )),
        None if status.is_unlisted => notes.push("the repository has not been read yet".to_owned()),
        None => {}
    }
    notes.extend(maintenance_failure.as_ref().map(|failure| format!("check failed: {}", failure.message)));
    notes.extend(
        damage.as_ref().map(|damage| format!("damage found at {:.0}: {}", damage.time, damage.message)),
    );
    if !left_out.is_empty() {
        notes.push(format!("backups leave out the mounts at {}", left_out.join(", ")));
    }
    notes
}

fn describe_state(status: &Status) -> String {
    let mut notes = Vec::new();
    notes.extend(
        status.activity.as_ref().map(|activity| format!("{}: {}", activity.action.name(), activity.step)),
    );
    notes.extend(status.backup_failure.as_ref().map(|failure| format!("backup failed: {}", failure.message)));
    notes.extend(describe_health(status));
    if status.protection != Protection::Scheduled && !status.backups.is_empty() {
        notes.push("no scheduled backups".to_owned());
    }
    if status.backups.last().is_some_and(|backup| backup.is_of_earlier_volume) {
        notes.push("has backups of an earlier volume".to_owned());
    }
    match status.kept.len() {
        0 => {}
        1 => notes.push("1 kept copy".to_owned()),
        count => notes.push(format!("{count} kept copies")),
    }
    notes.join("; ")
}

/// Other volumes get a row too, or the list would suggest that all data is backed up.
fn describe_claim(claim: &PersistentVolumeClaim, now: Timestamp) -> Option<[String; 7]> {
    let [node, used, last_backup, notes] = match status(claim).filter(|status| !status.node.is_empty()) {
        Some(status) => [
            status.node.clone(),
            status.used_bytes.map_or_else(|| "unknown".to_owned(), |bytes| ByteSize(bytes).to_string()),
            describe_last_backup(&status, now),
            describe_state(&status),
        ],
        None if is_bound(claim)
            && annotation(&claim.metadata, PROVISIONER) != Some(local_path::PROVISIONER) =>
        {
            ["<none>", "unknown", "never", "not a local-path volume"].map(str::to_owned)
        }
        // The controller has yet to report on it.
        None if is_bound(claim) => ["<none>", "unknown", "unknown", ""].map(str::to_owned),
        None => return None,
    };

    let ObjectKey { namespace, name } = ObjectKey::of(claim);
    let claimed =
        claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()?.get("storage"));
    let claimed = claimed.map(|size| size.0.clone()).unwrap_or_default();
    Some([namespace.to_string(), name.to_string(), node, used, claimed, last_backup, notes])
}

pub async fn volumes(context: &Context, scope: Scope<'_>, own_namespace: &str) -> Result<()> {
    let list = |api: Api<PersistentVolumeClaim>| async move { api.list(&ListParams::default()).await };
    let in_namespace = |namespace| list(Api::namespaced(context.client.clone(), namespace));
    let claims = match scope {
        Scope::Only(namespace) => in_namespace(namespace).await?,
        Scope::All | Scope::AllOrElse(_) => match (list(Api::all(context.client.clone())).await, scope) {
            (Err(kube::Error::Api(refusal)), Scope::AllOrElse(namespace)) if refusal.code == 403 => {
                in_namespace(namespace).await?
            }
            (listed, _) => listed?,
        },
    };

    let now = context.clock.now();
    let rows = Vec::from_iter(claims.items.iter().filter_map(|claim| describe_claim(claim, now)));

    if !rows.is_empty() {
        print!("{}", table(["NAMESPACE", "PVC", "NODE", "USED", "CLAIMED", "LAST BACKUP", "NOTES"], &rows));
    }

    let only = if let Scope::Only(namespace) = scope { Some(namespace) } else { None };
    let has_deleted = match Listing::read(context, own_namespace, only.as_slice()).await? {
        Some(listing) => listing.print(context, only, !rows.is_empty()),
        None => {
            eprintln!("Note: deleted volumes are listed only with permission to get the Namespace.");
            false
        }
    };
    if rows.is_empty() && !has_deleted {
        eprintln!("No local-path volumes found.");
    }
    Ok(())
}

fn describe_backup(backup: &Backup) -> &'static str {
    match (backup.is_damaged, backup.is_of_earlier_volume) {
        (true, true) => "damaged; of an earlier volume",
        (true, false) => "damaged",
        (false, true) => "of an earlier volume",
        (false, false) => "",
    }
}

pub fn backups(context: &Context, claim: &PersistentVolumeClaim) -> Result<()> {
    let status = status(claim)
        .filter(|status| !status.node.is_empty())
        .context("the PVC is not bound to a local-path volume")?;
    let now = context.clock.now();

    let rows: Vec<_> = (status.backups.iter().rev())
        .map(|backup| {
            [
                backup.id.clone(),
                backup.time.to_string(),
                since(backup.time, now),
                ByteSize(backup.bytes).to_string(),
                describe_backup(backup).to_owned(),
            ]
        })
        .collect();
    if rows.is_empty() {
        println!("backups: {}", describe_last_backup(&status, now));
    } else {
        print!("{}", table(["BACKUP", "TIME", "AGE", "SIZE", "NOTES"], &rows));
    }

    let mut notes: Vec<String> = status.kept.iter().map(|place| format!("kept copy: {place}")).collect();
    notes.extend(describe_health(&status));
    notes.extend(status.health.maintained.map(|time| format!("last check: {time:.0}")));
    notes.extend(status.backup_due.map(|due| format!("next backup: {due:.0}")));
    notes.extend(
        status
            .backup_failure
            .map(|failure| format!("backup failed {} ago: {}", since(failure.time, now), failure.message)),
    );
    notes.extend(
        status.activity.map(|activity| format!("{} in progress: {}", activity.action.name(), activity.step)),
    );
    notes.extend(status.outcome.map(|outcome| format!("last request: {}", outcome.message)));
    for note in notes {
        println!("{}", escape(&note));
    }
    Ok(())
}
