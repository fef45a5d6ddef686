//! When unused memory goes back to the kernel: within seconds, so a process shrinks again after its start or a peak of clients.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use super::{allocator, pages};

/// How often a thread releases its free pages. They are cached for the next request, but the allocator itself only
/// purges them when the thread allocates again.
const PURGE_INTERVAL: Duration = Duration::from_secs(5);
/// The current purge round. It orders no other memory access.
static PURGE_ROUND: AtomicU32 = AtomicU32::new(0);

/// The round by which a start is usually over, so that its code is no longer needed.
const ROUND_AFTER_START: u32 = 3;
/// Ten minutes. Slow starts and rare work map code too.
const ROUNDS_BETWEEN_CODE_RELEASES: u32 = 120;

/// Releases this thread's free pages, at most once a round. Call it when the thread is idle.
pub fn release_idle_memory() {
    thread_local!(static DONE: Cell<u32> = const { Cell::new(0) });
    let round = PURGE_ROUND.load(Ordering::Relaxed);
    if DONE.replace(round) != round {
        // A new helper can inherit the large heap of a worker that has exited. It hardly allocates, and would keep the
        // next worker from filling that heap's gaps.
        offload::stop_helper();
        allocator::release_thread_heap();
        pages::release_stack();
    }
}

/// Starts a round every few seconds. Runs on the thread of `block_on`, for which no runtime calls [`release_idle_memory`].
pub async fn release_memory_periodically() -> Infallible {
    loop {
        tokio::time::sleep(PURGE_INTERVAL).await;
        if start_round() % ROUNDS_BETWEEN_CODE_RELEASES == ROUND_AFTER_START {
            pages::release_code();
        }
    }
}

/// Returns the new round's number.
fn start_round() -> u32 {
    let round = PURGE_ROUND.fetch_add(1, Ordering::Relaxed) + 1;
    release_idle_memory();
    allocator::release_shared_heap();
    round
}

/// Runs a command's `work` on another thread, and waits for it.
///
/// When the main thread releases memory, mimalloc also gives it the heaps of all threads that have exited. It allocates little, so
/// their gaps would never be filled again. Left alone, they go to the next new threads.
pub fn run_off_main_thread<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    /// As much as a main thread usually has.
    const STACK_BYTES: usize = 8 << 20;

    allocator::release_thread_heap();
    pages::release_stack();
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work)?;
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_workers_helper_does_not_outlast_a_round() {
        let find_helper = || {
            offload::renew_wait_budget();
            offload::in_place(|| std::thread::current().id())
        };
        let worker = tokio::runtime::Handle::current().spawn(async move {
            let first = find_helper();
            start_round();
            assert_ne!(find_helper(), first);
        });
        worker.await.expect("a new helper");
    }

    /// KiB of this process that are in memory.
    fn resident() -> usize {
        let status = std::fs::read_to_string("/proc/self/status").expect("status");
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("a size");
        line.trim().trim_end_matches(" kB").parse().expect("a number")
    }

    #[test]
    fn freed_memory_is_returned_to_the_kernel() {
        let before = resident();
        // Small ones between others that stay.
        let mut kept = Vec::new();
        let mut small = Vec::new();
        for _ in 0..2000 {
            small.push(vec![1_u8; 30 << 10]);
            kept.push(vec![1_u8; 32]);
        }
        assert!(resident() - before > 50 << 10, "60 MB are in use");
        drop(small);
        start_round();
        let after = resident().saturating_sub(before);
        assert!(after < 12 << 10, "{after} KiB are kept");
        assert_eq!(kept.len(), 2000);
    }
}
