//! Details of CRI requests and of their errors that the stock kubelet has too.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_container_is_created_with_its_images_user_and_its_sandboxs_attempt() {
    let node = Node::new();
    let path = node.pod(json!({}), json!({}));
    node.status(&path, "ready", is_ready).await;
    node.runtime.stop_sandbox("s1").await.expect("stopped");
    node.status(&path, "restarted", |status| restarts(status) == 1).await;
    let request = node.runtime.last_created();
    assert_eq!(request.sandbox_config.and_then(|config| config.metadata).expect("metadata").attempt, 1);
    let context = request.config.and_then(|config| config.linux?.security_context).expect("a context");
    assert_eq!(context.run_as_user.map(|user| user.value), Some(0));
}

#[tokio::test(start_paused = true)]
async fn a_failed_post_start_hook_has_upstreams_message_and_minimum_grace_period() {
    let node = Node::new();
    node.runtime.set_exec_code(7);
    let hook = json!({"lifecycle": {"postStart": {"exec": {"command": ["warm", "up"]}}}});
    node.pod(hook, json!({"terminationGracePeriodSeconds": 1}));
    tokio::time::sleep(Duration::from_secs(5)).await;
    let message = "Error: Exec lifecycle hook ([warm up]) for Container \"main\" in Pod \"p_default(u)\" failed - error: \
                   command 'warm up' exited with 7: , message: \"\"";
    assert_eq!(node.events("Failed"), [message]);
    let stops = node.runtime.calls("stop ");
    assert!(stops[0].ends_with("stop 2"), "{stops:?}");
}
