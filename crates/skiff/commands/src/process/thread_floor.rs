//! Keeps a daemon working while it cannot create threads, as when a pod has used up the machine's PIDs.
//!
//! tokio creates a thread for a blocking call unless one is idle, and [idle ones exit soon](crate::workers). If that fails it
//! panics, unless the pool has another thread: then the call is queued until one is free. tokio has no minimum number of threads.
//! So a few placeholder tasks sleep in the pool. When a thread was requested and has not started, one of them queues itself again
//! and returns, and its thread runs the calls that are ahead of it.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

/// More than one, since a call may wait for a slow disk.
const FLOOR: usize = 3;
/// A thread that has not started after this long is taken to have been refused. A mistake costs one thread, for a moment.
const START_TIMEOUT: Duration = Duration::from_millis(25);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

thread_local! {
    /// A placeholder is being queued, which no other one needs to make way for.
    static IS_REQUEUING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Builds a runtime with a floor of threads. End it with `shutdown_background`: dropping it would wait for them for ever.
pub fn build_runtime(builder: &mut Builder) -> io::Result<Runtime> {
    let floor = Arc::new(Floor::default());

    // tokio asks for a name just before each attempt to create a thread.
    let requested = floor.clone();
    builder.thread_name_fn(move || {
        if !IS_REQUEUING.get() {
            requested.record_request();
        }
        "tokio-worker".to_owned()
    });
    let started = floor.clone();
    builder.on_thread_start(move || started.record_start());

    let runtime = builder.build()?;
    for _ in 0..FLOOR {
        floor.clone().queue_placeholder(runtime.handle());
    }
    Ok(runtime)
}

#[derive(Default)]
struct Floor {
    missing: Mutex<Missing>,
    changed: Condvar,
}

/// The threads that were requested and have not started.
#[derive(Default)]
struct Missing {
    count: usize,
    /// How often `count` has returned to 0.
    round: u64,
    /// All requests so far.
    requests: u64,
}

impl Floor {
    fn lock(&self) -> MutexGuard<'_, Missing> {
        self.missing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_request(&self) {
        let mut missing = self.lock();
        missing.count += 1;
        missing.requests += 1;
        self.changed.notify_one();
    }

    fn record_start(&self) {
        self.lock().remove_one();
    }

    fn queue_placeholder(self: Arc<Self>, runtime: &Handle) {
        let earlier_requests = self.lock().requests;
        IS_REQUEUING.set(true);
        runtime.spawn_blocking(move || {
            // Otherwise this may be the thread that was created for a call further back in the queue.
            let is_last = self.lock().requests == earlier_requests;
            if is_last {
                host::memory::release_idle_memory();
                self.wait_for_refusal();
            }
            self.queue_placeholder(&Handle::current());
        });
        IS_REQUEUING.set(false);
    }

    fn wait_for_refusal(&self) {
        let mut missing = self.lock();
        loop {
            missing = self
                .changed
                .wait_while(missing, |now| now.count == 0)
                .unwrap_or_else(PoisonError::into_inner);

            let round = missing.round;
            let waited = self.changed.wait_timeout_while(missing, START_TIMEOUT, |_| true);
            (missing, _) = waited.unwrap_or_else(PoisonError::into_inner);
            if missing.round == round {
                missing.remove_one();
                // This placeholder may have taken the wake-ups for further threads.
                return self.changed.notify_one();
            }
        }
    }
}

impl Missing {
    fn remove_one(&mut self) {
        self.count = self.count.saturating_sub(1);
        if self.count == 0 {
            self.round += 1;
        }
    }
}

/// Waits until the floor and `others` more threads can be created. tokio builds no runtime without its workers.
#[expect(clippy::disallowed_methods, reason = "there is no event for a free PID, and no runtime yet")]
pub fn wait_until_available(others: usize) {
    let count = FLOOR + others;
    let Err(error) = try_threads(count) else { return };

    tracing::warn!(%error, "cannot create {count} threads; waiting for free PIDs (see kernel.pid_max and pids.max)");
    while try_threads(count).is_err() {
        std::thread::sleep(RETRY_INTERVAL);
    }
}

fn try_threads(count: usize) -> io::Result<()> {
    let gate = RwLock::new(());
    std::thread::scope(|scope| {
        let closed = gate.write();
        let start = |_| std::thread::Builder::new().spawn_scoped(scope, || drop(gate.read()));
        let threads: io::Result<Vec<_>> = (0..count).map(start).collect();
        drop(closed);

        // Only a thread that was joined has exited for certain.
        for thread in threads? {
            thread.join().expect("it only waits for a lock");
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    use super::*;

    const STACK_BYTES: usize = 1 << 30;

    /// Leaves this process no address space for another stack. Unlike a limit on PIDs, that needs no cgroup and binds root too.
    fn refuse_threads() {
        let status = std::fs::read_to_string("/proc/self/status").expect("the status");
        let size = status.lines().find_map(|line| line.strip_prefix("VmSize:")).expect("a size");
        let kibibytes: u64 = size.trim().trim_end_matches(" kB").parse().expect("a number");

        let current = Some(kibibytes * 1024 + STACK_BYTES as u64 / 2);
        setrlimit(Resource::As, Rlimit { current, ..getrlimit(Resource::As) }).expect("lowered");
        assert!(std::thread::Builder::new().stack_size(STACK_BYTES).spawn(|| {}).is_err());
    }

    #[test]
    fn blocking_calls_go_on_while_no_thread_can_be_created() {
        let mut builder = Builder::new_multi_thread();
        crate::workers::configure(&mut builder);
        let runtime =
            build_runtime(builder.worker_threads(1).thread_stack_size(STACK_BYTES)).expect("a runtime");
        refuse_threads();

        let calls = runtime.spawn(async {
            // One call hangs throughout.
            let (_release, released) = std::sync::mpsc::channel::<()>();
            let _hung = small_code::spawn_blocking(move || released.recv());

            let mut sum = 0;
            for number in 0..10 {
                let burst = (0..10).map(|_| small_code::spawn_blocking(move || number));
                sum += futures::future::try_join_all(burst).await.expect("no panic").iter().sum::<u32>();

                // This one returns only if another thread takes the worker over.
                let other_task = Handle::current().spawn(async { 1 });
                sum +=
                    tokio::task::block_in_place(|| Handle::current().block_on(other_task)).expect("no panic");
            }
            sum
        });
        let sum = runtime.block_on(calls);
        runtime.shutdown_background();

        assert_eq!(sum.expect("no panic"), 460);
    }
}
