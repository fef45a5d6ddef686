//! The dependencies that a component is started with.

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The dependencies of a component. It uses no global state.
#[derive(Clone)]
pub struct Context {
    /// The API client, with the component's own identity.
    pub client: kube::Client,
    /// The time, real or simulated.
    pub clock: Clock,
    /// Randomness, seeded in simulations.
    pub entropy: Entropy,
    /// Owner of every task that the component starts.
    pub tasks: TaskTracker,
    /// Cancelled when the component must stop.
    pub shutdown: CancellationToken,
}
