//! Brings the kernel's overlay device and routes in line with a plan.

use host::network::links::{self, LinkError};

use crate::difference::difference;
use crate::plan::{DEVICE, PROTOCOL, Plan};

/// Applies a plan.
pub async fn apply(plan: &Plan) -> Result<(), LinkError> {
    let changes = difference(plan, &links::overlay_state(DEVICE, PROTOCOL).await?);
    for change in &changes {
        tracing::debug!(%change, "updating the pod network");
    }
    links::apply(changes).await
}
