//! Which server holds the address. Pure. Time is counted in this server's own ticks, so that its pauses do not make the
//! others look dead.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use host::network::arp::{ArpEndpoint, MacAddress, Operation, Packet};

/// A host that was not heard for this many ticks is gone. A new server listens as long before it takes the address.
const SILENCE_TICKS: u64 = 4;
/// How long a holder that is not ready must hear a ready server before it yields. Servers notice the loss and the return of
/// etcd's quorum at different times, which is no reason to move. Nor is a slow disk: the readiness check gives etcd 2 s, and
/// can wait behind several fsyncs of 3 s each.
const YIELD_TICKS: u64 = 24;
/// The most servers that are remembered.
const MAX_PEERS: usize = 64;

/// A heartbeat has these bytes and one of flags as its target MAC address, which other hosts ignore in a request. Servers
/// of different versions share a link, so none of this may change.
const MARKER: [u8; 5] = *b"\x0eSKIF";
const READY: u8 = 1;
const HOLDS: u8 = 2;
const LEAVING: u8 = 4;

/// The last heartbeat of another server.
struct Peer {
    address: Ipv4Addr,
    is_ready: bool,
    holds: bool,
    gone_at: u64,
}

impl Peer {
    /// Ready servers come first, and among them the lowest address.
    fn outranks(&self, is_ready: bool, address: Ipv4Addr) -> bool {
        (self.is_ready, Reverse(self.address)) > (is_ready, Reverse(address))
    }
}

/// One server's view of the election.
pub(super) struct Election {
    vip: Ipv4Addr,
    own: ArpEndpoint,
    holds: bool,
    now: u64,
    /// For how many ticks another server has been ready while this one is not.
    ticks_behind: u64,
    peers: BTreeMap<MacAddress, Peer>,
    /// A host that uses the address and is no known server, and the tick at which it counts as gone.
    stranger: Option<(MacAddress, u64)>,
}

impl Election {
    pub fn new(vip: Ipv4Addr, own: ArpEndpoint) -> Self {
        Self { vip, own, holds: false, now: 0, ticks_behind: 0, peers: BTreeMap::new(), stranger: None }
    }

    /// A bridge or bond changes its MAC address with its ports.
    pub fn set_mac(&mut self, mac: MacAddress) {
        self.own.mac = mac;
    }

    pub fn holds(&self) -> bool {
        self.holds
    }

    /// The other host that has the address, once the servers have had time to introduce themselves.
    pub fn stranger(&self) -> Option<MacAddress> {
        let (mac, gone_at) = self.stranger?;
        let is_present = self.now > SILENCE_TICKS && self.now < gone_at;
        if is_present && !self.peers.contains_key(&mac) { Some(mac) } else { None }
    }

    /// Takes note of an ARP packet on the link.
    pub fn observe(&mut self, packet: &Packet) {
        let Packet { operation, sender, target } = *packet;
        if sender.mac == self.own.mac || sender.address == self.own.address {
            return;
        }
        let gone_at = self.now + SILENCE_TICKS + 1;

        // The kernel of a dead server replies until its address expires. Nobody needs to wait for that.
        if sender.address == self.vip && !self.peers.contains_key(&sender.mac) {
            self.stranger = Some((sender.mac, gone_at));
        }

        let [marker @ .., flags] = target.mac.0;
        if operation != Operation::Request || target.address != self.vip || marker != MARKER {
            return;
        }

        if self.peers.len() >= MAX_PEERS {
            self.peers.retain(|_, peer| self.now < peer.gone_at);
        }
        if self.peers.len() < MAX_PEERS || self.peers.contains_key(&sender.mac) {
            let peer = Peer {
                address: sender.address,
                is_ready: flags & READY != 0,
                holds: flags & HOLDS != 0,
                gone_at: if flags & LEAVING == 0 { gone_at } else { self.now },
            };
            self.peers.insert(sender.mac, peer);
        }
    }

    /// Decides whether this server holds the address, and returns the heartbeat to broadcast.
    pub fn tick(&mut self, is_ready: bool) -> Packet {
        self.now += 1;
        let is_behind = !is_ready && self.live_peers().any(|peer| peer.is_ready);
        self.ticks_behind = if is_behind { self.ticks_behind + 1 } else { 0 };

        let address = self.own.address;
        self.holds = if self.holds {
            // Two holders meet when a partition ends. A better server that merely comes back changes nothing.
            let has_lost = self.live_peers().any(|peer| peer.holds && peer.outranks(is_ready, address));
            !has_lost && self.ticks_behind < YIELD_TICKS
        } else {
            let must_defer = self.live_peers().any(|peer| peer.holds || peer.outranks(is_ready, address));
            self.now > SILENCE_TICKS && !must_defer && self.stranger().is_none()
        };

        let ready_flag = if is_ready { READY } else { 0 };
        self.heartbeat(if self.holds { ready_flag | HOLDS } else { ready_flag })
    }

    /// The last heartbeat, which spares the others the wait.
    pub fn farewell(&self) -> Packet {
        self.heartbeat(LEAVING)
    }

    fn live_peers(&self) -> impl Iterator<Item = &Peer> {
        self.peers.values().filter(|peer| self.now < peer.gone_at)
    }

    /// An ARP request for the VIP, so that a host which already has it replies.
    fn heartbeat(&self, flags: u8) -> Packet {
        let mut mac = [flags; 6];
        mac[..MARKER.len()].copy_from_slice(&MARKER);
        let target = ArpEndpoint { mac: MacAddress(mac), address: self.vip };
        Packet { operation: Operation::Request, sender: self.own, target }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::announcer::responder::announcements;

    const VIP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);

    fn server(number: u8) -> Election {
        Election::new(
            VIP,
            ArpEndpoint { mac: MacAddress([2, 0, 0, 0, 0, number]), address: [192, 0, 2, number].into() },
        )
    }

    /// Returns the indices of the holders after some ticks. Each server is `r`eady, `u`nready or `c`ut off from the link.
    fn run(servers: &mut [Election], states: &str, ticks: u64) -> Vec<usize> {
        let states = states.as_bytes();
        for _ in 0..ticks {
            for (index, &sender_state) in states.iter().enumerate() {
                let heartbeat = servers[index].tick(sender_state == b'r');
                for (receiver, &state) in servers.iter_mut().zip(states) {
                    if sender_state != b'c' && state != b'c' {
                        receiver.observe(&heartbeat);
                    }
                }
            }
        }
        (0..servers.len()).filter(|index| servers[*index].holds() && states[*index] != b'c').collect()
    }

    #[test]
    fn the_address_moves_only_to_a_healthier_server() {
        let servers = &mut [1, 2, 3].map(server);
        let steps: [(&str, &str, u64, &[usize]); 11] = [
            ("all listen first", "rrr", SILENCE_TICKS, &[]),
            ("the lowest address wins", "rrr", 1, &[0]),
            ("the holder waits for three fsyncs of 3 s", "urr", 18, &[0]),
            ("they end", "rrr", 1, &[0]),
            ("the holder is the first to miss the quorum", "urr", YIELD_TICKS - 1, &[0]),
            ("no quorum", "uuu", 100, &[0]),
            ("the holder is lost meanwhile", "cuu", SILENCE_TICKS + 1, &[1]),
            ("another server recovers", "cur", YIELD_TICKS + 1, &[2]),
            ("the partition ends", "uur", 2, &[2]),
            ("all recover", "rrr", 100, &[2]),
            ("an unready server is passed over", "urc", SILENCE_TICKS + 1, &[1]),
        ];
        for (what, states, ticks, holders) in steps {
            assert_eq!(run(servers, states, ticks), holders, "{what}");
        }
    }

    #[test]
    fn a_farewell_hands_over_at_once() {
        let servers = &mut [1, 2].map(server);
        assert_eq!(run(servers, "rr", 10), [0]);

        let farewell = servers[0].farewell();
        assert_eq!(farewell.target.mac.to_string(), "0e:53:4b:49:46:04", "other versions read this");
        servers[1].observe(&farewell);
        assert_eq!(run(servers, "cr", 1), [1]);
    }

    #[test]
    fn replies_of_a_stranger_prevent_a_takeover_and_those_of_a_dead_server_do_not() {
        for (replier, is_taken) in [(1, true), (9, false)] {
            let mut election = server(2);
            election.observe(&server(1).heartbeat(READY | HOLDS));
            for _ in 0..20 {
                election.observe(&announcements(VIP, server(replier).own.mac)[1]);
                election.tick(true);
            }
            assert_eq!(election.holds(), is_taken);
            assert_eq!(run(&mut [election], "r", SILENCE_TICKS), [0], "once the replies end");
        }
    }

    #[test]
    fn the_number_of_peers_is_bounded() {
        let mut election = server(1);
        for number in 2..=255 {
            election.observe(&server(number).heartbeat(0));
        }
        assert_eq!(election.peers.len(), MAX_PEERS);
    }
}
