//! A node on a host whose network is not Skiff's alone: firewalls that drop and reload, both IP families, no default
//! route, and another CNI plugin.

use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};

use crate::harness::machine::{Cluster, Form, NODE, binary, require_files, until};
use crate::setup::system::use_private_directories;

const NODE_V6: &str = "fd00:30::2";
/// Two hosts that route through the node: `near` at 192.0.2.2 and fd00:1::2, `far` at 198.51.100.2.
pub(super) const NEIGHBOURS: &str = "set -e
    for host in near far; do
        ip netns add $host; ip link add $host up type veth peer name eth0 netns $host; ip -n $host link set eth0 up
    done
    ip address add 192.0.2.1/24 dev near; ip address add fd00:1::1/64 dev near nodad
    ip -n near address add 192.0.2.2/24 dev eth0; ip -n near address add fd00:1::2/64 dev eth0 nodad
    ip -n near route add default via 192.0.2.1; ip -n near route add default via fd00:1::1
    ip address add 198.51.100.1/24 dev far
    ip -n far address add 198.51.100.2/24 dev eth0; ip -n far route add default via 198.51.100.1";
const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  ipFamilyPolicy: PreferDualStack
  sessionAffinity: ClientIP
  selector: {app: web}
  ports: [{port: 80, nodePort: 30080}]
";
/// Admits the client's pod in both families, and `near` over IPv6 only.
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchLabels: {app: client}}}, {ipBlock: {cidr: 'fd00:1::/64'}}]}]
";
const OTHER_NETWORK: &str = r#"{"cniVersion": "0.4.0", "name": "other", "plugins": [{"type": "bridge",
    "bridge": "other0", "isDefaultGateway": true, "ipam": {"type": "host-local", "dataDir": "/run/other",
    "ranges": [[{"subnet": "fd00:42:0:7::/64"}]]}}]}"#;

pub(super) fn pod(name: &str, ports: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: {name}}}}}\nspec:\n  \
         terminationGracePeriodSeconds: 0\n  containers:\n    - name: main\n      image: skiff.local/busybox:1.35\n      \
         ports: [{ports}]\n      command: [sh, -c, 'mkdir /www; echo served > /www/index.html; exec httpd -f -h /www']\n"
    )
}

pub(super) fn start(cluster: &Cluster, arguments: &str) {
    cluster.start_skiff("server.log", arguments);
    cluster.wait_for_server();
    cluster.api().wait_until_created::<ServiceAccount>("default");
}

pub(super) fn addresses(cluster: &Cluster, object: &str, path: &str) -> Vec<String> {
    let found = cluster.wait_for(60, object, path, |found| !found.is_empty());
    found.split(' ').map(str::to_owned).collect()
}

/// The command prefix that enters a pod's network.
pub(super) fn in_pod(cluster: &Cluster, name: &str) -> String {
    format!("nsenter --target {} --net", cluster.container_process(name))
}

pub(super) fn reaches(cluster: &Cluster, from: &str, address: &str, port: u16) -> bool {
    let address = std::net::SocketAddr::new(address.parse().expect("an address"), port);
    cluster.try_inside(&format!("{from} curl -sfg --max-time 1 http://{address}/")).is_ok()
}

pub(super) fn wait_until_reached(cluster: &Cluster, from: &str, addresses: &[impl AsRef<str>], port: u16) {
    for address in addresses.iter().map(AsRef::as_ref) {
        until(60, &format!("`{from}` reaches {address}, port {port}"), || {
            reaches(cluster, from, address, port)
        });
    }
}

#[test]
fn a_dual_stack_node_works_behind_firewalls_that_drop_and_reload() {
    let cluster = Cluster::machine("shared-network", Form::Server);
    require_files(&["/usr/sbin/iptables-legacy", "/usr/sbin/ip6tables-nft"]);
    use_private_directories(&cluster);
    cluster.inside(NEIGHBOURS);
    cluster.inside(&format!("ip address add {NODE_V6}/64 dev node0 nodad"));
    cluster.inside("iptables-nft -P FORWARD DROP && ip6tables-nft -P FORWARD DROP");
    cluster.prepare();
    let arguments = cluster.server_arguments().replace(NODE, &format!("{NODE},{NODE_V6}"));
    let routed = "--allow-routing-from 192.0.2.0/24,fd00:1::/64";
    start(&cluster, &format!("{arguments} --cluster-cidr 10.42.0.0/16,fd00:42::/56 {routed}"));
    cluster
        .apply(&[SERVICE, &pod("web", "{containerPort: 80, hostPort: 8080}"), &pod("client", "")].concat());
    cluster.api().wait_until_all_ready::<Pod>();
    let client = in_pod(&cluster, "client");
    let near = "ip netns exec near";
    let web = addresses(&cluster, "pod web", ".status.podIPs[*].ip");
    let service = addresses(&cluster, "service web", ".spec.clusterIPs[*]");
    assert!(web[1].starts_with("fd00:42:") && service[1].starts_with("fd00:43:"), "{web:?} {service:?}");
    let everything_works = || {
        wait_until_reached(&cluster, &client, &[&web[..], &service[..]].concat(), 80);
        wait_until_reached(&cluster, near, &[NODE, NODE_V6], 30080);
        wait_until_reached(&cluster, near, &[NODE, NODE_V6], 8080);
        wait_until_reached(&cluster, "", &["127.0.0.1"], 8080);
    };
    everything_works();

    // A reload, and then a second firewall that is set up while Skiff runs.
    cluster.inside("nft flush ruleset && iptables-nft -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT");
    cluster.inside("iptables-nft -A INPUT ! -s 10.42.0.0/16 -j ACCEPT && iptables-nft -P INPUT DROP");
    cluster.inside("iptables-legacy -P FORWARD DROP && ip6tables-legacy -A FORWARD -j REJECT");
    everything_works();
    let lookup = format!("{client} busybox nslookup -type=aaaa web.default.svc.cluster.local 10.43.0.10");
    until(60, "pods reach DNS", || {
        cluster.try_inside(&lookup).is_ok_and(|found| found.contains(&service[1]))
    });
    cluster.start_program("far.log", "exec ip netns exec far busybox httpd -f -h /proc/sys/kernel");
    let fetch = "curl -sf --max-time 1 http://198.51.100.2/hostname";
    until(60, "pods reach other hosts", || cluster.try_inside(&format!("{client} {fetch}")).is_ok());
    assert!(cluster.try_inside(&format!("{near} {fetch}")).is_err(), "other traffic is still not forwarded");

    cluster.apply(POLICY);
    until(60, "the policy applies", || !reaches(&cluster, near, &web[0], 80));
    wait_until_reached(&cluster, near, &web[1..], 80);
    wait_until_reached(&cluster, &client, &[&web[..], &service[..]].concat(), 80);
    cluster.kubectl("label pod client app=other --overwrite");
    for address in &web {
        until(60, "the client is denied", || !reaches(&cluster, &client, address, 80));
    }

    let skiff = binary();
    let data = cluster.data();
    let name = cluster.name();
    cluster.inside(&format!(
        "{} uninstall --data-dir {} --cgroup-root /skiff-{name}",
        skiff.display(),
        data.display()
    ));
    let left = cluster.inside("nft list ruleset; iptables-legacy-save; ip6tables-legacy-save; ip -6 route");
    assert!(!["skiff", "SKIFF", "CNI-", "fd00:42"].iter().any(|ours| left.contains(ours)), "{left}");
    assert!(left.contains(":FORWARD DROP") && left.contains("-A FORWARD -j REJECT"), "{left}");
}

#[test]
fn an_ipv6_only_node_without_a_default_route_runs_pods_and_then_another_cni_plugin() {
    let cluster = Cluster::machine("ipv6-only", Form::Server);
    // Writable copies of /etc and /opt, without any CNI files of this machine.
    cluster.inside(&format!(
        "set -e; mount -t tmpfs own /run; for top in etc opt; do mkdir -p /run/$top/upper /run/$top/work; \
         mount -t overlay own -o lowerdir=/$top,upperdir=/run/$top/upper,workdir=/run/$top/work /$top; done; \
         for folder in /etc/cni /opt/cni; do mkdir -p $folder; mount -t tmpfs own $folder; done; \
         ip -4 address flush dev node0; ip address add {NODE_V6}/64 dev node0 nodad"
    ));
    cluster.prepare();
    let arguments = cluster.server_arguments().replace(&format!("--node-ip {NODE}"), "");
    start(&cluster, &arguments);
    cluster.apply(&[SERVICE, &pod("web", "")].concat());
    cluster.api().wait_until_ready::<Pod>("web");
    let service = addresses(&cluster, "service web", ".spec.clusterIPs[*]");
    assert!(service.len() == 1 && service[0].starts_with("fd00:43:"), "{service:?}");
    let web = in_pod(&cluster, "web");
    wait_until_reached(&cluster, &web, &service, 80);
    cluster.inside(&format!("{web} curl -skfg --max-time 30 'https://[fd00:43::1]/readyz'"));
    cluster.kubectl("delete pod web");
    until(60, "the pod's network is removed", || cluster.inside("ip link show type veth").is_empty());

    // Skiff's own links now have addresses too, one of them lower than the node's.
    cluster.inside("ip address add fd00::1/128 dev skiff-services nodad");
    cluster.kill_control_plane();
    start(&cluster, &format!("{arguments} --flannel-backend=none"));
    let ready = r#".status.conditions[?(@.type=="Ready")].message"#;
    cluster.wait_for(120, "node skiff-node", ready, |message| message.contains("NetworkReady=false"));
    let own = r#".status.addresses[?(@.type=="InternalIP")].address"#;
    assert_eq!(addresses(&cluster, "node skiff-node", own), [NODE_V6]);
    assert!(cluster.try_inside("ip link show skiff-vxlan || ip link show skiff-wg").is_err());

    // Calico would take the DNS address for the node's, unless the link's name starts with `cni`.
    assert_eq!(cluster.inside("ip -brief address show to fd00:43::a | cut -d ' ' -f 1"), "cni-skiff-dns");

    cluster.inside(&format!(
        "ln -s /usr/lib/cni /opt/cni/bin && echo '{OTHER_NETWORK}' > /etc/cni/net.d/10-other.conflist"
    ));
    cluster.api().wait_until_all_ready::<Node>();
    cluster.apply(&pod("web", ""));
    cluster.wait_for(120, "pod web", ".status.podIP", |address| address.starts_with("fd00:42:0:7:"));
    wait_until_reached(&cluster, "", &service, 80);
}
