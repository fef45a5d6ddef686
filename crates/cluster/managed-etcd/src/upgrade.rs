//! `skiff etcd upgrade`: takes this server's member one step towards the etcd of new clusters.
//!
//! It replaces the server's own copy of etcd and stops the member, which the server then starts with that. Both programs fit the
//! data, so the command may be interrupted at any point.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::terminal::escape;
use data_dir::lock::RoleLock;
use host::process::{Command, LinuxRunner, Runner as _};
use offload::PathExt;
use tokio::time::Instant;

use crate::files::MemberFiles;
use crate::membership::Membership;
use crate::program::{self, Program, Programs};
use crate::readiness::{Versions, parse_version, read_versions};
use crate::sources::Sources;
use crate::version::{self, Image, UpgradeStep, Version};
use crate::{exit, process};

/// Long enough to open a large database on a slow disk.
const RESTART_TIMEOUT: Duration = Duration::from_mins(3);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_mins(30);
/// The leader raises the cluster version a few seconds after the last member has restarted.
const CLUSTER_VERSION_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn run(files: MemberFiles, cluster: &Membership, takes_snapshot: bool) -> Result<()> {
    ensure!(
        RoleLock::acquire(&files.data_dir, "server").is_err(),
        "the server is not running; start it first. It also repairs a member that a newer etcd has crashed"
    );
    let sources = Sources::read(&files)?;
    if let Some(image) = &sources.etcd_image {
        bail!(
            "this server has --etcd-image {}; remove that flag and restart it, or change it",
            escape(image)
        );
    }
    let programs = Programs { files, sources: Some(sources) };

    let Versions { own, others } = read_versions(cluster).await.context("nothing was changed")?;
    let image = match version::plan_upgrade(own, programs.own_image()?.as_deref(), &others) {
        UpgradeStep::Take(image) => image,
        UpgradeStep::WaitFor(names) => {
            bail!("this member has etcd {own}; first run this command on {}", escape(&names.join(", ")))
        }
        UpgradeStep::UpToDate => {
            println!("this member has etcd {own}, which is up to date");
            return Ok(());
        }
    };

    let staged = stage(&programs, image, own).await.context("nothing was changed")?;
    if takes_snapshot {
        // Or each refused attempt would leave one.
        cluster.exclusively(async {}).await.context("nothing was changed")?;
        save_snapshot(&programs.files)
            .await
            .context("nothing was changed; --no-snapshot skips the snapshot")?;
    }

    // Under the lock, so that no other member restarts, joins or leaves after the check.
    let replacing = async {
        read_versions(cluster).await.context("nothing was changed")?;
        replace_program(&programs, cluster, &staged, image).await
    };
    cluster.exclusively(replacing).await.context("nothing was changed")??;

    println!("upgraded this member from etcd {own} to {}", staged.version);
    if version::plan_upgrade(staged.version, Some(image.name), &[]) != UpgradeStep::UpToDate {
        println!("once every server has taken this step, run the command again on each");
    }
    Ok(())
}

/// Fetches the image's etcd, and checks it against the member's data.
async fn stage(programs: &Programs, image: Image, own: Version) -> Result<Program> {
    let staged = programs.stage(image.name).await;
    let staged = staged
        .with_context(|| format!("cannot take etcd from {}; {}", image.name, programs.describe_air_gap()))?;
    ensure!(
        staged.version > own,
        "{} has etcd {}, which is not newer than {own}",
        image.name,
        staged.version
    );

    let deadline = Instant::now() + CLUSTER_VERSION_TIMEOUT;
    loop {
        match staged.clone().check(program::requirement_of_data(&programs.files)?) {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            checked => return Ok(checked?),
        }
    }
}

/// Through the command, which finds the server's settings for snapshots in its configuration file.
async fn save_snapshot(files: &MemberFiles) -> Result<()> {
    let skiff = std::env::current_exe().context("cannot find the running executable")?;
    let command = Command::new(skiff)
        .args(["snapshot", "save", "--name", "pre-etcd-upgrade", "--data-dir"])
        .args([&files.data_dir])
        .timeout(SNAPSHOT_TIMEOUT);

    let output = LinuxRunner.run(&command).await?;
    print!("{}", String::from_utf8_lossy(&output.stdout));
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Restarts the member with the staged program, and goes back to the previous one if that does not become healthy.
async fn replace_program(
    programs: &Programs,
    cluster: &Membership,
    staged: &Program,
    image: Image,
) -> Result<()> {
    let files = &programs.files;
    let own = programs.own_copy();
    let previous_image = programs.own_image()?;
    let mut previous = Programs { files: files.clone(), sources: None }.for_member().await?;

    let kept = own.with_extension("previous");
    host::files::remove::remove_tree(&kept)?;
    let had_own_copy = own.is_present();
    if had_own_copy {
        offload::fs::hard_link(&own, &kept).with_context(|| format!("cannot keep {}", own.display()))?;
        previous.path.clone_from(&kept);
    }

    programs.install(staged, Some(image.name))?;
    let Err(error) = restart(files, cluster, staged.version).await else {
        return Ok(host::files::remove::remove_tree(&kept)?);
    };

    let failed = format!("etcd {} does not work: {error:#}", staged.version);
    let previous = previous.check(program::requirement_of_data(files)?);
    let previous = previous.with_context(|| format!("{failed}; and there is no way back"))?;
    if had_own_copy {
        programs.install(&previous, previous_image.as_deref())?;
    } else {
        host::files::remove::remove_tree(&own)?;
    }

    let version = previous.version;
    restart(files, cluster, version).await.with_context(|| format!("{failed}; nor does {version} again"))?;
    bail!("{failed}; this member runs {version} again")
}

/// Stops the member, and waits until the server has started it with this version and it has caught up.
async fn restart(files: &MemberFiles, cluster: &Membership, version: Version) -> Result<()> {
    process::stop(files).await?;

    let deadline = Instant::now() + RESTART_TIMEOUT;
    let mut started = None;
    loop {
        let error = match check_member(cluster, version).await {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };

        started = started.or(process::find_running(files)?);
        if started.is_some_and(|process| !process.is_alive()) {
            return Err(exit::error(files));
        }
        if Instant::now() >= deadline {
            return Err(
                error.context(format!("not healthy within {RESTART_TIMEOUT:?} ({})", exit::error(files)))
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn check_member(cluster: &Membership, version: Version) -> Result<()> {
    cluster.admin.check().await?;
    let running = parse_version(&cluster.admin.status().await?.version)?;
    ensure!(running == version, "the server has started etcd {running}");
    Ok(())
}
