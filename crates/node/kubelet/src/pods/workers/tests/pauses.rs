//! Pods that are paused for a backup. A directory stands for the cgroup hierarchy.

use tokio::time::sleep;

use super::*;
use crate::volumes::pod_pauses::Pause;

const LIMIT: Duration = Duration::from_secs(30);
const MOMENT: Duration = Duration::from_millis(100);

impl Node {
    fn cgroup(&self) -> PathBuf {
        self._data.path().join("cgroups/k/kubepods/besteffort/podu")
    }

    /// Starts the pod `u`, whose cgroup freezes at once.
    async fn freezable_pod(&self, container: Value) -> String {
        std::fs::create_dir_all(self.cgroup()).expect("created");
        for (file, text) in [("cgroup.procs", "7\n"), ("cgroup.events", "frozen 1\n"), ("cgroup.freeze", "0")]
        {
            std::fs::write(self.cgroup().join(file), text).expect("written");
        }

        let path = self.pod(container, json!({}));
        let is_running = |status: &Value| status.pointer("/containerStatuses/0/state/running").is_some();
        self.status(&path, "running", is_running).await;
        path
    }

    async fn pause(&self) -> anyhow::Result<Pause> {
        self.pauser.pause(vec!["u".to_owned(), "not-running".to_owned()], LIMIT).await
    }

    async fn pause_error(&self) -> String {
        self.pause().await.err().expect("it cannot be paused").to_string()
    }

    fn is_frozen(&self) -> bool {
        std::fs::read_to_string(self.cgroup().join("cgroup.freeze")).expect("read") == "1"
    }

    fn pause_records(&self) -> usize {
        node_files::files::list(&self._data.path().join("agent/paused-pods")).expect("listed").len()
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_thaws_with_the_last_of_its_pauses() {
    let node = Node::new();
    node.freezable_pod(json!({})).await;

    let first = node.pause().await.expect("paused");
    let second = node.pause().await.expect("paused");
    assert_eq!((node.is_frozen(), node.pause_records()), (true, 2));

    assert!(first.resume().await.expect("resumed"));
    assert_eq!((node.is_frozen(), node.pause_records()), (true, 1));
    assert!(second.resume().await.expect("resumed"));
    assert_eq!((node.is_frozen(), node.pause_records()), (false, 0));
}

#[tokio::test(start_paused = true)]
async fn a_pause_ends_when_it_is_dropped_at_its_limit_and_at_shutdown() {
    let node = Node::new();
    node.freezable_pod(json!({})).await;

    drop(node.pause().await.expect("paused"));
    sleep(MOMENT).await;
    assert!(!node.is_frozen());

    let pause = node.pause().await.expect("paused");
    sleep(LIMIT - MOMENT).await;
    assert!(node.is_frozen());
    sleep(2 * MOMENT).await;
    assert!(!node.is_frozen());
    assert!(!pause.resume().await.expect("resumed"));

    let pause = node.pause().await.expect("paused");
    node.context.shutdown.cancel();
    sleep(MOMENT).await;
    assert_eq!((node.is_frozen(), node.pause_records()), (false, 0));
    assert!(!pause.resume().await.expect("resumed"));
}

#[tokio::test(start_paused = true)]
async fn a_pause_that_another_process_has_thawed_has_not_held() {
    let node = Node::new();
    node.freezable_pod(json!({})).await;

    let pause = node.pause().await.expect("paused");
    std::fs::write(node.cgroup().join("cgroup.freeze"), "0").expect("thawed");
    assert!(!pause.resume().await.expect("resumed"));
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_does_not_freeze_or_is_not_in_its_cgroup_fails_the_pause() {
    let node = Node::new();
    node.freezable_pod(json!({})).await;

    std::fs::write(node.cgroup().join("cgroup.events"), "frozen 0\n").expect("written");
    let error = node.pause_error().await;
    assert!(error.contains("a process has not frozen in time"), "{error}");
    assert_eq!((node.is_frozen(), node.pause_records()), (false, 0));

    std::fs::write(node.cgroup().join("cgroup.procs"), "").expect("written");
    let error = node.pause_error().await;
    assert!(error.contains("the containers of pod u are not in its cgroup"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn no_probe_fails_during_a_pause_or_just_after_it() {
    let node = Node::new();
    let probe = json!({"exec": {"command": ["check"]}, "periodSeconds": 1, "failureThreshold": 1});
    let path = node.freezable_pod(json!({"livenessProbe": probe, "readinessProbe": probe})).await;
    node.status(&path, "ready", is_ready).await;

    let pause = node.pause().await.expect("paused");
    node.runtime.set_exec_code(1);
    sleep(Duration::from_secs(10)).await;
    assert!(pause.resume().await.expect("resumed"));
    sleep(Duration::from_secs(9)).await;
    node.runtime.set_exec_code(0);

    sleep(Duration::from_secs(10)).await;
    let status = &node.api.get(&path).expect("it is there")["status"];
    assert!(is_ready(status) && restarts(status) == 0, "{status}");
    assert_eq!(node.events("Unhealthy"), [""; 0]);

    node.runtime.set_exec_code(1);
    node.status(&path, "probed again", |status| restarts(status) > 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_a_pause_overtakes_is_repeated() {
    let node = Node::new();
    let probe = json!({"exec": {"command": ["hang"]}, "timeoutSeconds": 20, "failureThreshold": 1});
    let path = node.freezable_pod(json!({"startupProbe": probe})).await;

    sleep(Duration::from_secs(5)).await;
    assert!(node.pause().await.expect("paused").resume().await.expect("resumed"));
    sleep(Duration::from_secs(30)).await;
    assert_eq!(node.events("Unhealthy"), [""; 0]);

    node.status(&path, "restarted by the second attempt", |status| restarts(status) == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_deleted_pod_is_thawed_for_its_grace_period_and_not_paused_again() {
    let node = Node::new();
    node.runtime.set_script(Script { stop: Duration::from_secs(5), ..Script::default() });
    let path = node.freezable_pod(json!({})).await;

    let pause = node.pause().await.expect("paused");
    node.api.delete_pod(&path, 10);
    sleep(Duration::from_secs(1)).await;
    assert_eq!((node.is_frozen(), node.runtime.calls("stop ").len()), (false, 1));
    assert!(!pause.resume().await.expect("resumed"));

    let error = node.pause_error().await;
    assert!(error.contains("pod u is being stopped"), "{error}");
    node.gone(&path).await;
}

#[tokio::test(start_paused = true)]
async fn starts_and_pauses_take_turns() {
    let node = Node::new();
    let path = node.freezable_pod(json!({})).await;

    let pause = node.pause().await.expect("paused");
    node.runtime.exit("main", 1);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(node.runtime.calls("start").len(), 1);

    node.runtime.set_start_delay(Duration::from_secs(5));
    assert!(pause.resume().await.expect("resumed"));
    sleep(Duration::from_secs(1)).await;
    let begun = node.seconds();
    let _pause = node.pause().await.expect("paused");
    assert_eq!((node.seconds() - begun, node.is_frozen()), (4, true));
    node.status(&path, "restarted", |status| restarts(status) == 1).await;
}
