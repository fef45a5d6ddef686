//! `--offline-pods`: power cuts while no server can be reached.

use crate::harness::machine::{Cluster, Form, NODE, repository};
use crate::node::registries::start_registry;
use crate::setup::procedures::{Host, follow};

const PAGE: &str = "docs/setup/edge-site.md";
const BUSYBOX: &str = "skiff.local/busybox:1.35";
const SAVED: &str = "/var/lib/skiff/agent/offline-pods";

fn prepare(host: &Host<'_>) {
    host.add_binary();
    host.run(&format!(
        "install -D -t /var/lib/skiff/agent/images {}/out/images/busybox.tar",
        repository().display()
    ));
}

/// What the till sees once the stock has been started so often.
fn wait_for_till(shop: &Host<'_>, starts: u32) {
    let expected =
        format!("open-sesame cheap 80 open-sesame cheap till token=1 service={starts} headless={starts}");
    shop.wait_for("cat /var/lib/seen/till", &expected);
}

fn count_saved_files(host: &Host<'_>) -> usize {
    host.run(&format!("ls {SAVED}")).lines().count()
}

fn open_shop(network: &Cluster, hosts: &[Host<'_>; 2]) {
    let [server, shop] = hosts;
    let registry = start_registry(network, &[("till:latest", "out/images/busybox.tar")]);
    shop.run(&format!(
        "echo \"configs: {{'{NODE}:5443': {{tls: {{ca_file: {0}/server.pem, cert_file: {0}/client.pem, key_file: {0}/client.key}}}}}}\" \
         >/etc/skiff/registries.yaml",
        registry.display()
    ));
    server.run("skiff install server --disable-agent --flannel-backend vxlan");
    follow(hosts, PAGE, "Set up the node");

    let manifests = include_str!("edge_site.yaml").replace("BUSYBOX", BUSYBOX).replace("REGISTRY", NODE);
    server.run(&format!(
        "skiff kubectl create secret docker-registry registry --docker-server {NODE}:5443 --docker-username robot --docker-password sesame
         skiff kubectl apply -f - <<'END'\n{manifests}\nEND
         skiff kubectl wait --for condition=Complete job/once --timeout 120s
         skiff kubectl wait --for condition=Ready pod -l 'job-name!=once' --timeout 120s"
    ));
    wait_for_till(shop, 1);
    shop.wait_for("tail -n 1 /var/lib/seen/old", "till reached, stock denied");
}

#[test]
fn a_shop_boots_without_its_link_and_follows_the_server_afterwards() {
    let network = Cluster::machine("edge-site", Form::Server);
    network.prepare();
    let hosts = [("server-1", "172.30.0.11"), ("shop-1", "172.30.0.12")]
        .map(|(name, address)| Host::start(&network, name, address));
    let [server, shop] = &hosts;
    hosts.iter().for_each(prepare);
    open_shop(&network, &hosts);
    assert_eq!(shop.run(&format!("stat -c %a {SAVED} {SAVED}/* | sort -u")).trim(), "600\n700");
    shop.run(&format!("! grep -r -e open-sesame -e $(printf open-sesame | base64) {SAVED}"));

    network.inside("ip link set veth12 nomaster");
    let cut_power = || shop.reboot("skiff-agent", "rm /var/lib/seen/till /var/lib/seen/old");
    cut_power();
    follow(&hosts, PAGE, "Rehearse a power cut");
    wait_for_till(shop, 2);
    shop.wait_for("tail -n 1 /var/lib/seen/old", "till reached, stock denied");
    shop.run("! grep 'stock reached' /var/lib/seen/old");

    // A Job finishes without a server, and the power fails again.
    let saved_files = count_saved_files(shop);
    shop.run("touch /var/lib/seen/go");
    shop.wait_for(&format!("ls {SAVED} | wc -l"), &(saved_files - 1).to_string());
    cut_power();
    wait_for_till(shop, 3);
    shop.wait_for("tail -n 1 /var/lib/seen/old", "till reached, stock denied");

    server.run("skiff kubectl delete pod old --force --grace-period 0");
    network.inside("ip link set veth12 master node0");
    follow(&hosts, PAGE, "When the link is back");
    shop.wait_for("pgrep -f 'try till:808[0]' || echo stopped", "stopped");
    server.run("skiff kubectl wait --for condition=Complete job/late --timeout 120s");
    server.wait_for("skiff kubectl get pod stock till --no-headers", "1/1…Running…2 (…1/1…Running…2 (");
    server.wait_for("skiff why -A", "No problems found");

    // The Services now have the addresses that the server knows. The old pod's Secret and token are gone.
    shop.run("rm /var/lib/seen/till");
    wait_for_till(shop, 3);
    assert_eq!(shop.run("cat /var/lib/seen/once /var/lib/seen/late").trim(), "ran\nran");
    shop.wait_for(&format!("ls {SAVED} | wc -l"), &(saved_files - 3).to_string());

    follow(&hosts, PAGE, "Turn it off");
    shop.run("rm /var/lib/seen/till");
    wait_for_till(shop, 3);
}

#[test]
fn a_server_without_a_quorum_runs_its_pods_and_a_deleted_node_forgets_them() {
    let network = Cluster::machine("edge-quorum", Form::Server);
    network.prepare();
    let hosts = [
        ("server-1", "172.30.0.11"),
        ("server-2", "172.30.0.12"),
        ("server-3", "172.30.0.13"),
        ("shop-1", "172.30.0.14"),
    ]
    .map(|(name, address)| Host::start(&network, name, address));
    let [first, second, _, shop] = &hosts;
    for host in &hosts {
        prepare(host);
        host.run("printf 'offline-pods: true\\ndisable-self-test: true\\n' >>/etc/skiff/config.yaml");
    }
    follow(&hosts, "docs/high-availability.md", "Set up three servers");
    first.wait_for("install /var/lib/skiff/server/node-token node-token && echo copied", "copied");
    shop.run("skiff install agent --server https://172.30.0.11:6443 --token \"$(cat node-token)\"");
    for host in [second, shop] {
        let (name, overrides) = (host.name, format!(r#"{{"spec": {{"nodeName": "{}"}}}}"#, host.name));
        let run = format!(
            "skiff kubectl run {name} --image {BUSYBOX} --overrides '{overrides}' --command -- busybox httpd -f"
        );
        first.wait_for(&run, "already exists");
        first.wait_for(&format!("skiff kubectl get pod {name}"), "1/1");
        // An empty list is smaller.
        host.wait_for(&format!("find {SAVED}/pods -size +1000c"), "pods");
    }
    let find_pod = "pgrep -f '^busybox httpd' | sed 's/^/pid /'";

    network.inside("ip link set veth12 nomaster; ip link set veth14 nomaster");
    second.reboot("skiff-server", "true");
    shop.reboot("skiff-agent", "true");
    let process = second.wait_for(find_pod, "pid ");
    shop.wait_for(find_pod, "pid ");

    first.wait_for("skiff kubectl delete node shop-1", "NotFound");
    // With a valid token, it would join again.
    first.run(
        "skiff kubectl -n kube-system delete secret --field-selector type=bootstrap.kubernetes.io/token",
    );
    network.inside("ip link set veth12 master node0; ip link set veth14 master node0");
    shop.wait_for("pgrep -f '^busybox httpd' || echo stopped", "stopped");
    shop.wait_for(&format!("ls {SAVED}"), "No such file or directory");

    second.wait_for("skiff kubectl get pod server-2 --no-headers", "1/1…Running…1 (");
    assert_eq!(second.run(find_pod), process);
}
