//! A second machine, in namespaces of its own, joins with a token; and the errors when it cannot.

use std::path::Path;

use api_machinery::VERSION;
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::harness::machine::{Cluster, Form, NODE, binary, until};
use crate::harness::neighbour::Neighbour;
use crate::setup::versions::other_binary;

const SECOND: &str = "172.30.0.3";
const NAME: &str = "second";

fn start(machine: &Neighbour<'_>, arguments: &str) {
    let agent = format!(
        "agent --server https://{NODE}:6443 --data-dir {} --node-name {NAME} --node-ip {SECOND} --cgroup-root {} {arguments}",
        machine.data().display(),
        machine.cgroup(),
    );
    machine.start(&[("agent.log", agent)]);
}

/// The error of an agent that cannot join the server at this port, and must leave no files. No kubelet listens on its
/// address, even after an earlier join.
fn refused(cluster: &Cluster, port: u16, arguments: &str) -> String {
    refused_as(cluster, &binary(), port, arguments)
}

/// The same with another binary.
fn refused_as(cluster: &Cluster, program: &Path, port: u16, arguments: &str) -> String {
    let data = cluster.state().join("nowhere");
    let line = format!(
        "ip netns exec {NAME} timeout 60 {} --log-level error agent --server https://{NODE}:{port} \
         --data-dir {} --node-ip 127.0.0.9 {arguments}",
        program.display(),
        data.display()
    );
    let output = cluster.try_inside(&line).expect_err("it must not join");
    assert!(!data.exists(), "{output}");
    output
}

fn token(cluster: &Cluster, arguments: &str) -> String {
    cluster.inside(&format!(
        "{} token --data-dir {} {arguments}",
        binary().display(),
        cluster.data().display()
    ))
}

#[test]
fn a_machine_joins_with_a_token_and_needs_it_once() {
    let cluster = Cluster::start("join", Form::Server);
    let mut machine = Neighbour::connect(&cluster, NAME, SECOND);
    let command = token(&cluster, "create --ttl 1h --description test");
    let full = command.split_whitespace().last().expect("a token").to_owned();
    assert!(
        command.starts_with(&format!("skiff agent --server https://{NODE}:6443 --token K10")),
        "{command}"
    );
    let id = full.rsplit_once("::").expect("a full token").1.split_once('.').expect("a token").0.to_owned();
    let list = token(&cluster, "list");
    assert!(list.contains(&id) && !list.contains(full.rsplit_once('.').expect("a secret").1), "{list}");

    join_errors_are_explained(&cluster, &full);
    versions_too_far_apart_are_refused(&cluster, &full);

    // The node is one minor version behind its control plane, as in the middle of an upgrade.
    let other = cluster.state().join("other");
    let older = other_binary(&cluster, &other, -1);
    machine.set_program(&other);
    start(&machine, &format!("--token {full}"));
    cluster.api().wait_until_ready::<Node>(NAME);
    let log = std::fs::read_to_string(cluster.state().join(format!("{NAME}-agent.log"))).expect("a log");
    assert!(
        log.contains(&format!("this node has version {older} and its server has {VERSION}: upgrade")),
        "{log}"
    );
    assert_eq!(kubelets(&cluster), format!("{older} {VERSION}"));
    let requests = "get csr -o jsonpath='{range .items[*]}{.spec.signerName} {.status.conditions[*].type}{\"\\n\"}{end}'";
    until(60, "three certificates", || {
        let found = cluster.kubectl(requests);
        found.lines().count() == 3 && found.lines().all(|line| line.ends_with("Approved"))
    });
    cluster.kubectl(&format!(
        "run there --image=skiff.local/busybox:1.35 --overrides='{{\"spec\": {{\"nodeName\": \"{NAME}\"}}}}' \
         -- sh -c 'echo hello; exec sleep 1000'"
    ));
    cluster.api().wait_until_ready::<Pod>("there");
    // Logs come from a kubelet whose certificate the CA signed.
    assert_eq!(cluster.kubectl("logs there"), "hello");

    // After the token is deleted and the machine reboots, it is still the same node.
    a_token_is_used_again(&cluster, &full);
    machine.switch_off();
    let before = cluster
        .kubectl(&format!("get node {NAME} -o jsonpath='{{.status.nodeInfo.bootID}} {{.metadata.uid}}'"));
    let lease = format!("get lease -n kube-node-lease {NAME} -o jsonpath='{{.spec.renewTime}}'");
    let renewed = cluster.kubectl(&lease);
    // A node that is ahead, because it was upgraded before its server, works too.
    let newer = other_binary(&cluster, &other, 1);
    start(&machine, "");
    until(30, "the node is back", || cluster.kubectl(&lease) != renewed);
    let after = cluster
        .kubectl(&format!("get node {NAME} -o jsonpath='{{.status.nodeInfo.bootID}} {{.metadata.uid}}'"));
    assert_eq!(before, after);
    until(60, "the node says its new version", || kubelets(&cluster) == format!("{newer} {VERSION}"));
    cluster.api().wait_until_ready::<Pod>("there");
    until(30, "the node responds", || cluster.try_kubectl("logs there").is_ok_and(|words| words == "hello"));
    assert_eq!(cluster.kubectl(requests).lines().count(), 3, "it requested nothing again");
}

fn join_errors_are_explained(cluster: &Cluster, full: &str) {
    let (pin, short) = full.rsplit_once("::").expect("a full token");
    let zeros = "0".repeat(64);
    let short_lived = token(cluster, "create --ttl 1s");
    let short_lived = short_lived.split_whitespace().last().expect("a token").to_owned();
    let gone =
        short_lived.rsplit_once("::").expect("a full token").1.split_once('.').expect("a token").0.to_owned();
    until(60, "the token expires", || !token(cluster, "list").contains(&gone));
    let (id, _) = short.split_once('.').expect("a token");
    let table = [
        (format!("--token K10{zeros}::{short}"), "the CA of"),
        (format!("--token {short} --ca-cert-hash sha256:{zeros}"), "the CA of"),
        (format!("--token {short}"), "--ca-cert-hash"),
        (format!("--token {pin}::{id}.0000000000000000"), "wrong secret"),
        (format!("--token {pin}::zzzzzz.0000000000000000"), "token zzzzzz: it has expired or does not exist"),
        (format!("--token {short_lived}"), "it has expired"),
        (format!("--token {full} --node-name skiff-node"), "is taken by a Ready node"),
        (String::new(), "pass --token"),
    ];
    for (arguments, why) in table {
        let output = refused(cluster, 6443, &arguments);
        assert!(output.contains(why), "{arguments}: {output}");
    }
    guesses_are_limited(cluster, short);
    clocks_differ(cluster, full);
    let nodes = cluster.kubectl("get nodes -o name");
    assert_eq!(nodes, "node/skiff-node", "nobody joined");
    assert_eq!(cluster.kubectl("get csr -o name"), "", "no certificate was requested");
}

/// A server with a different `Date`. Namespaces share the wall clock, so the responses are canned.
fn clocks_differ(cluster: &Cluster, full: &str) {
    for (port, other, words) in
        [(7443, "1 hour", " s behind the server;"), (7444, "-1 hour", " s ahead of the server;")]
    {
        let directory = cluster.state().join(format!("clock-{port}"));
        let directory = directory.display();
        let path = "api/v1/namespaces/kube-public/configmaps";
        cluster.inside(&format!(
            "mkdir -p {directory}/{path} && cd {directory} && \
             openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=other -keyout key -out certificate 2>/dev/null && \
             setsid openssl s_server -quiet -accept {port} -key key -cert certificate -HTTP </dev/null >log 2>&1 &"
        ));
        let listens = format!("ss -Hltn 'sport = :{port}' | grep -q .");
        until(30, "the other server listens", || cluster.try_inside(&listens).is_ok());
        cluster.inside(&format!(
            "date=$(LC_ALL=C date -u -d '{other}' '+%a, %d %b %Y %H:%M:%S GMT') && \
             printf 'HTTP/1.0 200 OK\\r\\nDate: %s\\r\\nContent-Length: 2\\r\\n\\r\\n{{}}' \"$date\" \
             >{directory}/{path}/cluster-info"
        ));
        let output = refused(cluster, port, &format!("--token {full}"));
        for words in ["the clocks differ: this node has", words, "is NTP running?"] {
            assert!(output.contains(words), "{output}");
        }
    }
}

/// As upstream, a token is valid for any number of nodes until it expires or is deleted. It cannot be used to take over
/// a node that has joined.
fn a_token_is_used_again(cluster: &Cluster, full: &str) {
    let output = refused(cluster, 6443, &format!("--token {full} --node-name {NAME}"));
    assert!(output.contains(&format!("the name \"{NAME}\" is taken by a Ready node")), "{output}");
    let (id, _) = full.rsplit_once("::").and_then(|(_, short)| short.split_once('.')).expect("a full token");
    assert!(token(cluster, &format!("delete {id}")).contains("deleted"));
    let output = refused(cluster, 6443, &format!("--token {full} --node-name third"));
    assert!(output.contains(&format!("token {id}: it has expired or does not exist")), "{output}");
    let nodes = cluster.kubectl("get nodes -o name");
    assert_eq!(
        nodes.lines().collect::<Vec<_>>(),
        [&format!("node/{NAME}"), "node/skiff-node"],
        "nobody joined"
    );
}

/// The versions of all nodes' kubelets.
fn kubelets(cluster: &Cluster) -> String {
    cluster.kubectl("get nodes -o jsonpath='{.items[*].status.nodeInfo.kubeletVersion}'")
}

/// Two minor versions ahead of the server, or four behind.
fn versions_too_far_apart_are_refused(cluster: &Cluster, full: &str) {
    let program = cluster.state().join("other");
    for (minors, why) in [(2, "at most 1 minor version ahead"), (-4, "at most 3 minor versions behind")] {
        let version = other_binary(cluster, &program, minors);
        let output = refused_as(cluster, &program, 6443, &format!("--token {full} --node-name refused"));
        let wanted = format!("this node has version {version} and its server has {VERSION}");
        assert!(output.contains(&wanted) && output.contains(why), "{output}");
    }
    assert_eq!(cluster.kubectl("get nodes -o name"), "node/skiff-node", "nobody joined");
    assert_eq!(cluster.kubectl("get csr -o name"), "", "no certificate was requested");
}

#[test]
fn an_agent_joins_on_its_servers_machine_under_the_host_name() {
    let cluster = Cluster::machine("join-local", Form::Server);
    let server = cluster.server_arguments();
    cluster.start_skiff("server.log", &format!("{server} --disable-agent"));
    let token = cluster.data().join("server/node-token");
    until(60, "the join token", || token.exists());
    let agent = server.replacen("server", "agent", 1);
    cluster.start_skiff(
        "agent.log",
        &format!("{agent} --server https://{NODE}:6443 --token-file {}", token.display()),
    );
    until(60, "the API server reaches the kubelet", || {
        cluster.try_kubectl("get --raw /api/v1/nodes/skiff-node/proxy/healthz").is_ok()
    });
}

#[test]
fn an_agent_of_a_reinstalled_server_names_the_way_to_join_again() {
    let cluster = Cluster::machine("join-reinstalled", Form::Server);
    cluster.prepare();
    let machine = Neighbour::connect(&cluster, NAME, SECOND);
    let install_server = || {
        cluster.start_skiff("server.log", &format!("{} --disable-agent", cluster.server_arguments()));
        cluster.wait_for_server();
    };
    let start_agent =
        || start(&machine, &format!("--token-file {}/server/node-token", cluster.data().display()));
    let wait_for_node = || cluster.kubectl(&format!("wait --for=create node/{NAME} --timeout=60s"));
    install_server();
    start_agent();
    wait_for_node();
    machine.switch_off();
    cluster.kill_control_plane();
    cluster.inside(&format!("rm -r {}", cluster.data().display()));

    install_server();
    start_agent();
    let credentials = machine.data().join("agent/pki");
    let remedy = format!("stop the agent, delete {},", credentials.display());
    let log = cluster.state().join(format!("{NAME}-agent.log"));
    until(60, "the remedy is logged", || std::fs::read_to_string(&log).expect("a log").contains(&remedy));
    machine.switch_off();
    cluster.inside(&format!("rm -r {}", credentials.display()));
    start_agent();
    wait_for_node();
}

#[test]
fn a_deleted_node_is_shut_out_and_returns_only_with_a_token() {
    let cluster = Cluster::start("shut-out", Form::Server);
    let machine = Neighbour::connect(&cluster, NAME, SECOND);
    let log = || std::fs::read_to_string(cluster.state().join(format!("{NAME}-agent.log"))).expect("a log");
    let node_token = format!("--token-file {}/server/node-token", cluster.data().display());
    start(&machine, &node_token);
    cluster.api().wait_until_ready::<Node>(NAME);
    let run_pod = |name: &str| {
        let overrides =
            format!(r#"'{{"spec": {{"nodeName": "{NAME}", "terminationGracePeriodSeconds": 1}}}}'"#);
        cluster.kubectl(&format!(
            "run {name} --image=skiff.local/busybox:1.35 --overrides={overrides} -- sleep 5003"
        ));
        cluster.api().wait_until_ready::<Pod>(name);
    };
    run_pod("before");

    let stolen = cluster.state().join("stolen");
    cluster.inside(&format!("cp -r {}/agent/pki {}", machine.data().display(), stolen.display()));
    let status_with = |file: &str| {
        let (ca, stolen) = (cluster.authority(), stolen.display());
        let curl = format!("curl -s -o /dev/null -w '%{{http_code}}' --cacert {}", ca.display());
        cluster.inside(&format!("{curl} --cert {stolen}/{file} https://{NODE}:6443/api/v1/services"))
    };
    let statuses = || ["kubelet-client.pem", "network.pem"].map(status_with);
    assert_eq!(statuses(), ["200", "200"]);

    cluster.kubectl(&format!("delete node {NAME} --dry-run=server"));
    assert_eq!(statuses(), ["200", "200"]);
    let output = cluster.kubectl(&format!("delete node {NAME} 2>&1"));
    let tokens = token(&cluster, "list");
    let id = tokens.lines().nth(1).and_then(|line| line.split(' ').next()).expect("the node token");
    assert!(output.contains("can join again") && output.contains(id), "{output}");
    until(10, "its certificates are refused", || statuses() == ["401", "401"]);
    until(30, "its log says why", || log().contains("joins again only with a token"));

    // Without a token it stays out, and stops what it can no longer be told to stop.
    machine.inside("pkill -9 -f '^[^ ]*skiff agent'");
    let agent = format!(
        "{} agent --server https://{NODE}:6443 --data-dir {} --node-name {NAME} --node-ip {SECOND} --cgroup-root {}",
        binary().display(),
        machine.data().display(),
        machine.cgroup()
    );
    let error = machine.try_inside(&format!("timeout 60 {agent}")).expect_err("it has no token");
    assert!(error.contains("joins again only with a token"), "{error}");
    machine.try_inside("pgrep -x sleep -a | grep 5003").expect_err("its pod is stopped");

    machine.switch_off();
    start(&machine, &node_token);
    cluster.api().wait_until_ready::<Node>(NAME);
    run_pod("after");
    assert_eq!(statuses(), ["401", "401"], "the old certificates stay revoked");
}

/// The guesser has an address of its own, so the joins that follow show that it keeps nobody else out.
fn guesses_are_limited(cluster: &Cluster, token: &str) {
    let (id, _) = token.split_once('.').expect("a token");
    let curl = "curl -sk --noproxy '*' --interface 127.0.0.66 -o /dev/null -w '%{http_code} '";
    for request in [
        format!("-H 'Authorization: Bearer {id}.0000000000000000' 'https://127.0.0.1:6443/api?[1-20]'"),
        "-d {} 'https://127.0.0.1:6443/v1-skiff/join/describe?[1-20]'".to_owned(),
    ] {
        let codes = cluster.inside(&format!("{curl} {request}"));
        assert!(codes.starts_with("401") && codes.contains("429"), "{codes}");
    }
}
