//! The state of local-path volumes, in the table of PVCs and on the page of one.

use bytesize::ByteSize;
use maud::{Markup, html};
use pod_rules::volume_status::{Action, Failure, Protection, Status};
use serde_json::Value;
use why::backup_state::{Flaw, flaws};

use crate::cluster::entry::{Health, State};
use crate::cluster::volume::{self, VolumeSummary};
use crate::view::View;
use crate::widgets::{self, card, fact};

const MAX_ROWS: usize = 20;

/// A column of the table of PVCs.
#[derive(Clone, Copy)]
pub enum Field {
    Node,
    Used,
    LastBackup,
    Activity,
}

pub const COLUMNS: [(&str, Field); 4] = [
    ("Node", Field::Node),
    ("Used", Field::Used),
    ("Last backup", Field::LastBackup),
    ("Activity", Field::Activity),
];

pub fn cell(view: &View<'_>, volume: Option<&VolumeSummary>, field: Field) -> Markup {
    let none = html! { span.muted { "–" } };
    let Some(volume) = volume else { return none };

    match field {
        Field::Node if volume.node.is_empty() => none,
        Field::Node => {
            html! { a href=(view.object_link("nodes", "", &volume.node)) { (widgets::object_name(&volume.node)) } }
        }
        Field::Used => volume.used_bytes.map_or(none, |bytes| html! { (ByteSize(bytes)) }),
        Field::LastBackup => last_backup(view, volume),
        Field::Activity => volume.activity.map_or(none, |action| html! { (activity(action)) }),
    }
}

fn last_backup(view: &View<'_>, volume: &VolumeSummary) -> Markup {
    html! {
        @match (volume.last_backup, volume.protection) {
            (Some(time), _) => { (widgets::time_ago(view, time)) }
            (None, _) if volume.is_unlisted => { "Unknown" }
            (None, Protection::Off) => { span.muted { "Off" } }
            (None, Protection::Excluded) => { span.muted { "Excluded" } }
            (None, Protection::Scheduled) if volume.problem.is_some() => { "None" }
            (None, Protection::Scheduled) => { "None yet" }
        }
        @if let Some(problem) = volume.problem { " " (State::new(Health::Broken, problem)) }
    }
}

fn activity(action: Action) -> State {
    let text = match action {
        Action::Backup => "Backing up",
        Action::Restore => "Restoring",
        Action::Move => "Moving",
        Action::Check => "Checking backups",
        Action::Discard => "Discarding copies",
        Action::Undelete => "Bringing back its files",
        Action::Cancel => "Cancelling",
    };
    State::new(Health::Changing, text)
}

fn flaw_fact(view: &View<'_>, status: &Status, flaw: Flaw<'_>) -> Markup {
    let dated = |Failure { time, message }: &Failure| {
        html! { (widgets::time_ago(view, time.as_second())) ": " (widgets::quotation(message)) }
    };
    let found = html! { @if let Some(damage) = &status.health.damage { " Found " (dated(damage)) } };

    match flaw {
        Flaw::Unreadable(failure) => fact(
            "Repository unreadable",
            &html! { "Since " (dated(failure)) " It may have other backups than those listed." },
        ),
        Flaw::LatestDamaged => fact("Damage", &html! { "The latest backup cannot be restored." (found) }),
        Flaw::EarlierDamaged(count) => {
            fact("Damage", &html! { (count) " of the earlier backups cannot be restored." (found) })
        }
        Flaw::BackupFailed(failure) => fact("Backup failed", &dated(failure)),
        Flaw::CheckFailed(failure) => fact("Check failed", &dated(failure)),
        Flaw::LeftOut(paths) => fact("Mounts left out", &widgets::quotation(&paths.join(", "))),
        Flaw::Repaired(_) => {
            fact("Repaired damage", &html! { "Have the repository's disk or bucket checked." (found) })
        }
    }
}

/// Nothing for a PVC without a local-path volume. Its users can write the status, so every string of it is quoted.
pub fn cards(view: &View<'_>, claim: &Value) -> Markup {
    let Some(status) = volume::status(claim) else { return html! {} };
    let summary = VolumeSummary::of(&status);

    let facts = html! {
        dl.facts.wide {
            @for (name, field) in &COLUMNS[..3] { (fact(name, &cell(view, Some(&summary), *field))) }
            @for flaw in flaws(&status) { (flaw_fact(view, &status, flaw)) }
            @if let Some(current) = &status.activity {
                (fact("Activity", &html! {
                    (activity(current.action)) " " (widgets::quotation(&current.step))
                    @if current.holds_pods { " Its pods wait until that has ended." }
                }))
            }
            @for kept in status.kept.iter().take(MAX_ROWS) { (fact("Kept copy", &widgets::object_name(kept))) }
        }
        (widgets::remainder(status.kept.len(), MAX_ROWS))
    };

    let backups = html! {
        @for backup in status.backups.iter().rev().take(MAX_ROWS) {
            tr {
                td { (widgets::object_name(&backup.id)) @if backup.is_damaged { " " (State::new(Health::Broken, "Damaged")) } }
                td { (widgets::time_ago(view, backup.time.as_second())) }
                td { (ByteSize(backup.bytes)) }
            }
        }
    };
    let backups = html! {
        (widgets::table("Backups", &["ID", "Taken", "Size"], backups)) (widgets::remainder(status.backups.len(), MAX_ROWS))
    };
    html! { (card("Volume", facts)) @if !status.backups.is_empty() { (card("Backups", backups)) } }
}
