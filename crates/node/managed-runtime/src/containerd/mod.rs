//! The containerd that Skiff runs, with its configuration, root, state and socket under the data directory. It outlives
//! every Skiff process and is adopted by the next one. The system's own containerd is never touched.

pub mod additions;
mod config;
pub mod ctr;
mod downgrade;
mod leaks;
mod networks;
pub mod programs;

use std::path::{Path, PathBuf};

use cri::messages::{ImageSpec, ImageStatusRequest};
use host::cgroup::Driver;
use host::process::{Command, Daemon, Identity, LinuxRunner, Runner};
use offload::PathExt;

pub use config::{HostCapabilities, Layout};
pub(crate) use networks::SandboxNetworks;

use self::additions::ContainerdAdditions;
use self::ctr::ctr_import;
use crate::archive::{PAUSE_IMAGE, pause_image};
use crate::daemon::{DaemonError, environment, write_private};
use crate::settings::ManagedSettings;

/// Skiff's own containerd.
#[derive(Debug, Clone)]
pub struct Containerd {
    layout: Layout,
    facts: HostCapabilities,
    program: PathBuf,
    additions: ContainerdAdditions,
    settings: ManagedSettings,
    keeps_configuration: bool,
}

impl Containerd {
    /// The containerd of `data_dir`; nothing is started yet.
    pub fn new(data_dir: &Path, program: PathBuf, cni_plugins: PathBuf) -> Result<Self, DaemonError> {
        let layout = Layout::under(data_dir);

        layout.daemon().create_directories()?;
        offload::fs::create_dir_all(&layout.cni_config).map_err(DaemonError::file(&layout.cni_config))?;

        let filesystem =
            host::mount::filesystem_of(&layout.directory).map_err(DaemonError::file(&layout.directory))?;
        // Overlay on overlay is refused by the kernel.
        let snapshotter = if filesystem == "overlay" { "native" } else { "overlayfs" };
        let pools = host::system::kernel_features::huge_pages()
            .map_err(DaemonError::file(Path::new("/sys/kernel/mm/hugepages")))?;

        let facts = HostCapabilities {
            may_lower_oom_score: host::system::has_capability(host::system::CAP_SYS_RESOURCE),
            snapshotter,
            cni_plugins,
            sandbox_image: PAUSE_IMAGE.to_owned(),
            cgroup_driver: Driver::default(),
            selinux: host::system::kernel_features::has_container_selinux(),
            huge_pages: pools.values().any(|bytes| *bytes > 0),
            has_bin_dirs: false,
        };
        Ok(Self {
            layout,
            facts,
            program,
            additions: ContainerdAdditions::default(),
            settings: ManagedSettings::default(),
            keeps_configuration: false,
        })
    }

    /// Sets the cgroup driver.
    #[must_use]
    pub fn with_cgroup_driver(mut self, driver: Driver) -> Self {
        self.facts.cgroup_driver = driver;
        self
    }

    /// Uses the CNI configuration and plugins that another pod network installs.
    #[must_use]
    pub fn with_external_cni(mut self) -> Self {
        self.layout.cni_config = host_setup::cni_config::STANDARD_CONFIG_DIR.into();
        self.facts.cni_plugins = host_setup::cni_config::STANDARD_PLUGINS_DIR.into();
        self
    }

    /// Adds the user's registry settings and drop-ins.
    #[must_use]
    pub fn with_additions(mut self, additions: ContainerdAdditions) -> Self {
        self.additions = additions;
        self
    }

    /// Adds the handlers that were found, and what the node's flags ask for.
    #[must_use]
    pub fn with_settings(mut self, settings: ManagedSettings) -> Self {
        self.settings = settings;
        self
    }

    /// Keeps the configuration of the last start, if there is one. It defines the runtimes of the existing containers.
    #[must_use]
    pub fn with_existing_configuration(mut self) -> Self {
        self.keeps_configuration = self.layout.config_file().is_regular_file();
        self
    }

    /// Its files.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Whether the running containerd has the configuration of a new one. Fails if no new one may start.
    pub(crate) async fn is_current(&self, running: Identity) -> Result<bool, DaemonError> {
        if self.keeps_configuration {
            return Ok(true);
        }

        let desired = self.prepare_configuration().await?;
        Ok(self.current_configuration() == desired && environment::is_current(running))
    }

    /// Writes the configuration, and returns how containerd is started.
    pub(crate) async fn prepare_command(&self) -> Result<Daemon, DaemonError> {
        // With the existing configuration, the containers are about to be stopped anyway.
        if !self.keeps_configuration {
            write_private(&self.layout.config_file(), self.prepare_configuration().await?.as_bytes())?;
        }

        Ok(Daemon::new(&self.program, self.layout.log_file())
            .args(["--config".into(), self.layout.config_file().into_os_string()])
            .args(["--log-level", config::log_level(api_client::options::log_level())]))
    }

    fn current_configuration(&self) -> String {
        offload::fs::read_to_string(self.layout.config_file()).unwrap_or_default()
    }

    /// Writes the registries' files, which need no restart, and returns the main file.
    async fn prepare_configuration(&self) -> Result<String, DaemonError> {
        self.write_registry_hosts()?;
        downgrade::refuse_harmful(&self.program, &self.layout).await?;

        // A program that cannot be run is reported when it is started. The running containerd must not be stopped over it.
        let has_bin_dirs =
            self.has_bin_dirs().await.unwrap_or_else(|_| self.current_configuration().contains("bin_dirs"));
        let facts = HostCapabilities { has_bin_dirs, ..self.facts.clone() };

        // A drop-in replaces a handler that was found as a whole: its shim may take other options.
        let mut settings = self.settings.clone();
        settings.found.retain(|runtime| !self.additions.defines_runtime(runtime.handler));
        Ok(self
            .additions
            .merge(config::render(&self.layout, &facts, &settings), &self.layout.registry_hosts()))
    }

    /// Whether the program knows `bin_dirs`, which replaces `bin_dir` from containerd 2.1 on.
    async fn has_bin_dirs(&self) -> Result<bool, DaemonError> {
        let defaults = LinuxRunner.run(&Command::new(&self.program).args(["config", "default"])).await?;
        Ok(String::from_utf8_lossy(&defaults.stdout)
            .lines()
            .any(|line| line.trim_start().starts_with("bin_dirs")))
    }

    /// containerd reads these files at each pull, so each is replaced atomically.
    fn write_registry_hosts(&self) -> Result<(), DaemonError> {
        let root = self.layout.registry_hosts();
        let hosts = self.additions.hosts();
        let fail = |cause| DaemonError::File { path: root.clone(), cause };

        for (name, text) in hosts {
            host::files::create_dir(&root.join(name), 0o700).map_err(fail)?;
            write_private(&root.join(name).join("hosts.toml"), text.as_bytes())?;
        }

        for directory in node_files::files::list(&root).map_err(fail)? {
            if !hosts.keys().any(|name| directory.ends_with(name)) {
                host::files::remove::remove_tree(&directory).map_err(fail)?;
            }
        }
        Ok(())
    }

    pub(crate) fn list_networks(&self) -> Result<SandboxNetworks, DaemonError> {
        SandboxNetworks::read(&self.layout).map_err(DaemonError::file(&self.layout.directory))
    }

    /// The snapshotter that its CRI plugin uses.
    pub fn snapshotter(&self) -> &'static str {
        self.facts.snapshotter
    }

    /// Imports the sandbox image if it is missing.
    pub async fn ensure_pause_image(
        &self,
        client: &cri::Client,
        runner: &dyn Runner,
    ) -> Result<(), DaemonError> {
        let image = ImageSpec { image: PAUSE_IMAGE.to_owned(), ..ImageSpec::default() };
        let request = ImageStatusRequest { image: Some(image), verbose: false };
        if let Ok(response) = client.image_status(request).await
            && response.image.is_some()
        {
            return Ok(());
        }

        let machine = host::system::machine().map_err(DaemonError::file(Path::new("/proc/meminfo")))?;
        let archive =
            pause_image(&machine.architecture).map_err(DaemonError::file(Path::new(PAUSE_IMAGE)))?;
        let import = ctr_import(&self.layout.socket, Some(self.facts.snapshotter), None).stdin(archive);
        runner.run(&import).await?;
        Ok(())
    }
}
