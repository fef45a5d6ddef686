//! A third-party CSI driver, known to the node only by its sockets. Its volumes are in memory, and it sees the
//! kubelet's files at upstream's paths.

use std::future::ready;
use std::path::Path;
use std::sync::Arc;

use grpc::{Service, Status};
use kubelet::csi::messages::*;
use tokio::net::UnixListener;
use tokio::runtime::Runtime;

use crate::harness::machine::Cluster;

/// The contents of the file `words` on its volumes.
pub const WORDS: &str = "from the driver";

/// Runs until this is dropped.
pub struct Driver {
    _runtime: Runtime,
}

impl Driver {
    /// Registers the driver on the cluster's node.
    pub fn start(cluster: &Arc<Cluster>, name: &'static str) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let entered = runtime.enter();
        let agent = cluster.data().join("agent");
        let own = agent.join("plugins").join(name);
        std::fs::create_dir_all(&own).expect("a directory");
        let registry = agent.join("plugins_registry/d.sock");
        for (socket, service) in [(own.join("csi.sock"), node(cluster)), (registry, registrar(name))] {
            let listener =
                UnixListener::bind(&socket).unwrap_or_else(|error| panic!("{}: {error}", socket.display()));
            runtime.spawn(grpc::serve(listener, service));
        }
        drop(entered);
        Self { _runtime: runtime }
    }
}

fn registrar(name: &'static str) -> Service {
    let info = PluginInfo {
        r#type: CSI_PLUGIN.to_owned(),
        name: name.to_owned(),
        endpoint: format!("/var/lib/kubelet/plugins/{name}/csi.sock"),
        supported_versions: vec!["1.0.0".to_owned()],
    };
    Service::default()
        .unary("/pluginregistration.Registration/GetInfo", move |Empty {}| ready(Ok(info.clone())))
        .unary("/pluginregistration.Registration/NotifyRegistrationStatus", |outcome: RegistrationStatus| {
            ready(if outcome.plugin_registered { Ok(Empty {}) } else { Err(Status::internal(outcome.error)) })
        })
}

fn node(cluster: &Arc<Cluster>) -> Service {
    let mount = run(cluster, |at, id| {
        format!(
            "mkdir -p {at} && {{ mountpoint -q {at} || mount -t tmpfs {id} {at}; }} && echo '{WORDS}' >{at}/words"
        )
    });
    let unmount = run(cluster, |at, _| format!("umount {at} && rmdir {at}"));
    let info = NodeGetInfoResponse {
        node_id: "machine-1".to_owned(),
        accessible_topology: Some(Topology {
            segments: [("topology.disks.example.com/rack".to_owned(), "r1".to_owned())].into(),
        }),
        ..NodeGetInfoResponse::default()
    };
    Service::default()
        .unary("/csi.v1.Node/NodeGetCapabilities", |Empty {}| {
            ready(Ok(NodeGetCapabilitiesResponse::default()))
        })
        .unary("/csi.v1.Node/NodeGetInfo", move |Empty {}| ready(Ok(info.clone())))
        .unary("/csi.v1.Node/NodePublishVolume", move |requested: NodePublishVolumeRequest| {
            ready(mount(&requested.target_path, &requested.volume_id))
        })
        .unary("/csi.v1.Node/NodeUnpublishVolume", move |requested: NodeTeardownRequest| {
            ready(unmount(&requested.path, &requested.volume_id))
        })
}

/// Runs a shell command in the machine, with a path as the driver sees it and a volume name.
fn run(
    cluster: &Arc<Cluster>,
    line: impl Fn(&str, &str) -> String + Clone + Send + Sync + 'static,
) -> impl Fn(&str, &str) -> Result<Empty, Status> + Clone + Send + Sync + 'static {
    let cluster = cluster.clone();
    move |seen, id| {
        let below = Path::new(seen).strip_prefix("/var/lib/kubelet").map_err(|_| Status::internal(seen))?;
        let at = cluster.data().join("agent").join(below);
        cluster.try_inside(&line(&at.to_string_lossy(), id)).map(|_| Empty {}).map_err(Status::internal)
    }
}
