//! A device plugin that speaks gRPC over a real socket. Its devices are `/dev/zero` under another name.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, stream};
use grpc::{Connection, Service, Status};
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::messages::*;

pub const RESOURCE: &str = "example.com/thing";

type Calls = Arc<Mutex<Vec<String>>>;

/// Dropping the plugin stands for its process exiting.
pub struct FakePlugin {
    devices: watch::Sender<&'static str>,
    calls: Calls,
    directory: PathBuf,
    _serving: JoinSet<()>,
}

fn note(calls: &Calls, call: &str, ids: &[String]) {
    calls.lock().push(format!("{call} {}", ids.join(" ")));
}

/// Devices by ID; `!` marks an unhealthy one, and `@` its NUMA node.
fn list(text: &str) -> ListAndWatchResponse {
    let device = |word: &str| Device {
        id: word.split(['!', '@']).next().expect("an ID").to_owned(),
        health: if word.ends_with('!') { "Unhealthy" } else { HEALTHY }.to_owned(),
        topology: word
            .split_once('@')
            .map(|(_, id)| TopologyInfo { nodes: vec![NumaNode { id: id.parse().expect("a number") }] }),
    };
    ListAndWatchResponse { devices: text.split_whitespace().map(device).collect() }
}

fn lists(devices: watch::Receiver<&'static str>) -> impl Stream<Item = Result<ListAndWatchResponse, Status>> {
    stream::unfold((devices, true), |(mut devices, first)| async move {
        if !first {
            devices.changed().await.ok()?;
        }
        let now = list(*devices.borrow_and_update());
        Some((Ok(now), (devices, false)))
    })
}

/// The device `cdi-only` is given only as a CDI device, and `cdi-too` in both ways.
fn allocate(calls: &Calls, directory: &Path, request: AllocateRequest) -> AllocateResponse {
    let response = |requested: ContainerAllocateRequest| {
        note(calls, "allocate", &requested.devices_ids);
        let with_cdi = requested.devices_ids.iter().filter(|id| id.starts_with("cdi-"));
        let cdi_devices = with_cdi.map(|id| CdiDevice { name: format!("{RESOURCE}={id}") }).collect();
        if requested.devices_ids == ["cdi-only"] {
            return ContainerAllocateResponse { cdi_devices, ..ContainerAllocateResponse::default() };
        }

        ContainerAllocateResponse {
            cdi_devices,
            envs: [("THING".to_owned(), requested.devices_ids.join(" "))].into(),
            mounts: vec![Mount {
                container_path: "/thing".to_owned(),
                host_path: directory.to_string_lossy().into_owned(),
                read_only: false,
            }],
            devices: vec![DeviceSpec {
                container_path: "/dev/thing".to_owned(),
                host_path: "/dev/zero".to_owned(),
                permissions: "r".to_owned(),
            }],
            ..ContainerAllocateResponse::default()
        }
    };
    AllocateResponse { container_responses: request.container_requests.into_iter().map(response).collect() }
}

/// Prefers the last available devices.
fn prefer(request: PreferredAllocationRequest) -> PreferredAllocationResponse {
    let response = |requested: ContainerPreferredAllocationRequest| ContainerPreferredAllocationResponse {
        devices_ids: requested.available.last().cloned().into_iter().collect(),
    };
    PreferredAllocationResponse {
        container_responses: request.container_requests.into_iter().map(response).collect(),
    }
}

impl FakePlugin {
    /// Starts in the kubelet's plugin directory; containers with its devices see `directory`.
    pub fn start(directory: &Path, dir: &Path, devices: &'static str) -> Self {
        let socket = directory.join("thing.sock");
        if socket.exists() {
            std::fs::remove_file(&socket).expect("an old socket");
        }
        let listener = UnixListener::bind(socket).expect("a socket");
        let (devices, seen) = watch::channel(devices);
        let calls = Calls::default();
        let allocated = calls.clone();
        let reported = calls.clone();
        let dir = dir.to_owned();
        let options =
            DevicePluginOptions { pre_start_required: true, get_preferred_allocation_available: true };
        let ready = |value| std::future::ready(Ok::<_, Status>(value));
        let service = Service::default()
            .unary("/v1beta1.DevicePlugin/GetDevicePluginOptions", move |Empty {}| {
                std::future::ready(Ok(options))
            })
            .stream("/v1beta1.DevicePlugin/ListAndWatch", move |Empty {}| lists(seen.clone()))
            .unary("/v1beta1.DevicePlugin/GetPreferredAllocation", |request| {
                std::future::ready(Ok(prefer(request)))
            })
            .unary("/v1beta1.DevicePlugin/Allocate", move |request| {
                std::future::ready(Ok(allocate(&allocated, &dir, request)))
            })
            .unary("/v1beta1.DevicePlugin/PreStartContainer", move |requested: ContainerAllocateRequest| {
                note(&reported, "start", &requested.devices_ids);
                ready(Empty {})
            });
        let mut serving = JoinSet::new();
        serving.spawn(grpc::serve(listener, service));
        Self { devices, calls, directory: directory.to_owned(), _serving: serving }
    }

    /// Registers at the kubelet's socket.
    pub async fn register(&self) {
        let request = RegisterRequest {
            version: VERSION.to_owned(),
            endpoint: "thing.sock".to_owned(),
            resource_name: RESOURCE.to_owned(),
        };
        let kubelet = Connection::new(&self.directory.join("kubelet.sock"));
        let limit = Duration::from_secs(20);
        let response = kubelet.unary::<_, Empty>("/v1beta1.Registration/Register", request, limit).await;
        response.expect("registered");
    }

    /// From now on it has these devices.
    pub fn set(&self, devices: &'static str) {
        self.devices.send_replace(devices);
    }

    /// The calls received since the last use of this method.
    pub fn calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.calls.lock())
    }
}
