//! How many jobs run at once. Pure.
//!
//! Each takes a restic's memory, so few do. But any team can make one last for days, as with a large sparse file. So a limit
//! grows while all of its jobs are long ones, and only another namespace gets the new place.

use std::time::Duration;

/// After this long a job lets one more run, and after the second time another, and so on.
const FIRST_WAIT: Duration = Duration::from_secs(20);
const FURTHER_WAIT: Duration = Duration::from_mins(30);
const MAX_PER_NAMESPACE: usize = 2;
const MAX_REPAIRS: usize = 8;

/// The jobs that share a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Queue {
    Requests,
    ScheduledBackups,
    Maintenance,
    /// Reading the repository's list, which waits whenever that does.
    Listings,
    Repairs,
}

/// A running job of the same queue.
#[derive(Clone, Copy)]
pub struct Peer {
    pub has_same_namespace: bool,
    pub has_same_node: bool,
    pub age: Duration,
}

pub fn has_turn(queue: Queue, peers: &[Peer]) -> bool {
    let on_node = Vec::from_iter(peers.iter().copied().filter(|peer| peer.has_same_node));
    let own = peers.iter().filter(|peer| peer.has_same_namespace).count();
    match queue {
        Queue::Repairs => peers.len() < MAX_REPAIRS,
        // The first listing of 0.5's backups runs restic.
        Queue::Listings => peers.len() < 2,
        _ if own >= MAX_PER_NAMESPACE => false,
        Queue::Requests => fits(4, peers),
        Queue::ScheduledBackups => fits(2, peers) && fits(1, &on_node),
        Queue::Maintenance => fits(1, peers),
    }
}

fn fits(limit: usize, peers: &[Peer]) -> bool {
    let is_first_of_namespace = peers.iter().all(|peer| !peer.has_same_namespace);
    let wait = match peers.len().checked_sub(limit) {
        None => return true,
        Some(0) if is_first_of_namespace => FIRST_WAIT,
        Some(_) => FURTHER_WAIT,
    };
    peers.iter().all(|peer| peer.age >= wait)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_backups_delay_those_of_other_teams_but_do_not_stop_them() {
        let other = |seconds| Peer {
            has_same_namespace: false,
            has_same_node: true,
            age: Duration::from_secs(seconds),
        };
        let own = |seconds| Peer { has_same_namespace: true, ..other(seconds) };

        for (peers, expected) in [
            (vec![], true),
            (vec![other(5)], false),
            (vec![Peer { has_same_node: false, ..other(5) }], true),
            (vec![other(20)], true),
            (vec![own(20)], false),
            (vec![own(1800)], true),
            (vec![own(9000), own(9000)], false),
            (vec![other(9000), other(20)], false),
            (vec![other(9000), other(9000), other(1800)], true),
        ] {
            let ages = Vec::from_iter(peers.iter().map(|peer| (peer.has_same_namespace, peer.age)));
            assert_eq!(has_turn(Queue::ScheduledBackups, &peers), expected, "{ages:?}");
        }
    }
}
