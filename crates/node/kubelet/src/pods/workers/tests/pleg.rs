//! The PLEG with a runtime whose event stream is unusable.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_stream_that_ends_at_once_falls_back_to_periodic_relisting() {
    let node = Node::idle();
    node.runtime.end_streams();
    node.runtime.set_script(Script { life: Some((Duration::from_secs(100), 0)), ..Script::default() });
    node.start(&Config::new("node-1", node._data.path()));
    let pod = node.pod(json!({}), json!({"restartPolicy": "Never"}));
    node.status(&pod, "succeeded", |status| status["phase"] == "Succeeded").await;
    assert!(node.seconds() <= 102, "the exit is seen at the next relist, not after {} s", node.seconds());
    assert!((100..120).contains(&node.runtime.relists()), "{} relists", node.runtime.relists());
}

#[tokio::test(start_paused = true)]
async fn a_runtime_that_never_responds_is_logged_as_an_error() {
    let log = tempfile::NamedTempFile::new().expect("a temporary file");
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().expect("a file")).finish();
    let _logging = tracing::subscriber::set_default(subscriber);
    let errors = || std::fs::read_to_string(log.path()).expect("a log").matches("runtime is down").count();
    let node = Node::idle();
    node.runtime.set_away(true);
    node.start(&Config::new("node-1", node._data.path()));
    for (seconds, expected) in [(5, 0), (10, 1), (200, 1), (100, 2)] {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        assert_eq!(errors(), expected, "after {} s", node.seconds());
    }
}
