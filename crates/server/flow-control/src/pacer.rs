//! Shares CPU time between users.
//!
//! Seats limit how many requests execute, but tokio runs ready tasks in order and never preempts them. A Lease renewal
//! needs several task wake-ups, and each would wait behind all the ready work of a flood. So the time that requests spend
//! in `poll` is charged to their user, and a task that passes through the run queue clears all charges. If that task is
//! late, the runtime has a backlog, and the users that caused it continue one request at a time. Their other requests
//! keep their seats meanwhile, so that the backlog moves into the fair queues.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use small_code::SpawnBoxed;
use tokio::sync::Mutex;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::attributes::hash;
use crate::estimate::Nanos;
use crate::seat::nanos;

/// The users of each [`Traffic`] are hashed to this many accounts.
const ACCOUNTS_PER_TRAFFIC: usize = 128;
const ACCOUNTS: usize = 3 * ACCOUNTS_PER_TRAFFIC;
/// The total charge at which the task that clears the charges is started.
const PROBE_CHARGE: Nanos = 4_000_000;
/// The total charge at which that task is late.
const BACKLOG_CHARGE: Nanos = 10_000_000;
/// A user with a smaller charge never waits.
const FREE_CHARGE: Nanos = 1_000_000;
/// Charged for each turn, since the step that it allows runs, and is measured, only later.
const TURN_CHARGE: Nanos = 500_000;
/// The approximate cost of encrypting and sending a byte, which the connection's task pays.
const BYTE_CHARGE: Nanos = 1;

/// Kinds of requests that never share an account.
#[derive(Clone, Copy, Debug)]
pub enum Traffic {
    /// Of ordinary users and workloads.
    Users,
    /// Of nodes and the cluster's own components.
    System,
    /// Their requests for single Leases. After a restart, these must not wait behind the same clients' lists.
    Heartbeats,
}

/// The CPU time that each user has had since the run queue was last passed.
#[derive(Debug)]
pub struct Pacer {
    total: AtomicU64,
    charges: [AtomicU64; ACCOUNTS],
    /// Held for one pass through the run queue. Only tasks of the pacer take one, so a stalled client cannot keep it.
    turns: Vec<Mutex<()>>,
    tasks: TaskTracker,
}

impl Pacer {
    /// A pacer that runs its short tasks on `tasks`.
    pub fn new(tasks: TaskTracker) -> Pacer {
        let turns = (0..ACCOUNTS).map(|_| Mutex::new(())).collect();
        Pacer { total: AtomicU64::new(0), charges: [const { AtomicU64::new(0) }; ACCOUNTS], turns, tasks }
    }

    /// The pace of one request.
    pub fn pace(user: &str, traffic: Traffic) -> Paced {
        let first = traffic as usize * ACCOUNTS_PER_TRAFFIC;
        Paced { account: first + hash(0, user) as usize % ACCOUNTS_PER_TRAFFIC, turn: None }
    }

    fn is_over_budget(&self, account: usize) -> bool {
        self.total.load(Ordering::Relaxed) >= BACKLOG_CHARGE
            && self.charges[account].load(Ordering::Relaxed) >= FREE_CHARGE
    }

    fn charge(self: &Arc<Self>, account: usize, time: Nanos) {
        self.charges[account].fetch_add(time, Ordering::Relaxed);
        let before = self.total.fetch_add(time, Ordering::Relaxed);
        if before < PROBE_CHARGE && before + time >= PROBE_CHARGE {
            let pacer = self.clone();
            self.tasks.spawn_boxed(async move {
                // Unlike a wake-up, this also lets the runtime poll for I/O.
                yield_now().await;
                for charge in &pacer.charges {
                    charge.store(0, Ordering::Relaxed);
                }
                pacer.total.store(0, Ordering::Relaxed);
            });
        }
    }

    fn take_turn(self: &Arc<Self>, account: usize) -> JoinHandle<()> {
        let pacer = self.clone();
        self.tasks.spawn_boxed(async move {
            let _turn = pacer.turns[account].lock().await;
            if pacer.is_over_budget(account) {
                yield_now().await;
            }
            pacer.charge(account, TURN_CHARGE);
        })
    }
}

/// Paces the work of one request.
#[derive(Debug)]
pub struct Paced {
    account: usize,
    turn: Option<JoinHandle<()>>,
}

impl Clone for Paced {
    fn clone(&self) -> Paced {
        Paced { account: self.account, turn: None }
    }
}

impl Paced {
    /// Ready when the request may do its next step.
    pub fn poll_turn(&mut self, pacer: &Arc<Pacer>, context: &mut Context<'_>) -> Poll<()> {
        if self.turn.is_none() && pacer.is_over_budget(self.account) {
            self.turn = Some(pacer.take_turn(self.account));
        }

        // The task fails only when the runtime shuts down.
        if let Some(turn) = &mut self.turn
            && Pin::new(turn).poll(context).is_pending()
        {
            return Poll::Pending;
        }
        self.turn = None;
        Poll::Ready(())
    }

    /// Runs one step and charges its time.
    pub fn measure<T>(&self, pacer: &Arc<Pacer>, step: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = step();
        pacer.charge(self.account, nanos(began.elapsed()));
        result
    }

    /// Charges the sending of response bytes.
    pub fn charge_bytes(&self, pacer: &Arc<Pacer>, bytes: u64) {
        pacer.charge(self.account, bytes * BYTE_CHARGE);
    }
}

impl Drop for Paced {
    fn drop(&mut self) {
        if let Some(turn) = &self.turn {
            turn.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    /// Each step stands for a millisecond of CPU time.
    async fn work(pacer: Arc<Pacer>, mut paced: Paced, steps: u32, clock: Arc<AtomicU64>) {
        for _ in 0..steps {
            poll_fn(|context| paced.poll_turn(&pacer, context)).await;
            paced.charge_bytes(&pacer, 1_000_000);
            clock.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn assert_flood_delays_only_briefly(flood: Paced, other: Paced) {
        let tasks = TaskTracker::new();
        let clock = Arc::new(AtomicU64::new(0));
        let pacer = Arc::new(Pacer::new(tasks.clone()));
        for _ in 0..200 {
            tasks.spawn(work(pacer.clone(), flood.clone(), 20, clock.clone()));
        }
        for _ in 0..20 {
            let before = clock.load(Ordering::Relaxed);
            tasks.spawn(work(pacer.clone(), other.clone(), 1, clock.clone())).await.expect("no panic");
            let waited = clock.load(Ordering::Relaxed) - before;
            assert!(waited < 200, "{waited} steps ran first");
        }
        assert!(clock.load(Ordering::Relaxed) < 4020, "the flood is still going on");
        tasks.close();
        tasks.wait().await;
        assert_eq!(clock.load(Ordering::Relaxed), 4020);
    }

    #[tokio::test]
    async fn a_flood_delays_each_wake_up_of_another_user_only_briefly() {
        let flood = Pacer::pace("noisy", Traffic::Users);
        assert_flood_delays_only_briefly(flood, Pacer::pace("node", Traffic::System)).await;
    }

    #[tokio::test]
    async fn a_lease_does_not_wait_behind_the_other_requests_of_its_node() {
        let flood = Pacer::pace("node", Traffic::System);
        assert_flood_delays_only_briefly(flood, Pacer::pace("node", Traffic::Heartbeats)).await;
    }
}
