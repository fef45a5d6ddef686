//! A runtime under test, and the CRI calls that the tests repeat.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use cri::messages::*;
use host::process::{Daemon, Identity};
use serde_json::json;
use test_support::{wait_for, wait_until};

use crate::image;

const DIRECTORY_VARIABLE: &str = "SKIFF_TEST_DIRECTORY";
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../..");

/// Runs the calling test again in new namespaces, so that its processes and mounts end with it.
#[expect(clippy::disallowed_methods, reason = "the test's own scaffolding, not the product")]
pub fn isolated(test: impl Future<Output = ()>) {
    if std::env::var_os(DIRECTORY_VARIABLE).is_some() {
        return tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            shell("ip link set lo up && for d in /run /var/lib /dev/shm; do mount -t tmpfs t $d; done").await;
            host::mount::make_all_shared().unwrap();
            test.await;
        });
    }
    let directory = tempfile::Builder::new().prefix("skiff-cri").tempdir_in("/var/tmp").unwrap();
    host::files::set_mode(directory.path(), 0o711).unwrap();
    let status = std::process::Command::new("unshare")
        .args(["--net", "--mount", "--pid", "--ipc", "--uts", "--fork", "--mount-proc", "--kill-child"])
        // As PID 1, the shell reaps orphans.
        .args(["bash", "-c", r#""$@"; exit $?"#, "init"])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", std::thread::current().name().unwrap(), "--nocapture"])
        .env(DIRECTORY_VARIABLE, directory.path())
        .status();
    let log = std::fs::read_to_string(directory.path().join("builtin/log")).unwrap_or_default();
    host::cgroup::Hierarchy::detect().unwrap().remove(&cgroup_of(directory.path())).unwrap();
    assert!(
        status.unwrap().success(),
        "the test failed in its namespaces, which need root. The runtime logged:\n{log}"
    );
}

pub fn directory() -> PathBuf {
    std::env::var_os(DIRECTORY_VARIABLE).unwrap().into()
}

pub fn cgroup_of(directory: &Path) -> String {
    format!("/{}", directory.file_name().unwrap().display())
}

pub async fn shell(script: &str) -> String {
    let script = format!("cd {} && {script}", directory().display());
    String::from_utf8(host::process::run("sh", &["-ec", &script]).await.unwrap().stdout).unwrap()
}

pub fn strings(words: &[&str]) -> Vec<String> {
    words.iter().map(ToString::to_string).collect()
}

fn unique_name() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("name-{}", COUNT.fetch_add(1, Ordering::Relaxed))
}

/// The settings of a pod with one container.
#[derive(Clone, Debug, Default)]
pub struct Pod {
    pub handler: String,
    pub sysctls: StringMap,
    pub namespaces: NamespaceOption,
    pub context: LinuxContainerSecurityContext,
    pub resources: LinuxContainerResources,
    pub container: ContainerConfig,
}

impl Pod {
    pub fn running(script: &str) -> Self {
        let mut pod = Self::default();
        pod.namespaces.set_pid(NamespaceMode::Container);
        pod.container.command = strings(&["sh", "-c", script]);
        pod
    }

    pub fn use_user_namespace(&mut self) {
        let ids = vec![IdMapping { host_id: 1 << 20, container_id: 0, length: 1 << 16 }];
        self.namespaces.userns_options =
            Some(UserNamespace { mode: NamespaceMode::Pod.into(), uids: ids.clone(), gids: ids });
    }

    /// Mounts a path of the test's directory.
    pub fn mount(&mut self, host_path: &str, container_path: &str) -> &mut Mount {
        let users = self.namespaces.userns_options.clone().unwrap_or_default();
        self.container.mounts.push(Mount {
            host_path: directory().join(host_path).display().to_string(),
            container_path: container_path.to_owned(),
            uid_mappings: users.uids,
            gid_mappings: users.gids,
            ..Mount::default()
        });
        self.container.mounts.last_mut().unwrap()
    }

    fn sandbox_config(&self) -> PodSandboxConfig {
        let security_context = LinuxSandboxSecurityContext {
            namespace_options: Some(self.namespaces.clone()),
            privileged: self.context.privileged,
            ..Default::default()
        };
        PodSandboxConfig {
            metadata: Some(PodSandboxMetadata {
                name: unique_name(),
                uid: "u".into(),
                namespace: "n".into(),
                attempt: 0,
            }),
            hostname: if self.namespaces.network() == NamespaceMode::Node { "" } else { "pod" }.to_owned(),
            log_directory: directory().display().to_string(),
            dns_config: Some(DnsConfig {
                servers: strings(&["10.43.0.10"]),
                searches: strings(&["a.test", "b.test"]),
                options: strings(&["ndots:5"]),
            }),
            linux: Some(LinuxPodSandboxConfig {
                cgroup_parent: cgroup_of(&directory()),
                security_context: Some(security_context),
                sysctls: self.sysctls.clone(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }
}

pub struct Node {
    pub client: cri::Client,
    pub root: PathBuf,
    daemon: Daemon,
    process: Identity,
}

pub struct Started {
    pub sandbox: String,
    pub container: String,
}

fn prepare_root(name: &str, subnet: &str) -> PathBuf {
    let root = directory().join(name);
    std::fs::create_dir_all(root.join("cni")).unwrap();
    let ipam = json!({"type": "host-local", "dataDir": root.join("ipam"), "ranges": [[{"subnet": subnet}]]});
    let network = json!({"cniVersion": "1.0.0", "name": name, "plugins": [{"type": "bridge", "bridge": name, "ipam": ipam}]});
    std::fs::write(root.join("cni/test.conflist"), network.to_string()).unwrap();
    root
}

impl Node {
    pub async fn builtin() -> Self {
        Self::builtin_with(&[]).await
    }

    /// Programs in `bin` of the test's directory come first in its `PATH`.
    pub async fn builtin_with(more_flags: &[&str]) -> Self {
        let root = prepare_root("builtin", "10.42.0.0/24");
        let test_binary = std::env::current_exe().unwrap();
        let mut candidates = test_binary.ancestors().map(|directory| directory.join("examples/runtime"));
        let program = candidates.find(|path| path.exists()).expect("`cargo build --examples` has been run");
        std::os::unix::fs::symlink(program, directory().join("skiff")).unwrap();
        let flags = format!(
            "--root {0} --socket {0}/socket --cni-conf-dir {0}/cni --cni-bin-dir /usr/lib/cni",
            root.display()
        );
        let path = format!("{}/bin:{}", directory().display(), std::env::var("PATH").unwrap());
        let daemon =
            Daemon::new(directory().join("skiff"), root.join("log")).args(flags.split(' ')).args(more_flags);
        let node = Self::start(daemon.env("PATH", path), root).await;
        node.import_image(&[]).await;
        node
    }

    pub async fn import_image(&self, links: &[(&str, &str)]) {
        self.import_variant(image::Variant { links, ..Default::default() }).await;
    }

    pub async fn import_variant(&self, variant: image::Variant<'_>) {
        let archive = directory().join("image.tar");
        image::write(&archive, variant).await;
        self.client.import_archive(&archive).await.unwrap();
    }

    /// containerd 2 with a current runc, and with the image of [`Node::builtin`].
    pub async fn containerd() -> Self {
        let root = prepare_root("containerd", "10.42.1.0/24");
        let config = format!(
            r#"version = 3
            root = "{0}/root"
            grpc.address = "{0}/socket"
            disabled_plugins = ["io.containerd.internal.v1.opt"]
            [plugins."io.containerd.cri.v1.images"]
            pinned_images.sandbox = "{1}"
            [plugins."io.containerd.cri.v1.runtime"]
            restrict_oom_score_adj = true
            cni = {{ bin_dirs = ["/usr/lib/cni"], conf_dir = "{0}/cni" }}"#,
            root.display(),
            image::NAME
        );
        std::fs::write(root.join("config.toml"), config).unwrap();
        let programs = format!("{REPOSITORY}/out/containerd-2/usr/bin");
        let daemon = Daemon::new(format!("{programs}/containerd"), root.join("log"))
            .args(["--config".into(), root.join("config.toml")])
            .env("PATH", format!("{programs}:{REPOSITORY}/out/runc/bin:/usr/sbin:/usr/bin"));
        let node = Self::start(daemon, root).await;
        shell(&format!("{programs}/ctr -a $PWD/containerd/socket -n k8s.io images import --local image.tar"))
            .await;
        let images = async || node.client.list_images(Default::default()).await.unwrap().images;
        wait_until("containerd's image", async || !images().await.is_empty()).await;
        node
    }

    async fn start(daemon: Daemon, root: PathBuf) -> Self {
        let process = daemon.spawn().unwrap();
        let client = cri::Client::new(&root.join("socket"));
        wait_for("the runtime", async || client.version(Default::default()).await.ok()).await;
        Self { client, root, daemon, process }
    }

    /// Kills the daemon, and starts it again after `meanwhile`.
    pub async fn crash(&mut self, meanwhile: impl Future<Output = ()>) {
        self.process.kill().unwrap();
        self.process.exited().await.unwrap();
        meanwhile.await;
        *self = Self::start(self.daemon.clone(), self.root.clone()).await;
    }

    /// Stops the daemon as an agent does after its binary was replaced by this version, and starts it again.
    pub async fn restart_for(&mut self, version: &str) {
        shell(&format!("mv skiff current; printf '#!/bin/sh\necho skiff {version}' >skiff; chmod +x skiff"))
            .await;
        self.process.terminate().unwrap();
        self.process.exited().await.unwrap();
        shell("mv current skiff").await;
        *self = Self::start(self.daemon.clone(), self.root.clone()).await;
    }

    pub async fn start_pod(&self, pod: &Pod) -> Result<Started, cri::Error> {
        let request =
            RunPodSandboxRequest { config: Some(pod.sandbox_config()), runtime_handler: pod.handler.clone() };
        let sandbox = self.client.run_pod_sandbox(request).await?.pod_sandbox_id;
        Ok(Started { container: self.start_container(&sandbox, pod).await?, sandbox })
    }

    pub async fn start_container(&self, sandbox: &str, pod: &Pod) -> Result<String, cri::Error> {
        let id = self.create_container(sandbox, pod).await?;
        self.client.start_container(StartContainerRequest { container_id: id.clone() }).await?;
        Ok(id)
    }

    pub async fn create_container(&self, sandbox: &str, pod: &Pod) -> Result<String, cri::Error> {
        let context = LinuxContainerSecurityContext {
            namespace_options: Some(pod.namespaces.clone()),
            ..pod.context.clone()
        };
        let config = ContainerConfig {
            metadata: Some(ContainerMetadata { name: unique_name(), attempt: 0 }),
            image: Some(ImageSpec { image: image::NAME.to_owned(), ..Default::default() }),
            log_path: unique_name(),
            linux: Some(LinuxContainerConfig {
                resources: Some(pod.resources.clone()),
                security_context: Some(context),
            }),
            ..pod.container.clone()
        };
        let sandbox_config = Some(pod.sandbox_config());
        let request = CreateContainerRequest {
            pod_sandbox_id: sandbox.to_owned(),
            config: Some(config),
            sandbox_config,
        };
        Ok(self.client.create_container(request).await?.container_id)
    }

    pub async fn refusal(&self, pod: &Pod) -> String {
        self.start_pod(pod).await.err().expect("the pod is refused").to_string()
    }

    pub async fn status(&self, id: &str) -> ContainerStatus {
        let request = ContainerStatusRequest { container_id: id.to_owned(), verbose: false };
        self.client.container_status(request).await.unwrap().status.unwrap()
    }

    pub async fn sandbox_status(&self, id: &str) -> PodSandboxStatus {
        let request = PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: false };
        self.client.pod_sandbox_status(request).await.unwrap().status.unwrap()
    }

    pub async fn exited(&self, id: &str) -> ContainerStatus {
        wait_for("the exit", async || Some(self.status(id).await).filter(|status| status.finished_at != 0))
            .await
    }

    /// The text of a container's log.
    pub async fn log(&self, id: &str) -> String {
        let records = std::fs::read_to_string(self.status(id).await.log_path).unwrap();
        records.split_inclusive('\n').filter_map(|record| record.splitn(4, ' ').nth(3)).collect()
    }

    /// Runs a pod to its end, and returns its log.
    pub async fn output_of(&self, pod: &Pod) -> String {
        let started = self.start_pod(pod).await.unwrap();
        self.exited(&started.container).await;
        self.log(&started.container).await
    }

    pub async fn exec(&self, id: &str, script: &str) -> String {
        let request =
            ExecSyncRequest { container_id: id.to_owned(), cmd: strings(&["sh", "-c", script]), timeout: 60 };
        let response = self.client.exec_sync(request).await.unwrap();
        String::from_utf8([response.stdout, response.stderr].concat()).unwrap()
    }

    pub async fn remove_all_pods(&self) {
        for sandbox in self.client.list_pod_sandbox(Default::default()).await.unwrap().items {
            self.client
                .remove_pod_sandbox(RemovePodSandboxRequest { pod_sandbox_id: sandbox.id })
                .await
                .unwrap();
        }
    }
}
