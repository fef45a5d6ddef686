//! `skiff volume`. But for a purge, it needs rights only in the PVC's namespace, and the server does the work.

mod deleted;
mod list;
mod lost_nodes;
mod moving;
mod request;
mod restore_all;
mod restoring;
mod take_over;

use anyhow::{Result, bail};
use api_client::Context;
use api_machinery::names::is_dns1123_subdomain;
use clap::{Args, Subcommand};
use pod_rules::volume_status::{Action, Request};

use self::moving::MoveFlags;
use self::request::Requester;
use self::restoring::RestoreFlags;

const REQUEST_ID_LENGTH: usize = 12;

/// The subcommands of `skiff volume`.
#[derive(Subcommand)]
pub enum VolumeCommand {
    /// Show each volume's node, used and claimed size, and last backup, and the deleted volumes that are kept; or the backups of one PVC
    List {
        /// List the backups and kept copies of this PVC
        #[arg(value_parser = parse_name)]
        pvc: Option<String>,
        /// List all namespaces; the default if you may, and no namespace is given
        #[arg(long, short = 'A', conflicts_with = "pvc")]
        all_namespaces: bool,
    },
    /// Back up a volume now
    Backup(Claim),
    /// Bring back a backup, or with --all every volume whose data is missing; a volume's pods are restarted, and its files are
    /// kept beside it
    Restore(RestoreFlags),
    /// Move a volume, or all of a node, to another node; its pods are stopped only for the last changes
    Move(MoveFlags),
    /// Read all backups of a volume now, and repair and prune them; fails if one is damaged
    Check(Claim),
    /// Let this restored cluster write to the repository in the original's place; only for administrators
    TakeOver,
    /// Remove the copies of a volume that restores have kept
    Discard(Claim),
    /// Stop a volume's backup, restore or move
    Cancel(Claim),
    /// Bring back a deleted PVC with its files, which its node keeps for seven days
    Undelete(UndeleteFlags),
    /// Erase the kept files of a deleted PVC now; only for administrators
    Purge(DeletedClaim),
}

/// The deleted volume of a subcommand.
#[derive(Args)]
pub struct DeletedClaim {
    /// Name of the deleted PVC
    #[arg(value_parser = parse_name)]
    pvc: String,
    /// ID of the deleted volume, as `skiff volume list` shows it; needed for a copy, or if the name had several
    #[arg(long, value_parser = parse_name)]
    id: Option<String>,
}

/// Flags of `skiff volume undelete`.
#[derive(Args)]
pub struct UndeleteFlags {
    #[command(flatten)]
    claim: DeletedClaim,
    /// Give the PVC this name instead of its old one
    #[arg(long = "as", value_parser = parse_name, value_name = "NEW_PVC")]
    new_claim: Option<String>,
    /// Take the files from a deleted namespace of the same name; only for administrators
    #[arg(long, value_parser = parse_name, value_name = "UID")]
    namespace_uid: Option<String>,
}

/// The PVC of a subcommand.
#[derive(Args)]
pub struct Claim {
    /// Name of the PVC
    #[arg(value_parser = parse_name)]
    pvc: String,
}

/// Overrides the checks before a restore or a move.
#[derive(Args)]
pub struct Force {
    /// Go on although a pod has no controller, is a Job's or could not start again, or the disk seems too small
    #[arg(long)]
    force: bool,
}

/// Also takes `pvc/NAME`, as kubectl prints it.
fn parse_name(text: &str) -> Result<String> {
    let name = text.strip_prefix("pvc/").or(text.strip_prefix("persistentvolumeclaim/")).unwrap_or(text);
    match is_dns1123_subdomain(name).first() {
        Some(problem) => bail!("{problem}"),
        None => Ok(name.to_owned()),
    }
}

/// Runs a subcommand in `namespace`, which the user has named or else is the kubeconfig's.
pub async fn run(
    command: VolumeCommand,
    context: Context,
    namespace: &str,
    is_namespace_given: bool,
) -> Result<()> {
    let requester = Requester::new(&context, namespace);
    let request =
        |action| Request::new(context.entropy.suffix(REQUEST_ID_LENGTH), action, context.clock.now());

    match command {
        VolumeCommand::List { pvc: Some(name), .. } => list::backups(&context, &requester.read(&name).await?),
        VolumeCommand::List { all_namespaces: true, .. } => {
            list::volumes(&context, list::Scope::All, namespace).await
        }
        VolumeCommand::List { .. } if is_namespace_given => {
            list::volumes(&context, list::Scope::Only(namespace), namespace).await
        }
        VolumeCommand::List { .. } => {
            list::volumes(&context, list::Scope::AllOrElse(namespace), namespace).await
        }
        VolumeCommand::Backup(claim) => requester.submit(&claim.pvc, request(Action::Backup)).await,
        VolumeCommand::Check(claim) => requester.submit(&claim.pvc, request(Action::Check)).await,
        VolumeCommand::TakeOver => take_over::run(&context).await,
        VolumeCommand::Discard(claim) => requester.submit(&claim.pvc, request(Action::Discard)).await,
        VolumeCommand::Cancel(claim) => requester.cancel(&claim.pvc, request(Action::Cancel)).await,
        VolumeCommand::Undelete(UndeleteFlags { claim, new_claim, namespace_uid }) => {
            let request = Request { deleted: claim.id, namespace_uid, ..request(Action::Undelete) };
            deleted::undelete(&context, namespace, &claim.pvc, new_claim.as_deref(), request).await
        }
        VolumeCommand::Purge(claim) => {
            deleted::purge(&context, namespace, &claim.pvc, claim.id.as_deref()).await
        }
        VolumeCommand::Move(flags) => {
            moving::run(&context, namespace, is_namespace_given, flags, request(Action::Move)).await
        }
        VolumeCommand::Restore(flags) => {
            restoring::run(&context, namespace, is_namespace_given, flags, request(Action::Restore)).await
        }
    }
}
