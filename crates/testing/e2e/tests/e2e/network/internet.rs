//! Egress of `skiff cluster --internet`. The laptop and the outside world are network namespaces, so no packet leaves
//! this machine.

use crate::harness::machine::{Cluster, Form, binary, repository, until};

/// The laptop's public address.
const LAPTOP: &str = "198.51.100.1";
/// A web server in the outside world, with a route only to the laptop.
const WORLD: &str = "203.0.113.10";
/// A web server on another network of the laptop's.
const HOME: &str = "192.0.2.2";

/// A laptop, the outside world and a home network. The only DNS server is on the laptop's loopback.
fn laptop(name: &str) -> Cluster {
    let laptop = Cluster::machine(name, Form::Server);
    let network = |name: &str, link: &str, here: &str, there: &str| {
        format!(
            "ip netns add {name}; ip link add {link} type veth peer name eth0 netns {name}; \
             ip address add {here}/24 dev {link}; ip link set {link} up; ip -n {name} link set lo up; \
             ip -n {name} address add {there}/24 dev eth0; ip -n {name} link set eth0 up; "
        )
    };
    let names = laptop.state().join("resolv.conf");
    laptop.inside(&format!(
        "set -e; {}{} ip -n world address add {WORLD}/32 dev lo; ip -n home route add default via 192.0.2.1; \
         ip -n world route add 192.0.2.0/24 via {LAPTOP}; ip route replace default via 198.51.100.2; \
         echo nameserver 127.0.0.53 >{names}; mount --bind {names} /etc/resolv.conf; \
         echo 0 >/proc/sys/net/ipv4/ip_forward",
        network("world", "wan0", LAPTOP, "198.51.100.2"),
        network("home", "lan0", "192.0.2.1", HOME),
        names = names.display(),
    ));
    let script = repository().join("crates/testing/e2e/tests/e2e/network/outside.py");
    for (place, what) in [
        ("ip netns exec world", format!("web {WORLD}")),
        ("ip netns exec home", format!("web {HOME}")),
        ("", format!("names 127.0.0.53 {WORLD}")),
    ] {
        let script = script.display();
        laptop.inside(&format!("setsid {place} python3 {script} {what} </dev/null >/dev/null 2>&1 &"));
    }
    until(30, "the external server responds", || laptop.try_inside(&fetch(WORLD)).is_ok());
    until(30, "home answers", || laptop.try_inside(&fetch(HOME)).is_ok());
    laptop
}

fn fetch(place: &str) -> String {
    format!("curl -s --max-time 2 http://{place}/")
}

/// The `skiff cluster` command prefix for one cluster.
fn skiff(laptop: &Cluster, cluster: &str) -> String {
    let root = laptop.state().join("clusters");
    let name = format!("{}-{cluster}", laptop.name());
    format!(
        "SUDO_UID= KUBECONFIG=/dev/null SKIFF_CLUSTERS={} {} cluster --name {name}",
        root.display(),
        binary().display()
    )
}

fn create(laptop: &Cluster, cluster: &str, flags: &str) {
    laptop
        .inside(&format!("{} create --nodes 1 --image out/images/nginx.tar {flags}", skiff(laptop, cluster)));
}

/// The output of a new pod that fetches from this server, by name and by address.
fn pod_fetches(laptop: &Cluster, cluster: &str) -> String {
    let kubectl = format!("{} kubectl --", skiff(laptop, cluster));
    let send_request =
        |place: &str| format!("timeout 10 wget -q -O - http://{place}/ 2>/dev/null || echo none; echo;");
    let script = format!("{}{}", send_request("anything.example"), send_request(WORLD));
    laptop.inside(&format!(
        "{kubectl} run fetch --image=skiff.local/nginx:1.22 --restart=Never -- sh -c '{script}' && \
         {kubectl} wait --for=jsonpath='{{.status.phase}}'=Succeeded pod/fetch --timeout=90s"
    ));
    laptop.inside(&format!("{kubectl} logs fetch"))
}

fn forwards(laptop: &Cluster) -> bool {
    laptop.inside("cat /proc/sys/net/ipv4/ip_forward") == "1"
}

/// The state of the laptop that a cluster could leak.
fn traces(laptop: &Cluster) -> String {
    laptop.inside(&format!(
        "ip -brief link; ip -brief address; ip route; ip rule; nft list ruleset; cat /proc/sys/net/ipv4/ip_forward; \
         ls -A {}; {}; ps -e -o args | grep 'cluster run-[a-z]'; cat /proc/self/mounts",
        laptop.state().join("clusters").display(),
        laptop.find_cgroups("*")
    ))
}

#[test]
fn pods_have_egress_only_with_the_internet_flag() {
    let laptop = laptop("internet");
    laptop.inside(&format!("mkdir -p {}", laptop.state().join("clusters").display()));
    let before = traces(&laptop);
    create(&laptop, "closed", "");
    assert_eq!(pod_fetches(&laptop, "closed").replace('\n', " ").trim(), "none  none");
    assert!(!forwards(&laptop));

    create(&laptop, "open", "--internet");
    // From the laptop's address, since the outside has no route to any other.
    assert_eq!(pod_fetches(&laptop, "open").lines().collect::<Vec<_>>(), [LAPTOP, LAPTOP]);
    let node = format!("{} exec node-1 -- {}", skiff(&laptop, "open"), fetch("anything.example"));
    assert_eq!(laptop.inside(&node), LAPTOP);
    laptop
        .try_inside(&format!("{} exec node-1 -- {}", skiff(&laptop, "closed"), fetch(WORLD)))
        .expect_err("no way");
    // Forwarding was enabled for the cluster only.
    let from_outside = format!("ip netns exec world {}", fetch(HOME));
    laptop.try_inside(&from_outside).expect_err("home is reached from outside");

    // As Docker does.
    laptop.inside("iptables --policy FORWARD DROP");
    create(&laptop, "also", "--internet");
    laptop.inside(&format!("{} delete", skiff(&laptop, "open")));
    assert!(forwards(&laptop), "another cluster needs it");
    let node = format!("{} exec node-1 -- {}", skiff(&laptop, "also"), fetch(WORLD));
    assert_eq!(laptop.inside(&node), LAPTOP);
    laptop.inside(&format!("{} delete && {} delete", skiff(&laptop, "also"), skiff(&laptop, "closed")));
    assert_eq!(
        laptop.inside("iptables --list-rules FORWARD && nft delete table ip filter"),
        "-P FORWARD DROP"
    );
    assert_eq!(traces(&laptop), before);

    laptop.inside("echo 1 >/proc/sys/net/ipv4/ip_forward");
    assert_eq!(laptop.inside(&from_outside), "198.51.100.2", "the test would have seen it");
}

/// Interrupted or killed at any stage, with forwarding on and off.
#[test]
fn interrupted_egress_setup_is_cleaned_up() {
    let laptop = laptop("internet-unfinished");
    let directory = laptop.state().join("clusters").join(format!("{}-half", laptop.name()));
    laptop.inside(&format!("mkdir -p {}", laptop.state().join("clusters").display()));
    for forwarding in ["0", "1"] {
        laptop.inside(&format!("echo {forwarding} >/proc/sys/net/ipv4/ip_forward"));
        let before = traces(&laptop);
        for (moment, signal) in [
            ("[ -e cluster.json ]", "INT"),
            ("[ -e port ]", "KILL"),
            ("ip link show | grep -q cluster-", "KILL"),
            ("nft list tables | grep -q cluster-", "TERM"),
            ("nft list tables | grep -q cluster-", "KILL"),
            ("[ -e nodes/node-1/state ]", "KILL"),
        ] {
            let line = format!(
                "{} create --nodes 1 --internet >/dev/null 2>&1 & \
                 until [ -d {directory} ]; do sleep 0.01; done; cd {directory}; \
                 for i in $(seq 3000); do {{ {moment}; }} 2>/dev/null && break; sleep 0.01; done; \
                 kill -{signal} $!; wait $!",
                skiff(&laptop, "half"),
                directory = directory.display()
            );
            laptop.try_inside(&line).expect_err("it was interrupted");
            if signal == "KILL" {
                assert_ne!(traces(&laptop), before, "the test sees what there is of it");
                laptop.inside(&format!("{} delete", skiff(&laptop, "half")));
            }
            assert_eq!(traces(&laptop), before, "{signal} at {moment}");
        }
    }
}
