//! Whether Skiff's ports are free. Reads the kernel's socket tables: binding a port to test it could take it from a
//! process that is just starting.

use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use host::process::Identity;
use offload::PathExt;
use offload::fs::File;

use crate::finding::Finding;
use crate::setup::{Port, Setup, VXLAN_DEVICE, WIREGUARD_DEVICE};

/// Socket states in `/proc/net`: a TCP listener, and an unconnected UDP socket.
const LISTEN: &str = "0A";
const UNCONNECTED: &str = "07";

/// A bound socket.
#[derive(Debug, PartialEq, Eq)]
struct Socket {
    address: SocketAddr,
    inode: u64,
}

pub fn check(setup: &Setup) -> Vec<Finding> {
    setup.ports().iter().map(|port| check_port(port, &setup.data_dir)).collect()
}

/// Whether a socket keeps others from binding this UDP address.
pub fn is_udp_bound(address: SocketAddr) -> io::Result<bool> {
    Ok(read_bound_sockets("udp")?.iter().any(|socket| conflicts(socket.address, address)))
}

fn check_port(port: &Port, data_dir: &Path) -> Finding {
    let name = format!("port {}/{} for {}", port.address.port(), port.protocol, port.user);
    let sockets = match read_bound_sockets(port.protocol) {
        Ok(sockets) => sockets,
        Err(error) => return Finding::unknown(format!("{name}: cannot read /proc/net: {error}")),
    };
    let Some(socket) = sockets.iter().find(|socket| conflicts(socket.address, port.address)) else {
        return Finding::passed(format!("{name} is free"));
    };

    let holder = find_socket_owner(socket.inode);
    let is_ours = match holder {
        Some(process) => uses_data_dir(process, data_dir),
        None => is_held_by_own_device(port),
    };
    if is_ours {
        return Finding::passed(format!("{name} is held by the Skiff of this data directory"));
    }

    let holder = describe_holder(holder);
    let remedy = match port.user {
        "the API server" => "Stop it, or change --https-listen-port.",
        "VXLAN" => "Delete the VXLAN device of the other pod network: ip link show type vxlan",
        "WireGuard" => "Give it another port. To find other WireGuard devices: ip link show type wireguard",
        _ => "Stop it. It usually belongs to another Kubernetes on this machine.",
    };
    Finding::problem(port.required, format!("{name} is in use by {holder}"), remedy)
}

/// The socket of a VXLAN or WireGuard device belongs to the kernel, and so to no process.
fn is_held_by_own_device(port: &Port) -> bool {
    if port.protocol != "udp" {
        return false;
    }

    let device = if port.user == "WireGuard" { WIREGUARD_DEVICE } else { VXLAN_DEVICE };
    host::network::link_stats(None).is_ok_and(|links| links.iter().any(|link| link.link == device))
}

fn describe_holder(holder: Option<Identity>) -> String {
    let Some(process) = holder else { return "the kernel or another user's process".to_owned() };
    let program = offload::fs::read_to_string(format!("/proc/{}/comm", process.pid)).unwrap_or_default();
    format!("{} (PID {})", program.trim(), process.pid)
}

fn conflicts(bound: SocketAddr, wanted: SocketAddr) -> bool {
    let bound_ip = bound.ip().to_canonical();
    let wanted_ip = wanted.ip();
    // A socket on `::` also takes the IPv4 port.
    let covers = |any: IpAddr, other: IpAddr| any.is_unspecified() && (any.is_ipv6() || other.is_ipv4());
    bound.port() == wanted.port()
        && (bound_ip == wanted_ip || covers(bound_ip, wanted_ip) || covers(wanted_ip, bound_ip))
}

fn read_bound_sockets(protocol: &str) -> io::Result<Vec<Socket>> {
    let mut found = Vec::new();
    for family in ["", "6"] {
        let table = match File::open(format!("/proc/net/{protocol}{family}")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && family == "6" => continue,
            table => table?,
        };

        for line in BufReader::new(table).lines().skip(1) {
            match parse_socket(&line?) {
                Some(socket) => found.push(socket),
                // Listeners come first, before what may be a great many connections.
                None if protocol == "tcp" => break,
                None => {}
            }
        }
    }
    Ok(found)
}

/// A line such as `0: 0100007F:192B 00000000:0000 0A ...`.
fn parse_socket(line: &str) -> Option<Socket> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    if ![LISTEN, UNCONNECTED].contains(fields.get(3)?) {
        return None;
    }

    let (ip, port) = fields[1].split_once(':')?;
    let address = SocketAddr::new(parse_hex_ip(ip)?, u16::from_str_radix(port, 16).ok()?);
    Some(Socket { address, inode: fields.get(9)?.parse().ok()? })
}

/// The kernel prints an address as 32-bit words in the machine's byte order.
fn parse_hex_ip(text: &str) -> Option<IpAddr> {
    let mut bytes = Vec::new();
    for start in (0..text.len()).step_by(8) {
        let word = u32::from_str_radix(text.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }

    match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(ipv4) => Some(IpAddr::from(ipv4)),
        Err(_) => <[u8; 16]>::try_from(bytes.as_slice()).ok().map(IpAddr::from),
    }
}

/// What the descriptors of a process refer to; nothing if this user may not see them.
fn open_files(process: Identity) -> impl Iterator<Item = PathBuf> {
    let entries = offload::fs::read_dir(format!("/proc/{}/fd", process.pid)).into_iter().flatten().flatten();
    entries.filter_map(|entry| offload::fs::read_link(entry.path()).ok())
}

fn find_socket_owner(inode: u64) -> Option<Identity> {
    let socket = PathBuf::from(format!("socket:[{inode}]"));
    host::process::all().ok()?.into_iter().find(|process| open_files(*process).any(|file| file == socket))
}

/// A server, an agent and etcd each keep a lock or a log open in their directory.
fn uses_data_dir(process: Identity, data_dir: &Path) -> bool {
    let own: Vec<PathBuf> =
        ["server", "agent"].iter().filter_map(|role| data_dir.join(role).real_path().ok()).collect();
    open_files(process).any(|file| own.iter().any(|directory| file.starts_with(directory)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Status;

    #[test]
    fn wildcards_conflict_with_the_addresses_that_they_cover() {
        let table = [
            ("0.0.0.0:1", "192.0.2.1:1", true),
            ("[::]:1", "192.0.2.1:1", true),
            ("127.0.0.1:1", "0.0.0.0:1", true),
            ("[::ffff:192.0.2.1]:1", "192.0.2.1:1", true),
            ("127.0.0.1:1", "192.0.2.1:1", false),
            ("[::1]:1", "0.0.0.0:1", false),
            ("0.0.0.0:2", "0.0.0.0:1", false),
        ];
        for (bound, wanted, expected) in table {
            let address = |text: &str| text.parse().expect("an address");
            assert_eq!(conflicts(address(bound), address(wanted)), expected, "{bound} {wanted}");
        }
    }

    #[test]
    fn a_taken_port_fails_unless_its_holder_uses_the_data_directory() {
        let data = tempfile::tempdir().expect("a directory");
        let listener = test_support::bind_tcp_blocking("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let port = Port { user: "the kubelet", protocol: "tcp", address, required: true };
        let taken = check_port(&port, data.path());
        assert_eq!(taken.status, Status::Failure);
        assert!(taken.message.contains(&format!("(PID {})", std::process::id())), "{taken}");
        std::fs::create_dir(data.path().join("agent")).expect("created");
        let _lock = File::open(data.path().join("agent")).expect("opened");
        assert_eq!(check_port(&port, data.path()).status, Status::Passed);
    }
}
