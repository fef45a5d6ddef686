//! Graceful node shutdown.

use std::io;

use async_trait::async_trait;
use host::system::logind::Inhibitor;
use tokio::sync::mpsc;

use super::*;
use crate::config::shutdown::{ShutdownFields, ShutdownSettings};
use crate::node::shutdown::ShutdownManager;

/// A fake logind that the test controls, and that records when the inhibitor lock is released.
struct Machine {
    signals: mpsc::UnboundedReceiver<bool>,
    held: watch::Sender<bool>,
}

#[async_trait]
impl Inhibitor for Machine {
    async fn hold(&mut self) -> io::Result<()> {
        self.held.send_replace(true);
        Ok(())
    }

    fn release(&mut self) {
        self.held.send_replace(false);
    }

    async fn next(&mut self) -> io::Result<bool> {
        self.signals.recv().await.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

/// Starts the shutdown manager. Returns the channels that announce a shutdown and observe the inhibitor lock.
fn follow(node: &Node) -> (mpsc::UnboundedSender<bool>, watch::Receiver<bool>) {
    let (signal, signals) = mpsc::unbounded_channel();
    let (held, is_held) = watch::channel(false);
    let reported = ShutdownFields {
        grace: Duration::from_secs(30),
        critical: Duration::from_secs(10),
        ..ShutdownFields::default()
    };
    let manager = ShutdownManager {
        settings: ShutdownSettings::new(&reported).expect("sound"),
        events: EventRecorder::new(&node.context, "node-1", None),
        workers: node.workers.clone(),
        shutting_down: node.shutting_down.clone(),
    };
    node.context.tasks.spawn(async move { manager.handle_events(&mut Machine { signals, held }).await });
    (signal, is_held)
}

#[tokio::test(start_paused = true)]
async fn pods_terminate_in_order_before_shutdown() {
    let node = Node::new();
    let (signal, mut held) = follow(&node);
    node.runtime.set_script(Script { stop: Duration::from_secs(1000), ..Script::default() });
    let path = node.pod(json!({}), json!({"terminationGracePeriodSeconds": 600}));
    let critical = "namespaces/default/pods/critical";
    let container = json!({"name": "main", "image": "image:1", "imagePullPolicy": "IfNotPresent"});
    let spec = json!({"nodeName": "node-1", "containers": [container], "priority": 2_000_001_000,
        "terminationGracePeriodSeconds": 4});
    node.api.put(critical, json!({"metadata": {"generation": 1, "uid": "c"}, "spec": spec}));
    node.status(&path, "ready", is_ready).await;
    node.status(critical, "ready", is_ready).await;
    let begun = node.seconds();
    signal.send(true).expect("the manager is listening");
    let ended = |status: &Value| status.pointer("/containerStatuses/0/state/terminated").is_some();
    let status = node.status(&path, "ended", ended).await;
    assert!((20..=21).contains(&(node.seconds() - begun)), "the critical ones' 10 s are not its own");
    assert_eq!((&status["phase"], &status["reason"]), (&json!("Failed"), &json!("Terminated")));
    assert_eq!(status["message"], "Pod was terminated in response to imminent node shutdown.");
    let conditions = status["conditions"].as_array().expect("a list");
    assert!(
        conditions
            .iter()
            .any(|found| found["type"] == "DisruptionTarget" && found["reason"] == "TerminationByKubelet")
    );
    assert!(*held.borrow(), "the machine waits for the others");
    held.wait_for(|held| !held).await.expect("it lives");
    assert!((24..=26).contains(&(node.seconds() - begun)), "{}", node.seconds() - begun);
    assert_eq!(node.api.get(critical).expect("it stays")["status"]["reason"], "Terminated");
    assert_eq!(node.events("NodeShutdown"), ["Shutdown manager detected shutdown event"]);
}

#[tokio::test(start_paused = true)]
async fn new_pods_are_rejected_during_shutdown() {
    let node = Node::new();
    let (signal, mut held) = follow(&node);
    signal.send(true).expect("the manager is listening");
    node.shutting_down.subscribe().wait_for(|shutting_down| *shutting_down).await.expect("it lives");
    let path = node.pod(json!({}), json!({}));
    let status = node.status(&path, "refused", |status| status["phase"] == "Failed").await;
    assert_eq!(
        (&status["reason"], &status["message"]),
        (&json!("NodeShutdown"), &json!("Pod was rejected: Pod was rejected as the node is shutting down."))
    );
    assert!(
        node.events("NodeShutdown").contains(&"Pod was rejected as the node is shutting down.".to_owned())
    );
    signal.send(false).expect("the manager is listening");
    node.shutting_down.subscribe().wait_for(|shutting_down| !*shutting_down).await.expect("it lives");
    held.wait_for(|held| *held).await.expect("the next shutdown waits again");
    node.api.delete_pod(&path, 0);
    let later = "namespaces/default/pods/later";
    let container = json!({"name": "main", "image": "image:1", "imagePullPolicy": "IfNotPresent"});
    let spec = json!({"nodeName": "node-1", "containers": [container]});
    node.api.put(later, json!({"metadata": {"generation": 1, "uid": "l"}, "spec": spec}));
    node.status(later, "ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn critical_pods_run_until_the_others_are_torn_down() {
    let node = Node::new();
    let (signal, mut held) = follow(&node);
    let driver = node.named_pod("driver", "d", json!({}), json!({"priority": 2_000_001_000}));
    node.status(&driver, "ready", is_ready).await;
    node.status(&node.pod(json!({}), json!({})), "ready", is_ready).await;
    node.runtime.set_sandbox_stop_delay(Duration::from_secs(7));
    signal.send(true).expect("the manager is listening");
    held.wait_for(|held| !held).await.expect("it lives");
    let mut stops = node.runtime.calls("stop ");
    stops.retain(|call| !call.contains("sandbox"));
    let stops = seconds(&stops);
    assert_eq!(stops[1] - stops[0], 7);
}
