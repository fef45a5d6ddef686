//! Containers that the kernel kills for lack of memory.

use super::*;
use crate::shared::runtime::fake::OOM_EXIT_CODE;

#[tokio::test(start_paused = true)]
async fn a_kill_for_lack_of_memory_gets_an_event_and_another_exit_does_not() {
    let node = Node::idle();
    node.start(&Config::new("node-1", node._data.path()));
    let pod = node.pod(json!({"resources": {"limits": {"memory": "20Mi"}}}), json!({}));
    node.status(&pod, "ready", is_ready).await;

    for (earlier_restarts, code) in [(0, 1), (1, OOM_EXIT_CODE)] {
        assert!(node.events("OOMKilled").is_empty());
        node.runtime.exit("main", code);
        node.status(&pod, "restarted", |status| restarts(status) > earlier_restarts && is_ready(status))
            .await;
    }

    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(node.events("OOMKilled"), ["Container main was killed for lack of memory. Its limit is 20Mi"]);
    let events = node.api.under("namespaces/default/events/");
    let event = events.iter().find(|event| event["reason"] == "OOMKilled").expect("an event");
    assert_eq!(event["count"], 1);
    assert_eq!(event["involvedObject"]["fieldPath"], "spec.containers{main}");
}
