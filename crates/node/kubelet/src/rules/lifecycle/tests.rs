//! Table tests of decisions and statuses. The notation of each column is explained at its parser.

use k8s_openapi::api::core::v1::{ContainerStatus, PodStatus};
use serde_json::{Value, json};

use super::*;

const NOW: i64 = 1_000_000;

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(NOW + seconds).expect("a time")
}

/// The value of `key=value` in a line.
fn word<'a>(detail: &[&'a str], key: &str) -> Option<&'a str> {
    detail.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

fn number(detail: &[&str], key: &str) -> Option<i64> {
    word(detail, key).map(|text| text.parse().expect("a number"))
}

/// Lines of `sandbox ID ready|dead [ip=] [n=]` and `NAME running|created|exited|unknown [code=] [ago=] [n=] [in=] [id=]
/// [cpu=] [hash=]`; `cpu` is the request that it was created with.
fn runtime(text: &str) -> RuntimePod {
    let mut pod = RuntimePod::default();
    for line in text.split(';').map(str::trim).filter(|line| !line.is_empty()) {
        let detail: Vec<_> = line.split(' ').collect();
        let n = u32::try_from(number(&detail, "n").unwrap_or(0)).expect("small");
        let ago = number(&detail, "ago").unwrap_or(60);
        if detail[0] == "sandbox" {
            pod.sandboxes.push(Sandbox {
                id: detail[1].to_owned(),
                ready: detail[2] == "ready",
                attempt: n,
                created_at: at(-100),
                ips: word(&detail, "ip").map(str::to_owned).into_iter().collect(),
            });
            continue;
        }
        let state = match detail[1] {
            "running" => State::Running,
            "created" => State::Created,
            "exited" => State::Exited,
            _ => State::Unknown,
        };
        let exited = state == State::Exited;
        pod.containers.push(RuntimeContainer {
            id: word(&detail, "id").map_or_else(|| format!("{}{n}", detail[0]), str::to_owned),
            name: detail[0].to_owned(),
            sandbox: word(&detail, "in").unwrap_or("s0").to_owned(),
            state,
            restart_count: n,
            round: 0,
            created_at: at(-ago - 2),
            started_at: (state != State::Created).then(|| at(-ago - 1)),
            finished_at: exited.then(|| at(-ago)),
            exit_code: i32::try_from(number(&detail, "code").unwrap_or(0)).expect("small"),
            reason: String::new(),
            message: String::new(),
            image: "image".to_owned(),
            image_id: String::new(),
            hash: word(&detail, "hash").unwrap_or_default().to_owned(),
            pod_resources: None,
            resources: word(&detail, "cpu")
                .map(|cpu| serde_json::from_value(json!({"requests": {"cpu": cpu}})).expect("resources")),
            log_path: String::new(),
            recursive_read_only: Vec::new(),
            user: None,
        });
    }
    pod.sort();
    pod
}

fn op(detail: &[&str]) -> Operation {
    match detail {
        ["admit", ..] => Operation::Admit,
        ["volumes", ..] => Operation::Volumes,
        ["sandbox", ..] => Operation::Sandbox,
        ["start", name, ..] => Operation::Start((*name).to_owned()),
        ["kill", name, ..] => Operation::Kill((*name).to_owned()),
        ["delete", ..] => Operation::Delete,
        ["resize", ..] => Operation::Resize,
        _ => panic!("no op: {detail:?}"),
    }
}

/// The worker's state, with volumes ready by default: `unprepared`, `bare` (no devices), `torn`, `reclaims`, `deleted`, `ending
/// ago=`, `stopped ID`, `flight OP [until=]`, `again OP in=`, `crash NAME after=SECONDS`, `waiting NAME REASON [in=]`,
/// `probed NAME [started] [ready] [failed]`, `replaced NAME`, `narrow` (the pod's cgroup limits are zero).
fn memory(text: &str, seen: &RuntimePod) -> WorkerState {
    let mut worker_state =
        WorkerState { volumes_ready: true, started_at: Some(at(-100)), ..WorkerState::default() };
    for line in text.split(';').map(str::trim).filter(|line| !line.is_empty()) {
        let detail: Vec<_> = line.split(' ').collect();
        let rest = &detail[1..];
        match detail[0] {
            "unprepared" => worker_state.volumes_ready = false,
            "bare" => worker_state.awaits_devices = true,
            "torn" => worker_state.torn_down = true,
            "reclaims" => worker_state.reclaims_disk = true,
            "deleted" => worker_state.deleted = true,
            "narrow" => worker_state.limits = Some(Limits::default()),
            "replaced" => {
                let id = seen.instances_of(rest[0]).last().expect("it is there").id.clone();
                worker_state.containers.entry(rest[0].to_owned()).or_default().replaced_id = Some(id);
            }
            "ending" => worker_state.terminating_since = number(rest, "ago").map(|ago| at(-ago)),
            "stopped" => {
                worker_state.stopped_sandboxes.insert(rest[0].to_owned());
            }
            "flight" => {
                worker_state.in_flight.insert(op(rest), number(rest, "until").map(at));
            }
            "again" => {
                worker_state.retry_at.insert(op(rest), at(number(rest, "in").expect("when")));
            }
            "crash" => {
                // As if it had been restarted that often just before its current instance.
                let mut restart_backoff = Backoff::default();
                let times = number(rest, "times").expect("how often");
                for _ in 0..times {
                    restart_backoff = restart_backoff.next(at(-70), at(-65));
                }
                worker_state.containers.entry(rest[0].to_owned()).or_default().restart_backoff =
                    restart_backoff;
            }
            "waiting" => {
                let found = worker_state.containers.entry(rest[0].to_owned()).or_default();
                found.waiting = Some(Waiting { reason: rest[1].to_owned(), message: "words".to_owned() });
                found.retry_at = number(rest, "in").map(at);
            }
            "probed" => {
                let id = seen.newest_instance(rest[0]).expect("it is there").id.clone();
                let has = |what: &str| rest.contains(&what);
                let failed = has("failed").then_some(ProbeKind::Liveness);
                let results = ProbeResults { id, started: has("started"), ready: has("ready"), failed };
                worker_state.containers.entry(rest[0].to_owned()).or_default().probe_results = Some(results);
            }
            other => panic!("no memory of {other}"),
        }
    }
    worker_state
}

/// A pod with `main` alone unless the spec says otherwise. `meta`: `deleted grace=`, `phase= [initialized]`, `gone`,
/// `had=` (an ephemeral container that ended), `reason=`, and `ran=NAME:EXIT-CODE,NAME:running` (reported states).
fn pod(spec: &Value, meta: &str) -> Pod {
    let detail: Vec<_> = meta.split(' ').collect();
    let mut whole = json!({"containers": [{"name": "main", "image": "image"}], "restartPolicy": "Always"});
    for (field, value) in spec.as_object().expect("a spec") {
        whole[field] = value.clone();
    }
    let mut pod = json!({"metadata": {"name": "p", "namespace": "d", "uid": "u"}, "spec": whole});
    if detail.contains(&"deleted") {
        pod["metadata"]["deletionTimestamp"] = json!("1970-01-12T13:46:40Z");
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(number(&detail, "grace").unwrap_or(30));
    }
    if let Some(phase) = word(&detail, "phase") {
        pod["status"] = json!({"phase": phase});
    }
    if detail.contains(&"initialized") {
        pod["status"]["conditions"] = json!([{"type": "Initialized", "status": "True"}]);
    }
    if let Some(reason) = word(&detail, "reason") {
        pod["status"]["reason"] = json!(reason);
    }
    if let Some(states) = word(&detail, "ran") {
        pod["status"]["containerStatuses"] = states.split(',').map(reported_container).collect();
    }
    if let Some(name) = word(&detail, "had") {
        let state = json!({"terminated": {"exitCode": 3, "reason": "Error"}});
        pod["status"]["ephemeralContainerStatuses"] = json!([{"name": name, "image": "i", "imageID": "", "ready": false,
            "restartCount": 0, "containerID": "fake://x", "state": state}]);
    }
    serde_json::from_value(pod).expect("a pod")
}

fn reported_container(text: &str) -> Value {
    let (name, state) = text.split_once(':').expect("a name and a state");
    let state = match state.parse::<i32>() {
        Ok(code) => json!({"terminated": {"exitCode": code, "reason": "Exited"}}),
        Err(_) => json!({"running": {}}),
    };
    json!({"name": name, "image": "i", "imageID": "", "ready": false, "restartCount": 0, "containerID": "fake://x", "state": state})
}

fn action(action: &Action) -> String {
    match action {
        Action::Admit => "admit".to_owned(),
        Action::PrepareVolumes => "volumes".to_owned(),
        Action::CreateSandbox { attempt } => format!("sandbox {attempt}"),
        Action::StopSandboxes { ids } => format!("stop {}", ids.join(",")),
        Action::Start { name, restart_count, restart_backoff, .. } => {
            format!("start {name} {restart_count} then {}s", restart_backoff.delay().as_secs())
        }
        Action::Kill { id, grace, .. } => format!("kill {id} {}s", grace.as_secs()),
        Action::PreStop { id, grace, .. } => format!("hook {id} {}s", grace.as_secs()),
        Action::Resize { ids, .. } => format!("resize {}", ids.join(",")),
        Action::Cancel(op) => format!("cancel {op:?}"),
        Action::RemoveDead { containers, sandboxes } => {
            let all: Vec<_> = containers.iter().chain(sandboxes).map(String::as_str).collect();
            format!("collect {}", all.join(","))
        }
        Action::Teardown => "teardown".to_owned(),
        Action::Delete => "delete".to_owned(),
        Action::Finish => "finish".to_owned(),
    }
}

fn state(status: &ContainerStatus) -> String {
    let state = status.state.clone().unwrap_or_default();
    let text = |reason: Option<String>| reason.unwrap_or_default();
    let detail = if state.running.is_some() {
        "running".to_owned()
    } else if let Some(waiting) = state.waiting {
        text(waiting.reason)
    } else {
        let ended = state.terminated.unwrap_or_default();
        format!("{}:{}", text(ended.reason), ended.exit_code)
    };
    let ready = if status.ready { "+" } else { "" };
    format!("{} {detail}{ready}", status.name)
}

fn summary(status: &PodStatus) -> String {
    let init = status.init_container_statuses.iter().flatten();
    let ephemeral = status.ephemeral_container_statuses.iter().flatten();
    let all = init.chain(status.container_statuses.iter().flatten()).chain(ephemeral);
    let all: Vec<_> = all.map(state).collect();
    let conditions = status.conditions.iter().flatten();
    let yes: Vec<_> =
        conditions.filter(|found| found.status == "True").map(|found| found.type_.as_str()).collect();
    let ready = if yes.contains(&"Ready") { " Ready" } else { "" };
    format!("{}{ready}; {}", status.phase.as_deref().unwrap_or_default(), all.join(", "))
}

struct Case {
    name: &'static str,
    spec: Value,
    meta: &'static str,
    runtime: &'static str,
    worker_state: &'static str,
    actions: &'static str,
    status: &'static str,
}

fn check(cases: Vec<Case>) {
    let node = NodeFacts {
        addresses: vec!["192.0.2.1".to_owned()],
        runtime_name: "fake".to_owned(),
        ..NodeFacts::default()
    };
    let mut wrong = Vec::new();
    for case in cases {
        let seen = runtime(case.runtime);
        let mut worker_state = memory(case.worker_state, &seen);
        let pod = pod(&case.spec, case.meta);
        worker_state.limits.get_or_insert_with(|| crate::rules::podspec::pod_limits(&pod));
        let gone = case.meta.contains("gone");
        let inputs =
            Inputs { pod: &pod, gone, runtime: &seen, worker_state: &worker_state, node: &node, now: at(0) };
        let decision = decide(&inputs);
        let mut found: Vec<_> = decision.actions.iter().map(action).collect();
        if let Some(wake) = decision.wake {
            found.push(format!("wake +{}s", wake.duration_since(at(0)).as_secs()));
        }
        let found = found.join("; ");
        let status = summary(&pod_status(&inputs));
        if found != case.actions || status != case.status {
            wrong.push(format!(
                "{}\n  actions {found:?}\n  not     {:?}\n  status {status:?}\n  not    {:?}",
                case.name, case.actions, case.status
            ));
        }
        // Decisions are deterministic.
        assert_eq!(decide(&inputs), decision);
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

macro_rules! cases {
    ($($name:literal: $spec:tt $meta:literal, $runtime:literal, $worker_state:literal => $actions:literal, $status:literal;)*) => {
        vec![$(Case { name: $name, spec: json!($spec), meta: $meta, runtime: $runtime, worker_state: $worker_state,
            actions: $actions, status: $status }),*]
    };
}

#[test]
fn a_pod_comes_up_step_by_step() {
    check(cases! {
        "new": {} "", "", "unprepared" => "volumes", "Pending; main ContainerCreating";
        "the sandbox waits for volumes": {} "", "", "unprepared; flight volumes" => "", "Pending; main ContainerCreating";
        "and follows them": {} "", "", "" => "sandbox 0", "Pending; main ContainerCreating";
        "devices come first": {} "", "", "unprepared; bare" => "admit", "Pending; main ContainerCreating";
        "until they are there": {} "", "", "unprepared; bare; flight admit" => "", "Pending; main ContainerCreating";
        "or nobody wants them": {} "deleted", "", "bare; flight admit" => "cancel Admit", "Pending; main ContainerCreating";
        "the sandbox is under way": {} "", "", "flight sandbox" => "", "Pending; main ContainerCreating";
        "the sandbox failed": {} "", "", "again sandbox in=2" => "wake +2s", "Pending; main ContainerCreating";
        "no address yet": {} "", "sandbox s0 ready", "" => "stop s0", "Pending; main ContainerCreating";
        "volumes are late": {} "", "sandbox s0 ready ip=1", "unprepared; flight volumes" => "", "Pending; main ContainerCreating";
        "all is there": {} "", "sandbox s0 ready ip=1", "" => "start main 0 then 0s", "Pending; main ContainerCreating";
        "on the node's network": {"hostNetwork": true} "", "sandbox s0 ready", "" => "start main 0 then 0s", "Pending; main ContainerCreating";
        "being started": {} "", "sandbox s0 ready ip=1; main created", "flight start main" => "", "Pending; main ContainerCreating";
        "made, and then we died": {} "", "sandbox s0 ready ip=1; main created", "" => "collect main0", "Pending; main ContainerCreating";
        "runs": {} "", "sandbox s0 ready ip=1; main running", "" => "", "Running Ready; main running+";
        "image missing": {} "", "sandbox s0 ready ip=1", "waiting main ErrImagePull in=3" => "wake +3s", "Pending; main ErrImagePull";
        "image tried again": {} "", "sandbox s0 ready ip=1", "waiting main ImagePullBackOff in=-1" => "start main 0 then 0s", "Pending; main ImagePullBackOff";
    });
}

#[test]
fn containers_restart_according_to_their_policy() {
    check(cases! {
        "always, first time": {} "", "sandbox s0 ready ip=1; main exited code=0 ago=0", "" => "start main 1 then 10s", "Running; main Completed:0";
        "held back": {} "", "sandbox s0 ready ip=1; main exited code=1 ago=4 n=1", "crash main times=1" => "wake +6s", "Running; main CrashLoopBackOff";
        "held back longer": {} "", "sandbox s0 ready ip=1; main exited code=1 ago=4 n=3", "crash main times=3" => "wake +36s", "Running; main CrashLoopBackOff";
        "five minutes at most": {} "", "sandbox s0 ready ip=1; main exited code=1 ago=0 n=9", "crash main times=9" => "wake +300s", "Running; main CrashLoopBackOff";
        "the time is over": {} "", "sandbox s0 ready ip=1; main exited code=1 ago=20 n=2", "crash main times=2" => "start main 3 then 40s", "Running; main Error:1";
        "being started again": {} "", "sandbox s0 ready ip=1; main exited code=1 ago=20 n=2", "crash main times=2; flight start main" => "", "Running; main CrashLoopBackOff";
        "created again, not started": {} "", "sandbox s0 ready ip=1; main created n=3; main exited code=1 ago=20 n=2", "crash main times=2; flight start main" => "", "Running; main CrashLoopBackOff";
        "on failure, failed": {"restartPolicy": "OnFailure"} "", "sandbox s0 ready ip=1; main exited code=1 ago=0", "" => "start main 1 then 10s", "Running; main Error:1";
        "on failure, done": {"restartPolicy": "OnFailure"} "", "sandbox s0 ready ip=1; main exited code=0 ago=0", "" => "stop s0", "Succeeded; main Completed:0";
        "never": {"restartPolicy": "Never"} "", "sandbox s0 ready ip=1; main exited code=7 ago=0", "" => "stop s0", "Failed; main Error:7";
        "over, stopped": {"restartPolicy": "Never"} "phase=Failed", "sandbox s0 dead; main exited code=7", "stopped s0" => "teardown", "Failed; main Error:7";
        "over, torn down": {"restartPolicy": "Never"} "phase=Failed", "sandbox s0 dead; main exited code=7", "stopped s0; torn" => "", "Failed; main Error:7";
        "over is over": {} "phase=Succeeded", "", "torn" => "", "Succeeded; ";
        "one of two runs": {"restartPolicy": "Never", "containers": [{"name": "a"}, {"name": "b"}]} "", "sandbox s0 ready ip=1; a exited code=1; b running", "" => "", "Running; a Error:1, b running+";
        "one of two failed": {"restartPolicy": "Never", "containers": [{"name": "a"}, {"name": "b"}]} "", "sandbox s0 ready ip=1; a exited code=1; b exited code=0", "" => "stop s0", "Failed; a Error:1, b Completed:0";
        "the deadline": {"activeDeadlineSeconds": 100} "", "sandbox s0 ready ip=1; main running", "" => "kill main0 30s", "Failed; main running+";
        "a setting of its own": {"securityContext": {"sysctls": [{"name": "net.ipv4.tcp_syncookies", "value": "0"}]}} "", "", "" => "sandbox 0", "Pending; main ContainerCreating";
        "a setting that harms others": {"securityContext": {"sysctls": [{"name": "kernel.msgmax", "value": "9"}]}} "", "", "" => "teardown", "Failed; main ContainerCreating";
        "the node's own setting": {"hostNetwork": true, "securityContext": {"sysctls": [{"name": "net/ipv4/tcp_syncookies", "value": "0"}]}} "", "", "torn" => "", "Failed; main ContainerCreating";
        "before the deadline": {"activeDeadlineSeconds": 130} "", "sandbox s0 ready ip=1; main running", "" => "wake +30s", "Running Ready; main running+";
    });
}

#[test]
fn init_containers_go_one_by_one_and_sidecars_stay() {
    check(cases! {
        "first": {"initContainers": [{"name": "a"}, {"name": "b"}]} "", "sandbox s0 ready ip=1", "" => "start a 0 then 0s", "Pending; a PodInitializing, b PodInitializing, main PodInitializing";
        "first runs": {"initContainers": [{"name": "a"}, {"name": "b"}]} "", "sandbox s0 ready ip=1; a running", "" => "", "Pending; a running, b PodInitializing, main PodInitializing";
        "second": {"initContainers": [{"name": "a"}, {"name": "b"}]} "", "sandbox s0 ready ip=1; a exited code=0", "" => "start b 0 then 0s", "Pending; a Completed:0+, b PodInitializing, main PodInitializing";
        "through": {"initContainers": [{"name": "a"}]} "", "sandbox s0 ready ip=1; a exited code=0", "" => "start main 0 then 0s", "Pending; a Completed:0+, main PodInitializing";
        "failed, again": {"initContainers": [{"name": "a"}]} "", "sandbox s0 ready ip=1; a exited code=1 ago=0", "" => "start a 1 then 10s", "Pending; a Error:1, main PodInitializing";
        "failed for good": {"restartPolicy": "Never", "initContainers": [{"name": "a"}]} "", "sandbox s0 ready ip=1; a exited code=1", "" => "stop s0", "Failed; a Error:1, main PodInitializing";
        "failed for good behind a sidecar": {"restartPolicy": "Never", "initContainers": [{"name": "a", "restartPolicy": "Always"}, {"name": "b"}]} "", "sandbox s0 ready ip=1; a exited code=0 ago=0; b exited code=1", "" => "stop s0", "Failed; a Completed:0, b Error:1, main PodInitializing";
        "and over": {"restartPolicy": "Never", "initContainers": [{"name": "a"}, {"name": "b"}]} "phase=Failed", "sandbox s0 dead; a exited code=1", "stopped s0; torn" => "", "Failed; a Error:1, b PodInitializing, main PodInitializing";
        "over, and what had begun is lost": {"restartPolicy": "Never", "initContainers": [{"name": "a"}]} "phase=Failed initialized", "sandbox s0 dead; a exited code=0", "stopped s0; torn" => "", "Failed; a Completed:0+, main ContainerStatusUnknown:137";
        "a sidecar first": {"initContainers": [{"name": "a", "restartPolicy": "Always"}]} "", "sandbox s0 ready ip=1", "" => "start a 0 then 0s", "Pending; a PodInitializing, main PodInitializing";
        "beside a sidecar": {"initContainers": [{"name": "a", "restartPolicy": "Always"}]} "", "sandbox s0 ready ip=1; a running", "" => "start main 0 then 0s", "Pending; a running+, main PodInitializing";
        "a sidecar ended": {"initContainers": [{"name": "a", "restartPolicy": "Always"}]} "", "sandbox s0 ready ip=1; a exited code=0 ago=0; main running", "" => "start a 1 then 10s", "Running; a Completed:0, main running+";
        "its pod ended": {"restartPolicy": "Never", "initContainers": [{"name": "a", "restartPolicy": "Always"}]} "", "sandbox s0 ready ip=1; a running; main exited code=0", "" => "kill a0 30s", "Running; a running+, main Completed:0";
        "sidecars last": {"initContainers": [{"name": "a", "restartPolicy": "Always"}, {"name": "b", "restartPolicy": "Always"}]} "deleted", "sandbox s0 ready ip=1; a running; b running; main running", "" => "kill main0 30s; wake +30s", "Running Ready; a running+, b running+, main running+";
        "in reverse": {"initContainers": [{"name": "a", "restartPolicy": "Always"}, {"name": "b", "restartPolicy": "Always"}]} "deleted", "sandbox s0 ready ip=1; a running; b running; main exited", "" => "kill b0 30s; wake +30s", "Running; a running+, b running+, main Completed:0";
    });
}

#[test]
fn ephemeral_containers_are_started_once() {
    check(cases! {
        "added": {"ephemeralContainers": [{"name": "d"}]} "", "sandbox s0 ready ip=1; main running", "" => "start d 0 then 0s", "Running Ready; main running+, d ContainerCreating";
        "while others begin": {"initContainers": [{"name": "a"}], "ephemeralContainers": [{"name": "d"}]} "", "sandbox s0 ready ip=1; a running", "" => "start d 0 then 0s", "Pending; a running, main PodInitializing, d PodInitializing";
        "runs": {"ephemeralContainers": [{"name": "d"}]} "", "sandbox s0 ready ip=1; main running; d running", "" => "", "Running Ready; main running+, d running";
        "ended, and that is that": {"ephemeralContainers": [{"name": "d"}]} "", "sandbox s0 ready ip=1; main running; d exited code=1 ago=0", "" => "", "Running Ready; main running+, d Error:1";
        "the runtime forgot it": {"ephemeralContainers": [{"name": "d"}]} "had=d", "sandbox s0 ready ip=1; main running", "" => "", "Running Ready; main running+, d Error:3";
        "it holds no pod back": {"restartPolicy": "Never", "ephemeralContainers": [{"name": "d"}]} "", "sandbox s0 ready ip=1; main exited; d running", "" => "kill d0 30s", "Running; main Completed:0, d running";
        "nor does it start in a pod that ends": {"ephemeralContainers": [{"name": "d"}]} "deleted", "sandbox s0 ready ip=1; main running", "" => "kill main0 30s", "Running Ready; main running+, d ContainerCreating";
    });
}

#[test]
fn running_containers_are_resized_to_their_allocation() {
    let requesting =
        |cpu: &str| json!([{"name": "main", "image": "image", "resources": {"requests": {"cpu": cpu}}}]);
    let mut by_restart = requesting("2");
    by_restart[0]["resizePolicy"] = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    let case = |name, containers: &Value, runtime, worker_state, actions, status| Case {
        name,
        spec: json!({"containers": containers, "restartPolicy": "OnFailure"}),
        meta: "",
        runtime,
        worker_state,
        actions,
        status,
    };
    let two = requesting("2");
    let fine = "Running Ready; main running+";
    check(vec![
        case("the same", &two, "sandbox s0 ready ip=1; main running cpu=2000m", "", "", fine),
        case("unknown", &two, "sandbox s0 ready ip=1; main running", "", "", fine),
        case("more", &two, "sandbox s0 ready ip=1; main running cpu=1", "", "resize main0", fine),
        case("under way", &two, "sandbox s0 ready ip=1; main running cpu=1", "flight resize", "", fine),
        case(
            "the pod's group alone",
            &two,
            "sandbox s0 ready ip=1; main running cpu=2",
            "narrow",
            "resize ",
            fine,
        ),
        case(
            "it wants a restart",
            &by_restart,
            "sandbox s0 ready ip=1; main running cpu=1",
            "",
            "kill main0 30s",
            fine,
        ),
        case(
            "and comes back, although it ended well",
            &by_restart,
            "sandbox s0 ready ip=1; main exited cpu=1 ago=0",
            "replaced main",
            "start main 1 then 0s",
            "Running; main ContainerCreating",
        ),
    ]);
}

#[test]
fn termination_is_ordered() {
    check(cases! {
        "deleted": {} "deleted grace=7", "sandbox s0 ready ip=1; main running", "ending ago=2" => "kill main0 5s", "Running Ready; main running+";
        "with all the time that a number has room for": {} "deleted grace=9223372036854775807", "sandbox s0 ready ip=1; main running", "ending ago=2" => "kill main0 2147483645s", "Running Ready; main running+";
        "being ended": {} "deleted grace=7", "sandbox s0 ready ip=1; main running", "ending ago=2; flight kill main until=5" => "", "Running Ready; main running+";
        "sooner after all": {} "deleted grace=3", "sandbox s0 ready ip=1; main running", "ending ago=0; flight kill main until=20" => "kill main0 3s", "Running Ready; main running+";
        "late": {} "deleted grace=1", "sandbox s0 ready ip=1; main running", "ending ago=9" => "kill main0 2s", "Running Ready; main running+";
        "late, and being ended": {} "deleted grace=1", "sandbox s0 ready ip=1; main running", "ending ago=9; flight kill main until=1" => "", "Running Ready; main running+";
        "while starting": {} "deleted", "sandbox s0 ready ip=1", "unprepared; flight start main; flight volumes" => "cancel Volumes; cancel Start(\"main\")", "Pending; main ContainerCreating";
        "ended": {} "deleted", "sandbox s0 ready ip=1; main exited code=137", "" => "stop s0", "Failed; main Error:137";
        "stopped": {} "deleted", "sandbox s0 dead; main exited code=0", "stopped s0" => "teardown", "Succeeded; main Completed:0";
        "torn down": {} "deleted", "sandbox s0 dead; main exited code=0", "stopped s0; torn" => "delete", "Succeeded; main Completed:0";
        "deleted in the API": {} "deleted", "sandbox s0 dead; main exited code=0", "stopped s0; torn; deleted" => "collect main0,s0", "Succeeded; main Completed:0";
        "nothing is left": {} "deleted", "", "torn; deleted" => "finish", "Failed; main ContainerStatusUnknown:137";
        "gone without a word": {} "gone", "sandbox s0 ready ip=1; main running", "deleted; ending ago=0" => "kill main0 30s", "Running Ready; main running+";
        "gone, nothing left": {} "gone", "", "deleted; torn" => "finish", "Pending; main ContainerCreating";
    });
}

#[test]
fn sandboxes_and_probes() {
    check(cases! {
        "the sandbox died": {} "", "sandbox s0 dead; main running", "" => "kill main0 30s", "Running Ready; main running+";
        "its network is taken first": {} "", "sandbox s0 dead; main exited code=137 ago=0", "" => "stop s0", "Running; main Error:137";
        "a new one": {} "", "sandbox s0 dead; main exited code=137 ago=0", "stopped s0" => "sandbox 1", "Running; main Error:137";
        "and the container in it": {} "", "sandbox s1 ready n=1 ip=1; sandbox s0 dead; main exited code=137 ago=0", "stopped s0" => "start main 1 then 10s", "Running; main Error:137";
        "init containers start over": {"initContainers": [{"name": "a"}]} "", "sandbox s1 ready n=1 ip=1; sandbox s0 dead; a exited code=0; main exited code=1", "stopped s0" => "start a 1 then 10s", "Running; a Completed:0+, main Error:1";
        "a stray": {} "", "sandbox s1 ready n=1 ip=1; sandbox s0 dead; main running in=s0", "stopped s0" => "kill main0 30s", "Running Ready; main running+";
        "not ready": {"containers": [{"name": "main", "image": "image", "readinessProbe": {}}]} "", "sandbox s0 ready ip=1; main running", "probed main started" => "", "Running; main running";
        "ready": {"containers": [{"name": "main", "image": "image", "readinessProbe": {}}]} "", "sandbox s0 ready ip=1; main running", "probed main started ready" => "", "Running Ready; main running+";
        "not started": {"containers": [{"name": "main", "image": "image", "startupProbe": {}}]} "", "sandbox s0 ready ip=1; main running", "probed main ready" => "", "Running; main running";
        "not alive": {"containers": [{"name": "main", "image": "image", "livenessProbe": {"terminationGracePeriodSeconds": 4}}]} "", "sandbox s0 ready ip=1; main running", "probed main started ready failed" => "kill main0 4s", "Running Ready; main running+";
        "old ones go": {} "", "sandbox s0 ready ip=1; main running n=3; main exited n=2; main exited n=1; main exited n=0", "" => "collect main1,main0", "Running Ready; main running+";
        "old sandboxes go": {} "", "sandbox s1 ready n=1 ip=1; sandbox s0 dead; main running in=s1 n=1", "" => "collect s0", "Running Ready; main running+";
    });
}

#[test]
fn restart_counts_survive_a_runtime_that_forgot() {
    let node = NodeFacts::default();
    let mut pod = pod(&json!({}), "");
    let known = json!({"containerStatuses": [{"name": "main", "image": "i", "imageID": "", "ready": true, "restartCount": 4,
        "containerID": "fake://x"}]});
    pod.status = serde_json::from_value(known).expect("a status");
    let seen = runtime("sandbox s0 ready ip=1");
    let worker_state = memory("", &seen);
    let inputs = Inputs {
        pod: &pod,
        gone: false,
        runtime: &seen,
        worker_state: &worker_state,
        node: &node,
        now: at(0),
    };
    let actions: Vec<_> = decide(&inputs).actions.iter().map(action).collect();
    assert_eq!(actions, ["start main 5 then 0s"]);
}

#[test]
fn a_status_keeps_foreign_and_unchanged_fields() {
    let node = NodeFacts {
        addresses: vec!["192.0.2.1".to_owned()],
        runtime_name: "fake".to_owned(),
        ..NodeFacts::default()
    };
    let mut pod = pod(&json!({"readinessGates": [{"conditionType": "x/gate"}]}), "");
    let old = json!({"conditions": [
        {"type": "x/gate", "status": "False", "lastTransitionTime": "1970-01-01T00:00:01Z"},
        {"type": "Initialized", "status": "True", "lastTransitionTime": "1970-01-01T00:00:02Z"},
    ], "startTime": "1970-01-01T00:00:03Z"});
    pod.status = serde_json::from_value(old).expect("a status");
    let seen = runtime("sandbox s0 ready ip=10.0.0.9; main running");
    let worker_state = memory("", &seen);
    let inputs = Inputs {
        pod: &pod,
        gone: false,
        runtime: &seen,
        worker_state: &worker_state,
        node: &node,
        now: at(0),
    };
    let status = serde_json::to_value(pod_status(&inputs)).expect("a value");
    let condition = |kind: &str| {
        let all = status["conditions"].as_array().expect("a list");
        all.iter().find(|found| found["type"] == kind).cloned().expect("it is there")
    };
    assert_eq!(condition("x/gate")["status"], "False");
    assert_eq!(condition("Initialized")["lastTransitionTime"], "1970-01-01T00:00:02Z");
    assert_eq!(condition("ContainersReady")["status"], "True");
    let ready = condition("Ready");
    assert_eq!((&ready["status"], &ready["reason"]), (&json!("False"), &json!("ReadinessGatesNotReady")));
    assert_eq!(ready["message"], "the status of pod readiness gate \"x/gate\" is not \"True\", but False");
    assert_eq!(status["startTime"], "1970-01-01T00:00:03Z");
    assert_eq!((&status["podIP"], &status["hostIP"]), (&json!("10.0.0.9"), &json!("192.0.2.1")));
    assert_eq!(status.pointer("/containerStatuses/0/containerID"), Some(&json!("fake://main0")));
}

#[test]
fn backoff_doubles_and_resets() {
    let mut restart_backoff = Backoff::default();
    let mut now = at(0);
    let mut delays = Vec::new();
    for _ in 0..7 {
        now = restart_backoff.until(now).unwrap_or(now);
        restart_backoff = restart_backoff.next(now, now);
        delays.push(restart_backoff.delay().as_secs());
    }
    assert_eq!(delays, [10, 20, 40, 80, 160, 300, 300]);
    let well = now + Duration::from_secs(601);
    assert_eq!(restart_backoff.until(well), None, "it ran for ten minutes");
    assert_eq!(restart_backoff.next(well, well).delay(), backoff::CRASH_BACKOFF_INITIAL);
}

#[test]
fn a_deleted_pod_reaches_a_terminal_phase_however_far_it_got() {
    check(cases! {
        "created": {"initContainers": [{"name": "a"}]} "", "sandbox s0 ready ip=1; a created", "flight start a" => "", "Pending; a PodInitializing, main PodInitializing";
        "deleted then": {"initContainers": [{"name": "a"}]} "deleted", "sandbox s0 dead; a created", "stopped s0; torn" => "delete", "Failed; a ContainerStatusUnknown:137, main PodInitializing";
        "only a sidecar ran": {"initContainers": [{"name": "a", "restartPolicy": "Always"}]} "deleted phase=Pending initialized", "sandbox s0 dead; a exited code=0", "stopped s0; torn" => "delete", "Failed; a Completed:0, main PodInitializing";
        "init failed": {"initContainers": [{"name": "a"}]} "deleted", "sandbox s0 dead; a exited code=1", "stopped s0; torn" => "delete", "Failed; a Error:1, main PodInitializing";
    });
}

#[test]
fn init_containers_have_their_own_restart_policy() {
    check(cases! {
        "never": {"initContainers": [{"name": "a", "restartPolicy": "Never"}]} "", "sandbox s0 ready ip=1; a exited code=1", "" => "stop s0", "Failed; a Error:1, main PodInitializing";
        "by a rule": {"restartPolicy": "Never", "initContainers": [{"name": "a", "restartPolicy": "Never", "restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]}]} "", "sandbox s0 ready ip=1; a exited code=42", "" => "start a 1 then 10s", "Pending; a Error:42, main PodInitializing";
    });
}

#[test]
fn container_statuses_are_sorted_by_name() {
    check(cases! {
        "two": {"containers": [{"name": "b"}, {"name": "a"}]} "", "sandbox s0 ready ip=1; a running; b running", "" => "", "Running Ready; a running+, b running+";
    });
}

#[test]
fn containers_start_one_at_a_time_in_the_order_of_the_spec() {
    check(cases! {
        "the first": {"containers": [{"name": "b"}, {"name": "a"}]} "", "sandbox s0 ready ip=1", "" => "start b 0 then 0s", "Pending; a ContainerCreating, b ContainerCreating";
        "its hook runs": {"containers": [{"name": "b"}, {"name": "a"}]} "", "sandbox s0 ready ip=1; b running", "flight start b" => "", "Pending; a ContainerCreating, b running";
        "the second": {"containers": [{"name": "b"}, {"name": "a"}]} "", "sandbox s0 ready ip=1; b running", "" => "start a 0 then 0s", "Pending; a ContainerCreating, b running+";
        "the first failed": {"containers": [{"name": "b"}, {"name": "a"}]} "", "sandbox s0 ready ip=1", "waiting b ErrImagePull in=3" => "start a 0 then 0s; wake +3s", "Pending; a ContainerCreating, b ErrImagePull";
        "the first is being replaced": {"containers": [{"name": "b"}, {"name": "a"}]} "", "sandbox s0 ready ip=1; b running; a exited", "flight kill b until=9" => "", "Running; a Completed:0, b running+";
    });
}

#[test]
fn a_container_that_the_runtime_lost_follows_its_restart_policy() {
    check(cases! {
        "never": {"restartPolicy": "Never"} "ran=main:running", "", "" => "teardown", "Failed; main ContainerStatusUnknown:137";
        "never, done": {"restartPolicy": "Never"} "ran=main:0", "", "" => "teardown", "Succeeded; main Exited:0";
        "always": {} "ran=main:running", "sandbox s0 ready ip=1", "" => "start main 1 then 0s", "Running; main ContainerCreating";
        "pruned beside another": {"restartPolicy": "Never", "containers": [{"name": "a"}, {"name": "b"}]} "ran=a:1", "sandbox s0 ready ip=1; b running", "" => "", "Running; a Exited:1, b running+";
        "only what has not succeeded": {"restartPolicy": "OnFailure", "containers": [{"name": "a"}, {"name": "b"}]} "ran=a:0,b:running", "sandbox s0 ready ip=1", "" => "start b 1 then 0s", "Running; a Exited:0, b ContainerCreating";
        "unknown beside another": {"restartPolicy": "Never", "containers": [{"name": "a"}, {"name": "b"}]} "", "sandbox s0 ready ip=1; a unknown; b running", "" => "", "Running; a Error:137, b running+";
        "an init container": {"restartPolicy": "Never", "initContainers": [{"name": "a"}]} "ran=a:running", "", "" => "teardown", "Failed; a ContainerStatusUnknown:137, main PodInitializing";
        "an earlier init container": {"initContainers": [{"name": "a"}, {"name": "b"}]} "ran=a:0", "sandbox s0 ready ip=1; b running", "" => "", "Pending; a Exited:0, b running, main PodInitializing";
        "init containers start over": {"initContainers": [{"name": "a"}]} "ran=a:0,main:running", "sandbox s0 ready ip=1", "" => "start a 1 then 0s", "Running; a Exited:0, main PodInitializing";
    });
}

#[test]
fn finished_containers_are_removed_after_an_eviction_and_under_disk_pressure() {
    check(cases! {
        "evicted": {} "phase=Failed reason=Evicted", "sandbox s0 dead; main exited code=137", "stopped s0" => "collect main0,s0; teardown", "Failed; main Error:137";
        "for its logs": {} "phase=Succeeded", "sandbox s0 dead; main exited", "stopped s0; torn" => "", "Succeeded; main Completed:0";
        "under pressure": {} "phase=Succeeded", "sandbox s0 dead; main exited", "stopped s0; torn; reclaims" => "collect main0,s0", "Succeeded; main Completed:0";
    });
}

#[test]
fn sidecars_stop_last_whenever_a_pod_stops_but_not_after_its_grace_period() {
    check(cases! {
        "the sandbox died": {"initContainers": [{"name": "a", "restartPolicy": "Always"}]} "", "sandbox s0 dead; a running; main running", "" => "kill main0 30s; wake +30s", "Running Ready; a running+, main running+";
        "beside an ephemeral container": {"initContainers": [{"name": "a", "restartPolicy": "Always"}], "ephemeralContainers": [{"name": "d"}]} "deleted", "sandbox s0 ready ip=1; a running; main exited; d running", "" => "kill d0 30s; kill a0 30s", "Running; a running+, main Completed:0, d running";
        "overdue": {"initContainers": [{"name": "a", "restartPolicy": "Always"}]} "deleted grace=5", "sandbox s0 ready ip=1; a running; main running", "ending ago=5; flight kill main until=1" => "kill a0 2s", "Running Ready; a running+, main running+";
    });
}

#[test]
fn a_new_image_replaces_no_running_init_container() {
    check(cases! {
        "init": {"initContainers": [{"name": "a"}]} "", "sandbox s0 ready ip=1; a running hash=old", "" => "", "Pending; a running, main PodInitializing";
        "sidecar": {"initContainers": [{"name": "a", "restartPolicy": "Always"}]} "", "sandbox s0 ready ip=1; a running hash=old; main running", "" => "kill a0 30s", "Running Ready; a running+, main running+";
    });
}

#[test]
fn a_container_that_is_replaced_is_never_reported_as_terminated_for_good() {
    check(cases! {
        "on failure": {"restartPolicy": "OnFailure"} "", "sandbox s0 ready ip=1; main exited code=0", "replaced main" => "start main 1 then 0s", "Running; main ContainerCreating";
        "never": {"restartPolicy": "Never"} "", "sandbox s0 ready ip=1; main exited code=143", "replaced main" => "start main 1 then 0s", "Running; main ContainerCreating";
        "its successor is created": {"restartPolicy": "OnFailure"} "", "sandbox s0 ready ip=1; main created n=1; main exited code=0", "replaced main; flight start main" => "", "Running; main ContainerCreating";
        "in a new sandbox": {"restartPolicy": "OnFailure"} "", "sandbox s0 dead; main exited code=0", "replaced main; stopped s0" => "sandbox 1", "Running; main ContainerCreating";
    });
}

#[test]
fn a_pod_keeps_the_ip_of_a_dead_sandbox_until_that_is_stopped() {
    let mut pod = pod(&json!({}), "");
    let reported = json!({"phase": "Running", "podIP": "10.0.0.9", "podIPs": [{"ip": "10.0.0.9"}]});
    pod.status = Some(serde_json::from_value(reported).expect("a status"));
    let seen = runtime("sandbox s0 dead; main running");
    let node = NodeFacts::default();
    for (state, expected) in [("", Some("10.0.0.9")), ("stopped s0", None)] {
        let worker_state = memory(state, &seen);
        let inputs = Inputs {
            pod: &pod,
            gone: false,
            runtime: &seen,
            worker_state: &worker_state,
            node: &node,
            now: at(0),
        };
        assert_eq!(pod_status(&inputs).pod_ip.as_deref(), expected, "{state}");
    }
}

#[test]
fn a_pod_whose_container_fails_to_start_is_never_running() {
    check(cases! {
        "the start has not returned": {"restartPolicy": "Never"} "phase=Pending", "sandbox s0 ready ip=1; main exited code=128", "flight start main" => "cancel Start(\"main\")", "Pending; main Error:128";
        "it had run": {"restartPolicy": "Never"} "phase=Running", "sandbox s0 ready ip=1; main exited code=1", "flight start main" => "cancel Start(\"main\")", "Running; main Error:1";
    });
}

#[test]
fn a_container_that_its_sandboxs_death_interrupts_is_replaced_unless_it_never_restarts() {
    for (policy, is_replaced) in [("OnFailure", true), ("Never", false)] {
        let pod = pod(&json!({"restartPolicy": policy}), "");
        let seen = runtime("sandbox s0 dead; main running");
        let worker_state = memory("", &seen);
        let node = NodeFacts::default();
        let inputs = Inputs {
            pod: &pod,
            gone: false,
            runtime: &seen,
            worker_state: &worker_state,
            node: &node,
            now: at(0),
        };
        let actions = decide(&inputs).actions;
        assert!(
            matches!(actions[..], [Action::Kill { replace, .. }] if replace == is_replaced),
            "{policy}: {actions:?}"
        );
    }
}

#[test]
fn a_running_init_container_has_started_and_a_waiting_container_lists_its_mounts() {
    let main = json!({"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let pod = pod(&json!({"initContainers": [{"name": "a"}], "containers": [main]}), "");
    let seen = runtime("sandbox s0 ready ip=1; a running");
    let worker_state = memory("", &seen);
    let node = NodeFacts::default();
    let inputs = Inputs {
        pod: &pod,
        gone: false,
        runtime: &seen,
        worker_state: &worker_state,
        node: &node,
        now: at(0),
    };
    let status = serde_json::to_value(pod_status(&inputs)).expect("a value");
    assert_eq!(status["initContainerStatuses"][0]["started"], true);
    assert_eq!(status["containerStatuses"][0]["volumeMounts"], main["volumeMounts"]);
}

#[test]
fn the_backoff_after_a_kill_counts_from_the_exit_before_it() {
    // The instances, the restarts so far, and the next backoff in seconds if `main1`, which was killed, is replaced at once.
    for (instances, restarts, expected) in [
        ("main exited n=1 ago=1; main exited ago=30", 1, Some(20)),
        ("main exited n=1 ago=1; main exited ago=5", 1, None),
        ("main exited n=1 ago=8; main exited ago=12", 1, None),
        ("main exited n=1 ago=1", 0, Some(0)),
        // The clock was set back.
        ("main exited n=1 ago=-400; main exited ago=-395", 1, Some(10)),
    ] {
        let pod = pod(&json!({}), "");
        let node = NodeFacts::default();
        let seen = runtime(&format!("sandbox s0 ready ip=1; {instances}"));
        let mut worker_state = memory(&format!("crash main times={restarts}"), &seen);
        worker_state.containers.get_mut("main").expect("a record").replaced_id = Some("main1".to_owned());

        let inputs = Inputs {
            pod: &pod,
            gone: false,
            runtime: &seen,
            worker_state: &worker_state,
            node: &node,
            now: at(0),
        };
        let next_backoff = decide(&inputs).actions.iter().find_map(|action| match action {
            Action::Start { restart_backoff, .. } => Some(restart_backoff.delay().as_secs()),
            _ => None,
        });
        assert_eq!(next_backoff, expected, "{instances}");
    }
}
