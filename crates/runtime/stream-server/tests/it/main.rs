//! The server with real clients: kubectl, and Python's WebSocket library. `clients.py` has the scenarios.

mod fixture;

use std::path::Path;

use host::process::{Command, LinuxRunner, Runner};

async fn run_scenario(arguments: &[&str]) {
    let home = tempfile::tempdir().unwrap();
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let out = here.join("../../../out");
    let listener = test_support::bind_tcp("127.0.0.1:0").await.unwrap();
    let mut command = Command::new(out.join("clients/bin/python"))
        .args([here.join("tests/it/clients.py"), out.join("bin/kubectl")])
        .args([listener.local_addr().unwrap().to_string()])
        .args(arguments)
        .timeout(test_support::TIMEOUT);
    command.env.insert("HOME".into(), home.path().into());
    tokio::select! {
        () = fixture::serve(listener) => panic!("it never returns"),
        outcome = LinuxRunner.run(&command) => if let Err(error) = outcome {
            panic!("{error}");
        },
    }
}

#[tokio::test]
async fn kubectl_over_spdy() {
    run_scenario(&["kubectl", "spdy"]).await;
}

#[tokio::test]
async fn kubectl_over_websockets() {
    run_scenario(&["kubectl", "websocket"]).await;
}

#[tokio::test]
async fn every_websocket_protocol() {
    run_scenario(&["channels"]).await;
}

#[tokio::test]
async fn slow_and_departing_clients() {
    run_scenario(&["departures"]).await;
}
