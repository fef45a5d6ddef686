//! `skiff server` starts with an example of every argument that its components honour, and reports all invalid ones at once.

use std::collections::BTreeMap;

use clap::Arg;
use field_support::flags::table::FlagClass;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use super::stock_flags::programs;
use crate::harness::machine::{Cluster, Form, NODE, binary, repository};

const FILES: &str = "crates/testing/e2e/tests/e2e/stock/every_argument";

/// The values of `--kubelet-arg` and its like, by the name of that flag.
type Arguments = BTreeMap<String, Vec<String>>;

/// The arguments of two starts. The second has those that exclude others, or that leave the node without a runtime.
fn examples() -> [Arguments; 2] {
    let table = std::fs::read_to_string(repository().join(FILES).join("examples.txt")).expect("the examples");
    let (first, second) = table.split_once("\n---\n").expect("two sections");

    let mut starts = [Arguments::new(), Arguments::new()];
    let mut missing = Vec::new();
    for (program, command) in programs() {
        let key = format!("{}-arg", program.name.replace("cloud-", "kube-cloud-"));
        let entries = program.entries();
        for flag in command.get_arguments() {
            let Some(name) = flag.get_long() else { continue };
            if entries.iter().any(|entry| entry.name == name && entry.class != FlagClass::Translated) {
                continue;
            }

            let (start, value) =
                match [first, second].map(|section| listed_value(section, program.name, name)) {
                    [Some(value), _] => (0, Some(value)),
                    [None, Some(value)] => (1, Some(value)),
                    [None, None] => (0, obvious_value(flag)),
                };
            match value {
                Some(value) => starts[start].entry(key.clone()).or_default().push(format!("{name}={value}")),
                None => missing.push(format!("{} {name}", program.name)),
            }
        }
    }
    assert_eq!(missing, [""; 0], "examples.txt lacks these");
    starts
}

fn listed_value(section: &str, program: &str, name: &str) -> Option<String> {
    for line in section.lines().filter(|line| !line.starts_with('#')) {
        let mut words = line.split(' ');
        if words.next().is_some_and(|pattern| program.ends_with(pattern.trim_start_matches('*')))
            && let Some(value) = words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
        {
            return Some(value.replace("NODE", NODE));
        }
    }
    None
}

/// The flag's default, or else the first value that it can have.
fn obvious_value(flag: &Arg) -> Option<String> {
    let defaults: Vec<_> = flag.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    if !flag.get_action().takes_values() {
        Some("true".to_owned())
    } else if defaults.is_empty() {
        flag.get_possible_values().first().map(|value| value.get_name().to_owned())
    } else {
        Some(defaults.join(","))
    }
}

/// Starts a server in the directory of the files that the examples name.
fn start(name: &str, launcher: &str, arguments: &Arguments) -> Cluster {
    let cluster = Cluster::machine(name, Form::Server);
    let state = cluster.state().display().to_string();
    let harness = repository().join("crates/testing/e2e/tests/e2e/harness");
    cluster.inside(&format!("sh {}/certificates.sh {state} cluster {NODE} 10.43.0.1", harness.display()));
    cluster.inside(&format!("cd {state} && sh {}/files.sh", repository().join(FILES).display()));
    std::fs::write(cluster.state().join("config.yaml"), json!(arguments).to_string()).expect("written");

    let server = format!("{} -c config.yaml --load-balancer-pool 172.30.0.200", cluster.server_arguments());
    cluster.start_program(
        "server.log",
        &format!("cd {state} && exec {launcher} {} {server}", binary().display()),
    );
    cluster.wait_for_server();
    cluster
}

#[test]
fn a_server_starts_with_every_honoured_argument() {
    let [first, second] = examples();

    let cluster = start("every-argument", "setsid", &first);
    cluster.api().wait_until_created::<Node>("renamed");
    cluster.wait_for(60, "node renamed", ".spec.providerID} {.status.capacity.pods", |found| {
        found == "own://1 7"
    });
    cluster.kubectl("create service nodeport low --tcp 80 --node-port 81");
    drop(cluster);

    let cluster = start("other-arguments", "env -u SKIFF_CONTAINER_RUNTIME setsid", &second);
    cluster.kubectl("get namespace default");
}

#[test]
fn one_start_reports_every_invalid_setting() {
    let cluster = Cluster::machine("invalid-arguments", Form::Server);
    let config = cluster.state().join("config.yaml");
    let components = "kubelet-arg: [max-pods=many, weather=1]\nkube-proxy-arg: [proxy-mode=userspace]\n\
        kube-apiserver-arg: [audit-policy-file=/none]\nkube-scheduler-arg: [config=/absent]\nprivate-registry: /lost\n";
    let problems = ["--max-pods", "no flag \"weather\"", "unknown proxy mode", "/none", "/absent", "/lost"];

    for (command, more, expected) in
        [("", "", "/none"), ("", "rootless: true", "rootless"), ("check-config", "", "FAILED")]
    {
        std::fs::write(&config, format!("{components}{more}")).expect("written");
        let server = cluster.server_arguments();
        let line = format!("timeout 60 {} {command} {server} -c {}", binary().display(), config.display());

        let report = cluster.try_inside(&line).expect_err(&line);
        for problem in problems.into_iter().chain([expected]) {
            assert!(report.contains(problem), "{line}: {problem}: {report}");
        }
    }
}
