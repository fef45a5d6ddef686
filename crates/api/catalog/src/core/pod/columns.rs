//! Table columns of pods, including the STATUS summary.

use api_machinery::clock;
use api_machinery::resource::{Cell, Column};
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use serde_json::Value;

use crate::entry::{column, columns_reading, computed, wide_column};
use crate::fill::{get, text};
use crate::print::{NONE, integer_or_zero, or_none, since};

pub(crate) fn table() -> Vec<Column> {
    columns_reading(
        &[
            "metadata.deletionTimestamp",
            "spec.containers.name",
            "spec.initContainers.name",
            "spec.initContainers.restartPolicy",
            "spec.nodeName",
            "spec.readinessGates",
            "status.conditions.reason",
            "status.conditions.status",
            "status.conditions.type",
            "status.containerStatuses.lastState",
            "status.containerStatuses.ready",
            "status.containerStatuses.restartCount",
            "status.containerStatuses.state",
            "status.initContainerStatuses",
            "status.nominatedNodeName",
            "status.phase",
            "status.podIPs",
            "status.reason",
        ],
        &[
            column("Ready", "string", computed(|pod, _| Summary::of(pod).ready())),
            column("Status", "string", computed(|pod, _| Value::from(Summary::of(pod).reason))),
            column("Restarts", "string", computed(|pod, now| Summary::of(pod).restarts(now))),
            column("Age", "string", Cell::Age),
            wide_column("IP", "string", computed(ip_cell)),
            wide_column("Node", "string", computed(|pod, _| or_none(text(&pod["spec"], "nodeName")))),
            wide_column(
                "Nominated Node",
                "string",
                computed(|pod, _| or_none(text(&pod["status"], "nominatedNodeName"))),
            ),
            wide_column("Readiness Gates", "string", computed(readiness_gates_cell)),
        ],
    )
}

fn ip_cell(pod: &Value, _: Timestamp) -> Value {
    let status = &pod["status"];
    or_none(text(&status["podIPs"][0], "ip"))
}

fn readiness_gates_cell(pod: &Value, _: Timestamp) -> Value {
    let gates = pod["spec"]["readinessGates"].array_or_empty();
    if gates.is_empty() {
        return Value::from(NONE);
    }

    let met =
        gates.iter().filter(|gate| find_condition(pod, text(gate, "conditionType")).is_some_and(is_true));
    Value::from(format!("{}/{}", met.count(), gates.len()))
}

fn find_condition<'a>(pod: &'a Value, kind: &str) -> Option<&'a Value> {
    pod["status"]["conditions"].array_or_empty().iter().find(|condition| text(condition, "type") == kind)
}

fn is_true(condition: &Value) -> bool {
    text(condition, "status") == "True"
}

/// The computed cells of a pod's table row, as upstream's `printPod` derives them.
#[derive(Default)]
struct Summary {
    reason: String,
    ready: usize,
    total: usize,
    restarts: i64,
    last_restart: Option<Timestamp>,
}

impl Summary {
    fn of(pod: &Value) -> Summary {
        let spec = &pod["spec"];
        let mut summary = Summary {
            reason: pod_level_reason(pod),
            total: spec.array_field("containers").len(),
            ..Summary::default()
        };

        let mut sidecars = Restarts::default();
        let initializing = summary.add_init_containers(pod, &mut sidecars);
        if !initializing || find_condition(pod, "Initialized").is_some_and(is_true) {
            summary.add_containers(pod, sidecars);
        }

        if get(&pod["metadata"], "deletionTimestamp").is_some() {
            summary.mark_deleting(pod);
        }
        summary
    }

    /// Adds the init containers to the summary. Returns whether some have not finished.
    fn add_init_containers(&mut self, pod: &Value, sidecars: &mut Restarts) -> bool {
        let declared = pod["spec"].array_field("initContainers");
        let is_sidecar = |name: &str| {
            declared.iter().any(|container| {
                text(container, "name") == name && text(container, "restartPolicy") == "Always"
            })
        };
        self.total +=
            declared.iter().filter(|container| text(container, "restartPolicy") == "Always").count();

        let mut total = Restarts::default();
        let mut initializing = false;
        for (index, container) in pod["status"].array_field("initContainerStatuses").iter().enumerate() {
            total.add(container);
            let sidecar = is_sidecar(text(container, "name"));
            if sidecar {
                sidecars.add(container);
            }

            let state = &container["state"];
            let terminated = get(state, "terminated");
            if terminated.is_some_and(|terminated| integer_or_zero(&terminated["exitCode"]) == 0) {
                continue;
            }
            if sidecar && container["started"] == true {
                self.ready += usize::from(container["ready"] == true);
                continue;
            }

            let waiting = text(&state["waiting"], "reason");
            self.reason = match terminated {
                Some(terminated) => format!("Init:{}", termination_reason(terminated)),
                None if !waiting.is_empty() && waiting != "PodInitializing" => format!("Init:{waiting}"),
                None => format!("Init:{index}/{}", declared.len()),
            };
            initializing = true;
            break;
        }

        self.set_restarts(total);
        initializing
    }

    fn add_containers(&mut self, pod: &Value, sidecars: Restarts) {
        let mut total = sidecars;
        let mut running = false;
        // In reverse, so that the reason of the first container wins.
        for container in pod["status"].array_field("containerStatuses").iter().rev() {
            total.add(container);

            let state = &container["state"];
            let waiting = text(&state["waiting"], "reason");
            if !waiting.is_empty() {
                self.reason = waiting.to_owned();
            } else if let Some(terminated) = get(state, "terminated") {
                self.reason = termination_reason(terminated);
            } else if container["ready"] == true && get(state, "running").is_some() {
                running = true;
                self.ready += 1;
            }
        }
        self.set_restarts(total);

        if self.reason == "Completed" && running {
            let ready = find_condition(pod, "Ready").is_some_and(is_true);
            self.reason = if ready { "Running" } else { "NotReady" }.to_owned();
        }
    }

    fn mark_deleting(&mut self, pod: &Value) {
        let phase = text(&pod["status"], "phase");
        if text(&pod["status"], "reason") == "NodeLost" {
            self.reason = "Unknown".to_owned();
        } else if !matches!(phase, "Failed" | "Succeeded") {
            self.reason = "Terminating".to_owned();
        }
    }

    fn set_restarts(&mut self, restarts: Restarts) {
        self.restarts = restarts.count;
        self.last_restart = restarts.last;
    }

    fn ready(&self) -> Value {
        Value::from(format!("{}/{}", self.ready, self.total))
    }

    fn restarts(&self, now: Timestamp) -> Value {
        match self.last_restart {
            Some(last) if self.restarts > 0 => {
                let ago = since(&Value::from(clock::rfc3339(last)), now);
                Value::from(format!("{} ({ago} ago)", self.restarts))
            }
            _ => Value::from(self.restarts.to_string()),
        }
    }
}

/// The restart count of several containers, and the time of the last restart.
#[derive(Default)]
struct Restarts {
    count: i64,
    last: Option<Timestamp>,
}

impl Restarts {
    fn add(&mut self, container: &Value) {
        self.count = self.count.saturating_add(integer_or_zero(&container["restartCount"]));
        let terminated = container["lastState"]["terminated"]["finishedAt"].as_str().and_then(clock::parse);
        self.last = self.last.max(terminated);
    }
}

fn pod_level_reason(pod: &Value) -> String {
    let scheduled = find_condition(pod, "PodScheduled");
    if scheduled.is_some_and(|condition| text(condition, "reason") == "SchedulingGated") {
        return "SchedulingGated".to_owned();
    }

    match text(&pod["status"], "reason") {
        "" => text(&pod["status"], "phase").to_owned(),
        reason => reason.to_owned(),
    }
}

fn termination_reason(terminated: &Value) -> String {
    let reason = text(terminated, "reason");
    if !reason.is_empty() {
        return reason.to_owned();
    }

    match integer_or_zero(&terminated["signal"]) {
        0 => format!("ExitCode:{}", integer_or_zero(&terminated["exitCode"])),
        signal => format!("Signal:{signal}"),
    }
}
