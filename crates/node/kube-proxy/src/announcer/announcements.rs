//! The addresses that this node currently announces. Elections write the table and the ARP responder reads it. An
//! address is removed before its election is stopped, and a late result cannot add it again.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use api_client::lease::Attempt;
use host::network::arp::MacAddress;
use offload::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The effect of an election attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Nothing.
    None,
    /// This node now announces the address.
    Taken,
    /// Another node now announces it.
    Lost,
}

/// This node's elections by address. Clones share it.
#[derive(Clone, Default)]
pub struct AnnouncementTable {
    entries: Arc<Mutex<BTreeMap<Ipv4Addr, Entry>>>,
}

/// The state of a running election.
#[derive(Default)]
struct Entry {
    /// Set while this node announces the address. No other node can be elected before this time.
    held_until: Option<Instant>,
    /// Another host that claimed the address.
    contested: Option<MacAddress>,
    /// The election is running for the address, and could read its Lease last time.
    is_active: bool,
    wake: Arc<Notify>,
}

impl AnnouncementTable {
    /// Registers an election. The result is notified when the election should retry early.
    pub fn register_election(&self, address: Ipv4Addr) -> Arc<Notify> {
        self.entries.lock().entry(address).or_default().wake.clone()
    }

    /// Removes an election, which stops ARP replies for the address.
    pub fn remove_election(&self, address: Ipv4Addr) {
        self.entries.lock().remove(&address);
    }

    /// Records whether an election wants this node's heartbeats sent.
    pub fn set_active(&self, address: Ipv4Addr, is_active: bool) {
        if let Some(entry) = self.entries.lock().get_mut(&address) {
            entry.is_active = is_active;
        }
    }

    /// The address of an active election.
    pub fn any_active(&self) -> Option<Ipv4Addr> {
        self.entries.lock().iter().find(|(_, entry)| entry.is_active).map(|(address, _)| *address)
    }

    /// Whether this node announces the address.
    #[must_use]
    pub fn announces(&self, address: Ipv4Addr) -> bool {
        self.entries.lock().get(&address).is_some_and(|entry| entry.held_until.is_some())
    }

    /// Records the result of an attempt by the election that owns `wake`. Times count from the attempt's start.
    ///
    /// After an inconclusive attempt the leader keeps announcing: while the API server is down no other node can be
    /// elected, and Services must keep working. If one is elected anyway, its announcements reveal that.
    pub fn record_attempt(
        &self,
        address: Ipv4Addr,
        wake: &Arc<Notify>,
        attempt: Attempt,
        good_until: Instant,
    ) -> Change {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(&address).filter(|entry| Arc::ptr_eq(&entry.wake, wake)) else {
            return Change::None;
        };

        let before = entry.held_until;
        match attempt {
            Attempt::Held => entry.held_until = Some(good_until),
            Attempt::Others(_) => entry.held_until = None,
            Attempt::Unknown => entry.held_until = before.map(|until| until.min(good_until)),
        }

        match (before, entry.held_until) {
            (None, Some(_)) => Change::Taken,
            (Some(_), None) => Change::Lost,
            _ => Change::None,
        }
    }

    /// Handles another host's claim to an address. If it may have been elected, this node stops at once; otherwise it
    /// is an address conflict, and this node continues.
    pub fn record_conflict(&self, address: Ipv4Addr, by: MacAddress, now: Instant) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(&address) else { return };
        if entry.held_until.is_some_and(|until| until < now) {
            tracing::info!(%address, %by, "another node took over the load balancer address");
            entry.held_until = None;
        } else {
            entry.contested = Some(by);
        }
        entry.wake.notify_one();
    }

    /// The host that claimed the address since the last call.
    #[must_use]
    pub fn take_conflict(&self, address: Ipv4Addr) -> Option<MacAddress> {
        self.entries.lock().get_mut(&address)?.contested.take()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);
    const OTHER: MacAddress = MacAddress([2; 6]);

    #[test]
    fn an_election_decides_which_node_announces() {
        let now = Instant::now();
        let table = AnnouncementTable::default();
        let until = now + Duration::from_secs(1);
        let wake = table.register_election(ADDRESS);
        for (attempt, change, announces) in [
            (Attempt::Unknown, Change::None, false),
            (Attempt::Others(now), Change::None, false),
            (Attempt::Held, Change::Taken, true),
            (Attempt::Held, Change::None, true),
            (Attempt::Unknown, Change::None, true),
            (Attempt::Others(now), Change::Lost, false),
            (Attempt::Unknown, Change::None, false),
            (Attempt::Held, Change::Taken, true),
        ] {
            assert_eq!(table.record_attempt(ADDRESS, &wake, attempt, until), change, "{attempt:?}");
            assert_eq!(table.announces(ADDRESS), announces, "{attempt:?}");
        }
    }

    #[test]
    fn a_finished_election_has_no_effect() {
        let table = AnnouncementTable::default();
        let until = Instant::now();
        let old = table.register_election(ADDRESS);
        table.record_attempt(ADDRESS, &old, Attempt::Held, until);
        table.remove_election(ADDRESS);
        assert_eq!(table.record_attempt(ADDRESS, &old, Attempt::Held, until), Change::None);
        table.register_election(ADDRESS);
        assert_eq!(table.record_attempt(ADDRESS, &old, Attempt::Held, until), Change::None);
        assert!(!table.announces(ADDRESS));
    }

    #[test]
    fn an_address_is_yielded_only_where_another_may_have_been_elected() {
        let now = Instant::now();
        let second = Duration::from_secs(1);
        let table = AnnouncementTable::default();
        let wake = table.register_election(ADDRESS);
        table.record_attempt(ADDRESS, &wake, Attempt::Held, now + second);
        table.record_conflict(ADDRESS, OTHER, now);
        assert!(table.announces(ADDRESS));
        assert_eq!((table.take_conflict(ADDRESS), table.take_conflict(ADDRESS)), (Some(OTHER), None));
        table.record_attempt(ADDRESS, &wake, Attempt::Unknown, now + second + second);
        table.record_conflict(ADDRESS, OTHER, now + second + second);
        assert!(!table.announces(ADDRESS));
        assert_eq!(table.take_conflict(ADDRESS), None);
    }
}
