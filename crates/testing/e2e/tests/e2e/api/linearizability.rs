//! Records the histories of concurrent API clients under faults, and checks them with the Wing-Gong-Lowe
//! linearizability checker of the crate `todc-utils`. The test here covers the embedded store, and `etcd.rs` covers etcd.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use serde::Deserialize;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

use crate::harness::machine::{Cluster, Form, times, until};

/// The clients' program, which describes its arguments.
pub const CLIENTS: &str = include_str!("linearizability.py");

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Verb {
    Get,
    List,
    Create,
    /// With the resourceVersion of the expected value.
    Update,
    Patch,
    Delete,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    Ok,
    Absent,
    Conflict,
    /// It had no effect.
    Failed,
    /// It may take effect at any time after its call.
    Unknown,
}

#[derive(Clone, Debug, Deserialize)]
struct Operation {
    key: String,
    verb: Verb,
    /// What was read or written. No value is written twice.
    value: u64,
    expected: Option<u64>,
    result: Outcome,
    /// Nanoseconds on the machine's monotonic clock.
    called: u64,
    returned: u64,
}

/// The sequential behaviour of one object.
struct Object;

impl Specification for Object {
    type State = Option<u64>;
    type Operation = Operation;

    fn init() -> Option<u64> {
        None
    }

    fn apply(operation: &Operation, state: &Option<u64>) -> (bool, Option<u64>) {
        let written = Some(operation.value);
        let (result, next) = match (operation.verb, *state) {
            (Verb::Create, None) | (Verb::Patch, Some(_)) => (Outcome::Ok, written),
            (_, None) => (Outcome::Absent, None),
            (Verb::Get | Verb::List, _) => {
                return (operation.result == Outcome::Ok && *state == written, *state);
            }
            (Verb::Update, current) if current == operation.expected => (Outcome::Ok, written),
            (Verb::Create | Verb::Update, current) => (Outcome::Conflict, current),
            (Verb::Delete, _) => (Outcome::Ok, None),
        };
        (operation.result == result || operation.result == Outcome::Unknown, next)
    }
}

impl Operation {
    /// Whether it has shown or may have changed its object.
    fn is_relevant(&self) -> bool {
        !matches!(
            (self.verb, self.result),
            (_, Outcome::Failed)
                | (Verb::Get | Verb::List, Outcome::Unknown)
                // The server has given up after many conflicts.
                | (Verb::Patch | Verb::Delete, Outcome::Conflict)
        )
    }
}

fn is_linearizable(operations: &[&Operation]) -> bool {
    let mut actions = Vec::new();
    for (process, operation) in operations.iter().copied().enumerate() {
        let returned = if operation.result == Outcome::Unknown { u64::MAX } else { operation.returned };
        actions.push((operation.called, (process, Action::Call(operation.clone()))));
        actions.push((returned, (process, Action::Response(operation.clone()))));
    }
    actions.sort_by_key(|(time, _)| *time);
    WGLChecker::<Object>::is_linearizable(History::from_actions(
        actions.into_iter().map(|(_, action)| action).collect(),
    ))
}

/// Running clients, and what they have done.
#[derive(Default)]
pub struct Recorder {
    processes: Vec<(Child, JoinHandle<()>)>,
    operations: Arc<Mutex<Vec<Operation>>>,
}

impl Recorder {
    /// Starts commands that run [`CLIENTS`].
    pub fn start(commands: impl IntoIterator<Item = Command>) -> Recorder {
        let mut recorder = Recorder::default();
        for mut command in commands {
            #[allow(clippy::zombie_processes, reason = "violation() waits for it")]
            let mut child =
                command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("python3 starts");
            let output = child.stdout.take().expect("a pipe");
            let operations = recorder.operations.clone();
            let reading = std::thread::spawn(move || {
                for line in BufReader::new(output).lines() {
                    let operation = serde_json::from_str(&line.expect("text")).expect("an operation");
                    operations.lock().expect("not poisoned").push(operation);
                }
            });
            recorder.processes.push((child, reading));
        }
        recorder
    }

    /// Waits for this many further operations of a kind.
    fn wait_for(&self, count: usize, wanted: impl Fn(&Operation) -> bool) {
        let operations = || self.operations.lock().expect("not poisoned");
        let before = operations().len();
        until(120, "the clients continue", || {
            operations()[before..].iter().filter(|one| wanted(one)).count() >= count
        });
    }

    fn wait_for_successes(&self, count: usize) {
        self.wait_for(count, |operation| operation.result == Outcome::Ok);
    }

    /// Stops the clients, and returns the history of an object that is not linearizable.
    fn violation(mut self) -> Option<String> {
        self.processes.iter_mut().for_each(|(child, _)| drop(child.stdin.take()));
        for (mut child, reading) in self.processes {
            assert!(child.wait().expect("a child").success(), "the clients failed");
            reading.join().expect("their output is valid");
        }
        let operations = self.operations.lock().expect("not poisoned");
        let count = |result| operations.iter().filter(|operation| operation.result == result).count();
        let counts = [Outcome::Ok, Outcome::Absent, Outcome::Conflict, Outcome::Failed, Outcome::Unknown];
        eprintln!("checking {:?}", counts.map(|result| (result, count(result))));
        assert!(count(Outcome::Ok) >= 20, "hardly anything was recorded");
        let mut objects: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
        for operation in operations.iter().filter(|operation| operation.is_relevant()) {
            objects.entry(&operation.key).or_default().push(operation);
        }
        let history = objects.into_values().find(|history| !is_linearizable(history))?;
        Some(history.iter().map(|operation| format!("{operation:?}")).collect::<Vec<_>>().join("\n"))
    }

    /// Stops the clients, and checks their history.
    pub fn check(self) {
        if let Some(history) = self.violation() {
            panic!("not linearizable:\n{history}");
        }
    }
}

fn record(cluster: &Cluster, planted: &str) -> Recorder {
    let program = "crates/testing/e2e/tests/e2e/api/linearizability.py";
    let certificate = cluster.data().join("server/tls/admin.pem");
    Recorder::start([
        cluster.command(&format!("exec python3 {program} {} 8 1 {planted}", certificate.display()))
    ])
}

/// Kills the server, runs a command, and starts the server again.
fn restart(cluster: &Cluster, meanwhile: &str) {
    if let Ok(server) = cluster.process("skiff server") {
        cluster.kill_process(&server);
        cluster.wait_for_end(&server);
    }
    cluster.inside(meanwhile);
    cluster.start_skiff("server.log", &format!("{} --disable-agent", cluster.server_arguments()));
}

#[test]
fn the_embedded_store_is_linearizable_and_planted_bugs_are_caught() {
    let cluster = Cluster::machine("linearizability", Form::Server);
    restart(&cluster, "true");
    cluster.wait_for_server();
    let clear = || cluster.kubectl("delete --raw /api/v1/namespaces/default/configmaps");

    let recorder = record(&cluster, "stale");
    recorder.wait_for(40, |operation| operation.verb == Verb::List);
    assert!(recorder.violation().is_some(), "a stale read is not caught");
    clear();

    // The store returns to an earlier state.
    let recorder = record(&cluster, "");
    let data = cluster.data();
    let store = data.join("server/db").display().to_string();
    let copy = data.join("copy").display().to_string();
    restart(&cluster, &format!("cp -a {store} {copy}"));
    recorder.wait_for(9, |operation| operation.key.starts_with("once-") && operation.result == Outcome::Ok);
    restart(&cluster, &format!("rm -r {store} && mv {copy} {store}"));
    assert!(recorder.violation().is_some(), "a lost write is not caught");
    clear();

    let recorder = record(&cluster, "");
    for round in 0..times(4, 200) {
        recorder.wait_for_successes(30);
        if round % 4 != 1 {
            restart(&cluster, "true");
            continue;
        }
        // Requests or responses are lost. TCP delivers some requests after their clients have given up.
        let port = if round % 8 == 1 { "dport" } else { "sport" };
        let chain = "type filter hook input priority 0";
        cluster
            .inside(&format!("nft 'table inet cut {{ chain input {{ {chain}; tcp {port} 6443 drop; }}; }}'"));
        recorder.wait_for(4, |operation| matches!(operation.result, Outcome::Unknown | Outcome::Failed));
        cluster.inside("nft delete table inet cut");
    }
    recorder.wait_for_successes(30);
    recorder.check();
}
