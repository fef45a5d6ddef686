//! Limits the queries that wait for an upstream server, so that no pod can use the limit up for the others.

use std::collections::BTreeMap;
use std::net::IpAddr;

use offload::Mutex;

const MAX_FORWARDS: usize = 1000;
/// Additional capacity, for clients with fewer than [`FEW`] queries in flight.
const RESERVED_FORWARDS: usize = 500;
const FEW: usize = 10;

#[derive(Default)]
pub(crate) struct ForwardLimit(Mutex<InFlight>);

#[derive(Default)]
struct InFlight {
    total: usize,
    /// By the whole address, since the pods of a node share one IPv6 network.
    by_client: BTreeMap<IpAddr, usize>,
}

/// Counts one query until dropped.
pub(crate) struct ForwardPermit<'a> {
    limit: &'a ForwardLimit,
    client: IpAddr,
}

impl ForwardLimit {
    pub(crate) fn try_acquire(&self, client: IpAddr) -> Option<ForwardPermit<'_>> {
        let mut in_flight = self.0.lock();
        let has_few = in_flight.by_client.get(&client).is_none_or(|own| *own < FEW);
        let limit = if has_few { MAX_FORWARDS + RESERVED_FORWARDS } else { MAX_FORWARDS };
        if in_flight.total >= limit {
            return None;
        }

        in_flight.total += 1;
        *in_flight.by_client.entry(client).or_default() += 1;
        Some(ForwardPermit { limit: self, client })
    }
}

impl Drop for ForwardPermit<'_> {
    fn drop(&mut self) {
        let mut in_flight = self.limit.0.lock();
        in_flight.total -= 1;
        match in_flight.by_client.get_mut(&self.client) {
            Some(own) if *own > 1 => *own -= 1,
            _ => {
                in_flight.by_client.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_with_many_slow_queries_leaves_capacity_to_the_others() {
        let limit = ForwardLimit::default();
        let take_all =
            |pod: u8| Vec::from_iter(std::iter::from_fn(|| limit.try_acquire([10, 42, 0, pod].into())));

        let permits: Vec<_> = (0..60).map(take_all).collect();

        assert_eq!([0, 1, 50, 51].map(|pod| permits[pod].len()), [1000, 10, 10, 0]);
        drop(permits);
        assert!(limit.0.lock().by_client.is_empty());
    }
}
