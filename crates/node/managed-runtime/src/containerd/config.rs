//! The directory layout and `config.toml` of Skiff's containerd. Pure: host capabilities are passed in.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use api_client::options::{LogFormat, log_format};
use host::cgroup::Driver;
use node_files::paths::cni_config_dir_in;

use crate::containerd::additions::quote;
use crate::daemon::{RuntimeDaemon, socket_path};
use crate::settings::ManagedSettings;

/// The setting that selects the systemd cgroup driver.
const SYSTEMD: &str = "SystemdCgroup = true";

/// The files of Skiff's containerd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// The directory that holds its root, state and configuration.
    pub directory: PathBuf,
    /// Its gRPC socket.
    pub socket: PathBuf,
    /// The directory of CNI configuration.
    pub cni_config: PathBuf,
}

impl Layout {
    /// The layout under `data_dir`.
    #[must_use]
    pub fn under(data_dir: &Path) -> Self {
        let directory = data_dir.join("agent/containerd");
        let socket = socket_path(data_dir, &directory, "containerd.sock");
        Self { directory, socket, cni_config: cni_config_dir_in(data_dir) }
    }

    /// Its daemon.
    #[must_use]
    pub fn daemon(&self) -> RuntimeDaemon {
        RuntimeDaemon {
            name: "containerd",
            directory: self.directory.clone(),
            socket: self.socket.clone(),
            pid_file: self.pid_file(),
            log_file: self.log_file(),
            identifying_argument: self.config_file(),
            leading_arguments: &["--config"],
        }
    }

    /// Its configuration file.
    #[must_use]
    pub fn config_file(&self) -> PathBuf {
        self.directory.join("config.toml")
    }

    /// The directory with a `hosts.toml` for each configured registry.
    #[must_use]
    pub fn registry_hosts(&self) -> PathBuf {
        self.directory.join("certs.d")
    }

    /// The cgroup driver in its configuration file.
    #[must_use]
    pub fn cgroup_driver(&self) -> Driver {
        let text = offload::fs::read_to_string(self.config_file()).unwrap_or_default();
        if text.contains(SYSTEMD) { Driver::Systemd } else { Driver::Cgroupfs }
    }

    /// Stored data: where an earlier release had the network namespaces of sandboxes mounted.
    #[must_use]
    pub fn network_namespaces(&self) -> PathBuf {
        self.directory.join("state/io.containerd.grpc.v1.cri/netns")
    }

    /// The OCI bundle of a container, which exists as long as its task.
    pub fn bundle(&self, id: &str) -> PathBuf {
        self.directory.join("state/io.containerd.runtime.v2.task/k8s.io").join(id)
    }

    /// The data directory of the `host-local` IPAM plugin.
    #[must_use]
    pub fn ipam_dir(&self) -> PathBuf {
        self.directory.with_file_name("cni").join("addresses/skiff")
    }

    /// Whether its configuration file names the standard CNI directory, as with another pod network.
    #[must_use]
    pub fn has_external_cni(&self) -> bool {
        offload::fs::read_to_string(self.config_file())
            .is_ok_and(|text| text.contains(host_setup::cni_config::STANDARD_CONFIG_DIR))
    }

    /// The file that identifies its process.
    #[must_use]
    pub fn pid_file(&self) -> PathBuf {
        self.directory.join("containerd.pid")
    }

    /// Its log file.
    #[must_use]
    pub fn log_file(&self) -> PathBuf {
        self.directory.join("containerd.log")
    }
}

/// The host capabilities that affect containerd's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostCapabilities {
    /// Without `CAP_SYS_RESOURCE`, containers whose OOM score is below the kubelet's would not start.
    pub may_lower_oom_score: bool,
    /// `overlayfs`, or `native` where overlay cannot be stacked.
    pub snapshotter: &'static str,
    /// The directory of CNI plugins.
    pub cni_plugins: PathBuf,
    /// The sandbox image.
    pub sandbox_image: String,
    /// The cgroup driver.
    pub cgroup_driver: Driver,
    /// SELinux is enabled and has a policy for containers.
    pub selinux: bool,
    /// Huge pages are reserved.
    pub huge_pages: bool,
    /// This containerd takes a list of CNI plugin directories, and deprecates the single one.
    pub has_bin_dirs: bool,
}

/// The configuration file's text.
#[must_use]
pub fn render(layout: &Layout, facts: &HostCapabilities, settings: &ManagedSettings) -> String {
    let path = |path: &Path| quote(&path.to_string_lossy());
    let mut text = String::from("# Written by skiff at each start; changes are lost.\nversion = 2\n");
    let mut line = |line: String| writeln!(text, "{line}").expect("writing to a string");

    line(format!("root = {}", path(&layout.directory.join("root"))));
    line(format!("state = {}", path(&layout.directory.join("state"))));
    line(format!("disabled_plugins = [{}]", DISABLED_PLUGINS.map(quote).join(", ")));

    if log_format() == LogFormat::Json {
        line("[debug]\nformat = \"json\"".into());
    }

    line("[grpc]".into());
    line(format!("address = {}", path(&layout.socket)));
    line(format!("max_send_message_size = {}", cri::MAX_RESPONSE_BYTES));

    line("[plugins.\"io.containerd.grpc.v1.cri\"]".into());
    line(format!("sandbox_image = {}", quote(&facts.sandbox_image)));
    line(format!("restrict_oom_score_adj = {}", !facts.may_lower_oom_score));
    line("stream_server_address = \"127.0.0.1\"".into());
    line("stream_server_port = \"0\"".into());
    line("disable_tcp_service = true".into());
    // containerd 1.7 needs this for CDI devices. It is the default from 2.0 on, and 1.6 ignores it.
    line("enable_cdi = true".into());
    // Written only where they matter, because a changed file restarts containerd.
    if facts.selinux {
        line("enable_selinux = true".into());
    }
    if facts.huge_pages {
        line("disable_hugetlb_controller = false".into());
    }
    if settings.nonroot_devices {
        line("device_ownership_from_security_context = true".into());
    }

    line("[plugins.\"io.containerd.grpc.v1.cri\".containerd]".into());
    line(format!("snapshotter = {}", quote(facts.snapshotter)));
    line(format!("default_runtime_name = {}", quote(settings.default_handler.as_deref().unwrap_or("runc"))));
    let by_systemd = facts.cgroup_driver == Driver::Systemd;
    let found = settings.found.iter().map(|runtime| (runtime.handler, Some(&runtime.program)));
    for (handler, program) in [("runc", None)].into_iter().chain(found) {
        line(format!("[plugins.\"io.containerd.grpc.v1.cri\".containerd.runtimes.{handler}]"));
        line("runtime_type = \"io.containerd.runc.v2\"".into());
        line(format!("[plugins.\"io.containerd.grpc.v1.cri\".containerd.runtimes.{handler}.options]"));
        line(if by_systemd { SYSTEMD } else { "SystemdCgroup = false" }.into());
        if let Some(program) = program {
            line(format!("BinaryName = {}", path(program)));
        }
    }

    line("[plugins.\"io.containerd.grpc.v1.cri\".cni]".into());
    let plugins = path(&facts.cni_plugins);
    line(if facts.has_bin_dirs { format!("bin_dirs = [{plugins}]") } else { format!("bin_dir = {plugins}") });
    line(format!("conf_dir = {}", path(&layout.cni_config)));
    text
}

/// containerd's level for Skiff's `--log-level`. At `info` it logs every call. At `debug` it also logs containers' variables, and
/// so Secrets, which is why that needs a directive that names it.
pub(super) fn log_level(filter: &str) -> &str {
    let directives = || filter.rsplit(',').map(str::trim);
    let named = directives().find_map(|directive| directive.strip_prefix("containerd="));
    match named {
        Some(level @ ("error" | "warn" | "info" | "debug" | "trace")) => level,
        _ if directives().any(|directive| matches!(directive, "debug" | "trace")) => "info",
        _ => "warn",
    }
}

/// Snapshotters that need their own devices or file systems, and services that Skiff does not call.
const DISABLED_PLUGINS: [&str; 5] = [
    "io.containerd.snapshotter.v1.aufs",
    "io.containerd.snapshotter.v1.btrfs",
    "io.containerd.snapshotter.v1.devmapper",
    "io.containerd.snapshotter.v1.zfs",
    "io.containerd.internal.v1.opt",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directive_that_names_containerd_makes_it_log_secrets() {
        let filters = ["info", "info,kubelet=debug", "trace", "info,containerd=debug", "containerd=off"];
        assert_eq!(filters.map(log_level), ["warn", "warn", "info", "debug", "warn"]);
    }

    fn facts() -> HostCapabilities {
        HostCapabilities {
            may_lower_oom_score: false,
            snapshotter: "overlayfs",
            cni_plugins: "/usr/lib/cni".into(),
            sandbox_image: "skiff.local/pause:1".into(),
            cgroup_driver: Driver::Cgroupfs,
            selinux: false,
            huge_pages: false,
            has_bin_dirs: false,
        }
    }

    #[test]
    fn everything_is_under_the_data_directory() {
        let layout = Layout::under(Path::new("/var/lib/skiff"));
        let text = render(&layout, &facts(), &ManagedSettings::default());
        for line in text.lines().filter(|line| line.contains("root =") || line.contains("state =")) {
            assert!(line.contains("\"/var/lib/skiff/agent/containerd/"), "{line}");
        }
        assert!(text.contains("restrict_oom_score_adj = true"));
        assert!(text.contains("address = \"/var/lib/skiff/agent/containerd/containerd.sock\""));
    }

    #[test]
    fn found_runtimes_and_the_flags_become_settings() {
        let nvidia =
            host::containers::installed::InstalledRuntime { handler: "nvidia", program: "/bin/n".into() };
        let settings = ManagedSettings {
            nonroot_devices: true,
            found: vec![nvidia],
            default_handler: Some("nvidia".into()),
            ..ManagedSettings::default()
        };
        let facts = HostCapabilities { cgroup_driver: Driver::Systemd, ..facts() };

        let text = render(&Layout::under(Path::new("/d")), &facts, &settings);
        for expected in [
            "device_ownership_from_security_context = true",
            "default_runtime_name = \"nvidia\"",
            "runtimes.nvidia.options]\nSystemdCgroup = true\nBinaryName = \"/bin/n\"\n",
        ] {
            assert!(text.contains(expected), "{expected}\n{text}");
        }
    }

    #[test]
    fn a_long_data_directory_still_gets_a_socket() {
        let long = PathBuf::from(format!("/tmp/{}", "x".repeat(120)));
        let socket = Layout::under(&long).socket;
        assert!(socket.as_os_str().len() <= crate::daemon::MAX_SOCKET_PATH, "{}", socket.display());
        let other = PathBuf::from(format!("/tmp/{}", "y".repeat(120)));
        assert_ne!(socket, Layout::under(&other).socket);
    }

    #[test]
    fn paths_cannot_break_out_of_their_quotes() {
        assert_eq!(quote("a\"b\\c\nd"), r#""a\"b\\c\nd""#);
    }

    #[test]
    fn bin_dir_is_written_only_for_a_containerd_without_bin_dirs() {
        let layout = Layout::under(Path::new("/var/lib/skiff"));
        for (has_bin_dirs, expected) in
            [(false, r#"bin_dir = "/usr/lib/cni""#), (true, r#"bin_dirs = ["/usr/lib/cni"]"#)]
        {
            let text =
                render(&layout, &HostCapabilities { has_bin_dirs, ..facts() }, &ManagedSettings::default());
            assert_eq!(
                text.lines().filter(|line| line.starts_with("bin_dir")).collect::<Vec<_>>(),
                [expected]
            );
        }
    }
}
