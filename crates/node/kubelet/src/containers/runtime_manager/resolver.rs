//! Reads the resolver configuration that pods inherit, and finds the name servers behind a stub resolver.

use std::io;
use std::path::Path;

use host::network::resolv_conf::{DEFAULT_PATH, NameServer, ResolvConf, SYSTEMD_UPSTREAMS, is_systemd_stub};

use crate::rules::podspec::Resolver;

/// Where NetworkManager lists the servers that its dnsmasq forwards to.
const NETWORK_MANAGER_UPSTREAMS: &str = "/run/NetworkManager/no-stub-resolv.conf";

/// Reads the file of `resolvConf`. Like glibc, it treats a missing `/etc/resolv.conf` as empty.
pub(super) fn load(path: &Path) -> io::Result<Resolver> {
    if path.as_os_str().is_empty() {
        return Ok(Resolver::default());
    }

    let file = match ResolvConf::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && path == Path::new(DEFAULT_PATH) => {
            ResolvConf::default()
        }
        read => read?,
    };
    // Most hosts have neither file.
    Ok(resolver_behind_stub(file, |path| ResolvConf::read(Path::new(path)).ok()))
}

fn resolver_behind_stub(file: ResolvConf, read: impl Fn(&str) -> Option<ResolvConf>) -> Resolver {
    let is_systemd = |server: &NameServer| is_systemd_stub(server.address);
    let upstreams =
        if file.name_servers.iter().any(is_systemd) { SYSTEMD_UPSTREAMS } else { NETWORK_MANAGER_UPSTREAMS };

    let mut resolver = Resolver::new(file);
    if resolver.is_host_only
        && let Some(upstreams) = read(upstreams).map(Resolver::new)
    {
        resolver.reachable_servers = upstreams.reachable_servers;
        resolver.is_host_only = upstreams.is_host_only;
    }
    resolver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_get_the_servers_behind_a_stub() {
        let reachable = |text: &str| {
            let read =
                |path: &str| (path == SYSTEMD_UPSTREAMS).then(|| ResolvConf::parse("nameserver 192.0.2.1"));
            resolver_behind_stub(ResolvConf::parse(text), read).reachable_servers.join(" ")
        };
        assert_eq!(reachable("nameserver 127.0.0.53"), "192.0.2.1");
        assert_eq!(reachable("nameserver 127.0.0.53\nnameserver 192.0.2.9"), "192.0.2.9");
        assert_eq!(reachable("nameserver 127.0.0.1"), "", "systemd-resolved is not this host's resolver");
    }

    #[test]
    fn an_empty_path_inherits_nothing_and_a_missing_file_is_an_error() {
        assert_eq!(load(Path::new("")).expect("nothing to read"), Resolver::default());
        assert_eq!(load(Path::new("/no/such/file")).expect_err("missing").kind(), io::ErrorKind::NotFound);
    }
}
