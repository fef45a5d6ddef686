//! Cleans up what containerd leaks. If the kubelet or containerd exits during RunPodSandbox, containerd forgets the
//! sandbox's shim, which would run until reboot (containerd issues 6860 and 12344), its network namespace and its IP
//! address. During StartContainer, it can forget a process that runc has created, which keeps the pod's cgroup busy.

use std::path::Path;
use std::time::{Duration, SystemTime};

use cri::messages::{GetContainerRequest, ListPodSandboxRequest};
use host::process::{self, Identity};
use offload::PathExt;
use tracing::{debug, warn};

use super::Containerd;
use super::networks::SandboxNetworks;
use crate::daemon::DaemonError;

/// The CRI's namespace in containerd.
const NAMESPACE: &str = "k8s.io";
/// The hexadecimal digits of a container's ID.
const ID_LENGTH: usize = 64;
/// The interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How long a network namespace must stay unused. Between creating one and calling a CNI plugin, a runtime only records it.
const NETWORK_GRACE_PERIOD: Duration = Duration::from_secs(10);

impl Containerd {
    /// Checks for leaks periodically, until it is dropped.
    pub async fn clean_up_leaks(&self) {
        tokio::join!(self.keep_killing_processes(), self.keep_releasing_networks());
    }

    async fn keep_killing_processes(&self) {
        loop {
            if let Err(error) = self.kill_leaked_processes().await {
                // containerd is most likely restarting.
                debug!(%error, "failed to check for processes that containerd leaked");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Cleans up once for each containerd, also for an adopted one: the kubelet that started it may have been killed too.
    async fn keep_releasing_networks(&self) {
        let mut cleaned_up_to = None;
        loop {
            let next_check = tokio::time::sleep(CHECK_INTERVAL);

            // containerd creates its socket anew before it serves a request. While it restarts, there is none.
            let socket = tokio::fs::metadata(&self.layout.socket).await;
            if let Ok(started) = socket.and_then(|socket| socket.modified())
                && cleaned_up_to != Some(started)
            {
                match self.release_networks_older_than(started).await {
                    Ok(()) => cleaned_up_to = Some(started),
                    Err(error) => {
                        warn!(%error, "failed to release the pod networks that containerd leaked; retrying")
                    }
                }
            }
            next_check.await;
        }
    }

    async fn release_networks_older_than(&self, started: SystemTime) -> anyhow::Result<()> {
        let earlier = self.read_networks_older_than(started).await?;
        tokio::time::sleep(NETWORK_GRACE_PERIOD).await;

        let mut networks = self.read_networks_older_than(started).await?;
        networks.intersect(&earlier);
        Ok(networks.release_leaked(&cri::Client::new(&self.layout.socket)).await?)
    }

    async fn read_networks_older_than(&self, started: SystemTime) -> anyhow::Result<SandboxNetworks> {
        let layout = self.layout.clone();
        Ok(small_code::spawn_blocking(move || SandboxNetworks::read_older_than(&layout, started)).await??)
    }

    /// Kills the shims and unstarted processes of containers that containerd does not know, and returns their IDs.
    pub async fn kill_leaked_processes(&self) -> Result<Vec<String>, DaemonError> {
        let socket = &self.layout.socket;
        let client = cri::Client::new(socket);
        let fail = |cause| DaemonError::File { path: "/proc".into(), cause };
        let mut leaked = Vec::new();
        // One list saves a call for each running pod.
        let sandboxes = client.list_pod_sandbox(ListPodSandboxRequest::default()).await?.items;

        // containerd knows a container from before its shim starts until the shim is told to exit.
        for process in process::all().map_err(fail)? {
            let id = match process.arguments().as_slice() {
                // `runc init` waits for the container's start.
                [_, command] if command == "init" => self.container_by_cgroup(process),
                arguments => container_of(arguments, socket),
            };
            let Some(id) = id else { continue };
            if sandboxes.iter().any(|sandbox| sandbox.id == id) {
                continue;
            }

            match client.get_container(GetContainerRequest { id: id.clone() }).await {
                Ok(_) => {}
                Err(error) if error.is_not_found() => {
                    warn!(container = id, pid = process.pid, "killing a process that containerd leaked");
                    // A shim's containers would outlive it and keep their cgroup busy.
                    let orphans = child_processes(process);
                    process.kill().map_err(fail)?;
                    orphans.iter().try_for_each(Identity::kill).map_err(fail)?;
                    leaked.push(id);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(leaked)
    }

    /// The container that a process is in, if this containerd has created it.
    fn container_by_cgroup(&self, process: Identity) -> Option<String> {
        // The process may have exited.
        let cgroups = offload::fs::read_to_string(format!("/proc/{}/cgroup", process.pid)).ok()?;

        let mut words = cgroups.split(|letter: char| !letter.is_ascii_hexdigit());
        words.find(|word| word.len() == ID_LENGTH && self.layout.bundle(word).is_present()).map(str::to_owned)
    }
}

/// The init processes of a shim's containers.
fn child_processes(shim: Identity) -> Vec<Identity> {
    let threads = offload::fs::read_dir(format!("/proc/{}/task", shim.pid)).into_iter().flatten().flatten();
    let mut children = Vec::new();
    for thread in threads {
        let Ok(list) = offload::fs::read_to_string(thread.path().join("children")) else { continue };
        let pids = list.split_whitespace().filter_map(|pid| pid.parse().ok());
        children.extend(pids.filter_map(Identity::of));
    }
    children
}

/// The container of the shim with these arguments, if it is in the CRI namespace of the containerd at `socket`. The CRI
/// does not list containers of other namespaces, so they must not count as leaked.
fn container_of(arguments: &[String], socket: &Path) -> Option<String> {
    let (program, rest) = arguments.split_first()?;
    let name = Path::new(program).file_name()?.to_str()?;
    // Short-lived shim invocations have an extra `start` or `delete` argument.
    if !name.starts_with("containerd-shim")
        || rest.iter().any(|argument| argument == "start" || argument == "delete")
    {
        return None;
    }

    let value = |flag: &str| rest.iter().skip_while(|argument| *argument != flag).nth(1);
    let is_ours = Path::new(value("-address")?) == socket && value("-namespace")? == NAMESPACE;
    if is_ours { value("-id").cloned() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shims_of_this_containerd_are_considered() {
        let of = |line: &str| {
            let detail: Vec<String> = line.split(' ').map(str::to_owned).collect();
            container_of(&detail, Path::new("/run/our.sock"))
        };
        let ours = "/usr/bin/containerd-shim-runc-v2 -namespace k8s.io -id abc -address /run/our.sock";
        assert_eq!(of(ours).as_deref(), Some("abc"));
        assert_eq!(of(&format!("{ours} start")), None);
        assert_eq!(of(&ours.replace("our.sock", "other.sock")), None);
        assert_eq!(of(&ours.replace("k8s.io", "default")), None, "a container of another program");
        assert_eq!(of(&ours.replace("containerd-shim", "shim")), None);
        assert_eq!(of("containerd-shim-runc-v2 -address /run/our.sock -id"), None);
    }
}
