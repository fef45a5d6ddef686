//! The problems that Skiff's components repeat as events about their Node, with the remedies. `warnings` reports all others.

use api_client::problem::{self, Problem};

pub struct LastingProblem {
    pub problem: Problem,
    pub what: &'static str,
    pub fix: &'static str,
}

/// A server's messages do not reach its `--notify-url`.
pub const NOTIFICATIONS_FAILED: Problem =
    Problem { reason: "NotificationsFailed", resolved_reason: "NotificationsDelivered" };

static LASTING_PROBLEMS: [LastingProblem; 11] = [
    LastingProblem {
        problem: NOTIFICATIONS_FAILED,
        what: "its server cannot send notifications",
        fix: "Check the receiver, and that server's --notify-url and --notify-format. The messages wait. To try it: skiff notify test",
    },
    LastingProblem {
        problem: network_policy::DEGRADED,
        what: "it cannot enforce NetworkPolicies as they are written",
        fix: "Remove the cause that the message names. The node tries again every few seconds.",
    },
    LastingProblem {
        problem: problem::POD_PIDS_EXHAUSTED,
        what: "its pods cannot start processes or threads",
        fix: "Delete the pod that leaks them. To cap each pod, set podPidsLimit in the kubelet's configuration.",
    },
    LastingProblem {
        problem: Problem { reason: "OfflinePodsNotSaved", resolved_reason: "OfflinePodsSaved" },
        what: "it cannot save its pods, which may not run after a boot without a server",
        fix: "Free space in its data directory, or repair that disk. The node tries again every ten seconds.",
    },
    LastingProblem {
        problem: problem::SNAPSHOT_FAILED,
        what: "its server cannot take scheduled snapshots",
        fix: "Free space in the snapshot directory, or change --etcd-snapshot-dir. The server tries again within ten minutes.",
    },
    LastingProblem {
        problem: problem::SNAPSHOT_UPLOAD_FAILED,
        what: "its server cannot upload snapshots or remove old ones",
        fix: "Check the --etcd-s3-* flags of that server, and restart it if you change them. `skiff snapshot save` tries them at once.",
    },
    LastingProblem {
        problem: problem::REPOSITORY_SNAPSHOT_FAILED,
        what: "its server cannot keep snapshots of the cluster in the volume repository",
        fix: "If the message says that this cluster only reads the repository, that is right for a rehearsal: take it over only if \
              the other cluster is gone for good. Otherwise check the repository of --volume-backup-repository. The server tries \
              again within ten minutes, and with each backup.",
    },
    LastingProblem {
        problem: problem::BACKUPS_UNSEALED,
        what: "its backups have no passphrase, so a snapshot in S3 gives away all Secrets, and the key of volume backups is lost \
               with the servers",
        fix: "Keep a copy of the passphrase elsewhere, give all servers the same one, and restart them. To create it, run there: \
              mkdir -p /etc/skiff/config.yaml.d && (umask 077; set -C; head -c 32 /dev/urandom | base64 >/etc/skiff/snapshot-passphrase) \
              && echo 'etcd-snapshot-passphrase-file: /etc/skiff/snapshot-passphrase' >/etc/skiff/config.yaml.d/passphrase.yaml",
    },
    LastingProblem {
        problem: problem::UNSEALED_SNAPSHOTS,
        what: "its bucket still has plain-text snapshots, which give away all Secrets and the CA's key",
        fix: "If others could read the bucket, also rotate the CA, the service account key and the Secrets. To replace those \
              snapshots with a sealed one, run there: skiff snapshot save && skiff snapshot delete --unsealed",
    },
    LastingProblem {
        problem: problem::PASSPHRASES_DIFFER,
        what: "its snapshots cannot be restored with the passphrase of these servers",
        fix: "Copy one server's --etcd-snapshot-passphrase-file to all others, and keep a copy of it elsewhere. Earlier snapshots \
              still need the passphrases that you replace, so keep those too.",
    },
    LastingProblem {
        problem: problem::NODE_DELETED,
        what: "it was deleted, but its kubelet still runs",
        fix: "To register it again, restart Skiff on that machine; an agent needs a valid token. To retire the machine, run there: skiff uninstall",
    },
];

/// The problem whose warning has this reason.
pub fn find(reason: &str) -> Option<&'static LastingProblem> {
    LASTING_PROBLEMS.iter().find(|known| known.problem.reason == reason)
}
