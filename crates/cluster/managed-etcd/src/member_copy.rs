//! Reads a member's data without its cluster. An etcd that starts without a quorum serves no client, so a temporary one runs
//! alone on a copy of the files. The member itself stays as it is, and rejoins if the others return.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::options::BaseContext;
use datastore::DatastoreFlags;
use offload::PathExt;
use offload::fs::{self, File};

use crate::files::{MemberFiles, MemberRecord};
use crate::member::Member;
use crate::membership::Membership;
use crate::plan::Phase;
use crate::process;
use crate::program::Programs;
use crate::protocol::{client_url, peer_url};
use crate::tuning::Tuning;

/// A loopback address of its own, since a distribution's etcd may have the same ports on 127.0.0.1.
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 23, 79, 1));
const START_TIMEOUT: Duration = Duration::from_mins(5);

/// The temporary etcd. Call [`MemberCopy::remove`] when done.
pub struct MemberCopy {
    member: MemberFiles,
    copy: MemberFiles,
    _lock: File,
}

/// The copy is laid out like a data directory of its own.
fn files_of_copy(member: &MemberFiles) -> MemberFiles {
    MemberFiles::new(&member.member_path("copy"))
}

impl MemberCopy {
    /// Reserves the place of the copy, and removes what an interrupted command left there. It is in the data directory, or else
    /// in `elsewhere`.
    pub async fn reserve(data_dir: &Path, elsewhere: Option<&Path>) -> Result<MemberCopy> {
        let member = MemberFiles::new(&std::path::absolute(data_dir)?);
        ensure!(member.has_data(), "this server has no etcd member");

        let lock = File::open(member.member_path("")).context("cannot open the member's directory")?;
        lock.try_lock().context("another snapshot is reading the member's files")?;

        let copy = match elsewhere {
            Some(directory) => MemberFiles::new(&directory.join(".skiff-etcd-copy")),
            None => files_of_copy(&member),
        };
        stop_and_remove(&copy).await?;
        Ok(MemberCopy { member, copy, _lock: lock })
    }

    /// Copies the files and starts etcd on them. Returns the settings that reach it.
    pub async fn start(&self) -> Result<DatastoreFlags> {
        let files = self.copy.clone();
        copy_data(&self.member, &files)
            .with_context(|| format!("cannot copy etcd's data to {}", files.data_dir.display()))?;

        // The copy has the member's ID. A new CA keeps it from ever talking to the real members.
        files.issue_certificates(ADDRESS, true, &BaseContext::new(&Default::default()))?;
        let name = "copy".to_owned();
        let mut record = MemberRecord::new(Phase::Member, ADDRESS);
        record.initial_cluster = format!("{name}={}", peer_url(ADDRESS));
        record.force_new_cluster = true;

        let membership = Membership::new(&client_url(ADDRESS), files.client_tls(ADDRESS)?)?;
        let programs = Programs { files: self.member.clone(), sources: None };
        let tuning = Tuning::for_maintenance();
        let copy = Member { files, programs, tuning, name, record, membership };
        let ready = tokio::time::timeout(START_TIMEOUT, copy.wait_until_ready()).await;
        ready.context("etcd did not start in time")??;
        Ok(copy.files.datastore(ADDRESS))
    }

    /// Stops the temporary etcd and removes its files.
    pub async fn remove(&self) -> Result<()> {
        stop_and_remove(&self.copy).await
    }
}

/// Stops and removes the copy of this member, if there is one.
pub(crate) async fn remove_copy(member: &MemberFiles) -> Result<()> {
    stop_and_remove(&files_of_copy(member)).await
}

async fn stop_and_remove(copy: &MemberFiles) -> Result<()> {
    process::stop(copy).await?;
    // A read-only disk refuses even the removal of what it does not have.
    if !copy.data_dir.is_present() {
        return Ok(());
    }
    host::files::remove::remove_tree(&copy.data_dir)
        .with_context(|| format!("cannot remove {}", copy.data_dir.display()))
}

fn copy_data(from: &MemberFiles, to: &MemberFiles) -> Result<()> {
    let database = from.member_path("data/member/snap/db");
    let modified = database.stat()?.modified()?;

    // The WAL comes last, because it may be ahead of the database but not behind it.
    for directory in ["data/member/snap", "data/member/wal"] {
        let target = to.member_path(directory);
        host::files::create_dir(&target, 0o700)?;
        for entry in fs::read_dir(from.member_path(directory))? {
            let entry = entry?;
            // etcd preallocates its next WAL segment as a large `.tmp` file.
            if entry.path().extension().is_none_or(|extension| extension != "tmp") {
                fs::copy(entry.path(), target.join(entry.file_name()))?;
            }
        }
    }

    // Without a quorum etcd applies nothing. If it did, the copy may be torn.
    ensure!(database.stat()?.modified()? == modified, "etcd changed its database meanwhile; try again");
    Ok(())
}
