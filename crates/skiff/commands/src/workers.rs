//! Keeps the async runtime's threads few, and their heaps small.

use std::time::Duration;

use tokio::runtime::Builder;

/// An idle thread keeps its free memory until it exits. Threads take work in turns, so with tokio's ten seconds a trickle
/// of work would keep them all alive.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_millis(250);

pub fn configure(runtime: &mut Builder) {
    runtime.thread_keep_alive(IDLE_THREAD_LIFETIME);
    runtime.on_thread_park(|| {
        host::memory::release_idle_memory();
        offload::renew_wait_budget();
    });
    renew_budget_between_tasks(runtime);
}

/// A busy worker never parks. Once out of time for blocking calls, it would move to a new thread for each of them, and
/// every thread has a heap of its own.
#[cfg(tokio_unstable)]
fn renew_budget_between_tasks(runtime: &mut Builder) {
    runtime.on_before_task_poll(|_| offload::renew_wait_budget());
}

/// `cargo install` builds without that hook, so its binary takes more memory while the CPUs are saturated.
#[cfg(not(tokio_unstable))]
fn renew_budget_between_tasks(_: &mut Builder) {}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    #[test]
    fn a_busy_worker_uses_a_helper_again_after_a_slow_call() {
        let mut builder = super::Builder::new_multi_thread();
        super::configure(&mut builder);
        let runtime = builder.worker_threads(1).build().unwrap();
        runtime.spawn(async {
            loop {
                tokio::task::yield_now().await;
            }
        });

        let thread = runtime.spawn(async {
            offload::in_place(|| std::thread::park_timeout(Duration::from_millis(200)));
            tokio::task::yield_now().await;
            offload::in_place(std::thread::current)
        });
        assert_eq!(runtime.block_on(thread).unwrap().name(), Some("offload"));
    }
}
