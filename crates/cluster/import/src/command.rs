//! The command `skiff import`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::terminal::escape;
use clap::{Args, Command};
use futures::future::LocalBoxFuture;
use serde_json::Value;
use settings::{config_file, time_zone};

use crate::concerns::Concern;
use crate::copy::{self, ClusterCopy, ReadOptions, Secrets};
use crate::cron_zone::{Candidates, OldServer};
use crate::machine::{K3S_DATA_DIR, Locations, Machine};
use crate::plan::{self, Plan};
use crate::report::{self, Report};
use crate::server_start::{self, CheckSettings};
use crate::target::Target;
use crate::{arguments, cron_zone, k3s_uninstall};

/// The most unreadable resources that an error names.
const MAX_ERRORS: usize = 10;

/// Flags of `skiff import`.
#[derive(Args, Clone, Debug)]
pub struct ImportFlags {
    /// Kubeconfig whose current context is an administrator of the old cluster, which is only read
    #[arg(long, required_unless_present = "files")]
    pub kubeconfig: Option<PathBuf>,
    /// Only copy your manifests, images, static pods and registries.yaml from k3s's directories on this machine
    #[arg(long, value_name = "K3S_DATA_DIR", num_args = 0..=1, require_equals = true, default_missing_value = K3S_DATA_DIR,
        conflicts_with_all = ["kubeconfig", "dry_run", "write_config", "skip_unreadable", "time_zone"])]
    files: Option<PathBuf>,
    /// Data directory of the new server
    #[arg(long, short = 'd', env = "SKIFF_DATA_DIR", default_value = "/var/lib/skiff")]
    data_dir: PathBuf,
    /// Rehearse the move in memory and list what would be worse than today, without importing
    #[arg(long)]
    dry_run: bool,
    /// Write each machine's config.yaml into this directory, as NODE.yaml
    #[arg(long, value_name = "DIRECTORY")]
    write_config: Option<PathBuf>,
    /// Go on without these resources if they cannot be read, such as widgets.example.com
    #[arg(long, value_name = "RESOURCES", value_delimiter = ',')]
    skip_unreadable: Vec<String>,
    /// Time zone of the old server, such as Europe/Berlin, for CronJobs that name none; by default it is detected
    #[arg(long, value_name = "ZONE", value_parser = parse_time_zone)]
    time_zone: Option<String>,
}

fn parse_time_zone(name: &str) -> Result<String> {
    cron_zone::find_zone(name).context("must be an IANA time zone, such as Europe/Berlin or UTC")?;
    Ok(name.to_owned())
}

/// Starts the result of a plan in memory, and compares it with the old cluster.
pub type Rehearse = fn(&ClusterCopy, &Plan) -> LocalBoxFuture<'static, Result<Vec<Concern>>>;

/// What the command needs of the layers above this crate.
pub struct Dependencies {
    /// A client of the old cluster.
    pub client: kube::Client,
    /// Skiff's commands and flags.
    pub program: Command,
    /// Validates a server's flags, and the files that they name.
    pub check_settings: CheckSettings,
    /// For a dry run.
    pub rehearse: Rehearse,
}

const REHEARSE_BY_HAND: &str = "Before you stop the old cluster, import into another --data-dir and try a server with --disable-agent on it.";

/// Runs `skiff import --files`, which needs no cluster.
pub async fn copy_files(flags: &ImportFlags) -> Result<()> {
    let locations = Locations {
        root: Path::new("/"),
        k3s_data_dir: flags.files.as_deref().unwrap_or(K3S_DATA_DIR.as_ref()),
        skiff_data_dir: &flags.data_dir,
        skiff_config: config_file::DEFAULT_FILE.as_ref(),
    };
    crate::files::copy(&locations).await?;
    guard_uninstall_scripts()
}

fn guard_uninstall_scripts() -> Result<()> {
    for script in k3s_uninstall::guard_scripts(Path::new("/"))? {
        println!(
            "{} now refuses to run, since it would delete the volumes.",
            escape(&script.to_string_lossy())
        );
    }
    Ok(())
}

/// Runs the command.
pub async fn run(flags: ImportFlags, dependencies: Dependencies) -> Result<()> {
    let target = Target::open(&flags.data_dir);
    let mut target_error = None;
    let target = match target {
        // Anyone who may read the old cluster can see the list.
        Err(error) if flags.dry_run => {
            target_error = Some(error);
            None
        }
        target => Some(target?),
    };

    let options = ReadOptions { secrets: Secrets::Whole, own_namespaces: &[], progress: &|_| {} };
    let copy = copy::read(&dependencies.client, &options).await.context("cannot read the old cluster")?;
    check_version(&copy.version)?;
    check_complete(&copy, &flags.skip_unreadable)?;
    let mut plan = plan::plan(&copy)?;

    let hostname = host::system::machine().context("cannot read the hostname")?.hostname.to_lowercase();
    let first_server = report::find_first_server(&copy.objects, &hostname);
    let mut machine = read_machine(&first_server, &flags.data_dir);
    // The settings of an agent, or of a workstation's own k3s, must not end up in a server's.
    machine.is_first_server = !report::is_elsewhere(&first_server, &hostname);
    if !machine.is_first_server {
        machine.has_k3s = false;
        machine.k3s_arguments.clear();
    }
    let unknown_zone = keep_cron_hours(&mut plan, &flags, &first_server, &machine)?;
    let mut report = Report::new(&copy, &plan, &first_server, &machine, &dependencies.program)?;
    report.concerns.extend(unknown_zone);
    server_start::check(&mut report, &machine, &flags.data_dir, dependencies.check_settings).await;

    if !flags.dry_run {
        report.unchecked.push("Whether every workload starts; --dry-run rehearses that.".to_owned());
    } else {
        match (dependencies.rehearse)(&copy, &plan).await {
            Ok(concerns) => report.concerns.extend(concerns),
            Err(error) => report
                .concerns
                .push(Concern::new(format!("The rehearsal has failed: {error:#}."), REHEARSE_BY_HAND)),
        }
    }

    report.print(&copy, &plan, flags.dry_run);
    if let Some(error) = target_error {
        tracing::warn!("the import itself would fail: {error:#}");
    }
    if let Some(directory) = &flags.write_config {
        report.write_configurations(directory).context("--write-config")?;
    }

    match target {
        Some(target) if !flags.dry_run => {
            if machine.has_k3s {
                guard_uninstall_scripts().context("nothing was imported")?;
            }
            target.write(&plan)?;
            println!("\nWrote {}. The old cluster is unchanged.", escape(&flags.data_dir.to_string_lossy()));
            println!("Stop it and its pods before you start Skiff: both use the same volumes.");
        }
        _ if flags.write_config.is_some() => println!("\nThis was a dry run; nothing was imported."),
        _ => println!("\nThis was a dry run; nothing was written."),
    }
    if !plan.flags.is_empty() {
        println!("The first server needs: {}", escape(&report::format_flags(&plan)));
    }
    Ok(())
}

/// Gives the CronJobs the old server's time zone. If that is unknown, an import fails, and a dry run has a concern.
fn keep_cron_hours(
    plan: &mut Plan,
    flags: &ImportFlags,
    first_server: &Value,
    machine: &Machine,
) -> Result<Option<Concern>> {
    const PROBLEM: &str =
        "The old server's time zone is unknown, so CronJobs without a timeZone could run at other hours.";
    const REMEDY: &str = "Pass --time-zone with the zone that timedatectl shows there.";

    let configured = [machine.k3s_time_zone.clone(), time_zone::of_host(Path::new("/"))];
    let configured = Vec::from_iter(configured.into_iter().flatten());
    let old_server = match (machine.has_k3s, arguments::is_k3s(first_server)) {
        (true, _) => OldServer::LocalK3s,
        (false, true) => OldServer::RemoteK3s,
        (false, false) => OldServer::Other,
    };
    let candidates = Candidates::new(old_server, configured, time_zone::of_environment());

    match flags.time_zone.clone().or_else(|| cron_zone::infer(&plan.objects, &candidates)) {
        Some(zone) => cron_zone::apply(plan, &zone).map(|()| None),
        None if flags.dry_run => Ok(Some(Concern::new(PROBLEM.to_owned(), REMEDY))),
        None => bail!("{PROBLEM} {REMEDY} Nothing was written"),
    }
}

fn read_machine(first_server: &Value, data_dir: &Path) -> Machine {
    let recorded = arguments::of_node(first_server);
    let k3s_data_dir =
        arguments::value(&recorded, "data-dir").or(arguments::value(&recorded, "d")).unwrap_or(K3S_DATA_DIR);
    // k3s's launcher sets K3S_DATA_DIR to the directory of its programs, which is `data/HASH` in the data directory.
    let k3s_data_dir = match k3s_data_dir.rsplit_once("/data/") {
        Some((parent, hash)) if hash.len() == 64 => parent,
        _ => k3s_data_dir,
    };

    let config = std::env::var_os(config_file::VARIABLE).filter(|file| !file.is_empty());
    Machine::read(&Locations {
        root: Path::new("/"),
        k3s_data_dir: Path::new(k3s_data_dir),
        skiff_data_dir: data_dir,
        skiff_config: Path::new(config.as_deref().unwrap_or(config_file::DEFAULT_FILE.as_ref())),
    })
}

/// A newer Kubernetes has fields that would be dropped.
fn check_version(version: &str) -> Result<()> {
    let minor = |version: &str| version.split('.').nth(1).and_then(|minor| minor.parse::<u32>().ok());
    ensure!(
        minor(version) <= minor(api_machinery::VERSION),
        "the old cluster runs Kubernetes {version}, which is newer than Skiff's {}; nothing was written",
        api_machinery::VERSION
    );
    Ok(())
}

fn check_complete(copy: &ClusterCopy, skipped: &[String]) -> Result<()> {
    for resource in
        skipped.iter().filter(|resource| !copy.unread.iter().any(|unread| unread.resource == **resource))
    {
        tracing::warn!("--skip-unreadable: {resource:?} is not among the resources that cannot be read");
    }

    let mut missing = Vec::new();
    for unread in copy.unread.iter().filter(|unread| !skipped.contains(&unread.resource)) {
        // The reasons tend to repeat, but the user needs every name.
        let mut line = escape(&unread.resource).to_string();
        if missing.len() < MAX_ERRORS {
            line += &format!(": {}", escape(&unread.reason));
        }
        missing.push(line);
    }
    if !missing.is_empty() {
        bail!(
            "cannot read {} of the old cluster's resources; nothing was written. Use an administrator's kubeconfig, or name \
             those that you can do without in --skip-unreadable\n{}",
            missing.len(),
            missing.join("\n")
        );
    }
    Ok(())
}
