//! `skiff uninstall`: removes Skiff's units, processes, containers, mounts, links, rules, routes and cgroups, and the cluster.
//! Volumes and snapshots stay, with a final snapshot. Safe to repeat after an interruption.
//!
//! Processes and mounts are recognised by the data directory, links and nftables tables by the prefix `skiff`, and
//! cgroups by `kubepods` below the given root.

mod data_dir;
mod iptables;
mod kept;
mod static_volumes;
pub mod stop;

use std::path::{Path, PathBuf};

use ::data_dir::lock::RoleLock;
use anyhow::{Context as _, Result};
use clap::Args;
use cri::messages::{ListPodSandboxRequest, RemovePodSandboxRequest, StopPodSandboxRequest};
use host::cgroup::{Driver, Groups, Hierarchy};
use host::network::links::{self, Change};
use host::network::nft::TableName;
use host::system::logind::LogindPaths;
use host_setup::standard_paths;
use ipnet::IpNet;
use kubelet::podspec::PodCgroupNames;
use managed_runtime::ManagedRuntime;
use managed_runtime::containerd::Layout;
use node_files::paths::{POD_LOGS, links_beside};
use offload::PathExt;
use settings::cluster::ClusterSettings;
use settings::serving::SHARED_KUBECONFIG;
use small_code::StableSort;

use self::kept::Kept;
use crate::processes::{
    DATA_DIR, data_dir_of, find_other_node, is_runtime_process, is_skiff, path_flag_value, terminate_all,
};
use crate::secrets::token_file;
use crate::service::{
    BINARY, CACHE_DIR, ParseService, ROLES, UNIT_DIRECTORY, has_unit, is_systemd_running, systemctl,
    unit_name,
};
use crate::trial::Trial;
use crate::{environment, installed, openrc, units};

/// The prefix of Skiff's links and nftables tables.
const PREFIX: &str = "skiff";

/// Flags that say where an installation's files, cgroups and routes are.
#[derive(Args, Clone, Debug)]
pub struct InstallationFlags {
    /// Data directory of the installation; defaults to that of the systemd service, or /var/lib/skiff
    #[arg(long, short = 'd', env = "SKIFF_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// The installation's --cgroup-root; defaults to that of the systemd service, or /
    #[arg(long)]
    pub cgroup_root: Option<String>,
    /// CIDRs of pod IPs besides those that the data directory records, separated by commas
    #[arg(long, default_value = "10.42.0.0/16,fd00:42::/56")]
    pub cluster_cidr: String,
}

/// Where an installation's files, cgroups and routes are.
struct Installation {
    data_dir: PathBuf,
    cgroup_root: String,
    cluster_cidr: String,
}

impl InstallationFlags {
    fn locate(&self) -> Result<Installation> {
        self.complete(&installed::installed_arguments(self.data_dir.is_some())?.unwrap_or_default())
    }

    /// Takes what is not given from the arguments of the installed service, unless that has another data directory.
    fn complete(&self, service: &[String]) -> Result<Installation> {
        let of_service = data_dir_of(service);
        let data_dir = self.data_dir.as_deref().or(of_service.as_deref()).unwrap_or(DATA_DIR.as_ref());
        let data_dir = std::path::absolute(data_dir).context("--data-dir")?;

        let mut cgroup_root = self.cgroup_root.clone();
        if cgroup_root.is_none() && data_dir == of_service.as_deref().unwrap_or(DATA_DIR.as_ref()) {
            cgroup_root = path_flag_value(service, &["--cgroup-root"]).map(|root| root.display().to_string());
        }
        let cgroup_root = cgroup_root.unwrap_or_else(|| "/".to_owned());
        Ok(Installation { data_dir, cgroup_root, cluster_cidr: self.cluster_cidr.clone() })
    }
}

/// Flags of `skiff uninstall`.
#[derive(Args, Clone, Debug)]
pub struct UninstallFlags {
    #[command(flatten)]
    installation: InstallationFlags,
    /// Keep the whole data directory, including images and the store; by default only volumes, snapshots and your own files stay
    #[arg(long)]
    pub keep_data: bool,
    /// Also erase the volumes, snapshots, manifests and image archives in the data directory, and take no final snapshot
    #[arg(long, conflicts_with_all = ["keep_data", "root"])]
    pub delete_data: bool,
    /// Do not take a final snapshot of a server; its volumes and earlier snapshots stay
    #[arg(long, conflicts_with_all = ["keep_data", "root"])]
    pub no_snapshot: bool,
    /// Only remove the files that `skiff install --root` wrote below this directory
    #[arg(long)]
    pub root: Option<PathBuf>,
}

/// Removes everything, in an order in which nothing is recreated.
pub async fn run(flags: UninstallFlags, parse: ParseService) -> Result<()> {
    if let Some(root) = &flags.root {
        return remove_installed_files(root);
    }

    let installation = flags.installation.locate()?;
    let data_dir = installation.data_dir.clone();
    let on_disk = data_dir::DataDir::resolve(&data_dir)?;
    let (kept, _locks) =
        stop_and_save(&flags, &data_dir, parse).await.context("cannot uninstall; nothing was deleted")?;
    let (mut report, found) = (kept.describe(), kept.resolved());
    let kept = if flags.delete_data { Kept::default() } else { kept };

    managed_etcd::command::uninstall(&data_dir, !flags.keep_data).await?;
    remove_containers(&data_dir).await?;

    remove_shared_files(&data_dir)?;
    if !flags.keep_data {
        standard_paths::return_cni_files(&data_dir)
            .context("cannot keep other programs' CNI configuration")?;
    }
    release_host(&data_dir, &on_disk, &installation).await?;
    standard_paths::remove(&data_dir).context("cannot remove the node's standard paths")?;
    if !flags.keep_data {
        ::data_dir::disks::forget(&data_dir)
            .context("cannot remove the records of the data directory's disks")?;
        kept.begin_removal()?;
        on_disk.remove(&kept)?;
    }
    if flags.delete_data {
        // Directories that the user has chosen are not erased, and may still have the cluster's keys.
        report = found.remaining().describe();
    }

    remove_installed_files(Path::new("/"))?;
    remove_fetched_kubectl()?;
    if is_systemd_running() {
        systemctl(&["daemon-reload"]).await?;
    }
    println!("Skiff was uninstalled{}", if flags.keep_data { "; its data directory was kept" } else { "" });
    for line in report {
        println!("{line}");
    }
    Ok(())
}

/// Stops the server and the agent, and then takes the final snapshot, which so has every acknowledged write.
async fn stop_and_save(
    flags: &UninstallFlags,
    data_dir: &Path,
    parse: ParseService,
) -> Result<(Kept, Vec<RoleLock>)> {
    const WAYS_OUT: &str =
        "cannot take a final snapshot (--keep-data keeps the store as it is, and --no-snapshot removes it)";
    let takes_snapshot = !(flags.keep_data || flags.delete_data || flags.no_snapshot)
        && kept::needs_snapshot(data_dir).context(WAYS_OUT)?;

    // The settings of a server without a service end with its process.
    let mut server = None;
    if takes_snapshot {
        server = Some(kept::read_server(data_dir, parse).context(WAYS_OUT)?);
    } else if !flags.keep_data && data_dir.join("server").is_present() {
        match kept::read_server(data_dir, parse) {
            Ok(settings) => server = Some(settings),
            Err(error) => tracing::warn!("cannot tell where the server keeps its snapshots: {error:#}"),
        }
    }

    let static_volumes = if flags.keep_data { Vec::new() } else { static_volumes::find(data_dir).await };

    let locks = stop_processes(data_dir, &["disable", "--now"]).await?;
    if flags.keep_data {
        return Ok((Kept::default(), locks));
    }

    let mut kept = Kept::find(data_dir, server.as_ref())?;
    kept.add_static_volumes(&static_volumes);
    if takes_snapshot && let Some(server) = &server {
        let saved = kept.save_final_snapshot(server).await;
        saved.context(WAYS_OUT).context("Skiff is stopped and disabled")?;
    }
    Ok((kept, locks))
}

/// Stops the server, the agent and its DNS daemon. `verb` tells systemd what to do with their units.
/// While the returned locks are held, another supervisor cannot start them again.
async fn stop_processes(data_dir: &Path, verb: &[&str]) -> Result<Vec<RoleLock>> {
    if is_systemd_running() {
        for role in ROLES.iter().filter(|role| has_unit(role)) {
            units::stop_companions(role).await?;
            systemctl(&[verb, &[&unit_name(role)]].concat()).await?;
        }
    }
    for role in ROLES {
        if openrc::is_running() && openrc::has_script(Path::new("/"), role) {
            openrc::control(role, "stop").await?;
        }
    }

    // The server first, or it would restart the agent.
    for role in ["server", "agent", ""] {
        terminate_all(|process| is_skiff(process, data_dir, role)).await?;
    }
    terminate_all(|process| dns::daemon::is_daemon(process, data_dir)).await?;

    // What still holds a lock could not be identified, such as a server in another PID namespace.
    let mut locks = Vec::new();
    if ::data_dir::ownership::refuse_foreign(data_dir).is_ok() {
        for role in ROLES {
            locks.push(RoleLock::acquire(data_dir, role)?);
        }
    }
    Ok(locks)
}

/// Removes what a reboot would, once the pods have stopped: shims, mounts, cgroups, links, rules and routes.
async fn release_host(
    data_dir: &Path,
    on_disk: &data_dir::DataDir,
    installation: &Installation,
) -> Result<()> {
    let layout = Layout::under(data_dir);
    terminate_all(|process| is_runtime_process(process, data_dir)).await?;
    on_disk.unmount_own()?;
    standard_paths::release(data_dir).context("cannot unmount the node's standard paths")?;

    if owns_shared_names(data_dir).await? {
        let driver = ManagedRuntime::as_last_started(data_dir)?.map(|runtime| runtime.cgroup_driver());
        remove_cgroups(&installation.cgroup_root, driver.unwrap_or(Driver::Cgroupfs)).await?;
        iptables::remove_chains().await?;
    }

    remove_network(&pod_cidrs(data_dir, installation)).await?;
    if let Some(directory) = layout.socket.parent()
        && directory.starts_with("/run/skiff")
    {
        data_dir::remove_tree(directory)?;
    }
    Ok(())
}

/// The CIDRs of the flag, and those with which the server or agent last ran.
fn pod_cidrs(data_dir: &Path, installation: &Installation) -> Vec<String> {
    let mut cidrs: Vec<String> = installation.cluster_cidr.split(',').map(str::to_owned).collect();
    if let Some(stored) = ClusterSettings::stored(data_dir).get("cluster-cidr") {
        cidrs.extend(stored.split(',').map(str::to_owned));
    }

    cidrs.stable_sort();
    cidrs.dedup();
    cidrs
}

/// Removes the files by name, since the directory may also be someone's data directory.
fn remove_fetched_kubectl() -> Result<()> {
    for entry in offload::fs::read_dir(CACHE_DIR).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if name == "lock" || name == "download" || name.as_encoded_bytes().starts_with(b"kubectl-") {
            data_dir::remove_tree(&entry.path())?;
        }
    }
    data_dir::remove_if_empty(Path::new(CACHE_DIR))
}

fn remove_installed_files(root: &Path) -> Result<()> {
    for role in ROLES {
        Trial::below(root, role).remove_files()?;
    }

    for path in installed_files(root) {
        match offload::fs::remove_file(&path) {
            Ok(()) => println!("removed {}", path.display()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| format!("cannot remove {}", path.display())),
        }
    }
    Ok(())
}

/// The files that `skiff install` may have written, in the order of their removal.
fn installed_files(root: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for role in ROLES {
        files.extend(units::all_names(role).map(|name| root.join(UNIT_DIRECTORY).join(name)));
    }
    for role in ROLES {
        if openrc::has_script(root, role) {
            files.extend(openrc::files(role).map(|file| root.join(file)));
        }
    }

    for role in ROLES {
        files.push(root.join(token_file(role)));
        files.push(root.join(environment::file(role)));
    }
    files.push(root.join(SHARED_KUBECONFIG.trim_start_matches('/')));
    files.push(root.join(BINARY));
    files
}

/// Removes what a node leaves in directories that it shares with other programs.
fn remove_shared_files(data_dir: &Path) -> Result<()> {
    let drop_in = LogindPaths::default().config;
    if offload::fs::read_to_string(&drop_in)
        .is_ok_and(|text| text.starts_with(host::system::logind::CONFIG_HEADER))
    {
        data_dir::remove_tree(&drop_in)?;
        if let Some(directory) = drop_in.parent() {
            data_dir::remove_if_empty(directory)?;
        }
    }

    // containerd's cache of CNI results, which is empty once all pods are gone.
    if !Layout::under(data_dir).config_file().is_present() {
        return Ok(());
    }
    data_dir::remove_if_empty(Path::new("/var/lib/cni/results"))?;
    data_dir::remove_if_empty(Path::new("/var/lib/cni"))
}

/// Whether the `kubepods` cgroup and the `KUBE-` chains are Skiff's. Every distribution uses these names.
async fn owns_shared_names(data_dir: &Path) -> Result<bool> {
    if let Some(program) = find_other_node()? {
        println!("kept the cgroups and iptables chains that {program} may use");
        return Ok(false);
    }

    // The data directory may have been deleted by hand.
    Ok(data_dir.join("agent/pods").is_present()
        || links::all().await?.iter().any(|link| is_own_link(&link.name)))
}

fn remove_pod_logs(uid: &str) -> Result<()> {
    let directory = Path::new(POD_LOGS);
    for entry in offload::fs::read_dir(directory).into_iter().flatten() {
        let entry = entry.with_context(|| format!("cannot read {POD_LOGS}"))?;
        if entry.file_name().to_string_lossy().rsplit_once('_').is_some_and(|(_, found)| found == uid) {
            data_dir::remove_tree(&entry.path())?;
        }
    }

    node_files::files::remove_dead_links(&links_beside(directory))
        .context("cannot remove container log symlinks")
}

/// Removes all pod sandboxes, and with them their networks and mounts, then stops the runtime.
async fn remove_containers(data_dir: &Path) -> Result<()> {
    let layout = Layout::under(data_dir);
    host_setup::cni_config::uninstall(
        &layout.cni_config,
        Path::new(host_setup::cni_config::STANDARD_CONFIG_DIR),
    )
    .context("cannot remove the CNI configuration")?;

    let Some(runtime) = ManagedRuntime::as_last_started(data_dir)? else { return Ok(()) };
    let daemon = runtime.daemon();
    let running = runtime
        .ensure_running()
        .await
        .with_context(|| format!("cannot start {} to remove its containers", daemon.name))?;
    // After going back from an import, the old kubelet runs pods with the same UIDs, and so with the same log directories.
    let shares_logs = find_other_node()?.is_some();

    let client = cri::Client::new(&daemon.socket);
    let pods = client
        .list_pod_sandbox(ListPodSandboxRequest::default())
        .await
        .context("cannot list pod sandboxes")?
        .items;
    for pod in &pods {
        match remove_sandbox(&client, &pod.id).await {
            // Such plugins often need the API server, which is gone. The containers have stopped by then.
            Err(error) if runtime.runs_other_cni_plugins() => {
                tracing::warn!("{error:#}; its CNI plugin may leave state")
            }
            removed => removed?,
        }
        if !shares_logs {
            remove_pod_logs(pod.metadata.as_ref().map_or("", |metadata| &metadata.uid))?;
        }
    }
    if !pods.is_empty() {
        println!("removed {} pods", pods.len());
    }

    daemon.stop(running).await?;
    Ok(())
}

async fn remove_sandbox(client: &cri::Client, id: &str) -> Result<()> {
    let stop = StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
    client.stop_pod_sandbox(stop).await.context("cannot stop a pod sandbox")?;
    let remove = RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() };
    client.remove_pod_sandbox(remove).await.map(drop).context("cannot remove a pod sandbox")
}

async fn remove_cgroups(root: &str, driver: Driver) -> Result<()> {
    let hierarchy = Hierarchy::detect().context("cannot find cgroups")?;
    let group = PodCgroupNames::new(root, driver).kubepods();
    let removed = Groups::new(hierarchy, driver).remove(&group).await;
    removed.with_context(|| format!("cannot remove the cgroup {group}"))
}

fn is_own_link(name: &str) -> bool {
    name.starts_with(PREFIX) || name == host::network::DNS_LINK
}

/// Removes links, IPVS virtual servers, nftables tables and the pod CIDR's unreachable route, and ends forwarding.
async fn remove_network(pod_cidrs: &[String]) -> Result<()> {
    host::network::ipvs::clear().await.context("cannot remove IPVS virtual servers")?;
    host::network::forwarding::release().context("cannot turn IP forwarding off again")?;

    let own = links::all().await?.into_iter().filter(|link| is_own_link(&link.name));
    let mut changes: Vec<Change> = own.map(|link| Change::DeleteLink(link.name)).collect();
    for cidr in pod_cidrs {
        match cidr.trim().parse::<IpNet>() {
            Ok(IpNet::V6(_)) if !Path::new("/proc/sys/net/ipv6").is_present() => {}
            Ok(pods) => changes.push(Change::DeleteUnreachableRoute(pods.trunc())),
            Err(_) => tracing::warn!(cidr, "invalid --cluster-cidr; its route is not removed"),
        }
    }
    links::apply(changes).await?;

    for TableName { family, name } in
        host::network::nft::list_tables().await.context("cannot list nftables tables")?
    {
        if !name.starts_with(PREFIX) {
            continue;
        }

        // kube-proxy's sysctl would open loopback to the network without this table.
        if name == "skiff-localnet" {
            host::system::tunables::ensure_sysctl("net/ipv4/conf/all/route_localnet", 0)?;
        }
        host::network::nft::delete_table(&family, &name)
            .await
            .with_context(|| format!("cannot remove the table {name}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_files_is_idempotent() {
        let root = tempfile::tempdir().expect("a directory");
        let unit = root.path().join(UNIT_DIRECTORY).join("skiff-agent.service");
        std::fs::create_dir_all(unit.parent().expect("a directory")).expect("a directory");
        std::fs::write(&unit, "x").expect("a file");
        remove_installed_files(root.path()).expect("removed");
        assert!(!unit.exists());
        remove_installed_files(root.path()).expect("again");
    }

    #[test]
    fn the_service_says_what_the_flags_leave_open() {
        let service = ["skiff", "server", "-d", "/own", "--cgroup-root=/pods"].map(str::to_owned);
        let locate = |data_dir: Option<&str>, service: &[String]| {
            let flags = InstallationFlags {
                data_dir: data_dir.map(PathBuf::from),
                cgroup_root: None,
                cluster_cidr: String::new(),
            };
            let found = flags.complete(service).expect("absolute paths");
            format!("{} {}", found.data_dir.display(), found.cgroup_root)
        };
        assert_eq!(locate(None, &service), "/own /pods");
        assert_eq!(locate(Some(DATA_DIR), &service), "/var/lib/skiff /");
        assert_eq!(locate(None, &[]), "/var/lib/skiff /");
    }
}
