//! `skiff volume move`.

use anyhow::Result;
use api_client::Context;
use clap::Args;
use pod_rules::volume_status::Request;

use super::request::Requester;
use super::{Claim, Force, parse_name};

/// Flags of `skiff volume move`.
#[derive(Args)]
pub struct MoveFlags {
    #[command(flatten)]
    claim: Claim,
    /// The node that gets the volume
    #[arg(long, value_parser = parse_name, value_name = "NODE")]
    to: String,
    #[command(flatten)]
    force: Force,
}

pub async fn run(context: &Context, namespace: &str, flags: MoveFlags, request: Request) -> Result<()> {
    let MoveFlags { claim, to, force } = flags;
    let request = Request { to: Some(to), force: force.force, ..request };
    Requester::new(context, namespace).submit(&claim.pvc, request).await
}
