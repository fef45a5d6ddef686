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
