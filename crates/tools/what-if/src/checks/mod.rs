//! Questions to the copy once it has settled. Only what the state before the change does not show counts.

mod causes;
mod copies;
mod diagnosis;
mod network_policies;
mod next_pod;
mod stale_variables;

use std::sync::Arc;

use anyhow::Result;

use crate::effects::Comparison;
use crate::finding::Outcome;
use crate::prepare::PreparedCluster;
use crate::sandbox::ControlPlane;
pub use causes::{add_root_causes, add_volume_remedies};
use copies::Copies;

pub async fn run(
    cluster: &Arc<PreparedCluster>,
    comparison: &Comparison<'_>,
    control_plane: &ControlPlane,
    outcome: &mut Outcome,
) -> Result<()> {
    let mut copies = Copies::new(cluster, comparison.before, control_plane);
    next_pod::check(comparison, &mut copies, outcome).await?;
    if comparison.change.only_moves_pods() {
        return Ok(());
    }

    let connections = diagnosis::check(comparison, &mut copies, outcome).await?;
    network_policies::check(comparison, &connections, outcome);
    Ok(())
}
