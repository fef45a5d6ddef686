//! Where a server listens, and the addresses and names under which clients reach it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail};
use api_client::options::parse_port_range;
use api_machinery::names::is_dns1123_subdomain;
use clap::Args;

use crate::addressing::AddressingFlags;

/// Where `--write-kubeconfig-mode` alone puts a kubeconfig, since other users cannot enter the data directory.
pub const SHARED_KUBECONFIG: &str = "/etc/skiff/skiff.yaml";

/// Flags for reaching the API server.
#[derive(Args, Clone, Debug)]
pub struct ServingFlags {
    /// IP address that the API server listens on; defaults to 0.0.0.0, or to :: if the node has an IPv6 address
    #[arg(long)]
    bind_address: Option<IpAddr>,
    /// Port that the API server listens on
    #[arg(long, default_value_t = 6443)]
    pub https_listen_port: u16,
    /// IP address at which pods and nodes reach this server; defaults to --bind-address, or to the node's address
    #[arg(long, value_parser = parse_advertise_address)]
    advertise_address: Option<IpAddr>,
    /// Unused IPv4 address on the servers' link, which one healthy server holds for the API; give it to every server
    #[arg(long, value_parser = parse_vip, value_name = "ADDRESS")]
    pub control_plane_vip: Option<Ipv4Addr>,
    /// Further host names and IP addresses for the API server's certificate
    #[arg(long, value_delimiter = ',', value_parser = parse_subject_name)]
    tls_san: Vec<String>,
    /// Permissions of the --write-kubeconfig file, in octal; that file then defaults to /etc/skiff/skiff.yaml
    #[arg(long, env = "SKIFF_KUBECONFIG_MODE", value_parser = parse_file_mode, value_name = "MODE")]
    pub write_kubeconfig_mode: Option<u32>,
    /// Group of the --write-kubeconfig file: a name in /etc/group, or a number
    #[arg(long, value_parser = group_id, value_name = "GROUP")]
    pub write_kubeconfig_group: Option<u32>,
    /// Port range of NodePort Services
    #[arg(long, default_value = "30000-32767", value_parser = parse_port_range)]
    pub service_node_port_range: RangeInclusive<u16>,
}

impl ServingFlags {
    /// The address to listen on, for a node with these addresses.
    pub fn listen(&self, node_ips: &[IpAddr]) -> SocketAddr {
        let has_ipv6 = node_ips.iter().chain(&self.advertise_address).any(IpAddr::is_ipv6);
        let any = if has_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        SocketAddr::new(self.bind_address.unwrap_or(any), self.https_listen_port)
    }

    /// `--bind-address`, unless the server listens on all addresses.
    pub fn only_address(&self) -> Option<IpAddr> {
        self.bind_address.filter(|address| !address.is_unspecified())
    }

    /// `--control-plane-vip` with the API server's port.
    pub fn vip_endpoint(&self) -> Option<SocketAddr> {
        self.control_plane_vip.map(|vip| (vip, self.https_listen_port).into())
    }

    /// Refuses a `--control-plane-vip` that other flags contradict.
    pub fn check_vip(&self, addressing: &AddressingFlags) -> Result<()> {
        let Some(vip) = self.control_plane_vip.map(IpAddr::V4) else { return Ok(()) };
        if let Some(only) = self.only_address() {
            bail!("the server listens only on {only}; remove --bind-address");
        }
        if addressing.node_ips().contains(&vip) || self.advertise_address == Some(vip) {
            bail!(
                "{vip} is this server's own address (--node-ip or --advertise-address); choose an unused one"
            );
        }

        for (flag, ranges) in
            [("--cluster-cidr", addressing.cluster_cidrs()), ("--service-cidr", addressing.service_cidrs())]
        {
            if let Some(range) = ranges.iter().find(|range| range.contains(vip)) {
                bail!("{vip} is in {flag} {range}; choose an unused address on the servers' link");
            }
        }
        Ok(())
    }

    /// The kubeconfig that is written without `--write-kubeconfig`. A second server on the machine must not replace it.
    pub fn default_kubeconfig(&self, data_dir: &Path) -> Option<PathBuf> {
        let is_default = data_dir == Path::new("/var/lib/skiff");
        if is_default && self.write_kubeconfig_mode.is_some() { Some(SHARED_KUBECONFIG.into()) } else { None }
    }

    /// The URL for clients on this machine.
    pub fn local_url(&self) -> String {
        let address = self.only_address().unwrap_or(Ipv4Addr::LOCALHOST.into());
        format!("https://{}", SocketAddr::new(address, self.https_listen_port))
    }

    /// The endpoint of the `kubernetes` Service. `node` is the node's address in that Service's family.
    pub fn advertise_address(&self, node: IpAddr) -> IpAddr {
        let bound = self.only_address().filter(|address| !address.is_loopback());
        self.advertise_address.or(bound).unwrap_or(node)
    }

    /// Whether only this machine's own processes can connect, so that pods cannot.
    pub fn is_local_only(&self) -> bool {
        self.advertise_address.is_none() && self.only_address().is_some_and(|address| address.is_loopback())
    }

    /// The names and addresses that these flags add to the API server's certificate.
    pub fn certificate_names(&self, external_ips: &[IpAddr]) -> Vec<String> {
        let mut addresses = Vec::new();
        addresses.extend(self.only_address());
        addresses.extend(self.advertise_address);
        addresses.extend_from_slice(external_ips);
        addresses.extend(self.control_plane_vip.map(IpAddr::V4));

        let mut names: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        names.extend_from_slice(&self.tls_san);
        names
    }
}

fn parse_advertise_address(text: &str) -> Result<IpAddr> {
    let address: IpAddr = text.parse().ok().context("must be an IP address")?;
    if address.is_unspecified() || address.is_loopback() || address.is_multicast() {
        bail!("must be an address that pods and other nodes can connect to");
    }
    Ok(address)
}

fn parse_vip(text: &str) -> Result<Ipv4Addr> {
    match parse_advertise_address(text)? {
        IpAddr::V4(address) => Ok(address),
        IpAddr::V6(_) => bail!("must be an IPv4 address, since it is announced by ARP"),
    }
}

fn parse_subject_name(text: &str) -> Result<String> {
    let text = text.trim();
    if let Ok(address) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(address.to_string());
    }

    let name = text.trim_end_matches('.').to_ascii_lowercase();
    if !is_dns1123_subdomain(name.strip_prefix("*.").unwrap_or(&name)).is_empty() {
        bail!("must be an IP address or a host name, without a scheme or port");
    }
    Ok(name)
}

fn parse_file_mode(text: &str) -> Result<u32> {
    match u32::from_str_radix(text.strip_prefix("0o").unwrap_or(text), 8) {
        Ok(mode) if mode <= 0o777 => Ok(mode),
        _ => bail!("must be an octal mode such as 0644"),
    }
}

/// Reads the file itself, because a static program cannot load the plugins for other group databases.
fn group_id(text: &str) -> Result<u32> {
    if let Ok(id) = text.parse() {
        return Ok(id);
    }

    let groups = offload::fs::read_to_string("/etc/group")
        .map_err(|error| anyhow!("cannot read /etc/group: {error}"))?;
    for line in groups.lines() {
        let fields: Vec<&str> = line.split(':').collect();
        if let [name, _password, id, ..] = fields[..]
            && name == text
            && let Ok(id) = id.parse()
        {
            return Ok(id);
        }
    }
    bail!("/etc/group has no group {text:?}; create it, or give its number")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorded::Recorded;

    fn flags(line: &str) -> anyhow::Result<Recorded<ServingFlags>> {
        Recorded::parse(line.split_whitespace().map(Into::into))
    }

    #[test]
    fn addresses_follow_the_bind_address() {
        for (line, node, expected) in [
            ("", "192.0.2.1", "0.0.0.0:6443 https://127.0.0.1:6443 192.0.2.1"),
            ("", "2001:db8::1", "[::]:6443 https://127.0.0.1:6443 2001:db8::1"),
            ("--bind-address 192.0.2.2", "192.0.2.1", "192.0.2.2:6443 https://192.0.2.2:6443 192.0.2.2"),
            ("--bind-address ::1", "192.0.2.1", "[::1]:6443 https://[::1]:6443 192.0.2.1"),
            ("--advertise-address 192.0.2.3", "192.0.2.1", "0.0.0.0:6443 https://127.0.0.1:6443 192.0.2.3"),
        ] {
            let flags = flags(line).expect(line);
            let node = node.parse().expect(node);
            let found =
                format!("{} {} {}", flags.listen(&[node]), flags.local_url(), flags.advertise_address(node));
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn values_are_normalised_or_refused() {
        let good = "--tls-san API.example.,*.a.example,[2001:DB8::0:1] --write-kubeconfig-mode 644 --service-node-port-range 80+2";
        let good = flags(good).expect(good);
        assert_eq!(good.certificate_names(&[]), ["api.example", "*.a.example", "2001:db8::1"]);
        assert_eq!(
            (good.write_kubeconfig_mode, good.service_node_port_range.clone()),
            (Some(0o644), 80..=82)
        );
        assert_eq!(["root", "27"].map(|group| group_id(group).ok()), [Some(0), Some(27)]);
        for bad in [
            "--write-kubeconfig-group no-such-group",
            "--tls-san https://a",
            "--tls-san a:6443",
            "--write-kubeconfig-mode 4755",
            "--write-kubeconfig-mode 9",
            "--service-node-port-range 2-1",
            "--service-node-port-range 65535+1",
            "--advertise-address 0.0.0.0",
        ] {
            assert!(flags(bad).is_err(), "{bad}");
        }
    }
}
