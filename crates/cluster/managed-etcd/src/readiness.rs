//! Whether a cluster of 3.5 may get a member of 3.6. etcd's guide to upgrading demands that all members are healthy and have a late
//! 3.5. It also demands an empty v2 store, which no setting of Skiff's can fill.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use api_machinery::terminal::escape;
use host::files::damage::{self, Format};
use serde::{Deserialize, Serialize};

use crate::membership::Membership;
use crate::version::{READY_FOR_3_6, Requirement, V3_5, Version};

/// Beside the directory of etcd's data.
const LAST_VERSION_FILE: &str = "last-version.json";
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

/// The oldest etcd of a cluster when all its members last ran, for one that is stopped when its program changes.
#[derive(Serialize, Deserialize)]
struct LastVersion {
    format: u32,
    version: String,
}

/// The versions that the stopped member of a cluster of 3.5 with this data may change to. A lost record rules out only 3.6.
pub fn requirement_of_stopped_3_5(data: &Path) -> Requirement {
    let format = Some(Format("format", LAST_VERSION_FORMAT));
    let record: Option<LastVersion> = damage::read_json(&data.with_file_name(LAST_VERSION_FILE), format)
        .inspect_err(|error| tracing::warn!(%error, "failed to read the version that etcd last had"))
        .unwrap_or_default();

    // Stored data: 0.5 recorded no version.
    match record.and_then(|record| Version::parse(&record.version)) {
        Some(last) if last >= READY_FOR_3_6 => Requirement::Cluster(V3_5),
        _ => Requirement::NotReadyFor3_6,
    }
}

pub fn record_last_version(data: &Path, version: Version) -> Result<()> {
    let record = LastVersion { format: LAST_VERSION_FORMAT, version: version.to_string() };
    Ok(pki::write_if_changed(&data.with_file_name(LAST_VERSION_FILE), &serde_json::to_string(&record)?)?)
}

/// Keeps the earlier record while a member is down, as the others are when all servers shut down.
pub async fn record_oldest_version(cluster: &Membership, data: &Path) -> Result<()> {
    match read_versions(cluster).await {
        Ok(Versions { own, others }) => record_last_version(
            data,
            others.into_iter().fold(own, |oldest, (_, version)| oldest.min(version)),
        ),
        Err(error) => {
            tracing::debug!(error = format!("{error:#}"), "failed to read the versions of etcd's members");
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_record_of_a_late_3_5_lets_a_stopped_member_have_3_6() {
        let directory = tempfile::tempdir().expect("a directory");
        let data = directory.path().join("etcd/data");
        let file = data.with_file_name(LAST_VERSION_FILE);
        assert_eq!(requirement_of_stopped_3_5(&data), Requirement::NotReadyFor3_6);

        let format_1 = include_str!("../tests/fixtures/last-version-1.json");
        record_last_version(&data, V3_5.with_patch(16)).expect("written");
        assert_eq!(std::fs::read_to_string(&file).expect("a file"), format_1);

        for (text, expected) in [
            (format_1, Requirement::NotReadyFor3_6),
            (&format_1.replace("16", "32"), Requirement::Cluster(V3_5)),
            (&format_1[..9], Requirement::NotReadyFor3_6),
            ("", Requirement::NotReadyFor3_6),
        ] {
            std::fs::write(&file, text).expect("written");
            assert_eq!(requirement_of_stopped_3_5(&data), expected, "{text}");
        }
    }
}
