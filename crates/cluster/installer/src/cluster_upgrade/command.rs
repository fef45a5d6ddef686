//! The administrator's side of a cluster upgrade. Each machine checks its own health and rolls back by itself, so this command
//! may end at any moment.

use std::io::Read as _;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_client::Context;
use api_client::deadline::Streaming;
use api_client::tunnel::MAX_REQUEST_BYTES;
use api_machinery::terminal::escape;
use api_machinery::value_ext::ValueExt;
use apiserver::cluster_upgrade::UPGRADE_PATH;
use clap::Args;
use offload::PathExt;
use tokio::time::Instant;

use super::lock::ClusterLock;
use crate::binary;
use crate::machines::client::{CallError, Client, POLL_INTERVAL};
use crate::machines::plan::{self, Decision, Machine, Target};
use crate::machines::protocol::{MAX_BINARY_BYTES, MAX_TIMEOUT, Operation, Status};
use crate::machines::survey::{check_upgraded_nodes, inspect_machines, list_machines};
use crate::upgrade::UpgradeFlags;

/// The time that a machine gets beyond its health checks: for systemd, a rollback or a reboot.
const RESTART_ALLOWANCE: Duration = Duration::from_mins(10);
/// How often a long step says that it is still running.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// The flags that `skiff upgrade` has for a whole cluster.
#[derive(Args, Clone, Debug)]
pub struct ClusterUpgradeFlags {
    /// Upgrade every machine that has --allow-cluster-upgrade, servers first; run it again to resume
    #[arg(long, conflicts_with = "snapshot_only")]
    pub cluster: bool,
    /// Only list the machines that --cluster would upgrade or skip
    #[arg(long, requires = "cluster")]
    dry_run: bool,
    /// Machines that --cluster leaves out, separated by commas
    #[arg(long, requires = "cluster", value_delimiter = ',', value_name = "NAMES")]
    skip: Vec<String>,
}

/// Upgrades the cluster of the context's client.
pub async fn run(flags: UpgradeFlags, cluster: ClusterUpgradeFlags, context: Context) -> Result<()> {
    let shutdown = context.shutdown.clone();
    let upgrade = Upgrade::prepare(flags, cluster.skip, Client(context.client.clone())).await?;
    if cluster.dry_run {
        return shutdown.run_until_cancelled(Box::pin(upgrade.print_plan())).await.context("interrupted")?;
    }

    let locking = Box::pin(async {
        // This checks the user's rights and --skip before anything is written.
        upgrade.list_machines().await?;
        ClusterLock::acquire(context).await
    });
    let lock = shutdown.run_until_cancelled(locking).await.context("interrupted")??;

    let outcome = tokio::select! {
        outcome = Box::pin(upgrade.run(&lock)) => outcome,
        error = lock.renew_until_lost() => return Err(error),
        () = shutdown.cancelled() => Err(anyhow!(
            "interrupted; a machine that is restarting finishes or rolls back by itself. Run the command again to resume"
        )),
    };
    lock.release().await;
    outcome
}

struct Upgrade {
    client: Client,
    flags: UpgradeFlags,
    skipped: Vec<String>,
    contents: Vec<u8>,
    target: Target,
}

impl Upgrade {
    async fn prepare(flags: UpgradeFlags, skipped: Vec<String>, client: Client) -> Result<Upgrade> {
        ensure!((1..=MAX_TIMEOUT).contains(&flags.timeout), "--timeout must be between 1 and {MAX_TIMEOUT}");

        let path = flags.find_binary().await?;
        let name = path.display();
        let size = path.stat().with_context(|| format!("cannot read {name}"))?.len();
        ensure!(size > 0, "{name} is empty");
        ensure!(size <= MAX_BINARY_BYTES, "{name} is larger than {} MiB", MAX_BINARY_BYTES >> 20);

        let mut contents = Vec::new();
        let read = offload::fs::File::open(&path).and_then(|file| file.take(size).read_to_end(&mut contents));
        read.with_context(|| format!("cannot read {name}"))?;
        let digest = match &flags.sha256 {
            Some(digest) => digest.clone(),
            None => binary::read_digest(&path).await?,
        };
        println!("binary: sha256 {digest}");

        let target = Target { digest, architecture: binary::architecture(&contents) };
        Ok(Upgrade { client, flags, skipped, contents, target })
    }

    async fn list_machines(&self) -> Result<Vec<Machine>> {
        list_machines(&self.client, &self.skipped).await
    }

    async fn survey(&self) -> Result<Vec<Machine>> {
        let mut machines = self.list_machines().await?;
        inspect_machines(&self.client, &mut machines, &self.target).await?;
        Ok(machines)
    }

    async fn print_plan(&self) -> Result<()> {
        for machine in self.survey().await? {
            match &machine.decision {
                Decision::Upgrade => println!("would upgrade {machine} from {}", machine.version),
                Decision::UpToDate => println!("{machine} is up to date"),
                Decision::Skip(reason) => println!("would skip {machine}: {}", escape(reason)),
            }
        }
        Ok(())
    }

    async fn run(&self, lock: &ClusterLock) -> Result<()> {
        self.wait_for_earlier_command(lock).await?;
        let mut machines = self.survey().await?;

        let mut staged = None;
        let outcome = self.upgrade_machines(&mut machines, &mut staged, lock).await;
        if let Some(index) = staged {
            self.discard(&machines[index]).await;
        }

        print_summary(&machines);
        outcome?;
        ensure!(
            machines.iter().any(|machine| machine.decision == Decision::UpToDate),
            "every machine was skipped"
        );
        check_upgraded_nodes(&self.client, &machines).await
    }

    async fn wait_for_earlier_command(&self, lock: &ClusterLock) -> Result<()> {
        let current = lock.read_current_machine().await?;
        let machines = self.list_machines().await?;
        let restarting =
            machines.iter().find(|machine| machine.is_pending() && machine.to_string() == current);
        if let Some(machine) = restarting {
            println!("resuming: waiting for {machine}");
            if let Some(failure) = self.wait_for_outcome(machine).await?.failure {
                println!("the last upgrade of {machine} failed: {}", escape(&failure));
            }
        }

        lock.set_current_machine(None).await
    }

    /// `staged` tracks the index of the machine that may have an unused copy of the binary, for the caller to discard.
    async fn upgrade_machines(
        &self,
        machines: &mut [Machine],
        staged: &mut Option<usize>,
        lock: &ClusterLock,
    ) -> Result<()> {
        let Some(first) = machines.iter().position(Machine::is_pending) else { return Ok(()) };

        // The binary may be for another architecture than this machine's, so the first machine reports its version.
        println!("checking the binary on {}", machines[first]);
        *staged = Some(first);
        let version = self.send_binary(&machines[first]).await?;
        plan::apply_version_skew(machines, &version).context("nothing was upgraded")?;
        if !machines[first].is_pending() {
            self.discard(&machines[first]).await;
            *staged = None;
        }

        let pending: Vec<usize> = (0..machines.len()).filter(|index| machines[*index].is_pending()).collect();
        if !pending.is_empty() && !self.flags.no_snapshot {
            self.save_snapshot(machines)
                .await
                .context("nothing was upgraded; --no-snapshot skips the snapshot")?;
        }

        for (position, &index) in pending.iter().enumerate() {
            let machine = &machines[index];
            let label = format!("[{}/{}] {machine}", position + 1, pending.len());
            println!("{label}: upgrading from {}", machine.version);
            if staged.is_none() {
                *staged = Some(index);
                self.send_binary(machine).await?;
            }

            self.check_upgraded_servers(machines).await?;
            check_upgraded_nodes(&self.client, machines).await?;
            self.restart(machine, lock).await.with_context(|| format!("stopped at {machine}"))?;
            println!("{label}: ready at {version}");
            *staged = None;
            machines[index].decision = Decision::UpToDate;
        }
        Ok(())
    }

    /// Returns the version that the binary reports on the machine.
    async fn send_binary(&self, machine: &Machine) -> Result<String> {
        let failed = || format!("stopped at {machine}, which is unchanged");
        let size = self.contents.len() as u64;
        let mut offset = 0;
        let mut reported = Instant::now();
        for piece in self.contents.chunks(MAX_REQUEST_BYTES) {
            self.client
                .perform(machine, Operation::Write { offset, size }, piece)
                .await
                .with_context(failed)?;
            offset += piece.len() as u64;

            if reported.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("sent {}% of the binary to {machine}", offset * 100 / size);
                reported = Instant::now();
            }
        }

        let verify = Operation::Verify { digest: self.target.digest.clone() };
        let version = self.client.perform(machine, verify, &[]).await.with_context(failed)?;
        Ok(escape(version.str_or_empty()))
    }

    async fn discard(&self, machine: &Machine) {
        if let Err(error) = self.client.call(&machine.path(&Operation::Discard), &[]).await {
            tracing::warn!(%error, "{machine} may keep a copy of the new binary until its next start");
        }
    }

    async fn save_snapshot(&self, machines: &[Machine]) -> Result<()> {
        // Retention is by name, so resuming never removes the last snapshot of the old version.
        let has_begun = machines.iter().any(Machine::is_upgraded_server);
        let name = if has_begun { "mid-upgrade" } else { "pre-upgrade" };

        let request = http::Request::post(format!("{UPGRADE_PATH}snapshot/{name}")).extension(Streaming);
        let saved = self.client.send(request, &[]).await?;
        println!(
            "saved a snapshot on server {}: {}",
            escape(saved.str_field("server")),
            escape(saved.str_field("path"))
        );
        Ok(())
    }

    /// A binary that fails some time after its start must not bring down one server after the other.
    async fn check_upgraded_servers(&self, machines: &[Machine]) -> Result<()> {
        for server in machines.iter().filter(|machine| machine.is_upgraded_server()) {
            let response = self.client.perform(server, Operation::Status, &[]).await;
            response.with_context(|| format!("stopped because {server} no longer responds"))?;
        }
        Ok(())
    }

    async fn restart(&self, machine: &Machine, lock: &ClusterLock) -> Result<()> {
        lock.set_current_machine(Some(machine)).await?;
        let start = Operation::Start { digest: self.target.digest.clone(), timeout: self.flags.timeout };
        match self.client.perform(machine, start, &[]).await {
            // The restart may have cut off the response.
            Ok(_) | Err(CallError::Unavailable(_)) => {}
            Err(error) => return Err(error.into()),
        }

        let status = self.wait_for_outcome(machine).await?;
        lock.set_current_machine(None).await?;
        if let Some(failure) = status.failure {
            bail!(escape(&failure));
        }
        ensure!(
            status.digest.as_ref() == Some(&self.target.digest),
            "its upgrade was interrupted, as by a power cut, and it keeps its previous binary"
        );
        Ok(())
    }

    /// Waits until the machine responds, and no upgrade runs on it.
    async fn wait_for_outcome(&self, machine: &Machine) -> Result<Status> {
        // The server and its node each get the timeout, with the new binary and again with the old one. So does the self-test.
        let limit = Duration::from_secs(5 * self.flags.timeout) + RESTART_ALLOWANCE;
        let started = Instant::now();
        let mut reported = started;
        loop {
            let reason = match self.client.read_status(machine).await {
                Ok(status) if !status.is_upgrading => return Ok(status),
                Ok(_) => "it is checking its health".to_owned(),
                Err(error) => error.to_string(),
            };

            ensure!(
                started.elapsed() < limit,
                "{machine} has not returned within {limit:?}: {reason}; --skip {} goes on without it",
                machine.name
            );
            if reported.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("still waiting for {machine}: {reason}");
                reported = Instant::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn print_summary(machines: &[Machine]) {
    let mut up_to_date = 0;
    let mut skipped = 0;
    let mut remaining = 0;
    for machine in machines {
        match &machine.decision {
            Decision::UpToDate => up_to_date += 1,
            Decision::Upgrade => remaining += 1,
            Decision::Skip(reason) => {
                println!("skipped {machine}: {}", escape(reason));
                skipped += 1;
            }
        }
    }

    println!("{up_to_date} up to date, {skipped} skipped, {remaining} remaining");
}
