//! Fair turns at work of which the server does one piece at a time, such as an explanation or a query of the history.
//!
//! A plain lock or semaphore serves requests in the order of their arrival, so whoever sends the most gets the most. Here
//! users take turns, and a turn is cut short if others wait for it. A user is a [`share_holder`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api_machinery::status::ApiError;
use futures::future::BoxFuture;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout};

use crate::auth::authz::MASTERS;
use crate::limits::share_holder;
use crate::types::UserInfo;

/// Half of the default timeout of a request.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that is divided among the users who wait, so that each gets a turn before its wait times out.
const ROUND: Duration = Duration::from_secs(16);
/// No turn is cut shorter than this.
const MIN_TURN: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The queue for one kind of work.
pub struct FairTurns {
    /// What the work is, in the plural.
    purpose: &'static str,
    /// Beyond so many requests, which hold seats of flow control while they wait, a user may have a quarter as many.
    capacity: usize,
    users: offload::Mutex<BTreeMap<String, UserQueue>>,
    administrators: AtomicUsize,
    /// Held by the user whose turn it is. Each of the others has one request in its queue.
    current_user: Mutex<()>,
    /// Held while work runs. Administrators wait only for this.
    running: Mutex<()>,
}

#[derive(Default)]
struct UserQueue {
    requests: usize,
    /// Held by the user's oldest request.
    first: Arc<Mutex<()>>,
}

/// Counts a request of a user until it is dropped.
struct Ticket<'a> {
    turns: &'a FairTurns,
    user: &'a str,
    first: Arc<Mutex<()>>,
}

/// Counts a request of an administrator until it is dropped.
struct AdministratorTicket<'a>(&'a AtomicUsize);

impl FairTurns {
    pub fn new(purpose: &'static str, capacity: usize) -> FairTurns {
        FairTurns {
            purpose,
            capacity,
            users: offload::Mutex::default(),
            administrators: AtomicUsize::new(0),
            current_user: Mutex::default(),
            running: Mutex::default(),
        }
    }

    /// Runs `work` in the user's turn, or fails with 429. The work may be dropped at any point where it waits.
    ///
    /// Members of `system:masters` are exempt, as from flow control: they go first, and are never refused or cut short.
    pub async fn run<T>(
        &self,
        user: &UserInfo,
        work: BoxFuture<'_, Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        if user.in_group(MASTERS) {
            self.administrators.fetch_add(1, Ordering::Relaxed);
            let _ticket = AdministratorTicket(&self.administrators);
            let _running = self.running.lock().await;
            return work.await;
        }

        let ticket = self.enqueue(share_holder(user))?;
        let _turn = self.wait_for_turn(&ticket).await?;
        tokio::select! {
            biased;
            outcome = work => outcome,
            () = self.end_of_turn() => Err(self.refusal("this one took too long while other users were waiting")),
        }
    }

    fn enqueue<'a>(&'a self, user: &'a str) -> Result<Ticket<'a>, ApiError> {
        let mut users = self.users.lock();
        let total: usize = users.values().map(|queue| queue.requests).sum();
        let own = users.get(user).map_or(0, |queue| queue.requests);
        if total >= self.capacity && own >= self.capacity.div_ceil(4) {
            return Err(self.refusal("you already have your share of those that wait"));
        }

        let queue = users.entry(user.to_owned()).or_default();
        queue.requests += 1;
        Ok(Ticket { turns: self, user, first: queue.first.clone() })
    }

    async fn wait_for_turn<'a>(
        &'a self,
        ticket: &'a Ticket<'_>,
    ) -> Result<[MutexGuard<'a, ()>; 3], ApiError> {
        let waiting =
            async { [ticket.first.lock().await, self.current_user.lock().await, self.running.lock().await] };
        timeout(WAIT_TIMEOUT, waiting)
            .await
            .map_err(|_| self.refusal("this one did not get its turn in time"))
    }

    /// Returns when the work that has just started has had its share of the time.
    async fn end_of_turn(&self) {
        let started = Instant::now();
        while self.length_of_turn().is_none_or(|length| started.elapsed() < length) {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// `None` while nobody else waits.
    fn length_of_turn(&self) -> Option<Duration> {
        if self.administrators.load(Ordering::Relaxed) > 0 {
            return Some(MIN_TURN);
        }

        let other_users = u32::try_from(self.users.lock().len() - 1).unwrap_or(u32::MAX);
        Some(ROUND.checked_div(other_users)?.max(MIN_TURN))
    }

    fn refusal(&self, reason: &str) -> ApiError {
        let purpose = self.purpose;
        let message = format!(
            "Too many requests, please try again later: the server computes {purpose} one at a time, and {reason}."
        );
        ApiError::too_many_requests(message, 1)
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut users = self.turns.users.lock();
        let Some(queue) = users.get_mut(self.user) else { return };
        queue.requests -= 1;
        if queue.requests == 0 {
            users.remove(self.user);
        }
    }
}

impl Drop for AdministratorTicket<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    /// Sends all requests at once, each with the seconds that its work takes. Returns the second at which each succeeded.
    async fn finishing_times(requests: &[(&str, u64)]) -> Vec<Option<u64>> {
        let turns = FairTurns::new("tests", 8);
        let started = Instant::now();
        let send = async |&(name, seconds): &(&str, u64)| {
            let user = UserInfo::new(name, if name == "admin" { &[MASTERS] } else { &[] });
            let work = Box::pin(async move {
                sleep(Duration::from_secs(seconds)).await;
                Ok(started.elapsed().as_secs())
            });
            turns.run(&user, work).await.inspect_err(|error| assert_eq!(error.code(), 429)).ok()
        };

        let times = join_all(requests.iter().map(send)).await;
        assert!(turns.users.lock().is_empty());
        assert_eq!(turns.administrators.load(Ordering::Relaxed), 0);
        times
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_with_many_requests_gets_one_turn_before_the_next_user() {
        let mut requests = vec![("vic", 1); 12];
        requests.push(("ann", 1));

        let times = finishing_times(&requests).await;
        assert_eq!(times[12], Some(2));
        assert_eq!(times[..12].iter().flatten().count(), 8);
    }

    #[tokio::test(start_paused = true)]
    async fn the_service_accounts_of_a_namespace_are_one_user() {
        let names = Vec::from_iter((0..50).map(|number| format!("system:serviceaccount:odd:robot-{number}")));
        let mut requests = Vec::from_iter(names.iter().map(|name| (name.as_str(), 1)));
        requests.push(("system:serviceaccount:shop:robot", 1));

        assert_eq!(finishing_times(&requests).await[50], Some(2));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_requests_of_several_users_do_not_starve_another() {
        let mut requests = ["a", "b", "c", "d", "e", "f"].map(|name| (name, 60)).repeat(4);
        requests.push(("ann", 1));

        assert!(finishing_times(&requests).await[24].is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_administrator_goes_first_and_is_never_refused() {
        let mut requests = vec![("vic", 60), ("ann", 1), ("admin", 40)];
        requests.extend([("admin", 1); 20]);

        let times = finishing_times(&requests).await;
        assert_eq!(times[..3], [None, None, Some(42)]);
        assert!(times[3..].iter().all(Option::is_some));
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_is_not_cut_short_while_no_other_user_waits() {
        assert_eq!(finishing_times(&[("ann", 25), ("ann", 25)]).await, [Some(25), Some(50)]);
    }
}
