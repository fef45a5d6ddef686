//! Kernel tests in a virtual machine. The host's kernel may lack IPVS, WireGuard, quotas or cgroup v2, so tests that need a kernel
//! also run on Debian's: in qemu's software emulation (no KVM needed), from an initramfs of the test binaries and the
//! programs that they call. The VM has no network device. Other tests do not run here, since emulation is
//! ten times slower.

mod binaries;
mod kernel;
mod machine;
mod root;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum as _};

use machine::{Template, Workload};
use root::Root;

/// Packages whose kernel tests run when none is named.
const PACKAGES: [&str; 4] = ["host", "kube-proxy", "network-policy", "pod-network"];

/// Tests that are too large or too sensitive to timing for emulation, or that need Python. A filter that names one still does
/// not run it.
const SKIPPED: [&str; 3] = ["announcer::", "scale::", "only_when_its_last_thread_has"];

/// Programs that the tests run.
const PROGRAMS: &[&str] = &[
    "bridge",
    "busybox",
    "conntrack",
    "dbus-daemon",
    "flock",
    "ip",
    "iptables",
    "iptables-nft",
    "iptables-restore",
    "iptables-save",
    "kmod",
    "mkfs.ext4",
    "mkfs.xfs",
    "modprobe",
    "nft",
    "xfs_quota",
];

/// Programs that a node needs.
const NODE_PROGRAMS: &[&str] = &[
    "containerd",
    "containerd-shim-runc-v2",
    "ctr",
    "pgrep",
    "runc",
    "systemctl",
    "tune2fs",
    "/usr/lib/systemd/systemd",
    "/usr/lib/cni/bridge",
    "/usr/lib/cni/host-local",
    "/usr/lib/cni/loopback",
    "/usr/lib/cni/portmap",
];

/// Programs that an ordinary user's local cluster and its test need.
const ROOTLESS_PROGRAMS: &[&str] =
    &["busctl", "dash", "env", "newgidmap", "newuidmap", "nsenter", "setpriv", "setsid", "unshare"];

/// The first process, and what it runs for each test.
const INIT: &str = include_str!("init.sh");
const RUN_TEST: &str = include_str!("run-test.sh");
const FINISH: &str = include_str!("finish.sh");
/// The test of a whole node, and its systemd unit.
const POD: &str = include_str!("pod.sh");
const POWER_CUT: &str = include_str!("power-cut.sh");
const QUOTA: &str = include_str!("quota.sh");
const ROOTLESS: &str = include_str!("rootless.sh");
const WIREGUARD: &str = include_str!("wireguard.sh");
const POD_SERVICE: &str = include_str!("pod.service");

#[derive(Args)]
pub struct Options {
    /// Only the tests of this package; may be repeated
    #[arg(long = "package", short)]
    packages: Vec<String>,
    /// Only tests whose name contains this; may be repeated
    #[arg(long = "filter")]
    filters: Vec<String>,
    /// Skip tests whose name contains this; may be repeated
    #[arg(long)]
    skip: Vec<String>,
    /// Only what runs a pod on a whole node
    #[arg(long, conflicts_with_all = ["packages", "filters"])]
    pod: bool,
    /// Only these machines, separated by commas
    #[arg(long, value_enum, value_delimiter = ',', conflicts_with_all = ["packages", "filters", "pod"])]
    machines: Vec<Workload>,
    /// The `skiff` to run the pod with, instead of building it
    #[arg(long)]
    skiff: Option<PathBuf>,
    /// Build the whole workspace, as `cargo nextest run --workspace` does, so that nothing is compiled twice after it
    #[arg(long)]
    workspace: bool,
    /// Tests that run at the same time in one machine
    #[arg(long, default_value_t = 2)]
    jobs: u8,
    /// Seconds after which a test has failed
    #[arg(long, default_value_t = 240)]
    test_seconds: u32,
    /// Seconds after which what is done with a whole node has failed
    #[arg(long, default_value_t = 1200)]
    pod_seconds: u32,
    /// Seconds after which a machine is stopped
    #[arg(long, default_value_t = 1500)]
    seconds: u32,
    /// Further flags for `cargo build`, such as a profile
    #[arg(last = true)]
    cargo_flags: Vec<String>,
}

impl Options {
    fn workloads(&self) -> Vec<Workload> {
        if !self.machines.is_empty() {
            return self.machines.clone();
        }
        if !self.packages.is_empty() || !self.filters.is_empty() {
            return vec![Workload::Tests];
        }
        let all = Workload::value_variants().iter().copied();
        all.filter(|workload| !self.pod || *workload != Workload::Tests).collect()
    }
}

/// Builds and runs the VMs, and evaluates their reports.
pub fn run(repository: &Path, options: &Options) -> Result<()> {
    let workloads = options.workloads();
    let mut packages = match options.packages.as_slice() {
        [] if !workloads.contains(&Workload::Tests) => Vec::new(),
        [] => PACKAGES.map(str::to_owned).to_vec(),
        named => named.to_vec(),
    };
    let pod = workloads != [Workload::Tests];
    if pod && options.skiff.is_none() {
        packages.push(binaries::SKIFF.to_owned());
    }
    let mut binaries = match packages.as_slice() {
        [] => BTreeMap::new(),
        packages => binaries::build(repository, packages, options.workspace, &options.cargo_flags)?,
    };
    if let Some(skiff) = options.skiff.as_ref().filter(|_| pod) {
        binaries.insert(binaries::SKIFF.to_owned(), skiff.clone());
    }
    let directory = repository.join("out/vm");
    let kernel = kernel::fetch(&directory)?;
    let scratch = Scratch::new(&directory)?;
    let root = Root::new(scratch.0.join("root"))?;
    for program in PROGRAMS {
        root.program(program)?;
    }
    // D-Bus looks up its own user.
    root.file("etc/passwd", "root:x:0:0::/:/bin/sh\n")?;
    root.iptables_extensions()?;
    root.modules(&kernel)?;
    for (package, binary) in &binaries {
        let directory = if package == binaries::SKIFF { "usr/bin" } else { "tests" };
        root.stripped(binary, &format!("{directory}/{package}"))?;
    }
    if pod {
        node(&root, repository)?;
    }
    if workloads.contains(&Workload::Wireguard) {
        root.program("tcpdump")?;
        root.script("wireguard", WIREGUARD)?;
    }
    root.script("init", INIT)?;
    root.script("run-test", RUN_TEST)?;
    root.script("finish", FINISH)?;
    root.file("options", &settings(options))?;
    let initramfs = scratch.0.join("initramfs");
    root.pack(&initramfs)?;
    let template = Template {
        kernel: &kernel.image,
        initramfs: &initramfs,
        log_directory: &scratch.0,
        timeout: Duration::from_secs(options.seconds.into()),
    };
    machine::run_all(&template, &workloads)
}

/// Adds the programs and images needed to run a pod.
fn node(root: &Root, repository: &Path) -> Result<()> {
    for program in NODE_PROGRAMS.iter().chain(ROOTLESS_PROGRAMS) {
        root.program(program)?;
    }
    root.file("etc/hosts", "127.0.0.1 localhost\n")?;
    // Nothing listens at this address.
    root.file("etc/resolv.conf", "nameserver 172.30.0.1\n")?;
    root.place(&repository.join("out/bin/kubectl"), "usr/bin/kubectl")?;
    crate::images::build(&repository.join("out/images"))?;
    root.place(&repository.join("out/images/busybox.tar"), "images/busybox.tar")?;
    root.file("etc/systemd/system/pod.service", POD_SERVICE)?;
    root.place(&repository.join("out/images/nginx.tar"), "images/nginx.tar")?;
    // Outside PATH, so that only the machines that ask for it have it.
    root.stripped(&fetch_apparmor_parser(&repository.join("out/vm"))?, "apparmor_parser")?;
    root.script("power-cut", POWER_CUT)?;

    root.script("rootless", ROOTLESS)?;
    root.file("quota.sh", QUOTA)?;
    root.script("pod", POD)
}

/// Unpacks Debian's package. Installing it would load its profiles on the host.
fn fetch_apparmor_parser(directory: &Path) -> Result<PathBuf> {
    let package = crate::debian::fetch("apparmor", &directory.join("packages"))?;
    crate::debian::extract(&package, &directory.join("apparmor"))?;
    Ok(directory.join("apparmor/sbin/apparmor_parser"))
}

/// Shell assignments for the init script. Test names contain no quotes, and filters must not either.
fn settings(options: &Options) -> String {
    let filters = options.filters.iter().map(|filter| filter.replace(|letter| !is_plain(letter), ""));
    let filters = filters.collect::<Vec<_>>().join(" ");
    let skipped = SKIPPED.into_iter().chain(options.skip.iter().map(String::as_str));
    let skipped = skipped.map(|test| format!("--skip {}", test.replace(|letter| !is_plain(letter), "")));
    let skipped = skipped.collect::<Vec<_>>().join(" ");
    let Options { jobs, test_seconds, pod_seconds, .. } = options;
    format!(
        "filters='{filters}'\nskipped='{skipped}'\njobs={jobs}\nbound={test_seconds}\npod_bound={pod_seconds}\n"
    )
}

fn is_plain(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || "_:-".contains(letter)
}

/// A temporary directory, so that runs do not collide. Removed on drop.
struct Scratch(PathBuf);

impl Scratch {
    fn new(directory: &Path) -> Result<Self> {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let owner = name.strip_prefix("run-").and_then(|owner| owner.parse::<u32>().ok());
            if owner.is_some_and(|owner| !Path::new("/proc").join(owner.to_string()).exists()) {
                crate::system::remove_build_output(&path)
                    .with_context(|| format!("cannot remove {}", path.display()))?;
            }
        }
        let own = directory.join(format!("run-{}", std::process::id()));
        fs::create_dir_all(&own)?;
        Ok(Self(own))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = crate::system::remove_build_output(&self.0) {
            eprintln!("xtask: cannot remove {}: {error}", self.0.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_stays_inside_its_quotes() {
        let filters = vec!["ipvs::a_b".to_owned(), "'; reboot".to_owned()];
        let options = Options {
            packages: Vec::new(),
            filters,
            skip: vec!["::a'".to_owned()],
            pod: false,
            machines: Vec::new(),
            skiff: None,
            workspace: false,
            jobs: 2,
            test_seconds: 9,
            pod_seconds: 60,
            seconds: 99,
            cargo_flags: Vec::new(),
        };
        assert_eq!(
            settings(&options),
            "filters='ipvs::a_b reboot'\nskipped='--skip announcer:: --skip scale:: --skip only_when_its_last_thread_has \
             --skip ::a'\njobs=2\nbound=9\npod_bound=60\n"
        );
    }
}
