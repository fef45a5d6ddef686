//! Usage statistics of real containers, and eviction of a pod that exceeds a limit.

use serde_json::{Value, json};

use crate::machine::{Machine, is_ready, within};
use crate::pods::shell;
use crate::sandbox::{block_on, data_dir, isolated};
use crate::server::{Authority, get};

const MIB: u64 = 1 << 20;

async fn summary(authority: &Authority, query: &str) -> Value {
    let (code, body) = within(get(authority, &format!("/stats/summary{query}")), "the summary").await;
    assert_eq!(code, 200, "{body}");
    serde_json::from_str(&body).expect("JSON")
}

fn number(value: &Value, path: &str) -> u64 {
    value.pointer(path).and_then(Value::as_u64).unwrap_or_else(|| panic!("no {path} in {value:#}"))
}

fn pod<'a>(summary: &'a Value, name: &str) -> &'a Value {
    let mut pods = summary["pods"].as_array().expect("a list").iter();
    pods.find(|pod| pod["podRef"]["name"] == name).unwrap_or_else(|| panic!("no {name} in {summary:#}"))
}

#[test]
fn statistics_are_complete_at_the_first_request() {
    isolated("stats::statistics_are_complete_at_the_first_request", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let authority = Authority::new();
            let mut machine = Machine::new(&data);
            machine.config.server = Some((([127, 0, 0, 1], 10250).into(), authority.server()));
            machine.start();
            let mut busy = shell("busybox head -c 5000000 /dev/zero > /scratch/file; while :; do :; done");
            busy["resources"] = json!({"limits": {"cpu": "300m", "memory": "64Mi"}});
            busy["volumeMounts"] = json!([{"name": "scratch", "mountPath": "/scratch"}]);
            let path = machine.pod(
                "busy",
                json!({
                    "terminationGracePeriodSeconds": 1, "containers": [busy],
                    "volumes": [{"name": "scratch", "emptyDir": {}}],
                }),
            );
            machine.status(&path, "ready", is_ready).await;
            let found = summary(&authority, "?only_cpu_and_memory=true").await;
            let busy = pod(&found, "busy");
            // It may be below its limit on a busy machine.
            let cores = number(busy, "/containers/0/cpu/usageNanoCores");
            assert!((20_000_000..400_000_000).contains(&cores), "{cores}");
            assert!(number(&found, "/node/cpu/usageNanoCores") >= cores / 2);
            let memory = number(busy, "/memory/workingSetBytes");
            assert!((1..64 * MIB).contains(&memory), "{memory}");
            assert_eq!(number(busy, "/memory/availableBytes"), 64 * MIB - memory);
            assert!(busy.get("volume").is_none());

            let found = summary(&authority, "").await;
            let busy = pod(&found, "busy");
            assert!(number(busy, "/volume/0/usedBytes") >= 5_000_000);
            assert!(number(busy, "/ephemeral-storage/usedBytes") >= 5_000_000);
            assert_eq!(busy.pointer("/network/name"), Some(&json!("eth0")), "{busy:#}");
            assert!(number(&found, "/node/fs/capacityBytes") > number(&found, "/node/fs/availableBytes"));
            assert!(number(&found, "/node/runtime/imageFs/capacityBytes") > 0);
            machine.api.delete_pod(&path, 1);
            machine.gone(&path).await;
            machine.end().await;
        });
    });
}

#[test]
fn a_pod_that_fills_its_volume_is_evicted() {
    isolated("stats::a_pod_that_fills_its_volume_is_evicted", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let mut machine = Machine::new(&data);
            machine.start();
            let mut greedy =
                shell("busybox head -c 3000000 /dev/zero > /scratch/file; while :; do sleep 1000; done");
            greedy["volumeMounts"] = json!([{"name": "scratch", "mountPath": "/scratch"}]);
            let path = machine.pod(
                "greedy",
                json!({
                    "terminationGracePeriodSeconds": 600, "containers": [greedy],
                    "volumes": [{"name": "scratch", "emptyDir": {"sizeLimit": "1Mi"}}],
                }),
            );
            let status = machine.status(&path, "evicted", |status| status["reason"] == "Evicted").await;
            assert_eq!(status["phase"], "Failed");
            assert_eq!(status["message"], "Usage of EmptyDir volume \"scratch\" exceeds the limit \"1Mi\". ");
            let words = "Warning Evicted: Usage of EmptyDir volume \"scratch\" exceeds the limit \"1Mi\". ";
            assert!(machine.events().iter().any(|event| event == words), "{:?}", machine.events());
            machine.api.delete_pod(&path, 1);
            machine.gone(&path).await;
            machine.end().await;
        });
    });
}
