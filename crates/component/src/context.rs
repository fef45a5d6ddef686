//! The dependencies that a component is started with.

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// What a component is handed to live on; nothing is ambient.
#[derive(Clone)]
pub struct Context {
    /// The API, as the component's own identity.
    pub client: kube::Client,
    /// The time, real or simulated.
    pub clock: Clock,
    /// Chance, seeded in simulations.
    pub entropy: Entropy,
    /// Owner of every task that the component starts.
    pub tasks: TaskTracker,
    /// Cancelled when the component shall end.
    pub shutdown: CancellationToken,
}
