//! `skiff volume restore`.

use anyhow::{Result, ensure};
use api_client::Context;
use api_machinery::quantity::Quantity;
use clap::Args;
use pod_rules::volume_status::Request;

use super::list::Scope;
use super::request::{NewClaim, Requester};
use super::{Force, parse_name, restore_all};

/// Flags of `skiff volume restore`.
#[derive(Args)]
pub struct RestoreFlags {
    /// Name of the PVC
    #[arg(value_parser = parse_name, required_unless_present = "all")]
    pvc: Option<String>,
    /// Restore every volume whose data is missing, in all namespaces unless one is given, and leave the others alone
    #[arg(long, conflicts_with_all = ["pvc", "backup", "new_claim", "size", "storage_class", "namespace_uid"])]
    all: bool,
    /// With --all: the nodes that are not ready will not come back, so restore their volumes on others, and delete their pods
    #[arg(long, requires = "all", conflicts_with = "pvc")]
    lost_nodes: bool,
    /// ID of the backup, as `skiff volume list PVC` shows it; defaults to the latest
    #[arg(long, value_parser = parse_name, value_name = "ID")]
    backup: Option<String>,
    /// Restore on this node instead of the volume's own, which may be dead; with --all, only the volumes of --lost-nodes
    #[arg(long, value_parser = parse_name, value_name = "NODE")]
    to: Option<String>,
    /// Restore into a new PVC of this name, and leave the volume alone
    #[arg(long = "as", visible_alias = "into", value_parser = parse_name, value_name = "NEW_PVC")]
    new_claim: Option<String>,
    /// Size of a PVC that is created, such as 10Gi; needed if the original has been deleted
    #[arg(long, value_parser = parse_size)]
    size: Option<String>,
    /// StorageClass of a PVC that is created; defaults to the original's, or local-path
    #[arg(long, value_parser = parse_name, value_name = "CLASS")]
    storage_class: Option<String>,
    /// Take the backup from a deleted namespace of the same name; only for administrators
    #[arg(long, value_parser = parse_name, value_name = "UID")]
    namespace_uid: Option<String>,
    #[command(flatten)]
    force: Force,
}

fn parse_size(text: &str) -> Result<String> {
    Quantity::parse(text)?;
    Ok(text.to_owned())
}

pub async fn run(
    context: &Context,
    namespace: &str,
    is_namespace_given: bool,
    flags: RestoreFlags,
    request: Request,
) -> Result<()> {
    let RestoreFlags {
        pvc,
        all: _,
        lost_nodes,
        backup,
        to,
        new_claim,
        size,
        storage_class,
        namespace_uid,
        force,
    } = flags;
    let Some(pvc) = pvc else {
        ensure!(
            to.is_none() || lost_nodes,
            "with --all, --to is the node for the volumes of --lost-nodes, and needs that flag"
        );
        let scope = if is_namespace_given { Scope::Only(namespace) } else { Scope::AllOrElse(namespace) };
        let options = restore_all::Options { has_lost_nodes: lost_nodes, to, force: force.force };
        return restore_all::run(context, scope, options).await;
    };

    let request = Request { to, backup, namespace_uid, force: force.force, ..request };
    let new = NewClaim { name: new_claim, size, storage_class };
    Requester::new(context, namespace).restore(&pvc, request, new).await
}
