//! Device allocation with a plugin on a real socket. The integration tests cover containers.

use api_machinery::clock::Clock;
use serde_json::{Value, json};

use super::*;
use crate::fake_api::FakeApi;

#[path = "../../../tests/it/plugin.rs"]
mod plugin;

pub(crate) use plugin::{FakePlugin, RESOURCE};

fn context() -> Context {
    FakeApi::default().context(Clock::system())
}

/// A pod whose init containers and containers request these device counts; `+` marks a sidecar.
fn pod(uid: &str, init: &[&str], containers: &[&str]) -> Pod {
    let container = |(position, text): (usize, &&str)| -> Value {
        let count = text.trim_end_matches('+');
        let policy = text.ends_with('+').then_some("Always");
        let limits = json!({RESOURCE: count, "example.com/other": "1", "cpu": "1"});
        json!({"name": format!("{}{position}", &uid[..1]), "restartPolicy": policy, "resources": {"limits": limits}})
    };
    let all = |list: &[&str]| list.iter().enumerate().map(container).collect::<Vec<_>>();
    let mut init = all(init);
    for container in &mut init {
        container["name"] = json!(format!("init-{}", container["name"].as_str().expect("a name")));
    }
    serde_json::from_value(json!({
        "metadata": {"name": uid, "uid": uid}, "spec": {"initContainers": init, "containers": all(containers)},
    }))
    .expect("a pod")
}

async fn until(devices: &DeviceManager, allocatable: usize) {
    let mut amounts = devices.amounts();
    let there = |all: &Amounts| all.get(RESOURCE).is_some_and(|amount| amount.allocatable == allocatable);
    let found = tokio::time::timeout(Duration::from_secs(20), amounts.wait_for(there)).await;
    drop(found.expect("in time").expect("it goes on"));
}

/// Serves the manager, and registers a plugin with these healthy devices.
pub(crate) async fn register_plugin(devices: &Arc<DeviceManager>, list: &'static str) -> FakePlugin {
    devices.serve();
    let plugin = FakePlugin::start(&devices.directory, &devices.directory, list);
    plugin.register().await;
    until(devices, list.split(' ').count()).await;
    plugin
}

#[test]
fn upstream_host_paths_map_to_the_data_directory() {
    let cases = [
        ("/var/lib/kubelet/device-plugins", "/data/device-plugins"),
        ("/var/lib/kubelet/device-plugins/", "/data/device-plugins"),
        ("/var/lib/kubelet/pod-resources/kubelet.sock", "/data/pod-resources/kubelet.sock"),
        ("/var/lib/kubelet/pods", "/data/agent/pods"),
        ("/var/lib/kubelet/device-plugins-2", "/var/lib/kubelet/device-plugins-2"),
        ("/dev", "/dev"),
    ];
    for (path, expected) in cases {
        assert_eq!(
            node_files::paths::resolve_kubelet_path(Path::new("/data"), Path::new(path)),
            Path::new(expected)
        );
    }
}

#[tokio::test]
async fn devices_of_init_containers_are_reused() {
    let data = tempfile::tempdir().expect("a directory");
    let config = Config::new("n", data.path());
    host::files::create_dir(&config.paths().agent_dir(), 0o755).expect("a directory");
    let devices = DeviceManager::new(context(), &config);
    devices.serve();
    let plugin = FakePlugin::start(&devices.directory, data.path(), "a b c d e");
    let early = pod("early", &[], &["1"]);
    assert_eq!(
        devices.admit(&early).await.map_err(|error| error.to_string()),
        Ok(()),
        "no plugin is registered"
    );
    plugin.register().await;
    until(&devices, 5).await;
    assert!(plugin.calls().is_empty());

    // The sidecar reuses one of the first init container's two devices; the last container gets the other and a new
    // one.
    assert_eq!(
        devices.admit(&pod("u", &["2", "1+"], &["2"])).await.map_err(|error| error.to_string()),
        Ok(())
    );
    assert_eq!(plugin.calls(), ["allocate a e", "allocate a", "allocate b e"]);
    assert_eq!(
        devices.admit(&pod("u", &["2", "1+"], &["2"])).await.map_err(|error| error.to_string()),
        Ok(()),
        "it has them"
    );
    let detail =
        format!("requested number of devices unavailable for {RESOURCE}. Requested: 2, Available: 1");
    assert_eq!(devices.admit(&pod("v", &[], &["1", "2"])).await.unwrap_err().to_string(), detail);
    assert_eq!(plugin.calls(), ["allocate d"]);
    assert_eq!(
        devices.admit(&pod("w", &[], &["2"])).await.map_err(|error| error.to_string()),
        Ok(()),
        "of what failed nothing is held"
    );

    let known = DeviceManager::new(context(), &config);
    assert_eq!(
        known.amounts().borrow().get(RESOURCE),
        Some(&Default::default()),
        "a later kubelet knows of it"
    );
    plugin.set("a b!");
    until(&devices, 1).await;
    drop(plugin);
    until(&devices, 0).await;
    assert_eq!(devices.amounts().borrow()[RESOURCE].capacity, 2, "they may come back");
    devices.context.shutdown.cancel();
}
