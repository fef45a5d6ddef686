//! The static CPU manager policy with real containers.

use std::time::Duration;

use grpc::Connection;
use kubelet::config::cpu_manager::StaticPolicyOptions;
use serde_json::{Value, json};

use crate::machine::{Machine, is_ready, until};
use crate::messages::{Empty, ListPodResourcesResponse};
use crate::pods::{FOREVER, container_id, pid_of, shell};
use crate::sandbox::{block_on, data_dir, isolated};

fn spec(cpu: &str) -> Value {
    let amounts = json!({"cpu": cpu, "memory": "32Mi"});
    let mut container = shell(FOREVER);
    container["resources"] = json!({"requests": amounts, "limits": amounts});
    json!({"containers": [container], "terminationGracePeriodSeconds": 1})
}

fn allowed_cpus(status: &Value) -> Vec<usize> {
    let pid = pid_of(container_id(status)).to_string().parse().ok().and_then(rustix::process::Pid::from_raw);
    let allowed = rustix::thread::sched_getaffinity(Some(pid.expect("a process"))).expect("it runs");
    (0..rustix::thread::CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).collect()
}

/// The CFS quota of a Guaranteed pod's cgroup, or of its container's; `None` if there is none.
fn quota(machine: &Machine, path: &str, container: &str) -> Option<u64> {
    let uid = machine.api.get(path).expect("a pod")["metadata"]["uid"].as_str().expect("a UID").to_owned();
    let container = container.rsplit('/').next().expect("an ID");
    let group = format!("{}/kubepods/pod{uid}/{container}", machine.config.cgroup_root);
    let text = std::fs::read_to_string(format!("/sys/fs/cgroup/cpu{group}/cpu.cfs_quota_us"))
        .or_else(|_| std::fs::read_to_string(format!("/sys/fs/cgroup{group}/cpu.max")));
    text.expect("a cgroup").split_whitespace().next()?.parse().ok()
}

#[test]
fn an_exclusive_cpu_is_taken_from_the_others_and_survives_a_restart() {
    isolated("cpus::an_exclusive_cpu_is_taken_from_the_others_and_survives_a_restart", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let mut machine = Machine::new(&data);
            machine.config.cpu_manager.static_policy = Some(StaticPolicyOptions::default());
            machine.config.reserved.cpu_millis = 100;
            machine.start();
            let shared = machine.pod("shared", spec("200m"));
            let shared_status = machine.status(&shared, "ready", is_ready).await;
            let all = allowed_cpus(&shared_status);

            let pinned = machine.pod("pinned", spec("1"));
            let pinned_status = machine.status(&pinned, "ready", is_ready).await;
            let [exclusive] = allowed_cpus(&pinned_status)[..] else { panic!("not exactly one CPU") };
            until("the shared pool has shrunk", || !allowed_cpus(&shared_status).contains(&exclusive)).await;
            assert_eq!(quota(&machine, &shared, container_id(&shared_status)), Some(20_000));
            assert_eq!(
                [quota(&machine, &pinned, ""), quota(&machine, &pinned, container_id(&pinned_status))],
                [None, None]
            );

            machine.stop().await;
            machine.start();
            let late = machine.pod("late", spec("200m"));
            assert!(!allowed_cpus(&machine.status(&late, "ready", is_ready).await).contains(&exclusive));
            let kubelet = Connection::new(&data.join("pod-resources/kubelet.sock"));
            let list = kubelet.unary::<_, ListPodResourcesResponse>(
                "/v1.PodResourcesLister/List",
                Empty {},
                Duration::from_secs(20),
            );
            let pods = list.await.expect("a response").pod_resources;
            let reported: Vec<_> = pods.iter().flat_map(|pod| &pod.containers[0].cpu_ids).collect();
            assert_eq!(reported, [&(exclusive as i64)]);

            machine.api.delete_pod(&pinned, 1);
            until("the shared pool has grown", || allowed_cpus(&shared_status) == all).await;
            for path in [&shared, &late] {
                machine.api.delete_pod(path, 1);
            }
            for path in [&pinned, &shared, &late] {
                machine.gone(path).await;
            }
            machine.end().await;
        });
    });
}
