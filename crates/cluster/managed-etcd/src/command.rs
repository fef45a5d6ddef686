//! `skiff etcd`, which lists, removes, resets and upgrades members through the member of this machine, and the member's part of
//! `skiff uninstall`. All but the upgrade work while the server is stopped.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::options::BaseContext;
use api_machinery::terminal::escape;
use clap::{Args, Subcommand};
use data_dir::inspection::{DamagedFile, Inspection, Outcome};
use data_dir::layout::REMOVALS_GAP;
use data_dir::lock::RoleLock;
use datastore::DatastoreFlags;
use small_code::StableSort;
use store::EtcdMember;

use crate::files::{MemberFiles, MemberRecord};
use crate::member::Member;
use crate::membership::{ChangeError, Membership};
use crate::plan::RemovalBlocker;
use crate::program::Programs;
use crate::protocol::client_url;
use crate::tuning::Tuning;
use crate::{exit, member_copy, process, upgrade};

/// Long enough for several elections.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
const RESET_TIMEOUT: Duration = Duration::from_mins(5);

const MEMBER_DOWN: &str = "this server's member is down or has no quorum. Start the servers that are down; if a majority is \
                           lost for good, run `skiff snapshot save` and then `skiff etcd reset`";

/// Flags of `skiff etcd`.
#[derive(Args, Clone, Debug)]
pub struct EtcdFlags {
    /// Data directory of the server
    #[arg(long, short = 'd', global = true, env = "SKIFF_DATA_DIR", default_value = "/var/lib/skiff")]
    data_dir: PathBuf,
    #[command(subcommand)]
    command: EtcdCommand,
}

#[derive(Subcommand, Clone, Debug)]
enum EtcdCommand {
    /// List the members and their health
    List,
    /// Remove a server's member, unless the others would have no quorum
    Remove {
        /// Name or ID of the member
        member: String,
    },
    /// Make this stopped server the only member, after a majority of the servers is lost for good
    Reset,
    /// Upgrade this server's member by one step towards etcd 3.6; run it on each server in turn until all are up to date
    Upgrade {
        /// Do not take a snapshot first
        #[arg(long)]
        no_snapshot: bool,
    },
}

fn connect(files: &MemberFiles, record: &MemberRecord) -> Result<Membership> {
    Ok(Membership::new(&client_url(record.address), files.client_tls(record.address)?)?)
}

/// The server, which would replace damaged certificates, may be unable to start.
fn mend_certificates(files: &MemberFiles, record: &MemberRecord) -> Result<()> {
    let inspection = Inspection::of_server(&files.data_dir);
    let is_etcds = |file: &DamagedFile| {
        let is_in = |directory: PathBuf| file.path.starts_with(directory);
        file.outcome == Outcome::Rebuilt && (is_in(files.tls_path("")) || is_in(files.member_path("")))
    };
    if inspection.find().iter().any(is_etcds) {
        inspection.before_rescue();
        files.issue_certificates(record.address, false, &BaseContext::new(&Default::default()))?;
    }
    Ok(())
}

/// Fails if the member has exited because its data is damaged.
pub fn check_data(data_dir: &Path) -> Result<()> {
    let files = MemberFiles::new(data_dir);
    match exit::damage(&files) {
        Some(damage) if process::find_running(&files)?.is_none() => bail!(damage),
        _ => Ok(()),
    }
}

/// Whether this data directory has the data of a member, even if its record is lost.
pub fn has_member_data(data_dir: &Path) -> bool {
    MemberFiles::new(data_dir).has_data()
}

/// The settings that reach this data directory's member, if it has one.
pub fn datastore(data_dir: &Path) -> Result<Option<DatastoreFlags>> {
    let files = MemberFiles::new(data_dir);
    Ok(files.read_voter_record()?.map(|record| files.datastore(record.address)))
}

/// Whether this data directory has a member, and that cannot reach a quorum.
pub async fn lacks_quorum(data_dir: &Path) -> Result<bool> {
    let files = MemberFiles::new(data_dir);
    let Some(record) = files.read_voter_record()? else {
        return Ok(false);
    };
    let admin = connect(&files, &record)?.admin;
    Ok(admin.check().await.is_err() && admin.without_quorum().status().await.is_ok())
}

/// Fails if this data directory has a member, and no etcd on the machine fits its data.
pub async fn check_program(data_dir: &Path) -> Result<()> {
    let files = MemberFiles::new(data_dir);
    if files.has_data() {
        Programs { files, sources: None }.for_member().await?;
    }
    Ok(())
}

/// Runs the subcommand.
pub async fn run(flags: EtcdFlags) -> Result<()> {
    let files = MemberFiles::new(&std::path::absolute(&flags.data_dir).context("--data-dir")?);
    let record = files.read_voter_record()?.with_context(|| {
        format!(
            "{} has no etcd member; run this on a server of a cluster with --cluster-init",
            flags.data_dir.display()
        )
    })?;
    mend_certificates(&files, &record)?;
    let cluster = connect(&files, &record)?;

    match flags.command {
        EtcdCommand::List => list_members(&cluster).await,
        EtcdCommand::Remove { member } => remove_member(&cluster, &member).await,
        EtcdCommand::Reset => reset(files, record, cluster).await,
        EtcdCommand::Upgrade { no_snapshot } => upgrade::run(files, &cluster, !no_snapshot).await,
    }
}

async fn list_members(cluster: &Membership) -> Result<()> {
    let error = match cluster.admin.members().await.context(MEMBER_DOWN) {
        Ok(members) => {
            print!("{}", format_member_table(cluster, members).await);
            return Ok(());
        }
        Err(error) => error,
    };

    let Ok(members) = cluster.admin.without_quorum().known_members().await else {
        return Err(error);
    };
    print!("{}", format_member_table(cluster, members).await);
    bail!(
        "etcd has no quorum. Start the servers that are down; if they are lost for good, run `skiff snapshot save` \
         and then `skiff etcd reset`"
    );
}

async fn remove_member(cluster: &Membership, name: &str) -> Result<()> {
    let members = cluster.admin.members().await.context(MEMBER_DOWN)?;
    let found = members.iter().find(|member| format!("{:x}", member.id) == name || member.name == name);
    let member = match found {
        // An empty name would match a member that has not started yet.
        Some(member) if !name.is_empty() => member,
        _ => bail!("there is no member {name:?}; see `skiff etcd list`"),
    };

    cluster.remove_with_retries(member.id).await.with_context(|| format!("cannot remove {name}"))?;
    println!("member {} removed", escape(name));
    Ok(())
}

async fn reset(files: MemberFiles, record: MemberRecord, membership: Membership) -> Result<()> {
    let _stopped = RoleLock::acquire(&files.data_dir, "server").context("stop this server first")?;
    ensure!(files.has_data(), "this server's member has no data");

    let programs = Programs { files: files.clone(), sources: None };
    let tuning = Tuning::for_maintenance();
    // The server's next start gives the member its node's name in any case.
    let name = match process::configured_name(&files) {
        Ok(name) => name,
        Err(_) => host::system::machine().context("cannot read the hostname")?.hostname,
    };
    files.issue_certificates(record.address, false, &BaseContext::new(&Default::default()))?;
    let mut member = Member { files, programs, tuning, name, record, membership };

    // A reset beside a working majority would split the cluster.
    if let Ok(members) = tokio::time::timeout(QUORUM_TIMEOUT, member.wait_until_ready()).await {
        members?;
        bail!("the cluster has a quorum; use `skiff etcd remove` for members that are lost");
    }

    // This member may have been off or cut off while the lost ones removed a user.
    pki::write_private(&member.files.data_dir.join(REMOVALS_GAP), b"1\n")?;
    pki::write_private(&member.files.reset_marker(), b"")?;
    member.record.force_new_cluster = true;
    let members = tokio::time::timeout(RESET_TIMEOUT, member.wait_until_ready()).await;
    process::stop(&member.files).await?;
    members.context("etcd did not start in time")??;

    println!("{} is now the only member. Start this server, then join new ones", escape(&member.name));
    println!(
        "it may have missed a removal, so users' certificates are suspended: see `skiff user list`, and `skiff user resume` \
         those who still belong"
    );
    Ok(())
}

async fn format_member_table(cluster: &Membership, mut members: Vec<EtcdMember>) -> String {
    members.stable_sort_by(|a, b| a.name.cmp(&b.name));
    let statuses =
        members.iter().map(|member| async move { cluster.connect(member)?.without_quorum().status().await });
    let (healthy, statuses) =
        tokio::join!(cluster.healthy_member_ids(&members), futures::future::join_all(statuses));

    let mut rows = Vec::new();
    for (member, status) in members.iter().zip(&statuses) {
        let state = match status {
            _ if member.is_learner => "learner",
            Ok(status) if status.leader == 0 => "no quorum",
            _ if !healthy.contains(&member.id) => "unhealthy",
            Ok(status) if status.leader == member.id => "leader",
            _ => "follower",
        };
        let name = if member.name.is_empty() { "<none>" } else { member.name.as_str() };
        let version = status.as_ref().map_or("<none>", |status| status.version.as_str());
        rows.push(
            [name, &format!("{:x}", member.id), state, version, &member.peer_urls.join(",")]
                .map(str::to_owned),
        );
    }
    api_machinery::terminal::table(["NAME", "ID", "STATUS", "VERSION", "PEER URL"], &rows)
}

/// Stops the member of a stopped server. With `leave`, it first leaves its cluster, so that the others keep their quorum.
pub async fn uninstall(data_dir: &Path, leave: bool) -> Result<()> {
    let files = MemberFiles::new(data_dir);
    if leave && let Err(error) = leave_cluster(&files).await {
        eprintln!(
            "warning: this server's etcd member stays in its cluster: {}. If there are other servers, run `skiff etcd \
             remove` on one of them",
            escape(&format!("{error:#}"))
        );
    }

    member_copy::remove_copy(&files).await?;
    process::stop(&files).await
}

async fn leave_cluster(files: &MemberFiles) -> Result<()> {
    let Some(record) = files.read_voter_record()? else {
        return Ok(());
    };
    if exit::was_removed(files) {
        return Ok(());
    }
    ensure!(process::find_running(files)?.is_some(), "it is not running");

    let cluster = connect(files, &record)?;
    match cluster.remove_with_retries(cluster.admin.status().await?.id).await {
        Ok(()) => println!("removed this server's etcd member from its cluster"),
        Err(ChangeError::Unsafe(RemovalBlocker::LastMember)) => {}
        Err(error) => bail!(error),
    }
    Ok(())
}
