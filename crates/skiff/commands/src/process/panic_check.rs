//! `skiff check-panics`: shows that a panic stays contained in this very file. A release's unwinding tables are compressed after it is
//! linked (ADR 50), so no test of the source can show that.

use std::backtrace::Backtrace;
use std::hint::black_box;
use std::panic::{catch_unwind, resume_unwind};
use std::sync::Barrier;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, ensure};
use small_code::SpawnBoxedInSet;
use tokio::task::JoinSet;

const THREADS: usize = 16;
/// The frames with a destructor that each panic passes.
const DEPTH: usize = 8;

static DESTRUCTORS: AtomicUsize = AtomicUsize::new(0);
static BACKTRACES: AtomicUsize = AtomicUsize::new(0);

struct Counted;

impl Drop for Counted {
    fn drop(&mut self) {
        DESTRUCTORS.fetch_add(1, Ordering::Relaxed);
    }
}

/// Panics in the ways that Skiff contains. A binary that cannot unwind aborts.
pub async fn run() -> Result<()> {
    std::panic::set_hook(Box::new(|_| {
        if Backtrace::force_capture().to_string().lines().count() > DEPTH {
            BACKTRACES.fetch_add(1, Ordering::Relaxed);
        }
    }));
    let outcome = panic_everywhere().await;
    drop(std::panic::take_hook());
    outcome?;

    let panics = 2 * THREADS;
    let [destructors, backtraces] = [&DESTRUCTORS, &BACKTRACES].map(|count| count.load(Ordering::Relaxed));
    ensure!(destructors == panics * DEPTH, "{destructors} of {} destructors ran", panics * DEPTH);
    ensure!(backtraces == panics, "{backtraces} of {panics} backtraces are whole");
    println!("{panics} panics were contained, {THREADS} of them at once");
    Ok(())
}

async fn panic_everywhere() -> Result<()> {
    // First, so that these threads race for tables that nothing has read yet.
    small_code::spawn_blocking(panic_on_threads).await??;

    // As the task of a request does.
    let mut tasks = JoinSet::new();
    for _ in 0..THREADS {
        tasks.spawn_isolated(async {
            tokio::task::yield_now().await;
            descend(DEPTH);
        });
    }
    while let Some(outcome) = tasks.join_next().await {
        ensure!(outcome.is_err_and(|error| error.is_panic()), "a task did not end with its panic");
    }
    Ok(())
}

/// Each thread catches its panic and resumes it, as the scheduler does.
fn panic_on_threads() -> Result<()> {
    static START: Barrier = Barrier::new(THREADS);

    let mut threads = Vec::new();
    for _ in 0..THREADS {
        let thread = std::thread::Builder::new().spawn(|| {
            START.wait();
            catch_unwind(|| descend(DEPTH)).unwrap_or_else(|panic| resume_unwind(panic));
        });
        threads.push(thread.context("cannot start a thread")?);
    }

    for thread in threads {
        ensure!(thread.join().is_err(), "a thread did not end with its panic");
    }
    Ok(())
}

#[inline(never)]
fn descend(frames: usize) {
    let _counted = Counted;
    if black_box(frames) > 1 {
        descend(frames - 1);
    }
    panic!("on purpose");
}
