//! Keeps the work on one object from harming the rest of the console.
//!
//! Objects come from users with fewer rights than the console's. Work on them runs through [`run`], which turns a panic
//! into an error, and gives the work a budget. The accessors whose cost depends on an object [`spend`] from that, so a page
//! that combines them in nested loops is bounded without counting anything itself.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;

/// The unit is about the time that it takes to scan one byte. The budget lasts a second or less.
pub const BUDGET: usize = 1 << 29;

thread_local! {
    /// `None` outside of [`run`].
    static REMAINING: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Why contained work has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("the console failed on this because of a bug; its terminal has the details")]
    Panicked,
    #[error("this is too large for the console; use kubectl")]
    TooLarge,
}

/// Runs `work` with a budget of its own, also within other contained work.
pub fn run<T>(work: impl FnOnce() -> T) -> Result<T, Failure> {
    let outer = REMAINING.replace(Some(BUDGET));
    let outcome = catch_unwind(AssertUnwindSafe(work));
    REMAINING.set(outer);
    outcome.map_err(|payload| payload.downcast_ref().copied().unwrap_or(Failure::Panicked))
}

/// Turns the panic of a future into an error. Timeouts bound its cost, so it has no budget.
pub async fn run_async<T>(work: BoxFuture<'_, T>) -> Result<T, Failure> {
    AssertUnwindSafe(work).catch_unwind().await.map_err(|_| Failure::Panicked)
}

/// Counts work that is about to be done, and leaves the enclosing [`run`] if that exceeds its budget.
pub fn spend(cost: usize) {
    let Some(remaining) = REMAINING.get() else { return };
    match remaining.checked_sub(cost) {
        Some(remaining) => REMAINING.set(Some(remaining)),
        // Unlike a panic, this logs nothing.
        None => resume_unwind(Box::new(Failure::TooLarge)),
    }
}

/// Logs only the first panic at each place in the code. Otherwise each rendering of a page would repeat it.
pub fn log_each_panic_once() {
    let log = std::panic::take_hook();
    let logged = Mutex::new(BTreeSet::new());
    std::panic::set_hook(Box::new(move |panic| {
        let is_first = logged.lock().insert(panic.location().map(ToString::to_string));
        if is_first {
            log(panic);
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_leaves_the_enclosing_work_its_budget() {
        let outcome = run(|| {
            spend(BUDGET - 1);
            let inner = [run(|| spend(BUDGET)), run(|| spend(BUDGET + 1)), run(|| panic!("on purpose"))];
            assert_eq!(inner, [Ok(()), Err(Failure::TooLarge), Err(Failure::Panicked)]);
            spend(1);
        });
        assert_eq!(outcome, Ok(()));
    }
}
