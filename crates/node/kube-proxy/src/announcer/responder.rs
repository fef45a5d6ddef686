//! ARP replies and gratuitous announcements. Pure.

use std::net::Ipv4Addr;

use host::network::arp::{ArpEndpoint, MacAddress, Operation, Packet};

/// The reaction to another host's packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reaction {
    /// Nothing.
    None,
    /// Send this reply.
    Respond(Packet),
    /// Another host claims an address that this node announces.
    Contested(Ipv4Addr),
}

/// Decides how to react. `own` is this node's MAC address; `held` tells which addresses it announces.
pub fn react(packet: &Packet, own: MacAddress, held: impl Fn(Ipv4Addr) -> bool) -> Reaction {
    let Packet { operation, sender, target } = packet;
    if sender.mac == own {
        return Reaction::None;
    }
    if held(sender.address) {
        return Reaction::Contested(sender.address);
    }
    if *operation == Operation::Request && held(target.address) {
        let ours = ArpEndpoint { mac: own, address: target.address };
        return Reaction::Respond(Packet { operation: Operation::Reply, sender: ours, target: *sender });
    }
    Reaction::None
}

/// The gratuitous ARP packets for a takeover: a request and a reply, since some hosts accept only one kind.
#[must_use]
pub fn announcements(address: Ipv4Addr, own: MacAddress) -> [Packet; 2] {
    let sender = ArpEndpoint { mac: own, address };
    let nobody = ArpEndpoint { mac: MacAddress::UNKNOWN, address };
    [
        Packet { operation: Operation::Request, sender, target: nobody },
        Packet { operation: Operation::Reply, sender, target: sender },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: MacAddress = MacAddress([2, 0, 0, 0, 0, 1]);
    const OTHER: MacAddress = MacAddress([2, 0, 0, 0, 0, 2]);

    fn at(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, last)
    }

    fn reaction(operation: Operation, sender: (MacAddress, u8), target: u8) -> Reaction {
        let sender = ArpEndpoint { mac: sender.0, address: at(sender.1) };
        let target = ArpEndpoint { mac: MacAddress::UNKNOWN, address: at(target) };
        react(&Packet { operation, sender, target }, OWN, |address| address == at(9))
    }

    #[test]
    fn requests_for_announced_addresses_get_a_reply() {
        let ours = ArpEndpoint { mac: OWN, address: at(9) };
        let asker = ArpEndpoint { mac: OTHER, address: at(3) };
        let response = Packet { operation: Operation::Reply, sender: ours, target: asker };
        assert_eq!(reaction(Operation::Request, (OTHER, 3), 9), Reaction::Respond(response));
        // An ARP probe for the address gets a reply, which shows that it is in use.
        let probe = ArpEndpoint { mac: OTHER, address: Ipv4Addr::UNSPECIFIED };
        let question = Packet { operation: Operation::Request, sender: probe, target: ours };
        let to_probe = react(&question, OWN, |address| address == at(9));
        assert_eq!(to_probe, Reaction::Respond(Packet { target: probe, ..response }));
    }

    #[test]
    fn other_packets_are_ignored() {
        for (operation, sender, target) in [
            (Operation::Request, (OTHER, 3), 8),
            (Operation::Reply, (OTHER, 3), 9),
            (Operation::Reply, (OTHER, 3), 8),
            (Operation::Request, (OWN, 9), 9),
        ] {
            assert_eq!(
                reaction(operation, sender, target),
                Reaction::None,
                "{operation:?} {sender:?} {target}"
            );
        }
    }

    #[test]
    fn conflicting_claims_are_detected() {
        for operation in [Operation::Request, Operation::Reply] {
            for target in [9, 3] {
                assert_eq!(reaction(operation, (OTHER, 9), target), Reaction::Contested(at(9)));
            }
        }
        for packet in announcements(at(9), OTHER) {
            assert_eq!(react(&packet, OWN, |address| address == at(9)), Reaction::Contested(at(9)));
            assert_eq!(react(&packet, OTHER, |_| true), Reaction::None, "what we say ourselves is no news");
        }
    }
}
