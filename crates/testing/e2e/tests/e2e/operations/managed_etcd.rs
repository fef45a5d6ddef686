//! `--cluster-init` and `--server`: servers that run their own etcd, on machines of their own.

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Node;
use offload::PathExt;

use crate::api::users;
use crate::harness::machine::{Cluster, Form, NODE, binary, repository, require_files, until};
use crate::harness::neighbour::Neighbour;

const TOKEN: &str = "the-secret-of-this-cluster";
const NEWER_ETCD: &str = "out/etcd-3.5/usr/bin";
const FIRST: &str = "--service-cidr 10.77.0.0/16";

/// The arguments of a server or an agent on a neighbour.
fn arguments(role: &str, machine: &Neighbour<'_>, more: &str) -> String {
    let data = machine.data();
    let cgroup = machine.cgroup();
    format!(
        "{role} --data-dir {} --node-ip {} --cgroup-root {cgroup} {more}",
        data.display(),
        machine.address
    )
}

/// Runs kubectl against the server with this data directory and address.
fn kubectl(cluster: &Cluster, machine: &Neighbour<'_>, line: &str) -> Result<String, String> {
    let config = machine.data().join("server/cred/admin.kubeconfig");
    let address = machine.address;
    let server = format!("--kubeconfig {} --server https://{address}:6443", config.display());
    cluster.try_inside(&format!("out/bin/kubectl {server} --request-timeout 20s {line}"))
}

fn wait_until_ready(cluster: &Cluster, machine: &Neighbour<'_>) {
    until(120, "the server has joined", || kubectl(cluster, machine, "get --raw /readyz").is_ok());
}

fn etcd(cluster: &Cluster, data: &Path, line: &str) -> Result<String, String> {
    cluster.try_inside(&format!("{} etcd --data-dir {} {line}", binary().display(), data.display()))
}

/// The names of the members.
fn members(cluster: &Cluster, data: &Path) -> Vec<String> {
    let table = etcd(cluster, data, "list").expect("the members");
    table.lines().skip(1).filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
}

fn etcd_process(cluster: &Cluster, data: &Path) -> Result<String, String> {
    cluster.process(&format!("etcd --config-file {}/", data.display()))
}

fn kill(cluster: &Cluster, process: &str) {
    cluster.kill_process(process);
    cluster.wait_for_end(process);
}

/// Kills the first machine's server, and leaves its agent and its etcd.
fn kill_server(cluster: &Cluster) {
    kill(
        cluster,
        &cluster.process(&format!("server --data-dir {} ", cluster.data().display())).expect("it runs"),
    );
}

fn start_server(cluster: &Cluster, more: &str) {
    cluster.start_skiff("server.log", &format!("{} {more}", cluster.server_arguments()));
    cluster.wait_for_server();
}

/// The error of a command that `prefix` runs.
fn refused(cluster: &Cluster, prefix: &str, arguments: &str) -> String {
    let line = format!("{prefix} timeout 120 {} --log-level error {arguments}", binary().display());
    cluster.try_inside(&line).expect_err(arguments)
}

/// A directory with an etcd that exits at once.
fn broken_etcd(cluster: &Cluster) -> PathBuf {
    let directory = cluster.state().join("broken");
    let script =
        "#!/bin/sh\n[ $1 = --version ] && exec echo etcd Version: 3.5.0\necho disk on fire\nexit 1\n";
    std::fs::create_dir_all(&directory).expect("a directory");
    host::files::write_atomic(&directory.join("etcd"), script.as_bytes(), 0o755).expect("a script");
    directory
}

fn revision(object: &serde_json::Value) -> u64 {
    object["metadata"]["resourceVersion"]
        .as_str()
        .and_then(|text| text.parse().ok())
        .expect("a resourceVersion")
}

#[test]
fn a_server_converts_two_join_and_agents_outlast_the_first() {
    require_files(&[NEWER_ETCD]);
    let cluster = Cluster::machine("managed-etcd", Form::Server);
    cluster.prepare();
    converts_without_loss(&cluster);
    let [two, three, worker] = [("two", "172.30.0.3"), ("three", "172.30.0.4"), ("worker", "172.30.0.5")]
        .map(|(name, address)| Neighbour::connect(&cluster, name, address));
    failed_joins_change_nothing(&cluster, &two);

    // Neither is given the Service CIDR. One has the plain token, a newer etcd and another port than the other.
    let join = format!("--server https://{NODE}:6443");
    let newer = format!("PATH={}:$PATH", repository().join(NEWER_ETCD).display());
    let line = arguments("server", &two, &format!("{join} --token {TOKEN} --disable-agent"));
    two.switch_on(&format!(
        "{newer} {} {line} >>{}/two.log 2>&1 &",
        binary().display(),
        cluster.state().display()
    ));
    let file = format!("--token-file {}", cluster.data().join("server/token").display());
    three.start(&[(
        "server.log",
        arguments("server", &three, &format!("{join} {file} --https-listen-port 7443")),
    )]);
    worker.start(&[("agent.log", arguments("agent", &worker, &format!("{join} --token {TOKEN}")))]);
    wait_until_ready(&cluster, &two);
    for node in ["three", "worker"] {
        cluster.api().wait_until_created::<Node>(node);
    }
    assert_eq!(members(&cluster, &cluster.data()), ["skiff-node", "three", "two"]);
    let shown = cluster.inside("ps -ww -C skiff -o args");
    assert!(shown.contains("--token (hidden)") && !shown.contains(TOKEN), "{shown}");
    assert_eq!(kubectl(&cluster, &two, "get secret kept -o jsonpath={.data.key}").as_deref(), Ok("dmFsdWU="));
    let settings = cluster.get("configmap -n kube-system skiff-cluster-settings");
    assert_eq!(settings["data"]["service-cidr"], "10.77.0.0/16");
    for data in [worker.data(), cluster.data()] {
        until(60, "the agent knows each server with its own port only", || {
            let known = std::fs::read_to_string(data.join("agent/servers")).unwrap_or_default();
            let mut known: Vec<&str> = known.lines().collect();
            known.sort_unstable();
            known == ["172.30.0.2:6443", "172.30.0.3:6443", "172.30.0.4:7443"]
        });
    }
    for node in ["skiff-node", "three"] {
        cluster.wait_for(60, &format!("node {node}"), ".metadata.finalizers", |found| {
            found.contains("etcd-member")
        });
    }

    a_removal_reaches_every_server(&cluster, &two);
    the_history_is_the_same_through_each_server(&cluster, &two);
    agents_fail_over(&cluster, &two, &worker);
    a_stopped_servers_history_is_missed(&cluster, &two);
    members_are_removed(&cluster, &two, &three);
}

fn converts_without_loss(cluster: &Cluster) {
    start_server(cluster, FIRST);
    cluster.kubectl("create secret generic kept --from-literal key=value");
    cluster.api().wait_until_created::<Node>("skiff-node");
    let before = cluster.get("secret kept");
    let newest = revision(&cluster.get("node skiff-node"));
    kill_server(cluster);
    let short = format!("{} {FIRST} --cluster-init --token short", cluster.server_arguments());
    assert!(refused(cluster, "", &short).contains("at least 16 characters"));
    start_server(cluster, &format!("{FIRST} --cluster-init --token {TOKEN}"));
    let after = cluster.get("secret kept");
    assert_eq!((&after["data"], &after["metadata"]["uid"]), (&before["data"], &before["metadata"]["uid"]));
    assert!(revision(&after) > newest.max(revision(&before)), "{after}");
    assert!(cluster.data().join("server/db").is_directory());
    cluster.kubectl("create configmap later");

    // etcd outlives the server, which needs the flags no more.
    let running = etcd_process(cluster, &cluster.data()).expect("etcd runs");
    kill_server(cluster);
    start_server(cluster, FIRST);
    cluster.kubectl("get configmap later");
    assert_eq!(etcd_process(cluster, &cluster.data()), Ok(running));
}

fn failed_joins_change_nothing(cluster: &Cluster, two: &Neighbour<'_>) {
    let join = |prefix: &str, more: &str| {
        let line = arguments("server", two, &format!("--disable-agent --server https://{NODE}:6443 {more}"));
        refused(cluster, &format!("{prefix} ip netns exec two"), &line)
    };
    let node_token = std::fs::read_to_string(cluster.data().join("server/node-token")).expect("a token");
    let bootstrap = node_token.trim().rsplit("::").next().expect("a token");
    let encryption = cluster.state().join("encryption.yaml");
    let config = "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, \
                  resources: [{resources: [secrets], providers: [{identity: {}}]}]}";
    std::fs::write(&encryption, config).expect("a file");
    for (more, expected) in [
        (format!("--token {}", node_token.trim()), "only joins agents"),
        (format!("--token {}", node_token.trim().replace("::", "::server:")), "rejected the token"),
        ("--token wrong".to_owned(), "rejected the token"),
        (format!("--token K10{}::server:{TOKEN}", "0".repeat(64)), "does not match the token"),
        (
            format!("--token {TOKEN} --cluster-domain other"),
            "--cluster-domain is other here and cluster.local in",
        ),
        (format!("--token {TOKEN} --node-name skiff-node"), "--node-name"),
        (
            format!(
                "--token {TOKEN} --kube-apiserver-arg encryption-provider-config={}",
                encryption.display()
            ),
            "encryption-provider-config is set here",
        ),
    ] {
        let error = join("", &more);
        assert!(error.contains(expected), "{more}: {error}");
        assert!(!two.data().join("server/tls").exists(), "{more}");
    }
    let node = cluster.data().join("server/tls/kubelet.pem").display().to_string();
    for credentials in [format!("-H 'Authorization: Bearer {bootstrap}'"), format!("--cert {node}")] {
        let curl =
            format!("curl -s --noproxy '*' --cacert {} {credentials} -d {{}}", cluster.authority().display());
        let response = cluster.inside(&format!("{curl} https://{NODE}:6443/v1-skiff/join/add-server"));
        assert!(response.contains("\"code\": 401"), "{response}");
    }
    let broken = format!("PATH={}:$PATH", broken_etcd(cluster).display());
    let error = join(&broken, &format!("--token {TOKEN} --node-name two"));
    assert!(error.contains("disk on fire"), "{error}");
    assert_eq!(members(cluster, &cluster.data()), ["skiff-node"]);
    cluster.kubectl("create configmap after-failed-joins");
}

/// `two` has the user's watch, and the first server removes her.
fn a_removal_reaches_every_server(cluster: &Cluster, two: &Neighbour<'_>) {
    let user = |arguments: &str| users::user_command(cluster, arguments).expect(arguments);
    user(&format!("add ann -n shop --role view --server https://{}:6443 >ann", two.address()));
    let watch = users::Session::start(cluster, "ann", "get serviceaccounts --watch", "default");

    let output = user("remove ann");
    assert!(output.contains("Confirmed by") && output.contains(two.address()), "{output}");
    watch.wait_for_end();
    users::assert_refused(cluster, "ann", "revoked");
}

/// Runs `skiff history` through `two`, and returns its warnings too.
fn history(two: &Neighbour<'_>, arguments: &str) -> Result<String, String> {
    let config = two.data().join("server/cred/admin.kubeconfig");
    two.try_inside(&format!(
        "{} history --kubeconfig {} {arguments} 2>&1",
        binary().display(),
        config.display()
    ))
}

fn the_history_is_the_same_through_each_server(cluster: &Cluster, two: &Neighbour<'_>) {
    kubectl(cluster, two, "create configmap mode --from-literal mode=fast").expect("created");
    cluster.kubectl(r#"patch configmap mode -p '{"data":{"mode":"safe"}}'"#);
    cluster.kubectl("create rolebinding bob --clusterrole view --user bob");
    cluster.kubectl("delete configmap mode");

    let all = history(two, "configmap/mode").expect("the history");
    assert!(["created by", "updated by", "deleted by"].iter().all(|change| all.contains(change)), "{all}");
    assert!(!all.contains("missing") && !all.contains("not recorded"), "{all}");

    // The first server filters its changes by bob's access, and not by that of the server that asks.
    let read = "--as bob get --raw '/api/v1/namespaces/default/configmaps/mode?history=true'";
    let visible: serde_json::Value =
        serde_json::from_str(&kubectl(cluster, two, read).expect("bob's part")).expect("JSON");
    assert_eq!(visible["items"].as_array().map(Vec::len), Some(1), "{visible}");
    assert_eq!(visible["hidden"], true);

    history(two, "configmap/mode --revert").expect("reverted");
    assert_eq!(cluster.get("configmap mode")["data"]["mode"], "safe");
    let erased = history(two, "configmap/mode --forget").expect("erased");
    assert!(erased.contains("from the history: 4."), "{erased}");

    // Only the first server knows the last incarnations of these.
    for object in ["configmap twice", "namespace twice"] {
        for verb in ["create", "delete"] {
            kubectl(cluster, two, &format!("{verb} {object}")).expect("written");
        }
        cluster.kubectl(&format!("create {object}"));
        cluster.kubectl(&format!("delete {object}"));
    }
}

fn a_stopped_servers_history_is_missed(cluster: &Cluster, two: &Neighbour<'_>) {
    let listed = history(two, "configmap/mode").expect("the others' history");
    assert!(listed.contains("skiff-node") && listed.contains("are missing"), "{listed}");

    let refusal = history(two, "configmap/mode --forget").expect_err("one server keeps its records");
    assert!(refusal.contains("not those on skiff-node"), "{refusal}");

    let refusal = history(two, "configmap/twice --revert").expect_err("it knows only an earlier version");
    let (_, revision) = refusal.rsplit_once("--change=").expect("a way forward");
    let revision: String = revision.chars().take_while(char::is_ascii_digit).collect();
    history(two, &format!("configmap/twice --revert --change={revision}")).expect("that version");

    let refusal = history(two, "namespace/twice --contents --revert").expect_err("it knows only a part");
    assert!(refusal.contains("nothing is recreated"), "{refusal}");
    assert_eq!(kubectl(cluster, two, "get namespace twice --ignore-not-found").expect("read"), "");
}

fn agents_fail_over(cluster: &Cluster, two: &Neighbour<'_>, worker: &Neighbour<'_>) {
    kill_server(cluster);
    kill(cluster, &etcd_process(cluster, &cluster.data()).expect("etcd runs"));
    worker.switch_off();
    let renewed = |node: &str| {
        kubectl(cluster, two, &format!("get lease -n kube-node-lease {node} -o jsonpath={{.spec.renewTime}}"))
    };
    until(60, "the others have a quorum", || {
        kubectl(cluster, two, "delete --ignore-not-found cm later").is_ok()
    });
    let before = ["worker", "skiff-node"].map(|node| (node, renewed(node).ok()));
    worker.start(&[("agent.log", arguments("agent", worker, &format!("--server https://{NODE}:6443")))]);
    for (node, before) in before {
        until(90, "the node reaches another server", || renewed(node).is_ok_and(|now| Some(now) != before));
    }

    // A CNI plugin's pods use this address, on an agent and on the server that is down alike.
    let config = two.data().join("server/cred/admin.kubeconfig");
    let server = "--server https://127.0.0.1:6444 --request-timeout 20s";
    let line = format!("out/bin/kubectl --kubeconfig {} {server} get --raw /readyz", config.display());
    until(60, "the agent relays to a server", || worker.try_inside(&line).is_ok());
    until(60, "the dead server's agent relays to another", || cluster.try_inside(&line).is_ok());
}

/// The first server is down.
fn members_are_removed(cluster: &Cluster, two: &Neighbour<'_>, three: &Neighbour<'_>) {
    let error = etcd(cluster, &two.data(), "remove three").expect_err("one of two is no quorum");
    assert!(error.contains("no quorum; first restore or remove skiff-node"), "{error}");
    let output = kubectl(cluster, two, "delete node skiff-node --wait=false 2>&1").expect("deleted");
    assert!(output.contains("does not shut its machine out"), "{output}");
    until(90, "the member is removed", || members(cluster, &two.data()) == ["three", "two"]);
    let error = refused(cluster, "", &format!("{} {FIRST}", cluster.server_arguments()));
    assert!(error.contains("was removed from its cluster"), "{error}");

    // The remaining server would have no quorum if this one did not leave.
    let hidden = "for path in /etc/systemd /usr/local/bin; do mount -t tmpfs none $path; done";
    three.inside(&format!("sh -c '{hidden}'"));
    let uninstall =
        format!("uninstall --data-dir {} --cgroup-root {}", three.data().display(), three.cgroup());
    let output = three.inside(&format!("{} {uninstall}", binary().display()));
    assert!(output.contains("removed this server's etcd member"), "{output}");
    etcd_process(cluster, &three.data()).expect_err("it is stopped");
    assert_eq!(members(cluster, &two.data()), ["two"]);
    let error = etcd(cluster, &two.data(), "remove two").expect_err("the last one");
    assert!(error.contains("the only voting member"), "{error}");
    kubectl(cluster, two, "create configmap at-the-end").expect("the cluster works");
}

#[test]
fn a_member_recovers_from_interruptions_and_a_new_address() {
    let cluster = Cluster::machine("managed-etcd-recovery", Form::Server);
    cluster.prepare();
    let data = cluster.data();
    let alone = format!("{} --disable-agent", cluster.server_arguments());
    start_server(&cluster, "--disable-agent");
    kill_server(&cluster);

    // After an interrupted conversion the embedded store still holds the cluster, and what it gains is converted too.
    let broken = format!("PATH={}:$PATH", broken_etcd(&cluster).display());
    let error = refused(&cluster, &broken, &format!("{alone} --cluster-init"));
    assert!(error.contains("disk on fire"), "{error}");
    let error = refused(&cluster, &format!("SKIFF_URL=https://{NODE}:6443"), &alone);
    assert!(error.contains("a cluster of its own"), "{error}");
    cluster.start_skiff_with("SKIFF_URL= SKIFF_TOKEN=", "server.log", &alone);
    cluster.wait_for_server();
    cluster.kubectl("create configmap between");
    kill_server(&cluster);
    start_server(&cluster, "--disable-agent --cluster-init --kube-apiserver-arg anonymous-auth=false");
    cluster.kubectl("get configmap between");

    kill(&cluster, &etcd_process(&cluster, &data).expect("etcd runs"));
    until(60, "etcd is restarted", || {
        cluster.try_kubectl("delete --ignore-not-found configmap between").is_ok()
    });
    let two = Neighbour::connect(&cluster, "two", "172.30.0.3");
    let join = format!("--disable-agent -s https://{NODE}:6443 --token-file {}/server/token", data.display());
    // This fails only after the promotion.
    let late = arguments("server", &two, &format!("{join} --node-name two --write-kubeconfig /proc"));
    assert!(refused(&cluster, "ip netns exec two", &late).contains("--write-kubeconfig"));
    assert_eq!(members(&cluster, &data), ["skiff-node"]);
    two.start(&[("server.log", arguments("server", &two, &join))]);
    wait_until_ready(&cluster, &two);
    kubectl(&cluster, &two, "create configmap shared").expect("created");
    // `setup::procedures` loses a quorum.
    etcd(&cluster, &data, "remove two").expect("removed");
    two.switch_off();
    kill_server(&cluster);
    kill(&cluster, &etcd_process(&cluster, &data).expect("etcd runs"));

    // Without its member, a server neither uses the old store nor starts an empty one.
    for lost in ["server/etcd", "server/etcd/data"] {
        let path = data.join(lost);
        let aside = cluster.state().join("aside");
        std::fs::rename(&path, &aside).expect("moved");
        for flag in ["", "--cluster-init"] {
            let error = refused(&cluster, "", &format!("{alone} {flag}"));
            assert!(error.contains("is missing"), "{lost} {flag}: {error}");
        }
        std::fs::rename(&aside, &path).expect("moved back");
    }

    cluster.inside("ip address add 172.30.0.9/24 dev node0");
    cluster.start_skiff("server.log", &alone.replace(NODE, "172.30.0.9"));
    cluster.wait_for_server();
    cluster.kubectl("get configmap shared");
    let table = etcd(&cluster, &data, "list").expect("the members");
    assert!(table.lines().count() == 2 && table.ends_with("https://172.30.0.9:2380"), "{table}");
}
