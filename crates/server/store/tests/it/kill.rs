//! Kills real processes on a real disk under eight writers, and checks that no acknowledged write is lost.
//!
//! The process is this test binary, running the ignored test below. It prints each attempt (`T writer chance`) and each
//! acknowledgement (`A writer revision`).

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Arc;

use store::{EmbeddedStore, FileDisk, Options, Outcome, Retention, Store};

use crate::ledger::{Ledger, WRITERS};
use crate::power::txn;
use crate::support::{Chance, all, run, soak};

const KILLS: u64 = 100;
const DIRECTORY: &str = "SKIFF_STORE_TEST_FOLDER";
const SEED: &str = "SKIFF_STORE_TEST_SEED";

fn open(directory: &Path) -> EmbeddedStore {
    let options = Options {
        segment_bytes: 64 << 10,
        preallocate_bytes: 16 << 10,
        snapshot_after_bytes: 128 << 10,
        retention: Retention { max_events: 100, ..Retention::manual() },
        ..Options::default()
    };
    let disk = Arc::new(FileDisk::new(directory).expect("a disk"));
    EmbeddedStore::open(disk, options).expect("opened")
}

fn print_line(line: &str) {
    std::io::stdout().lock().write_all(format!("{line}\n").as_bytes()).expect("somebody listens");
}

#[test]
#[ignore = "only does something in the process that the test below starts"]
fn child() {
    let (Some(directory), Ok(seed)) = (std::env::var_os(DIRECTORY), std::env::var(SEED)) else { return };
    let mut chance = Chance::new(seed.parse().expect("a number"));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let store = Arc::new(open(Path::new(&directory)));
        print_line("\nready");
        let mut writers = tokio::task::JoinSet::new();
        for writer in 0..WRITERS {
            writers.spawn(write(store.clone(), writer, chance.fork()));
        }
        writers.join_all().await;
    });
}

async fn write(store: Arc<EmbeddedStore>, writer: usize, mut chance: Chance) {
    loop {
        let decided = chance.next();
        print_line(&format!("T {writer} {decided}"));
        let attempt = Ledger::default().attempt(writer, decided);
        match store.commit(txn(&attempt)).await.expect("a disk that works") {
            Outcome::Committed { revision } => print_line(&format!("A {writer} {revision}")),
            conflict @ Outcome::Conflict { .. } => panic!("{conflict:?} without a condition"),
        }
    }
}

fn start(directory: &Path, seed: u64) -> Child {
    #[expect(
        clippy::disallowed_methods,
        reason = "a process of our own to kill; the host crate is not for tests"
    )]
    std::process::Command::new(std::env::current_exe().expect("this binary"))
        .args(["--exact", "kill::child", "--ignored", "--nocapture", "--test-threads=1"])
        .env(DIRECTORY, directory)
        .env(SEED, seed.to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .expect("started")
}

/// Records the process's output, kills it after this many acknowledgements, and records the rest.
fn listen_and_kill(mut child: Child, responses: u64, ledger: &mut Ledger) -> u64 {
    let output = BufReader::new(child.stdout.take().expect("piped"));
    let mut acknowledged = 0;
    let lines = output.lines().map(|line| line.expect("text")).skip_while(|line| line != "ready").skip(1);
    for line in lines {
        let mut words = line.split(' ');
        let mut number = || words.next().and_then(|word| word.parse::<u64>().ok());
        match (line.chars().next(), number(), number(), number()) {
            (Some('T'), None, Some(writer), Some(chance)) => {
                ledger.attempt(usize::try_from(writer).expect("small"), chance);
            }
            (Some('A'), None, Some(writer), Some(revision)) => {
                ledger.acknowledged_last(usize::try_from(writer).expect("small"), revision);
                acknowledged += 1;
            }
            _ => panic!("the writing process said {line:?}"),
        }
        if acknowledged == responses {
            child.kill().expect("killed");
        }
    }
    child.wait().expect("gone");
    acknowledged
}

#[test]
fn a_hundred_kills_under_eight_writers() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    let directory = directory.path().join("store");
    let mut ledger = Ledger::default();
    let mut chance = Chance::new(1);
    let mut responses = 0;
    let mut torn = 0;
    let kills = KILLS * soak();
    for seed in 0..kills {
        responses += listen_and_kill(start(&directory, seed), 1 + chance.below(300), &mut ledger);
        let store = open(&directory);
        torn += u64::from(store.recovery().torn.is_some());
        run(async { ledger.check(store.current_revision(), &all(&store).await) });
    }
    println!("{responses} responses, {torn} unfinished writes");
    assert!(responses > 50 * kills, "hardly anything was written: {responses}");
}
