//! Tells the network's answers from those that systemd-resolved's stub gives as the host. Pure.
//!
//! The stub is still asked first, since only it knows a VPN's domains and DNS over TLS. But it also answers from `/etc/hosts`, where the
//! host's name is a loopback address, and it sends neither single labels nor names below `.local` to the network's servers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use simple_dns::rdata::RData;
use simple_dns::{Packet, PacketFlag, RCODE};

/// What a response is worth to a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Worth {
    /// It has records, none of which leads back to the pod.
    Records,
    Loopback,
    /// The name, or its type, does not exist.
    Negative,
    Failure,
}

fn worth(response: &Packet<'_>) -> Worth {
    let is_loopback = |data: &RData<'_>| match data {
        RData::A(record) => IpAddr::from(Ipv4Addr::from(record.address)).is_loopback(),
        RData::AAAA(record) => Ipv6Addr::from(record.address).is_loopback(),
        _ => false,
    };

    match response.rcode() {
        RCODE::NoError if response.answers.iter().any(|record| is_loopback(&record.rdata)) => Worth::Loopback,
        RCODE::NoError if !response.answers.is_empty() => Worth::Records,
        RCODE::NoError | RCODE::NameError => Worth::Negative,
        _ => Worth::Failure,
    }
}

/// Whether the servers behind the stub must be asked too. `name` is in lower case, without the final dot.
pub fn is_hosts_view(name: &str, response: &[u8]) -> bool {
    let Ok(response) = Packet::parse(response) else { return false };
    if name == "localhost" || name.ends_with(".localhost") {
        return false;
    }

    // The stub is authoritative only for what it makes up.
    let is_made_up = response.has_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    let is_kept_from_network = !name.is_empty() && (!name.contains('.') || name.ends_with(".local"));
    match worth(&response) {
        Worth::Loopback => true,
        Worth::Records => is_made_up,
        Worth::Negative | Worth::Failure => is_made_up || is_kept_from_network,
    }
}

/// The response for the pod. An address in `/etc/hosts` that pods can reach still counts where the network has none.
pub fn choose(of_stub: Vec<u8>, of_network: Option<Vec<u8>>) -> Option<Vec<u8>> {
    let worth_of =
        |response: &[u8]| Packet::parse(response).map_or(Worth::Failure, |response| worth(&response));

    match (worth_of(&of_stub), of_network.as_deref().map_or(Worth::Failure, worth_of)) {
        (Worth::Loopback, _) | (_, Worth::Records | Worth::Loopback) | (Worth::Failure, Worth::Negative) => {
            of_network
        }
        (Worth::Records | Worth::Negative, Worth::Negative) | (_, Worth::Failure) => Some(of_stub),
    }
}

#[cfg(test)]
mod tests {
    use simple_dns::rdata::A;
    use simple_dns::{CLASS, Name, ResourceRecord};

    use super::*;

    fn response(code: RCODE, address: Option<[u8; 4]>, is_authoritative: bool) -> Vec<u8> {
        let mut reply = Packet::new_reply(1);
        *reply.rcode_mut() = code;
        if is_authoritative {
            reply.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
        }
        reply.answers.extend(address.map(|address| {
            ResourceRecord::new(
                Name::new_unchecked("a"),
                CLASS::IN,
                0,
                RData::A(A { address: u32::from_be_bytes(address) }),
            )
        }));
        reply.build_bytes_vec().unwrap()
    }

    #[test]
    fn a_failure_of_an_ordinary_name_is_not_sent_past_the_stub() {
        // It may be a VPN's name, or have failed DNSSEC validation.
        let failure = response(RCODE::ServerFailure, None, false);
        assert!(!is_hosts_view("wiki.corp.example", &failure));
        assert!(is_hosts_view("dc.corp.local", &failure) && is_hosts_view("postgress", &failure));

        assert!(!is_hosts_view("printer.local", &response(RCODE::NoError, Some([192, 0, 2, 1]), false)));
        assert!(!is_hosts_view("localhost", &response(RCODE::NoError, Some([127, 0, 0, 1]), true)));
    }

    #[test]
    fn a_pod_never_gets_the_hosts_loopback_address() {
        let own = response(RCODE::NoError, Some([127, 0, 1, 1]), true);
        let listed = response(RCODE::NoError, Some([192, 0, 2, 1]), true);
        let unknown = response(RCODE::NameError, None, false);

        assert_eq!(choose(own.clone(), Some(unknown.clone())), Some(unknown.clone()));
        assert_eq!(choose(own, None), None);
        assert_eq!(choose(listed.clone(), Some(unknown)), Some(listed));
    }
}
