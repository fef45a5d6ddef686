//! Runs the rules on a copy of a cluster, for `skiff what-if`.

use futures::future::BoxFuture;
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use serde_json::Value;

use crate::connections::dependencies::{self, AddressOrigin};
use crate::connections::route::Route;
use crate::explanation::{Cause, Explanation};
use crate::general::subject::PodSubject;
use crate::query::follow::Follower;
use crate::snapshot::ClusterSnapshot;

/// Explains any number of objects of a copy that does not change meanwhile.
pub struct Survey<'a>(Follower<'a>);

/// An address in a pod's settings, and what is in the way to it.
#[derive(Clone, Debug)]
pub struct Connection {
    /// A host, with its port if that is known.
    pub address: String,
    /// Where it is set.
    pub origin: AddressOrigin,
    /// Whether it names something in the cluster, or was probably meant to.
    pub is_target_known: bool,
    /// The namespace and name of the Service to which it leads.
    pub service: Option<(String, String)>,
    /// Empty if nothing is known to be in the way.
    pub obstacles: Vec<Cause>,
}

impl<'a> Survey<'a> {
    /// `now` is the time in the copy.
    pub fn new(client: &'a Client, now: Timestamp) -> Survey<'a> {
        Survey(Follower::of_copy(client, now))
    }

    /// Explains an object.
    pub fn explain<'b>(&'b mut self, object: &'b Value) -> BoxFuture<'b, Explanation> {
        Box::pin(async move {
            let snapshot = self.0.snapshot_for(object).await;
            let explanation = self.0.diagnose(&[(&snapshot, object)]).await.remove(0);
            self.0.complete(explanation).await
        })
    }

    /// Follows every address in a pod's environment, commands and ConfigMaps.
    pub fn connections<'b>(&'b mut self, pod: &'b Value) -> BoxFuture<'b, Vec<Connection>> {
        Box::pin(async move {
            let snapshot = self.0.snapshot_for(pod).await;
            let mut connections = Vec::new();
            self.0.evaluate(&mut || connections = follow_all(&snapshot, pod)).await;

            for connection in &mut connections {
                let causes = std::mem::take(&mut connection.obstacles);
                connection.obstacles =
                    self.0.complete(Explanation { causes, ..Explanation::about(pod) }).await.causes;
                connection.obstacles.retain(Cause::is_problem);
            }
            connections
        })
    }
}

fn follow_all(snapshot: &ClusterSnapshot, pod: &Value) -> Vec<Connection> {
    let pod = PodSubject { snapshot, object: pod.clone() };
    let mut connections: Vec<Connection> = Vec::new();
    for (address, origin) in pod.containers().iter().flat_map(dependencies::all_configured) {
        let name = address.to_string();
        if address.is_local() || connections.iter().any(|known| known.address == name) {
            continue;
        }

        let route = Route::to_address(&pod, &address);
        connections.push(Connection {
            address: name,
            origin,
            is_target_known: route.is_target_known,
            service: route.service,
            obstacles: route.obstacles.into_iter().map(Cause::required).collect(),
        });
    }
    connections
}
