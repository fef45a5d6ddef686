//! A node that is switched to WireGuard and cannot use it. Working tunnels are tested on the virtual machine's kernel.

use k8s_openapi::api::core::v1::{Pod, ServiceAccount};

use crate::harness::machine::{self, Cluster, binary, until};
use crate::harness::neighbour::Neighbour;

const READY: &str = r#".status.conditions[?(@.type=="Ready")]"#;
const NODE: &str = "node skiff-node";
const PEER: &str = r#"
apiVersion: v1
kind: Node
metadata: {name: peer, annotations: {skiff.local/vtep-mac: "0e:53:ac:1e:00:09"}}
spec: {podCIDR: 10.42.9.0/24}
status: {addresses: [{type: InternalIP, address: 172.30.0.9}]}
"#;
const SERVICE: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: vpn}
spec: {type: NodePort, ports: [{port: 51820, nodePort: 51820, protocol: UDP}]}
"#;
const UDP_SOCKET: &str = "import socket, signal; udp = socket.socket(type=socket.SOCK_DGRAM)";

fn restart(cluster: &Cluster, flags: &str) {
    let server = cluster.process("skiff server").expect("it runs");
    cluster.inside(&format!("kill {server}"));
    cluster.wait_for_end(&server);
    cluster.start_skiff("server.log", &format!("{} {flags}", cluster.server_arguments()));
    cluster.wait_for_server();
}

/// Returns the address of the pod `web`.
fn start_two_pods(cluster: &Cluster) -> String {
    cluster.api().wait_until_created::<ServiceAccount>("default");
    for name in ["client", "web"] {
        cluster.kubectl(&format!(
            "run {name} --image skiff.local/busybox:1.35 --command -- httpd -f -p 8080 -h /etc"
        ));
    }
    cluster.api().wait_until_all_ready::<Pod>();
    cluster.kubectl("get pod web -o jsonpath={.status.podIP}")
}

fn send_to_peer(cluster: &Cluster) -> Result<String, String> {
    cluster.try_inside(&format!("python3 -c \"{UDP_SOCKET}; udp.sendto(b'secret', ('10.42.9.5', 9))\""))
}

fn the_backend_outlasts_its_flag_and_its_record(cluster: &Cluster) {
    let record = cluster.data().join("server/cluster-settings.json");
    std::fs::remove_file(&record).expect("a record");
    restart(cluster, "");

    // Only a server that has got past its check of the cluster's settings records all of them.
    until(60, "the server has taken the backend from the store", || {
        let text = std::fs::read_to_string(&record).unwrap_or_default();
        text.contains("cluster-cidr") && text.contains("wireguard-native")
    });
    let settings = cluster.get("configmap -n kube-system skiff-cluster-settings");
    assert_eq!(settings["data"]["flannel-backend"], "wireguard-native");
}

fn a_node_that_cannot_follow_is_refused(cluster: &Cluster) {
    let worker = Neighbour::connect(cluster, "worker", "172.30.0.3");
    cluster.start_program(
        "worker-port.log",
        &format!(
            "exec ip netns exec worker python3 -c \"{UDP_SOCKET}; udp.bind(('', 51820)); signal.pause()\""
        ),
    );
    until(60, "the port is taken", || cluster.inside("ip netns exec worker ss -uln").contains(":51820"));

    let agent = format!(
        "ip netns exec worker timeout 60 {} agent --server https://{}:6443 --token-file {}/server/node-token \
         --data-dir {} --node-name worker --node-ip 172.30.0.3 --cgroup-root {}",
        binary().display(),
        machine::NODE,
        cluster.data().display(),
        worker.data().display(),
        worker.cgroup()
    );
    // The second attempt has its certificates already.
    for (flags, remedy) in
        [("", "restarting every server with"), ("--pod-network vxlan", "remove --flannel-backend")]
    {
        let error = cluster.try_inside(&format!("{agent} {flags}")).expect_err("refused");
        assert!(error.contains("the cluster encrypts its pod traffic") && error.contains(remedy), "{error}");
    }
    assert!(cluster.try_kubectl("get node worker").is_err());
}

#[test]
fn a_node_without_wireguard_says_so_and_sends_nothing_in_the_clear() {
    let cluster = Cluster::start_with_vxlan("wireguard");
    let web = start_two_pods(&cluster);
    cluster.apply(PEER);
    until(60, "a route through VXLAN", || send_to_peer(&cluster).is_ok());

    // With its port taken, the device fails on a kernel that has WireGuard too.
    cluster.start_program(
        "port.log",
        &format!("exec python3 -c \"{UDP_SOCKET}; udp.bind(('', 51820)); signal.pause()\""),
    );
    until(60, "the port is taken", || cluster.inside("ss -uln").contains(":51820"));
    restart(&cluster, "--flannel-backend wireguard-native --service-node-port-range 0-65535");
    cluster.wait_for(120, NODE, READY, |ready| ready.contains("WireGuard") && ready.contains("\"False\""));
    cluster.wait_for(60, NODE, ".metadata.annotations", |all| {
        !all.contains("vtep-mac") && !all.contains("public-key")
    });
    assert!(cluster.try_inside("ip link show skiff-vxlan").is_err());
    let fetch = format!("exec client -- busybox timeout 10 busybox wget -q -O - {web}:8080/hostname");
    until(60, "pods on one node still reach each other", || {
        cluster.try_kubectl(&fetch).as_deref() == Ok("web")
    });

    cluster.inside("ip route add 10.42.9.5 via 172.30.0.9");
    assert!(send_to_peer(&cluster).expect_err("dropped").contains("PermissionError"));
    cluster.inside("nft flush ruleset");
    until(60, "the rules are restored", || send_to_peer(&cluster).is_err());
    cluster.inside("ip route delete 10.42.9.5");

    cluster.apply(SERVICE);
    let conflicts = "events --field-selector reason=PortConflict";
    cluster.wait_for(60, conflicts, ".items[*].message", |messages| messages.contains("the pod network"));
    cluster.kubectl("delete service vpn");

    the_backend_outlasts_its_flag_and_its_record(&cluster);
    a_node_that_cannot_follow_is_refused(&cluster);

    restart(&cluster, "--flannel-backend vxlan");
    cluster.wait_for(120, NODE, READY, |ready| ready.contains("\"True\""));
    until(60, "VXLAN works again", || send_to_peer(&cluster).is_ok());
}
