//! A node's DNS does not depend on its agent.

use crate::harness::machine::{Cluster, Form, binary, until};

const DAEMON: &str = "^[^ ]* dns-daemon";
const AGENT: &str = "^[^ ]*skiff agent";

/// Prints the outcome of a query for the API's Service, fifty times a second for at most ten minutes.
const CLIENT: &str = r#"
import socket, time
query = bytes.fromhex("000101000001000000000000") + b"\x0akubernetes\x07default\x03svc\x07cluster\x05local\0\0\1\0\1"
for _ in range(30000):
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(10)
        udp.connect(("10.43.0.10", 53))
        try:
            udp.send(query)
            print("ok" if udp.recv(512).endswith(bytes([10, 43, 0, 1])) else "wrong")
        except OSError as error:
            print(error)
    time.sleep(0.02)
"#;

/// Stands in for Cilium's DNS proxy, which must see the port that the client used.
const PROXY: &str = r#"
import socket
proxy, client = socket.socket(type=socket.SOCK_DGRAM), socket.socket(type=socket.SOCK_DGRAM)
proxy.bind(("10.43.0.10", 53))
proxy.settimeout(30)
client.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 0x200)
client.sendto(b"marked", ("10.43.0.10", 53))
print(proxy.recv(512).decode())
"#;

fn wait_until_a_new_name_resolves(cluster: &Cluster, name: &str) {
    cluster.kubectl(&format!("create service clusterip {name} --tcp 80"));
    let query = format!("busybox nslookup -type=a {name}.default.svc.cluster.local 10.43.0.10");
    until(90, &query, || cluster.try_inside(&query).is_ok());
}

#[test]
fn no_query_fails_while_the_agent_is_frozen_restarted_or_upgraded() {
    let mut cluster = Cluster::start("dns-daemon", Form::Server);
    wait_until_a_new_name_resolves(&cluster, "first");
    assert_eq!(cluster.inside(&format!("python3 -c '{PROXY}'")), "marked");

    cluster.start_program("queries.log", &format!("exec python3 -u -c '{CLIENT}'"));
    let log = cluster.state().join("queries.log");
    let outcomes = || std::fs::read_to_string(&log).expect("a log");
    let expect_only_responses = || {
        let before = outcomes().lines().count();
        until(60, "further queries are sent", || outcomes().lines().count() > before + 2);
        assert_eq!(outcomes().replace("ok", "").trim(), "");
    };

    let agent = cluster.process(AGENT).expect("the agent runs");
    cluster.inside(&format!("kill -STOP {agent}"));
    expect_only_responses();

    let daemon = cluster.process(DAEMON).expect("the daemon runs");
    cluster.kill_nine(AGENT);
    wait_until_a_new_name_resolves(&cluster, "after-a-crash");
    assert_eq!(cluster.process(DAEMON).as_ref(), Ok(&daemon));

    let upgraded = cluster.state().join("skiff");
    cluster.inside(&format!("cp {} {}", binary().display(), upgraded.display()));
    cluster.kill_control_plane();
    cluster.set_program(&upgraded);
    cluster
        .start_skiff("server.log", &format!("{} --log-level info,skiff=debug", cluster.server_arguments()));
    cluster.wait_for_server();
    until(120, "the daemon is replaced", || cluster.process(DAEMON).is_ok_and(|oldest| oldest != daemon));
    cluster.process(&format!("{DAEMON} .*--log-level=info,skiff=debug")).expect("it has the new level");
    expect_only_responses();

    cluster.kill_nine(DAEMON);
    wait_until_a_new_name_resolves(&cluster, "after-its-own-crash");
}
