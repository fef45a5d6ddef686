//! A second mishap during the first, on three servers and an agent. The cluster comes back by itself, or `skiff why` names
//! the step to take.
//!
//! `SKIFF_SEED` chooses other combinations.

mod host;
mod mishap;

use api_machinery::entropy::Entropy;

use self::host::{Host, start_hosts};
use self::mishap::Mishap;
use super::stalls::pod_with_volume;
use crate::harness::machine::{Cluster, Form, times, until};

#[test]
fn one_of_three_servers_survives_a_power_cut_and_the_others_return_too_late() {
    let cluster = Cluster::machine("survivor", Form::Server);
    let [mut one, two, three, worker] = start_hosts(&cluster);
    one.run_pod("old", "worker");
    worker.wait_for_text("/agent/dns-zone.json", "kubernetes");
    let finalizers = "get node one -o jsonpath={.metadata.finalizers}";
    until(60, "the server's Node is marked", || {
        one.kubectl(finalizers).is_ok_and(|found| found.contains("etcd-member"))
    });

    // An agent that restarts without a server keeps resolving names.
    for server in [&one, &two, &three] {
        server.machine.switch_off();
    }
    one.boot();
    worker.stop();
    worker.start();
    worker.wait_for_dns("old");

    // A server that restarts without a quorum runs its agent, says what to do, and gives a snapshot.
    let why = one.why();
    assert!(why.contains("quorum") && why.contains("skiff snapshot save"), "{why}");
    until(90, "the server's agent runs", || one.machine.try_inside("pgrep --full '^[^ ]* agent '").is_ok());
    let snapshot = cluster.state().join("snapshot").display().to_string();
    one.skiff(&format!("snapshot save {snapshot}")).expect("a snapshot");
    assert!(!one.machine.data().join("server/etcd/copy").exists());

    // In the embedded store, no Node waits for the removal of an etcd member.
    one.stop();
    one.skiff(&format!("snapshot restore --force {snapshot}")).expect("restored");
    one.machine.switch_off();
    one.arguments = "server --disable-agent";
    one.start();
    one.boot();
    one.run_pod("new", "worker");
    one.kubectl("get pod old").expect("it was in the snapshot");
    until(60, "the finalizer is removed", || one.kubectl(finalizers).is_ok_and(|found| found.is_empty()));

    // The other two have a quorum of their own, and do not know the new pod.
    let running = worker.pod_process("new");
    worker.stop();
    one.stop();
    two.boot();
    three.boot();
    two.wait_until_ready();
    worker.start();
    worker.wait_for_text(".log", "from before a restore");

    one.start();
    one.run_pod("newest", "worker");
    assert_eq!(worker.pod_process("new"), running);
}

#[test]
fn a_server_with_a_new_lease_keeps_the_quorum_when_another_fails() {
    let cluster = Cluster::machine("new-lease", Form::Server);
    let [mut one, two, three, _worker] = start_hosts(&cluster);

    one.ip("address flush dev eth0");
    one.machine.address = "172.30.0.21";
    Mishap::BootBeforeDhcp.end(&one);
    one.wait_until_ready();
    until(120, "its member has moved", || {
        two.skiff("etcd list").is_ok_and(|list| list.contains("172.30.0.21"))
    });

    three.machine.switch_off();
    for node in ["one", "worker"] {
        two.run_pod(node, node);
        two.wait_for_dns(node);
    }
}

#[test]
fn random_pairs_of_mishaps_heal_or_are_explained() {
    strike_in_pairs("double-mishaps", &Mishap::OF_MACHINES, &Mishap::OF_MACHINES);
}

#[test]
fn a_broken_part_is_mended_during_another_mishap() {
    strike_in_pairs(
        "broken-parts",
        &Mishap::OF_PARTS,
        &[&Mishap::OF_MACHINES[..], &Mishap::OF_PARTS].concat(),
    );
}

/// The first mishap of a pair goes round, so that even a short run has them all. The second is random.
fn strike_in_pairs(name: &str, first: &[Mishap], second: &[Mishap]) {
    let seed = std::env::var("SKIFF_SEED").map_or(1, |seed| seed.parse().expect("SKIFF_SEED is a number"));
    let entropy = Entropy::seeded(seed);
    let cluster = Cluster::machine(name, Form::Server);
    let hosts = start_hosts(&cluster);
    // Their containers exit and are started again, so they meet a share that hangs.
    for host in [&hosts[0], &hosts[3]] {
        let source = format!("hostPath: {{path: {}, type: DirectoryOrCreate}}", host.share());
        hosts[0].apply(
            &pod_with_volume(&format!("{}-share", host.name), host.name, &source).replace("7002", "1"),
        );
    }

    for round in 0..times(first.len(), 100) {
        let struck = choose_pair(&hosts, first[round % first.len()], second, &entropy);
        eprintln!("seed {seed}, round {round}: {:?}", struck.map(|(mishap, host)| (mishap, host.name)));
        let spared_pods = pods_that_must_survive(&hosts, round, &struck);
        for (mishap, host) in struck {
            mishap.begin(host);
        }

        // The servers come first, so this is one. The pause lets Leases expire and connections time out.
        let server = hosts
            .iter()
            .find(|host| struck.iter().all(|(_, other)| other.name != host.name))
            .expect("a host");
        cluster.inside(&format!("sleep {}", entropy.below(25)));
        until(120, "the cluster takes writes, or skiff why names the step", || {
            // If the quorum depends on a slow disk, a write takes 12 s or more.
            let write = format!("annotate --request-timeout 60s --overwrite namespace default round={round}");
            server.kubectl(&write).is_ok() || server.why().contains("skiff etcd reset")
        });

        for (mishap, host) in struck {
            mishap.end(host);
        }
        hosts[..3].iter().for_each(Host::wait_until_ready);
        for node in ["one", "worker"] {
            let pod = format!("{node}-{round}");
            server.run_pod(&pod, node);
            server.wait_for_dns(&pod);
            until(120, "the server reaches the pod", || {
                server.kubectl(&format!("exec {pod} -- true")).is_ok()
            });
        }

        for (pod, process) in spared_pods {
            assert_eq!(server.pod_process(&pod), process, "{pod} was restarted");
            server.wait_for_dns(&pod);
        }
        until(180, "no node reports a problem", || {
            let conditions =
                r#"{.items[*].spec.taints[*].key} {.items[*].status.conditions[?(@.status=="True")].type}"#;
            let found = server.kubectl(&format!("get nodes -o jsonpath='{conditions}'"));
            found.is_ok_and(|found| {
                found.split_whitespace().filter(|kind| *kind != "EtcdIsVoter").eq(["Ready", "Ready"])
            })
        });

        // No write was lost.
        until(60, "all pods are there", || {
            hosts[2].kubectl("get pods -o name").is_ok_and(|pods| pods.lines().count() == 2 * (round + 2))
        });
    }
}

/// Two mishaps on two hosts.
fn choose_pair<'a>(
    hosts: &'a [Host<'a>],
    first: Mishap,
    second: &[Mishap],
    entropy: &Entropy,
) -> [(Mishap, &'a Host<'a>); 2] {
    let choose = |mishaps: &[Mishap], except: &str| {
        let pairs = mishaps.iter().flat_map(|mishap| hosts.iter().map(|host| (*mishap, host)));
        let possible: Vec<_> =
            pairs.filter(|(mishap, host)| host.name != except && mishap.can_strike(host)).collect();
        possible[entropy.below(possible.len() as u64) as usize]
    };

    let struck = choose(&[first], "");
    [struck, choose(second, struck.1.name)]
}

/// The previous round's pods on the nodes that stay up, and their processes.
fn pods_that_must_survive(
    hosts: &[Host<'_>],
    round: usize,
    struck: &[(Mishap, &Host<'_>)],
) -> Vec<(String, Result<String, String>)> {
    let Some(previous) = round.checked_sub(1) else { return Vec::new() };
    let stays_up =
        |node: &&Host<'_>| !struck.iter().any(|(mishap, host)| host.name == node.name && mishap.reboots());

    let pod_of = |node: &Host<'_>| {
        let pod = format!("{}-{previous}", node.name);
        let process = node.pod_process(&pod);
        (pod, process)
    };
    hosts.iter().filter(|host| host.is_node()).filter(stays_up).map(pod_of).collect()
}
