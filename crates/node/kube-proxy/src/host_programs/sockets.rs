//! The sockets on which the host's programs listen.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::net::IpAddr;

use pod_rules::host_ports::Port;

/// The states in the kernel's tables: a TCP listener, and a UDP socket that is not connected.
const LISTENING: &str = "0A";
const UNCONNECTED: &str = "07";
/// Distributions give people the user IDs from here on.
const FIRST_PERSON: u32 = 1000;

/// A listening socket. Those of root come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Socket {
    /// The user who created it, which no other can feign.
    pub user: u32,
    pub address: IpAddr,
}

impl Socket {
    pub fn is_of_root(self) -> bool {
        self.user == 0
    }

    /// Whether it belongs to root or to a daemon's account, such as `postgres`.
    pub fn is_of_system(self) -> bool {
        self.user < FIRST_PERSON
    }
}

pub(super) type Sockets = BTreeMap<Port, BTreeSet<Socket>>;

/// Lists the sockets of this thread's network namespace. Blocks.
pub(super) fn list() -> io::Result<Sockets> {
    let mut sockets = Sockets::new();
    for (table, is_udp) in [("tcp", false), ("tcp6", false), ("udp", true), ("udp6", true)] {
        match offload::fs::File::open(format!("/proc/thread-self/net/{table}")) {
            Ok(file) => read_table(BufReader::new(file), is_udp, &mut sockets)?,
            // The kernel has no IPv6.
            Err(error) if error.kind() == ErrorKind::NotFound && table.ends_with('6') => {}
            Err(error) => return Err(error),
        }
    }
    Ok(sockets)
}

fn read_table(table: impl BufRead, is_udp: bool, sockets: &mut Sockets) -> io::Result<()> {
    for line in table.lines().skip(1) {
        let line = line?;
        let columns: Vec<&str> = line.split_whitespace().collect();
        let invalid = || io::Error::new(ErrorKind::InvalidData, format!("unexpected line {line:?}"));
        let [_, local, _, state, _, _, _, user, ..] = columns[..] else { return Err(invalid()) };

        // The listeners come first, and a busy host has many connections after them.
        if !is_udp && state != LISTENING {
            break;
        }
        if is_udp && state != UNCONNECTED {
            continue;
        }

        let (address, number) = parse_address(local).ok_or_else(invalid)?;
        let user = user.parse().map_err(|_| invalid())?;
        sockets.entry(Port { number, is_udp }).or_default().insert(Socket { user, address });
    }
    Ok(())
}

/// The kernel prints an address as 32-bit words in the machine's byte order.
fn parse_address(text: &str) -> Option<(IpAddr, u16)> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..words.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }

    let address = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(bytes) => IpAddr::from(bytes),
        // Java binds IPv4 addresses in their mapped form.
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?).to_canonical(),
    };
    Some((address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tables_give_listeners_with_their_users() {
        let line = |local: &str, state: &str, user: u32| {
            format!("  0: {local} 00000000:0000 {state} 00000000:00000000 00:00000000 00000000 {user} 0 1\n")
        };
        let tcp = [
            "header\n".to_owned(),
            line("00000000:0016", LISTENING, 0),
            line("0000000000000000FFFF00000100007F:1538", LISTENING, 113),
            line("000080FE000000000000000001000000:0016", LISTENING, 1000),
            line("0100007F:9C40", "01", 1000),
        ];
        let udp =
            ["header\n".to_owned(), line("0100007F:9C41", "01", 0), line("010200C0:0035", UNCONNECTED, 0)];

        let mut sockets = Sockets::new();
        read_table(tcp.concat().as_bytes(), false, &mut sockets).unwrap();
        read_table(udp.concat().as_bytes(), true, &mut sockets).unwrap();

        let mut found = Vec::new();
        for (port, all) in sockets {
            found.extend(all.iter().map(|socket| format!("{port} {} {}", socket.address, socket.user)));
        }
        let expected =
            ["22/TCP 0.0.0.0 0", "22/TCP fe80::1 1000", "53/UDP 192.0.2.1 0", "5432/TCP 127.0.0.1 113"];
        assert_eq!(found, expected);
        assert!(read_table(&b"header\nnonsense\n"[..], false, &mut Sockets::new()).is_err());
    }
}
