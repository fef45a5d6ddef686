//! Continuous requests through a Service, none of which may fail.

#![expect(clippy::disallowed_methods, reason = "real requests take real time")]

use std::process::{Child, Command, Stdio};
use std::time::Instant;

use crate::harness::machine;
use crate::harness::machine::{or_in_full, repository};
use crate::setup::local_cluster;

/// Each connection waits so many milliseconds before each request.
const PAUSE: &str = "40";
/// With fewer requests, the absence of failures would prove nothing.
const MIN_REQUESTS: u64 = 500;
/// Longer than any test: the load is stopped explicitly.
const DURATION: &str = "900s";

/// Whether connections are reused.
#[derive(Clone, Copy)]
enum Connections {
    New,
    Kept,
}

impl Connections {
    fn header(self) -> &'static str {
        match self {
            Connections::New => "Connection: close",
            Connections::Kept => "Connection: keep-alive",
        }
    }

    /// The load generator's command: at most 25 requests a second on each of `count` connections.
    fn program(self, count: &str, address: &str) -> Vec<String> {
        let script = repository().join("scripts/benchmarks/load.lua").display().to_string();
        let url = format!("http://{address}/");
        let words = ["wrk", "--threads", "1", "--connections", count, "--duration", DURATION];
        let more = ["--timeout", "10s", "--header", self.header(), "--script", &script, &url, "--", PAUSE];
        words.iter().chain(&more).map(|word| (*word).to_owned()).collect()
    }
}

/// A running load generator. It stops with its node at the latest.
pub struct Load<'a> {
    processes: Vec<Child>,
    began: Instant,
    interrupt: Box<dyn Fn(&str) + 'a>,
}

impl<'a> Load<'a> {
    /// Starts on a node of a cluster, with a new connection for each request.
    pub fn start(cluster: &'a local_cluster::LocalCluster, node: &'a str) -> Load<'a> {
        let program = Connections::New.program(or_in_full("6", "16"), &cluster.service());
        let words = ["exec", node, "--"].into_iter().chain(program.iter().map(String::as_str));
        let command = cluster.command(&words.collect::<Vec<_>>());
        Load::begin([command], move |line| drop(cluster.on(node, line).expect("it runs")))
    }

    /// Starts next to a single-node cluster, on new and on keep-alive connections.
    pub fn beside(cluster: &'a machine::Cluster, address: &str) -> Load<'a> {
        let commands = [Connections::New, Connections::Kept].map(|connections| {
            let quoted = connections
                .program(or_in_full("16", "32"), address)
                .into_iter()
                .map(|word| format!("'{word}'"));
            cluster.command(&format!("exec {}", quoted.collect::<Vec<_>>().join(" ")))
        });
        Load::begin(commands, |line| drop(cluster.inside(line)))
    }

    fn begin(commands: impl IntoIterator<Item = Command>, interrupt: impl Fn(&str) + 'a) -> Load<'a> {
        let start = |mut command: Command| {
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts")
        };
        let processes = commands.into_iter().map(start).collect();
        Load { processes, began: Instant::now(), interrupt: Box::new(interrupt) }
    }

    /// Stops the load and asserts that no request failed.
    pub fn end(self) {
        let seconds = self.began.elapsed().as_secs();
        (self.interrupt)("exec pkill --signal INT --exact wrk");
        let mut succeeded = 0;
        let mut reported = String::new();
        for process in self.processes {
            let output = local_cluster::text(process.wait_with_output().expect("it ends")).expect("wrk");
            let line = output.lines().find_map(|line| line.strip_prefix("requests: "));
            let count = line.and_then(|line| line.strip_suffix(" answered, 0 failed"));
            let count = count.unwrap_or_else(|| panic!("some failed: {output}"));
            succeeded += count.parse::<u64>().expect("a number");
            reported.push_str(&output);
        }
        assert!(succeeded >= MIN_REQUESTS, "{succeeded} requests succeeded within {seconds} s:\n{reported}");
        eprintln!("{succeeded} requests succeeded within {seconds} s");
    }
}
