//! The allocator, returning free memory to the kernel, and the memory limit of the process.
//!
//! The API server allocates trees of many small objects, for which libc's allocator is a fifth slower. Freed memory is
//! returned within seconds, so a process shrinks again after a peak of clients.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::convert::Infallible;
use std::ffi::c_void;
use std::io;
use std::path::Path;
use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mimalloc::MiMalloc;
use rustix::mm::Advice;

/// For `#[global_allocator]` of the program.
#[derive(Debug)]
pub struct Allocator;

#[expect(unsafe_code, reason = "an allocator cannot be written without it")]
// SAFETY: every block comes from mimalloc, which aligns all of them to at least a word.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // `MiMalloc` takes the slower path of aligned allocations for all of them.
        if layout.align() <= size_of::<usize>() {
            return mi_malloc(layout.size()).cast();
        }
        // SAFETY: the caller's contract is the same.
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is the same.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller's contract is the same, and mimalloc frees aligned and other blocks alike.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: as for `dealloc`.
        unsafe { MiMalloc.realloc(block, layout, size) }
    }
}

/// Mappings of at least this size are the allocator's arenas.
const MIN_ARENA_BYTES: usize = 64 << 20;

#[expect(unsafe_code, reason = "the allocator's own functions, as mimalloc.h declares them")]
unsafe extern "C" {
    safe fn mi_collect(force: bool);
    safe fn mi_malloc(size: usize) -> *mut c_void;
}

/// Configures the allocator. Call it before starting threads.
pub fn configure_allocator() {
    // With transparent huge pages always on, a few small allocations would occupy 2 MiB.
    if let Err(error) = disable_huge_pages() {
        tracing::debug!(%error, "failed to disable transparent huge pages for the allocator");
    }
}

/// How often a thread releases its free pages. They are cached for the next request, but the allocator itself only
/// purges them when the thread allocates again.
const PURGE_INTERVAL: Duration = Duration::from_secs(5);
/// The current purge round. It orders no other memory access.
static PURGE_ROUND: AtomicU32 = AtomicU32::new(0);

/// Releases this thread's free pages, at most once a round. Call it when the thread is idle.
pub fn release_idle_memory() {
    thread_local!(static DONE: Cell<u32> = const { Cell::new(0) });
    let round = PURGE_ROUND.load(Ordering::Relaxed);
    if DONE.replace(round) != round {
        // A new helper can inherit the large heap of a worker that has exited. It hardly allocates, and would keep the
        // next worker from filling that heap's gaps.
        offload::stop_helper();
        mi_collect(true);
    }
}

/// Takes back this thread's blocks that other threads have freed. The allocator does that only after many allocations, so a thread
/// that allocates a few large buffers for others would pile them up for seconds.
pub fn reuse_freed_memory() {
    mi_collect(false);
}

/// Starts a round every few seconds. Runs on the thread of `block_on`, for which no runtime calls [`release_idle_memory`].
pub async fn release_memory_periodically() -> Infallible {
    loop {
        tokio::time::sleep(PURGE_INTERVAL).await;
        PURGE_ROUND.fetch_add(1, Ordering::Relaxed);
        release_idle_memory();
    }
}

/// Runs a command's `work` on another thread, and waits for it.
///
/// When the main thread releases memory, mimalloc also gives it the heaps of all threads that have exited. It allocates little, so
/// their gaps would never be filled again. Left alone, they go to the next new threads.
pub fn run_off_main_thread<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    /// As much as a main thread usually has.
    const STACK_BYTES: usize = 8 << 20;

    mi_collect(true);
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work)?;
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// The memory that this process may use, in bytes: the smallest limit of its cgroup and those above, or else all RAM.
pub fn limit() -> u64 {
    let system = rustix::system::sysinfo();
    #[allow(clippy::unnecessary_cast, reason = "it has 32 bits on some platforms")]
    let ram = (system.totalram as u64).saturating_mul(system.mem_unit.into());
    // In a system container such as LXC, the limit is on a cgroup that is not visible, and only this file shows it.
    let ram = crate::system::read_meminfo("MemTotal").map_or(ram, |total| total.min(ram));

    // A kernel without cgroups has no such file.
    let membership = crate::files::read_lossy("/proc/self/cgroup").unwrap_or_default();
    cgroup_limit(Path::new("/sys/fs/cgroup"), &membership).map_or(ram, |limit| limit.min(ram))
}

/// `membership` is the content of `/proc/PID/cgroup`. A container may see its own cgroup as the root, and not its path.
fn cgroup_limit(root: &Path, membership: &str) -> Option<u64> {
    let mut limits = Vec::new();
    for line in membership.lines() {
        let (mount, files, path): (_, &[&str], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", path] => (root.to_owned(), &["memory.max", "memory.high"], path),
            [_, controllers, path] if controllers.split(',').any(|name| name == "memory") => {
                (root.join("memory"), &["memory.limit_in_bytes"], path)
            }
            _ => continue,
        };

        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            for file in files {
                if let Ok(text) = offload::fs::read_to_string(mount.join(group).join(file))
                    && let Ok(limit) = text.trim().parse::<u64>()
                {
                    limits.push(limit);
                }
            }
        }
    }
    limits.into_iter().min()
}

fn disable_huge_pages() -> io::Result<()> {
    let maps = crate::files::read_lossy("/proc/self/maps")?;
    for (start, length) in maps.lines().filter_map(parse_arena) {
        #[expect(unsafe_code, reason = "other kinds of advice discard memory")]
        // SAFETY: this advice changes how pages are backed, not their contents.
        unsafe {
            rustix::mm::madvise(
                ptr::with_exposed_provenance_mut::<c_void>(start),
                length,
                Advice::LinuxNoHugepage,
            )?;
        }
    }
    Ok(())
}

/// Start and length of the mapping in this line of `/proc/PID/maps`, if it is an arena of the allocator.
fn parse_arena(line: &str) -> Option<(usize, usize)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [range, "rw-p", _offset, _device, _inode] = fields[..] else { return None };

    let (start, end) = range.split_once('-')?;
    let start = usize::from_str_radix(start, 16).ok()?;
    let length = usize::from_str_radix(end, 16).ok()?.checked_sub(start)?;
    (length >= MIN_ARENA_BYTES).then_some((start, length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: Allocator = Allocator;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_workers_helper_does_not_outlast_a_round() {
        let find_helper = || {
            offload::renew_wait_budget();
            offload::in_place(|| std::thread::current().id())
        };
        let worker = tokio::runtime::Handle::current().spawn(async move {
            let first = find_helper();
            PURGE_ROUND.fetch_add(1, Ordering::Relaxed);
            release_idle_memory();
            assert_ne!(find_helper(), first);
        });
        worker.await.expect("a new helper");
    }

    #[test]
    fn only_large_anonymous_mappings_are_arenas() {
        assert_eq!(
            parse_arena("7f0000000000-7f0040000000 rw-p 00000000 00:00 0 "),
            Some((0x7f00_0000_0000, 1 << 30))
        );
        assert_eq!(
            parse_arena("7f0000000000-7f0040000000 rw-p 00000000 fe:00 123    /usr/bin/my skiff"),
            None
        );
        assert_eq!(parse_arena("7f0040000000-7f0040001000 rw-p 00000000 00:00 0"), None);
    }

    #[test]
    fn the_smallest_limit_above_the_process_applies() {
        let root = tempfile::tempdir().expect("a directory");
        for (file, text) in [
            ("a/memory.max", "700\n"),
            ("a/b/memory.max", "max\n"),
            ("c/memory.max", "1\n"),
            ("memory/memory.limit_in_bytes", "900\n"),
            ("memory/a/memory.limit_in_bytes", "500\n"),
        ] {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            std::fs::write(path, text).expect("written");
        }
        for (membership, limit) in [
            ("0::/a/b\n", Some(700)),
            ("0::/\n", None),
            ("5:cpu:/c\n4:memory:/a\n0::/\n", Some(500)),
            ("4:memory:/docker/not-visible\n", Some(900)),
        ] {
            assert_eq!(cgroup_limit(root.path(), membership), limit, "{membership}");
        }
        assert!(limit() > 1 << 20);
    }

    /// KiB of this process that are in memory.
    fn resident() -> usize {
        let status = std::fs::read_to_string("/proc/self/status").expect("status");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a size");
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
        PURGE_ROUND.fetch_add(1, Ordering::Relaxed);
        release_idle_memory();
        let after = resident().saturating_sub(before);
        assert!(after < 12 << 10, "{after} KiB are kept");
        assert_eq!(kept.len(), 2000);
    }
}
