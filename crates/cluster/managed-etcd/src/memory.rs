//! etcd's part of the server's memory limit. It runs in the server's cgroup, where its defaults would exceed a small limit. Pure.

/// The size of a Raft entry for a large object.
const LARGE_ENTRY_BYTES: u64 = 1 << 20;
const MIN_ENTRIES: u64 = 16;
/// A snapshot lets etcd drop entries, and costs it a small file and a commit of its database.
const MAX_ENTRIES_BETWEEN_SNAPSHOTS: u64 = 500;
/// etcd's default. A follower that is further behind is sent the whole database, so these are worth their memory.
const MAX_CATCH_UP_ENTRIES: u64 = 5_000;

/// Go's `GOGC`: by how many percent the heap grows between two collections. The default is 100, and 25 costs a sixth more CPU time.
pub(crate) const HEAP_GROWTH_PERCENT: u32 = 50;

/// The memory that etcd's heap should stay within.
pub fn etcd_share(limit: u64) -> u64 {
    limit / 3
}

/// How many Raft entries etcd adds between two of its snapshots, and how many older ones it keeps. It holds all of them in
/// memory, and limits only their number. Together they get at most an eighth of the limit.
pub(crate) fn raft_entries(limit: u64) -> (u64, u64) {
    let each = (limit / 16 / LARGE_ENTRY_BYTES).max(MIN_ENTRIES);
    (each.min(MAX_ENTRIES_BETWEEN_SNAPSHOTS), each.min(MAX_CATCH_UP_ENTRIES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_raft_log_follows_the_limit_within_bounds() {
        let limits = [64 << 20, 512 << 20, 16 << 30, 1 << 40];
        assert_eq!(limits.map(raft_entries), [(16, 16), (32, 32), (500, 1024), (500, 5_000)]);
    }
}
