//! Runs the node's container runtime: writes its CNI configuration, starts and restarts it, and gives it the sandbox image.

use std::time::Duration;

use futures::future::BoxFuture;
use host::process::LinuxRunner;
use host_setup::cni_config;
use node_files::paths::{Paths, cni_config_dir_in};
use supervisor::{Reports, State, Supervisor};
use tokio::sync::watch;
use tokio::time::sleep;
use transport::retry::Backoff;

use super::ManagedRuntime;
use crate::containerd::Containerd;

const RETRY: Backoff = Backoff::from_millis(100, 10_000);
const CNI_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps a runtime running.
pub struct RuntimeSupervisor {
    /// The runtime.
    pub runtime: ManagedRuntime,
    /// Is told if it keeps failing.
    pub reports: Reports,
    /// The node's files.
    pub paths: Paths,
    /// The MTU of pod interfaces; by default the kernel's.
    pub pod_mtu: Option<u32>,
    /// Another pod network writes the CNI configuration.
    pub external_cni: bool,
    /// Called when the CNI configuration has been written again, so that sandboxes may start now.
    pub on_network_change: Box<dyn Fn() + Send + Sync>,
    /// The node's pod CIDRs; empty until they are known.
    pub pod_cidrs: watch::Receiver<Vec<String>>,
    /// Set when the first attempt to adopt or start the daemon has ended, even if it failed.
    pub start_attempted: watch::Sender<bool>,
}

impl RuntimeSupervisor {
    /// Never returns. `once_ready` starts when the runtime first responds and has the sandbox image.
    pub async fn run(self, once_ready: BoxFuture<'_, ()>) {
        self.write_cni_config();

        let process = self.runtime.process();
        let supervisor = Supervisor::new(&process, &self.reports);
        let state = supervisor.state();
        let supervise = async {
            let error = supervisor.keep_running().await;
            tracing::error!(error = format!("{error:#}"), "no longer restarting the container runtime");
        };
        tokio::join!(
            supervise,
            self.serve_once_running(state.clone(), once_ready),
            self.sync_cni_config(state)
        );
    }

    async fn serve_once_running(&self, mut state: watch::Receiver<State>, once_ready: BoxFuture<'_, ()>) {
        if state.wait_for(|state| *state != State::Starting).await.is_ok() {
            self.start_attempted.send_replace(true);
        }
        if state.wait_for(|state| matches!(state, State::Running(_))).await.is_err() {
            return;
        }

        let clean_up_leaks = async {
            if let ManagedRuntime::Containerd(containerd) = &self.runtime {
                containerd.clean_up_leaks().await;
            }
        };
        let serve = async {
            if let ManagedRuntime::Containerd(containerd) = &self.runtime {
                Self::import_pause_image_with_retries(containerd).await;
            }
            once_ready.await;
        };
        tokio::join!(clean_up_leaks, serve);
    }

    /// Keeps the CNI configuration up to date, and writes it again if it is deleted.
    async fn sync_cni_config(&self, state: watch::Receiver<State>) {
        let mut pod_cidrs = self.pod_cidrs.clone();
        loop {
            tokio::select! {
                Ok(()) = pod_cidrs.changed() => self.write_cni_config(),
                () = self.wait_until_cni_config_is_lost() => {
                    let state = *state.borrow();
                    self.restore_cni_config(state);
                }
            }
            (self.on_network_change)();
        }
    }

    async fn wait_until_cni_config_is_lost(&self) {
        let directory = cni_config_dir_in(&self.paths.data_dir);
        loop {
            sleep(CNI_CHECK_INTERVAL).await;
            let is_expected = !self.external_cni && !self.pod_cidrs.borrow().is_empty();
            if is_expected && cni_config::has_no_config(&directory) {
                tracing::warn!(directory = %directory.display(), "the CNI configuration is missing; writing it again");
                return;
            }
        }
    }

    fn restore_cni_config(&self, state: State) {
        self.write_cni_config();
        let is_restored = !cni_config::has_no_config(&cni_config_dir_in(&self.paths.data_dir));

        // It reads the directory only when its watch fires, and that has ended if the directory was deleted.
        if let (true, ManagedRuntime::Containerd(_), State::Running(containerd)) =
            (is_restored, &self.runtime, state)
        {
            tracing::warn!(
                "restarting containerd, so that it reads the CNI configuration; containers keep running"
            );
            if let Err(error) = containerd.terminate() {
                tracing::error!(%error, "failed to stop containerd");
            }
        }
    }

    fn write_cni_config(&self) {
        let pod_cidrs = self.pod_cidrs.borrow().clone();
        if self.external_cni || pod_cidrs.is_empty() {
            return;
        }

        let addresses = self.paths.ipam_dir();
        let directory = cni_config_dir_in(&self.paths.data_dir);
        if let Err(error) = cni_config::write(&directory, &pod_cidrs, self.pod_mtu, &addresses) {
            tracing::error!(%error, "failed to write the CNI configuration");
        }
    }

    async fn import_pause_image_with_retries(containerd: &Containerd) {
        let client = cri::Client::new(&containerd.layout().socket);
        let mut backoff = RETRY;
        while let Err(error) = containerd.ensure_pause_image(&client, &LinuxRunner).await {
            tracing::error!(%error, "failed to import the sandbox image; retrying");
            backoff.wait().await;
        }
    }
}
