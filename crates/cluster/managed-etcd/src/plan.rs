//! Decides how a server starts, and whether a member may be removed. Pure.

use std::collections::BTreeSet;

use api_machinery::terminal::escape;
use data_dir::checks::StoreKind;
use serde::{Deserialize, Serialize};
use store::EtcdMember;

/// How far a data directory's member has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The first member is being filled. Its data is disposable until the directory's marker says etcd.
    Creating,
    /// It has the cluster's keys, but no member in the cluster.
    Joining,
    /// It was added as a learner, and may have been promoted since.
    Learner,
    Member,
    Removed,
}

/// The flags and the data directory at a start.
#[derive(Clone, Copy, Debug, Default)]
pub struct StartInputs {
    pub cluster_init: bool,
    pub has_server_url: bool,
    pub has_external_etcd: bool,
    pub phase: Option<Phase>,
    /// The store that the directory was last used with.
    pub marker: Option<StoreKind>,
    pub has_embedded_store: bool,
    pub has_etcd_ca: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// The embedded store or an external etcd.
    Unmanaged,
    /// A new etcd cluster, with the contents of the embedded store if there is one.
    Create,
    Join,
    FinishJoin,
    Resume,
}

/// How to start, or why not. Messages name paths below the data directory.
pub fn decide_start(situation: StartInputs) -> Result<StartMode, &'static str> {
    let StartInputs { cluster_init, has_server_url, has_external_etcd, marker, .. } = situation;
    let used_etcd = marker == Some(StoreKind::Etcd);
    let phase = match situation.phase {
        Some(Phase::Creating) if used_etcd => Some(Phase::Member),
        Some(Phase::Creating) => None,
        phase => phase,
    };

    if has_external_etcd && (cluster_init || has_server_url) {
        return Err("--datastore-endpoint cannot be combined with --cluster-init or --server");
    }

    match phase {
        Some(_) if has_external_etcd => {
            Err("this server runs its own etcd member; remove --datastore-endpoint, or move server/etcd away")
        }
        Some(Phase::Removed) => Err(REMOVED),
        Some(_) if marker == Some(StoreKind::Embedded) => Err(
            "the embedded store was used after the etcd member in server/etcd; move server/etcd away to keep the \
             embedded store, or remove server/datastore to keep etcd",
        ),
        Some(Phase::Member) => Ok(StartMode::Resume),
        Some(Phase::Learner) => Ok(StartMode::FinishJoin),
        _ if has_server_url && situation.has_embedded_store && !used_etcd => Err(
            "--server or SKIFF_URL: this data directory has a cluster of its own, which cannot be merged into another; use an empty \
             --data-dir, or --cluster-init to let other servers join this one",
        ),
        _ if has_server_url => Ok(StartMode::Join),
        Some(_) => Err(
            "this server has not finished joining a cluster; pass --server and --token again, or use an empty --data-dir \
             for a new cluster",
        ),
        None if used_etcd && situation.has_etcd_ca && !has_external_etcd => Err(
            "this server's etcd member in server/etcd is missing; restore it, or join again with --server and --token. To \
             return to the embedded store as it was before --cluster-init, remove server/datastore",
        ),
        None if used_etcd && cluster_init => Err(
            "--cluster-init: this cluster is in an external etcd, which cannot be converted; pass --datastore-endpoint",
        ),
        None if cluster_init => Ok(StartMode::Create),
        None => Ok(StartMode::Unmanaged),
    }
}

/// The error of a server whose member was removed.
pub const REMOVED: &str = "this server was removed from its cluster. Run `skiff uninstall`; or, to join again, remove \
                           server/etcd from the data directory and pass --server and --token";

/// Why a member must stay.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RemovalBlocker {
    #[error("it is the only voting member")]
    LastMember,
    /// The names of the remaining members that do not work.
    #[error("the remaining members would have no quorum; first restore or remove {}", escape(&.0.join(", ")))]
    Quorum(Vec<String>),
}

/// The working voter that carries out the removal of `target`, if the remaining voters have a quorum.
pub fn check_removal<'a>(
    members: &'a [EtcdMember],
    healthy: &BTreeSet<u64>,
    target: u64,
) -> Result<&'a EtcdMember, RemovalBlocker> {
    let remaining = members.iter().filter(|member| !member.is_learner && member.id != target);
    let (working, down): (Vec<&EtcdMember>, Vec<&EtcdMember>) =
        remaining.partition(|member| healthy.contains(&member.id));

    match working.first() {
        Some(first) if working.len() > down.len() => Ok(first),
        None if down.is_empty() => Err(RemovalBlocker::LastMember),
        _ => Err(RemovalBlocker::Quorum(down.iter().map(|member| member.name.clone()).collect())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conversion_takes_effect_with_the_marker() {
        let embedded = Some(StoreKind::Embedded);
        let single = StartInputs { marker: embedded, has_embedded_store: true, ..StartInputs::default() };
        let interrupted = StartInputs { phase: Some(Phase::Creating), has_etcd_ca: true, ..single };
        let committed = StartInputs { marker: Some(StoreKind::Etcd), ..interrupted };
        for (situation, without_flag, with_flag) in [
            (single, StartMode::Unmanaged, StartMode::Create),
            (interrupted, StartMode::Unmanaged, StartMode::Create),
            (committed, StartMode::Resume, StartMode::Resume),
            (StartInputs { phase: Some(Phase::Member), ..committed }, StartMode::Resume, StartMode::Resume),
        ] {
            assert_eq!(decide_start(situation), Ok(without_flag), "{situation:?}");
            assert_eq!(
                decide_start(StartInputs { cluster_init: true, ..situation }),
                Ok(with_flag),
                "{situation:?}"
            );
        }
    }

    #[test]
    fn stale_or_foreign_data_is_never_used() {
        let etcd = Some(StoreKind::Etcd);
        let old = StartInputs {
            has_embedded_store: true,
            marker: etcd,
            has_etcd_ca: true,
            ..StartInputs::default()
        };
        let member = StartInputs { phase: Some(Phase::Member), ..old };
        for (situation, expected) in [
            (old, "is missing"),
            (StartInputs { cluster_init: true, ..old }, "is missing"),
            (StartInputs { cluster_init: true, has_etcd_ca: false, ..old }, "external etcd"),
            (StartInputs { has_server_url: true, marker: None, ..old }, "a cluster of its own"),
            (StartInputs { marker: Some(StoreKind::Embedded), ..member }, "was used after"),
            (StartInputs { has_external_etcd: true, ..member }, "its own etcd member"),
            (StartInputs { phase: Some(Phase::Removed), has_server_url: true, ..old }, "was removed"),
            (StartInputs { phase: Some(Phase::Joining), cluster_init: true, ..old }, "not finished joining"),
        ] {
            assert!(decide_start(situation).is_err_and(|error| error.contains(expected)), "{situation:?}");
        }
        assert_eq!(decide_start(StartInputs { has_server_url: true, ..old }), Ok(StartMode::Join));
    }

    #[test]
    fn a_removal_keeps_the_quorum() {
        // Member 9 is a learner.
        let remove = |ids: &[u64], healthy: &[u64], target| {
            let member = |id: &u64| EtcdMember {
                id: *id,
                name: id.to_string(),
                is_learner: *id == 9,
                ..Default::default()
            };
            let members: Vec<EtcdMember> = ids.iter().map(member).collect();
            check_removal(&members, &healthy.iter().copied().collect(), target).map(|member| member.id)
        };
        assert_eq!(remove(&[1, 2, 3], &[1, 2, 3], 1), Ok(2));
        assert_eq!(remove(&[1, 2, 3], &[1, 2], 3), Ok(1));
        assert_eq!(remove(&[1, 2, 3], &[1, 2], 2), Err(RemovalBlocker::Quorum(vec!["3".to_owned()])));
        assert_eq!(remove(&[1, 2, 3, 4], &[1, 2, 3], 3), Ok(1));
        assert_eq!(remove(&[1, 2], &[1, 2], 2), Ok(1));
        assert_eq!(remove(&[1, 9], &[1], 9), Ok(1));
        assert_eq!(remove(&[1, 9], &[1, 9], 1), Err(RemovalBlocker::LastMember));
    }
}
