//! The calls that the kubelet makes to one device plugin.

use std::path::Path;
use std::time::Duration;

use grpc::{Connection, Error, Streaming};

use super::allocations::{CandidateDevices, DeviceIds};
use super::messages::*;

const OPTIONS_TIMEOUT: Duration = Duration::from_secs(10);
const PRE_START_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of allocation calls, which may have to prepare devices.
const ALLOCATE_TIMEOUT: Duration = Duration::from_secs(240);

/// A plugin that registered. Clones share its connection.
#[derive(Debug, Clone)]
pub(super) struct Plugin {
    connection: Connection,
    options: DevicePluginOptions,
}

impl Plugin {
    pub async fn connect(socket: &Path) -> Result<Self, Error> {
        let connection = Connection::new(socket);
        let method = "/v1beta1.DevicePlugin/GetDevicePluginOptions";
        let options = connection.unary(method, Empty {}, OPTIONS_TIMEOUT).await?;
        Ok(Self { connection, options })
    }

    /// Calls `ListAndWatch`.
    pub async fn list_and_watch(&self) -> Result<Streaming<ListAndWatchResponse>, Error> {
        self.connection.stream("/v1beta1.DevicePlugin/ListAndWatch", Empty {}).await
    }

    /// Calls `GetPreferredAllocation`, if the plugin supports it.
    pub async fn preferred_allocation(
        &self,
        candidates: &CandidateDevices,
        count: usize,
    ) -> Result<Vec<String>, Error> {
        if !self.options.get_preferred_allocation_available || candidates.reused.len() == count {
            return Ok(Vec::new());
        }

        let container_request = ContainerPreferredAllocationRequest {
            available: candidates.free.union(&candidates.reused).cloned().collect(),
            must_include: candidates.reused.iter().cloned().collect(),
            allocation_size: i32::try_from(count).unwrap_or(i32::MAX),
        };
        let request = PreferredAllocationRequest { container_requests: vec![container_request] };

        let method = "/v1beta1.DevicePlugin/GetPreferredAllocation";
        let response: PreferredAllocationResponse =
            self.connection.unary(method, request, OPTIONS_TIMEOUT).await?;
        Ok(response.container_responses.into_iter().flat_map(|response| response.devices_ids).collect())
    }

    pub async fn allocate(&self, ids: &DeviceIds) -> Result<Option<ContainerAllocateResponse>, Error> {
        let request = AllocateRequest { container_requests: vec![container_allocate_request(ids)] };
        let method = "/v1beta1.DevicePlugin/Allocate";
        let response: AllocateResponse = self.connection.unary(method, request, ALLOCATE_TIMEOUT).await?;
        Ok(response.container_responses.into_iter().next())
    }

    /// Calls `PreStartContainer`, if the plugin requires it.
    pub async fn pre_start_container(&self, ids: &DeviceIds) -> Result<(), Error> {
        if !self.options.pre_start_required {
            return Ok(());
        }

        let method = "/v1beta1.DevicePlugin/PreStartContainer";
        self.connection
            .unary::<_, Empty>(method, container_allocate_request(ids), PRE_START_TIMEOUT)
            .await
            .map(drop)
    }
}

fn container_allocate_request(ids: &DeviceIds) -> ContainerAllocateRequest {
    ContainerAllocateRequest { devices_ids: ids.iter().cloned().collect() }
}
