//! The allocator, and what of a process's memory goes back to the system.
//!
//! The API server's work is done on trees of many small pieces, which the C library's allocator is a fifth slower with. What is
//! freed goes back within seconds: after thousands of clients have come and gone, a process is not as large as it was at its
//! largest. The same goes for the pages of the program's own file that only its start needed.

use std::cell::Cell;
use std::convert::Infallible;
use std::ffi::c_void;
use std::io;
use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::mm::Advice;

/// For `#[global_allocator]` of the program.
pub use mimalloc::MiMalloc as Allocator;

/// Mappings from this size on are the allocator's.
const ARENA: usize = 64 << 20;

#[expect(unsafe_code, reason = "the allocator's own functions, as mimalloc.h declares them")]
unsafe extern "C" {
    safe fn mi_collect(force: bool);
}

/// Settles how the allocator deals with the system, for the life of this process. To be called before threads begin.
pub fn settle() {
    // Where the system gives everybody huge pages, a few small pieces would take two megabytes.
    if let Err(error) = advise(Advice::LinuxNoHugepage, |mapping| mapping.is_arena()) {
        tracing::debug!(%error, "the allocator may get huge pages");
    }
}

/// When a process has started: what it has run until then it mostly never runs again.
const STARTED: Duration = Duration::from_secs(20);

/// How often a thread gives back what it keeps. Free pages are kept for the next request, which would pay for new ones, but the
/// allocator looks at them only when a thread asks for more.
const ROUND: Duration = Duration::from_secs(5);
/// The round that it is. Nobody reads anything else because of it.
static ROUNDS: AtomicU32 = AtomicU32::new(0);

/// Gives back what a thread keeps free, once a round. To be called when a thread has nothing to do.
pub fn rest() {
    thread_local!(static DONE: Cell<u32> = const { Cell::new(0) });
    let round = ROUNDS.load(Ordering::Relaxed);
    if DONE.replace(round) != round {
        mi_collect(true);
    }
}

/// Begins a round every few seconds, and gives back, once, what only the start needed of the program's file. For the
/// main thread: it has done most of the start, and no runtime tells it when to [`rest`].
pub async fn give_back() -> Infallible {
    let rounds = async {
        loop {
            tokio::time::sleep(ROUND).await;
            ROUNDS.fetch_add(1, Ordering::Relaxed);
            rest();
        }
    };
    let program = async {
        tokio::time::sleep(STARTED).await;
        give_back_program();
    };
    tokio::join!(rounds, program).0
}

fn give_back_program() {
    let program = std::fs::read_link("/proc/self/exe");
    let given = program.and_then(|program| {
        let program = program.to_string_lossy();
        // What is run or read again comes back from the page cache, some pages at a time.
        advise(Advice::LinuxDontNeed, |mapping| mapping.is_unchanged(&program))
    });
    if let Err(error) = given {
        tracing::debug!(%error, "what only the start needed stays in memory");
    }
}

/// Advises the system about some of this process's mappings. Only for advice that changes nothing that anybody could read.
fn advise(advice: Advice, about: impl Fn(&Mapping<'_>) -> bool) -> io::Result<()> {
    let text = std::fs::read_to_string("/proc/self/smaps")?;
    for mapping in mappings(&text).filter(about) {
        let start = ptr::with_exposed_provenance_mut::<c_void>(mapping.start);
        #[expect(unsafe_code, reason = "madvise could throw away what was written")]
        // SAFETY: pages go only from mappings of a file that were never written to and cannot be, so they equal the file.
        unsafe {
            rustix::mm::madvise(start, mapping.length, advice)?;
        }
    }
    Ok(())
}

/// A part of the address space.
#[derive(Debug, PartialEq, Eq)]
struct Mapping<'a> {
    start: usize,
    length: usize,
    /// As in `rw-p`.
    access: &'a str,
    /// The file that is mapped, or empty.
    file: &'a str,
    /// Whether some of its pages are not the file's, or not any more.
    written: bool,
}

/// The mappings that `/proc/PID/smaps` tells of: a line that begins with the addresses, then one for each figure.
fn mappings(text: &str) -> impl Iterator<Item = Mapping<'_>> {
    let mut lines = text.lines().peekable();
    std::iter::from_fn(move || {
        let mut mapping = lines.by_ref().find_map(Mapping::read)?;
        while let Some(figure) = lines.next_if(|line| Mapping::read(line).is_none()) {
            if let Some(size) = figure.strip_prefix("Anonymous:") {
                mapping.written = size.trim() != "0 kB";
            }
        }
        Some(mapping)
    })
}

impl<'a> Mapping<'a> {
    fn read(line: &'a str) -> Option<Self> {
        let (range, rest) = line.split_once(' ')?;
        let (start, end) = range.split_once('-')?;
        let start = usize::from_str_radix(start, 16).ok()?;
        let length = usize::from_str_radix(end, 16).ok()?.checked_sub(start)?;
        let mut fields = rest.splitn(5, ' ');
        let access = fields.next()?;
        let file = fields.nth(3).unwrap_or_default().trim_start();
        Some(Self { start, length, access, file, written: true })
    }

    /// Whether it is a part of this program's file as it is there: code, or constants.
    fn is_unchanged(&self, program: &str) -> bool {
        self.file == program && matches!(self.access, "r-xp" | "r--p") && !self.written
    }

    fn is_arena(&self) -> bool {
        self.file.is_empty() && self.access == "rw-p" && self.length >= ARENA
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: Allocator = Allocator;

    const TEXT: &str = "\
55d0c0a00000-55d0c0b00000 r-xp 00100000 fe:00 123                        /usr/bin/my skiff
Size:               1024 kB
Anonymous:             0 kB
VmFlags: rd ex mr mw me
55d0c0b00000-55d0c0c00000 r--p 00200000 fe:00 123                        /usr/bin/my skiff
Anonymous:            12 kB
7f0000000000-7f0040000000 rw-p 00000000 00:00 0 
Anonymous:             4 kB
7f0040000000-7f0040001000 rw-p 00000000 00:00 0                          [heap]
";

    #[test]
    fn mappings_are_told_apart() {
        let all: Vec<Mapping<'_>> = mappings(TEXT).collect();
        let unchanged = all.iter().map(|mapping| mapping.is_unchanged("/usr/bin/my skiff"));
        assert_eq!(unchanged.collect::<Vec<_>>(), [true, false, false, false]);
        assert!(!all[0].is_unchanged("/usr/bin/skiff"));
        assert_eq!((all[0].start, all[0].length), (0x55d0_c0a0_0000, 0x10_0000));
        assert_eq!(all.iter().position(Mapping::is_arena), Some(2));
        assert_eq!(mappings("").count(), 0);
    }

    /// KiB of this process that are in memory.
    fn resident() -> usize {
        let status = std::fs::read_to_string("/proc/self/status").expect("status");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a size");
        line.trim().trim_end_matches(" kB").parse().expect("a number")
    }

    #[test]
    fn what_is_not_run_any_more_goes_and_comes_back() {
        let program = std::fs::read_link("/proc/self/exe").expect("a program");
        let ours = |mapping: &Mapping<'_>| mapping.is_unchanged(&program.to_string_lossy());
        advise(Advice::LinuxPopulateRead, ours).expect("all of it is in memory");
        let before = resident();
        advise(Advice::LinuxDontNeed, ours).expect("given back");
        let after = resident();
        assert!(after < before, "{after} KiB of {before} are left");
        mappings_are_told_apart();
    }

    #[test]
    fn what_is_freed_goes_back() {
        let before = resident();
        // Small ones between others that stay.
        let (mut kept, mut small) = (Vec::new(), Vec::new());
        for _ in 0..2000 {
            small.push(vec![1_u8; 30 << 10]);
            kept.push(vec![1_u8; 32]);
        }
        assert!(resident() - before > 50 << 10, "60 MB are in use");
        drop(small);
        ROUNDS.fetch_add(1, Ordering::Relaxed);
        rest();
        let after = resident().saturating_sub(before);
        assert!(after < 12 << 10, "{after} KiB are kept");
        assert_eq!(kept.len(), 2000);
    }
}
