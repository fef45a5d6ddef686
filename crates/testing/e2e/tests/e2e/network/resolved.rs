//! DNS on a host with the real systemd-resolved, as Ubuntu and Fedora have it.

use crate::harness::machine::{Cluster, Form, NODE, require_files, until};

const RESOLVED: &str = "out/resolved/lib/systemd/systemd-resolved";

/// The network's server is on the node's own address. A VPN has `corp.example` and `vpn.local`, as systemd-networkd would report it.
const HOST: &str = r#"
mount -t tmpfs run /run/systemd 2>/dev/null || { mkdir -p /run/systemd; mount -t tmpfs run /run/systemd; }
mkdir -p /run/systemd/netif/links /run/systemd/resolved.conf.d
ip link add vpn0 type veth peer name vpn1; ip address add 198.51.100.1/24 dev vpn0; ip link set vpn0 up; ip link set vpn1 up
printf 'ADMIN_STATE=configured\nOPER_STATE=routable\nDNS=198.51.100.1\nROUTE_DOMAINS=corp.example vpn.local\nLLMNR=no\n' \
  >"/run/systemd/netif/links/$(ip -o link show vpn0 | cut -d: -f1)"
printf '[Resolve]\nDNS=%s\nFallbackDNS=\nLLMNR=no\nMulticastDNS=no\n' "$node" >/run/systemd/resolved.conf.d/test.conf

printf '127.0.0.1 localhost\n127.0.1.1 box.shop.example\n192.0.2.50 nas.shop.example\n192.0.2.51 moved.shop.example\n' >"$state/hosts"
echo 'nameserver 127.0.0.53' >"$state/resolv.conf"
{ grep -v ^systemd-resolve: /etc/passwd; echo 'systemd-resolve:x:65520:65520::/:/bin/false'; } >"$state/passwd"
for file in hosts resolv.conf passwd; do mount --bind "$state/$file" "/etc/$file"; done
"#;

fn start_name_server(cluster: &Cluster, address: &str, records: &[(&str, &str)]) {
    let records: Vec<String> =
        records.iter().map(|(name, address)| format!("--host-record={name},{address}")).collect();
    cluster.start_program(
        &format!("{address}.log"),
        &format!(
            "exec dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --no-resolv --no-hosts --bind-interfaces \
             --listen-address={address} '--address=/#/' {}",
            records.join(" ")
        ),
    );
}

#[test]
fn pods_get_the_networks_answers_and_those_of_a_vpn() {
    require_files(&[RESOLVED, "out/resolved-library"]);
    let cluster = Cluster::machine("resolved", Form::Server);
    let script = cluster.state().join("host.sh");
    std::fs::write(&script, HOST).expect("written");
    cluster.inside(&format!("state={} node={NODE} sh -e {}", cluster.state().display(), script.display()));

    let public = [
        ("box.shop.example", "192.0.2.7"),
        ("moved.shop.example", "192.0.2.8"),
        ("dc.corp.local", "192.0.2.9"),
    ];
    start_name_server(&cluster, NODE, &public);
    start_name_server(
        &cluster,
        "198.51.100.1",
        &[("wiki.corp.example", "198.51.100.7"), ("git.vpn.local", "198.51.100.8")],
    );
    cluster.start_program(
        "resolved.log",
        &format!("LD_LIBRARY_PATH=$(echo $PWD/out/resolved-library/usr/lib/*/systemd) exec {RESOLVED}"),
    );

    let look_up = |server: &str, name: &str| {
        let command = format!(
            "busybox nslookup -type=a {name}. {server} 2>&1 | grep -oE 'NXDOMAIN|REFUSED|SERVFAIL|Address: .*' | tail -n 1"
        );
        cluster.inside(&command).replace("Address: ", "")
    };
    until(60, "the stub knows the VPN", || look_up("127.0.0.53", "wiki.corp.example") == "198.51.100.7");
    assert_eq!(look_up("127.0.0.53", "box.shop.example"), "127.0.1.1");

    cluster.begin();
    until(90, "the cluster DNS responds", || {
        look_up("10.43.0.10", "kubernetes.default.svc.cluster.local") == "10.43.0.1"
    });
    let only_on_host = [
        ("wiki.corp.example", "198.51.100.7"),
        ("git.vpn.local", "198.51.100.8"),
        ("nas.shop.example", "192.0.2.50"),
    ];
    for (name, expected) in public.into_iter().chain(only_on_host).chain([("postgress", "NXDOMAIN")]) {
        assert_eq!(look_up("10.43.0.10", name), expected, "{name}");
    }

    let node = cluster.kubectl("get nodes -o name").replace("node/", "");
    until(60, "the kubelet has the metrics of DNS", || {
        let metrics = cluster.kubectl(&format!("get --raw /api/v1/nodes/{node}/proxy/metrics"));
        metrics.contains(r#"coredns_dns_responses_total{rcode="NXDOMAIN"}"#)
            && metrics.contains(r#"to="127.0.0.53:53""#)
    });
}
