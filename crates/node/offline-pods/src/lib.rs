//! `--offline-pods`: a node that starts while no server responds runs the pods that it ran before.
//!
//! This is a layer below the agent's API clients. While a server responds, it records what the informers receive, and saves the
//! part that the pods need. Without one, it serves that to them again, and derives endpoints from the statuses that the kubelet
//! reports. So the components run their ordinary code, and return to the server by an ordinary relist.
//!
//! Saved objects have the resourceVersion 0. None is thus taken for the server's, and each is replaced at the relist.
//!
//! Modules, from the top: `layer`, `connection` and `saver` perform requests and writes; `recording` and `replay` turn responses
//! into the `state` and back; `needs`, `pods` and `endpoints` are pure; `keys` and `files` know the requests and the disk.

mod connection;
mod endpoints;
mod files;
mod keys;
mod layer;
mod needs;
mod pods;
mod recording;
mod replay;
mod saver;
mod state;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::Arc;

use api_client::Context;
use api_client::events::Recorder;
use small_code::SpawnBoxed;

pub use crate::files::erase;
use crate::keys::Role;
use crate::layer::Layer;
use crate::saver::Saver;
use crate::state::Shared;

/// The clients that the agent's components use in place of their own.
pub struct Clients {
    /// The kubelet's.
    pub kubelet: kube::Client,
    /// That of kube-proxy, DNS and the pod network.
    pub network: kube::Client,
}

/// Loads what an earlier agent has saved, and keeps it current until shutdown. `kubelet` has the kubelet's client.
pub fn start(kubelet: &Context, network: kube::Client, node: &str, data_dir: &Path) -> io::Result<Clients> {
    Ok(start_in_boot(kubelet, network, node, data_dir, current_boot()?))
}

fn start_in_boot(
    kubelet: &Context,
    network: kube::Client,
    node: &str,
    data_dir: &Path,
    boot: String,
) -> Clients {
    let (saver, saved) = Saver::load(data_dir, node, kubelet.entropy.clone());
    let (shared, flushes) = Shared::new(node, boot, saved);
    let shared = Arc::new(shared);
    let layer = |client, role| Layer { client, role, shared: shared.clone(), clock: kubelet.clock.clone() };

    // Events wait for a server, so they bypass the layer.
    let events = Recorder::new(kubelet, "offline-pods", Some(node.to_owned()));
    let follower = connection::follow(layer(kubelet.client.clone(), Role::Kubelet), events.clone());
    kubelet.tasks.spawn_boxed(kubelet.shutdown.clone().run_until_cancelled_owned(follower));
    kubelet.tasks.spawn_boxed(saver.run(kubelet.clone(), shared.clone(), flushes, events));

    Clients {
        kubelet: layer(kubelet.client.clone(), Role::Kubelet).into_client(),
        network: layer(network, Role::Network).into_client(),
    }
}

/// A node in a container boots without its kernel, so the start of its first process counts too.
fn current_boot() -> io::Result<String> {
    let first_process = host::process::Identity::of(1).map_or(0, |process| process.started);
    Ok(format!("{} {first_process}", host::system::machine()?.boot_id))
}
