//! etcd's part of the server's memory limit. It runs in the server's cgroup, where its defaults would exceed a small limit. Pure.

/// The size of a Raft entry for a large object.
const LARGE_ENTRY_BYTES: u64 = 1 << 20;
const MIN_ENTRIES: u64 = 16;
/// etcd's defaults for `snapshot-count` (since 3.6) and for the entries that are kept for slow followers.
const MAX_ENTRIES: (u64, u64) = (10_000, 5_000);

/// The memory that etcd's heap should stay within.
pub fn etcd_share(limit: u64) -> u64 {
    limit / 3
}

/// How many Raft entries etcd adds between two of its snapshots, and how many older ones it keeps. It holds all of them in
/// memory, and limits only their number. Together they get an eighth of the limit.
pub(crate) fn raft_entries(limit: u64) -> (u64, u64) {
    let each = (limit / 16 / LARGE_ENTRY_BYTES).max(MIN_ENTRIES);
    (each.min(MAX_ENTRIES.0), each.min(MAX_ENTRIES.1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_raft_log_follows_the_limit_within_bounds() {
        let limits = [64 << 20, 512 << 20, 16 << 30, 1 << 40];
        assert_eq!(limits.map(raft_entries), [(16, 16), (32, 32), (1024, 1024), (10_000, 5_000)]);
    }
}
