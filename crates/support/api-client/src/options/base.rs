//! Builds the [`Context`] of a component that runs in a real process.

use std::path::Path;

use anyhow::{Context as _, Result};
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use instrumentation::Component;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::Context;

/// A [`Context`] without a client yet.
pub struct BaseContext {
    /// The clock.
    pub clock: Clock,
    /// The source of randomness.
    pub entropy: Entropy,
    /// Tracks the component's tasks.
    pub tasks: TaskTracker,
    /// Cancelled at shutdown.
    pub shutdown: CancellationToken,
}

impl BaseContext {
    /// The system clock, OS entropy and a new task tracker.
    pub fn new(shutdown: &CancellationToken) -> Self {
        Self {
            clock: Clock::system(),
            entropy: Entropy::from_os(),
            tasks: TaskTracker::new(),
            shutdown: shutdown.clone(),
        }
    }

    /// The context of a component that runs as the user of `--kubeconfig`.
    pub fn connect(&self, kubeconfig: &Path) -> Result<Context> {
        Ok(self.context(crate::connect::from_kubeconfig(kubeconfig).context("--kubeconfig")?))
    }

    /// Like [`BaseContext::connect`], and counts requests in the metrics of `component`.
    pub fn connect_as(&self, component: Component, kubeconfig: &Path) -> Result<Context> {
        let client = crate::connect::for_component(kubeconfig, Some(component), None);
        Ok(self.context(client.context("--kubeconfig")?))
    }

    /// The context of a component with this client.
    pub fn context(&self, client: kube::Client) -> Context {
        Context {
            client,
            clock: self.clock.clone(),
            entropy: self.entropy.clone(),
            tasks: self.tasks.clone(),
            shutdown: self.shutdown.clone(),
        }
    }
}
