//! Refuses the registration of a kubelet whose release of Skiff may not run beside this one. An older agent compares only the
//! versions of Kubernetes, and this is the first request that shows its own.
//!
//! A Node that exists may still report its status, which would otherwise be false. `skiff why` names it.

use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use api_machinery::{VERSION, release};

use super::{forbidden, is_core_resource};
use crate::auth::authz::node::node_name_of;
use crate::types::{AdmissionRequest, Operation};

pub fn admit(request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    // Others may create any Node, as a restore from a backup does.
    if request.operation != Operation::Create
        || !is_core_resource(request, "nodes", "")
        || node_name_of(request.user).is_none()
    {
        return Ok(());
    }

    let version = request.object.as_deref().map_or("", |node| node.str_at("/status/nodeInfo/kubeletVersion"));
    release::check_adjacent(version, VERSION)
        .map_err(|error| forbidden(request, format_args!("the server has version {VERSION}: {error}")))
}
