//! Runs one input against the limits that hold for all: no panic, one second of CPU, 64 MiB of heap.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use peak_alloc::PeakAlloc;

use crate::Target;

/// Tracks the peak heap of the test or fuzzer that links this crate.
#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

/// CPU time for one input.
pub const MAX_CPU_TIME: Duration = Duration::from_secs(1);
/// Peak heap for one input.
pub const MAX_HEAP_BYTES: usize = 64 << 20;
/// Runs before an input counts as slow, since CPU time is noisy.
const ATTEMPTS: usize = 3;

/// The limit that an input broke.
#[derive(Debug, thiserror::Error)]
pub enum Violation {
    /// An assertion failed, in the parser or in the target.
    #[error("panicked: {0}")]
    Panicked(String),
    /// It used too much CPU time.
    #[error("took {0:?}")]
    Slow(Duration),
    /// It used too much memory.
    #[error("held {0} bytes")]
    Large(usize),
}

/// Runs an input and returns the outcome. `max_cpu` is [`MAX_CPU_TIME`], or more in an instrumented build.
///
/// # Errors
/// The limit that it broke.
pub fn check(target: &Target, input: &[u8], max_cpu: Duration) -> Result<String, Violation> {
    let mut quickest = Duration::MAX;
    for _ in 0..ATTEMPTS {
        let before = HEAP.current_usage();
        HEAP.reset_peak_usage();
        let watch = Stopwatch::start();
        let outcome = catch_unwind(AssertUnwindSafe(|| (target.run)(input)));
        quickest = quickest.min(watch.elapsed());
        let held = HEAP.peak_usage().saturating_sub(before);
        let outcome = outcome.map_err(|panic| Violation::Panicked(panic_message(&*panic)))?;
        if held > MAX_HEAP_BYTES {
            return Err(Violation::Large(held));
        }
        if quickest <= max_cpu {
            return Ok(outcome);
        }
    }
    Err(Violation::Slow(quickest))
}

/// Measures this thread's CPU time, which the load of the machine does not change.
struct Stopwatch(Duration);

impl Stopwatch {
    fn start() -> Self {
        Self(cpu_time())
    }

    fn elapsed(&self) -> Duration {
        cpu_time().saturating_sub(self.0)
    }
}

fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat")
        .expect("failed to read /proc/thread-self/schedstat");
    let nanoseconds = stat.split_whitespace().next().and_then(|field| field.parse().ok());
    Duration::from_nanos(nanoseconds.expect("the first field is the time that a thread ran"))
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no message".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(run: fn(&[u8]) -> String) -> Target {
        Target { name: "test", run }
    }

    #[test]
    fn each_limit_is_enforced() {
        let panics = target(|input| panic!("{} bytes", input.len()));
        assert_eq!(
            check(&panics, b"ab", MAX_CPU_TIME).expect_err("a violation").to_string(),
            "panicked: 2 bytes"
        );
        let large = target(|input| vec![1u8; MAX_HEAP_BYTES + input.len()].len().to_string());
        assert!(matches!(check(&large, b"a", MAX_CPU_TIME), Err(Violation::Large(_))));
        let slow = target(|_| {
            let watch = Stopwatch::start();
            while watch.elapsed() <= MAX_CPU_TIME {
                std::hint::spin_loop();
            }
            String::new()
        });
        assert!(matches!(check(&slow, b"", MAX_CPU_TIME), Err(Violation::Slow(_))));
        assert_eq!(
            check(&target(|_| "fine".to_owned()), b"", MAX_CPU_TIME).expect("within the limits"),
            "fine"
        );
    }
}
