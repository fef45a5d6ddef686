//! Whether a cluster of 3.5 may get a member of 3.6. etcd's guide to upgrading demands that all members are healthy and have a late
//! 3.5. It also demands an empty v2 store, which no setting of Skiff's can fill.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use api_machinery::terminal::escape;
use host::damage::{self, Format};
use serde::{Deserialize, Serialize};

use crate::membership::Membership;
use crate::version::{READY_FOR_3_6, Requirement, V3_5, Version};

const LAST_VERSION_FORMAT: u32 = 1;

/// The versions of a cluster whose members are all healthy.
pub struct Versions {
    pub own: Version,
    /// By name.
    pub others: Vec<(String, Version)>,
}

/// A restart costs the quorum, or the tolerance of a further failure, unless all members work.
pub async fn read_versions(cluster: &Membership) -> Result<Versions> {
    let members = cluster.admin.members().await.context("this server's member is down or has no quorum")?;
    ensure!(members.iter().all(|member| !member.is_learner), "a server is joining; try again when it has");
    read_voters_versions(cluster, &members).await
}

async fn read_voters_versions(cluster: &Membership, members: &[store::EtcdMember]) -> Result<Versions> {
    let healthy = cluster.healthy_member_ids(members).await;
    let own = cluster.admin.status().await?;

    let mut others = Vec::new();
    for member in members.iter().filter(|member| member.id != own.id && !member.is_learner) {
        let name = escape(&member.name);
        ensure!(healthy.contains(&member.id), "the member {name} is unhealthy; first restore or remove it");
        others.push((name, parse_version(&cluster.connect(member)?.status().await?.version)?));
    }
    Ok(Versions { own: parse_version(&own.version)?, others })
}

pub fn parse_version(text: &str) -> Result<Version> {
    Version::parse(text).with_context(|| format!("a member reports the version {text:?}"))
}

/// The versions that a member of this cluster of 3.5 may change to, or join with.
pub async fn requirement_of_3_5(cluster: &Membership) -> Requirement {
    match check_members(cluster).await {
        Ok(()) => Requirement::Cluster(V3_5),
        Err(reason) => {
            tracing::info!(reason = format!("{reason:#}"), "the cluster is not ready for etcd 3.6");
            Requirement::NotReadyFor3_6
        }
    }
}

/// A learner is left out: it may be an earlier attempt of the server that is joining.
async fn check_members(cluster: &Membership) -> Result<()> {
    let members = cluster.admin.members().await.context("this server's member is down or has no quorum")?;
    let Versions { own, others } = read_voters_versions(cluster, &members).await?;

    ensure!(own >= READY_FOR_3_6, "this member has etcd {own}");
    for (name, version) in others {
        ensure!(version >= READY_FOR_3_6, "the member {name} has etcd {version}");
    }
    Ok(())
}

/// The etcd that last ran on some data, for members that are all stopped when their program changes.
#[derive(Serialize, Deserialize)]
struct LastVersion {
    format: u32,
    version: String,
}

/// `None` if none is recorded.
pub fn read_last_version(file: &Path) -> Result<Option<Version>> {
    let record: Option<LastVersion> = damage::read_json(file, Some(Format("format", LAST_VERSION_FORMAT)))?;
    Ok(record.and_then(|record| Version::parse(&record.version)))
}

pub fn record_last_version(file: &Path, version: Version) -> Result<()> {
    let record = LastVersion { format: LAST_VERSION_FORMAT, version: version.to_string() };
    Ok(pki::write_if_changed(file, &serde_json::to_string(&record)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_of_the_last_version_is_read_and_written() {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/last-version-1.json");
        let version = read_last_version(&fixture).expect("readable").expect("recorded");
        assert_eq!(version, V3_5.with_patch(16));

        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("etcd/last-version.json");
        record_last_version(&file, version).expect("written");
        assert_eq!(std::fs::read(file).expect("a file"), std::fs::read(fixture).expect("a file"));
    }
}
