//! `skiff volume restore`.

use anyhow::Result;
use api_client::Context;
use api_machinery::quantity::Quantity;
use clap::Args;
use pod_rules::volume_status::Request;

use super::request::{NewClaim, Requester};
use super::{Claim, Force, parse_name};

/// Flags of `skiff volume restore`.
#[derive(Args)]
pub struct RestoreFlags {
    #[command(flatten)]
    claim: Claim,
    /// ID of the backup, as `skiff volume list PVC` shows it; defaults to the latest
    #[arg(long, value_parser = parse_name, value_name = "ID")]
    backup: Option<String>,
    /// Restore on this node instead of the volume's own, which may be dead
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

pub async fn run(context: &Context, namespace: &str, flags: RestoreFlags, request: Request) -> Result<()> {
    let RestoreFlags { claim, backup, to, new_claim, size, storage_class, namespace_uid, force } = flags;
    let request = Request { to, backup, namespace_uid, force: force.force, ..request };
    let new = NewClaim { name: new_claim, size, storage_class };
    Requester::new(context, namespace).restore(&claim.pvc, request, new).await
}
