//! What a workload loses although its pods stay ready in the copy, where no container runs.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};
use why::{Text, text};

use super::comparison::{Comparison, Workloads};
use crate::change::count;
use crate::finding::{Category, Finding, Outcome, Subject};
use crate::objects::{
    containers, fields, is_custom_resource, port_number, pvc_names, same_container, security_setting, selects,
};
use crate::startup::{PROBES, has_source, memory, memory_usage, probe_request, running_user};
use crate::state::{Samples, State};

/// One workload, with a pod from before the change and one from after it. The first is null for a new workload.
struct Versions<'a> {
    comparison: &'a Comparison<'a>,
    workload: &'a Subject,
    old: &'a Value,
    new: &'a Value,
}

pub fn describe(comparison: &Comparison<'_>, workloads: &Workloads<'_>, outcome: &mut Outcome) {
    let namespaces = comparison.namespaces();
    for (workload, new) in &comparison.new_pods {
        if !namespaces.contains(workload.namespace.as_str()) || outcome.harms(workload) {
            continue;
        }

        let versions = Versions {
            comparison,
            workload,
            old: comparison.old_pods.get(workload).unwrap_or(&Value::Null),
            new,
        };
        let mut doubts = Vec::from_iter([
            versions.doubtful_source(),
            versions.dropped_pvc(),
            versions.lost_cluster_dns(),
            versions.moved_port(),
        ]);
        for container in containers(new) {
            let Some(old) = same_container(versions.old, container) else { continue };
            doubts.extend([
                versions.lower_memory_limit(old, container),
                versions.impatient_probe(old, container),
                versions.moved_data(old, container),
            ]);
            // A new image may well have been built for its new settings.
            if old["image"] == container["image"] {
                doubts.extend([
                    versions.untried_probe(old, container),
                    versions.new_restriction(old, container),
                ]);
            } else if comparison.cluster.precedents.unread_sockets.contains(workload) {
                doubts.push(untried_probe_port(old, container));
            }
        }
        outcome.assumptions.extend(versions.stale_settings());
        outcome.unknowns.extend(doubts.into_iter().flatten().map(|doubt| text!("{} {}.", workload, doubt)));
    }

    describe_stopped_agents(comparison, workloads, outcome);
    describe_autoscalers(comparison, outcome);
}

impl Versions<'_> {
    fn doubtful_source(&self) -> Option<Text> {
        let Comparison { cluster, before, after, .. } = self.comparison;
        let namespace = &self.workload.namespace;
        let has_same_images = containers(self.new)
            .iter()
            .all(|new| same_container(self.old, new).is_some_and(|old| old["image"] == new["image"]));

        for source in why::pod_sources(&self.new["spec"]) {
            let mut neighbours =
                self.comparison.old_pods.values().filter(|pod| meta::namespace(pod) == namespace);
            match has_source(cluster, &after.objects, namespace, &source) {
                // A Secret that is new and has no keys stands for one that a hook creates.
                None if after.objects.contains("secrets", namespace, &source.name)
                    && !before.objects.contains("secrets", namespace, &source.name) => {}
                None if !source.is_optional
                    && !neighbours.any(|pod| why::pod_sources(&pod["spec"]).contains(&source)) =>
                {
                    let key = if source.key.is_empty() {
                        Text::default()
                    } else {
                        text!("the key {} of ", source.key)
                    };
                    return Some(text!(
                        "needs {}{} {}, which was not read and which no pod uses today",
                        key,
                        source.kind,
                        source.name
                    ));
                }
                Some(false)
                    if source.is_optional
                        && has_source(cluster, &before.objects, namespace, &source) == Some(true) =>
                {
                    return Some(text!(
                        "would start without its optional settings from {} {}",
                        source.kind,
                        source.name
                    ));
                }
                Some(true) if source.kind == "ConfigMap" && source.key.is_empty() && has_same_images => {
                    let [old, new] = [before, after].map(|state| {
                        state.objects.get("configmaps", namespace, &source.name).unwrap_or_default()
                    });
                    if let Some((key, _)) = fields(&old["data"]).find(|(key, _)| new["data"][key].is_null()) {
                        return Some(text!(
                            "may read the key {}, which ConfigMap {} loses",
                            key,
                            source.name
                        ));
                    }
                }
                _ => {}
            }
        }
        None
    }

    /// A running container keeps the environment that it has started with.
    fn stale_settings(&self) -> Option<Text> {
        if meta::uid(self.old) != meta::uid(self.new) || self.workload.kind == "CronJob" {
            return None;
        }

        let environment =
            containers(self.new).into_iter().map(|own| json!({"env": own["env"], "envFrom": own["envFrom"]}));
        let sources = why::pod_sources(&json!({"containers": Value::from_iter(environment)}));
        let mut edits =
            self.comparison.edits.iter().filter(|edit| edit.is_update() && edit.changes_contents());
        let edit = edits.find(|edit| {
            sources.iter().any(|source| {
                edit.subject == Subject::new(source.kind, &self.workload.namespace, &source.name)
            })
        })?;
        // A Secret's values are not read, so it may be the same.
        if edit.subject.kind == "Secret" {
            return Some(text!(
                "If {} changes, {} keeps its old variables until its pods are restarted.",
                edit.subject,
                self.workload
            ));
        }
        Some(text!(
            "{} keeps its old variables from {} until its pods are restarted.",
            self.workload,
            edit.subject
        ))
    }

    fn dropped_pvc(&self) -> Option<Text> {
        let [old, new] = [self.comparison.before, self.comparison.after]
            .map(|state| state.workload(self.workload)["spec"]["template"].take());
        let pvc = pvc_names(&old).into_iter().find(|pvc| !pvc_names(&new).contains(pvc))?;
        Some(text!("no longer mounts PVC {}, and may need its data", pvc))
    }

    fn moved_data(&self, old: &Value, new: &Value) -> Option<Text> {
        let kept = pvc_mounts(self.new, new);
        let is_kept = |mount: &Value| {
            kept.iter().any(|own| {
                ["mountPath", "subPath", "readOnly"].iter().all(|field| own[field] == mount[field])
            })
        };
        let mount = pvc_mounts(self.old, old).into_iter().find(|mount| !is_kept(mount))?;
        Some(text!("no longer has its data at {} as today", mount.str_field("mountPath")))
    }

    /// Without its sockets, every port to which a probe or a Service leads counts as open today.
    fn moved_port(&self) -> Option<Text> {
        let (precedents, objects) = (&self.comparison.cluster.precedents, &self.comparison.after.objects);
        if !precedents.unread_sockets.contains(self.workload) {
            return None;
        }

        let own = containers(self.new);
        let mut needed = Vec::from_iter(
            own.iter().flat_map(|container| PROBES.iter().filter_map(|probe| probe_port(container, probe))),
        );
        for service in
            objects.list_in("services", &self.workload.namespace).filter(|service| selects(service, self.new))
        {
            needed.extend(
                service
                    .array_at("/spec/ports")
                    .iter()
                    .filter_map(|port| port_number(&port["targetPort"], &own)),
            );
        }

        let today = Vec::from_iter(needed.iter().map(|port| json!({"port": port})));
        let open = precedents.predict_sockets(&today, self.workload, self.new, objects)?;
        let port = needed.into_iter().find(|port| !open.iter().any(|socket| socket["port"] == *port))?;
        Some(text!(
            "loses the port {} from its settings, and it could not be read where its pods listen",
            port
        ))
    }

    fn lost_cluster_dns(&self) -> Option<Text> {
        if !uses_cluster_dns(self.old) || uses_cluster_dns(self.new) {
            return None;
        }
        Some("no longer uses the cluster's DNS, and may need it".into())
    }

    /// Where the use is known, a limit below it has kept the pod from starting.
    fn lower_memory_limit(&self, old: &Value, new: &Value) -> Option<Text> {
        let limit = memory(new, "limits")?;
        let probable_use =
            if self.comparison.cluster.precedents.unread_metrics.contains(&self.workload.namespace) {
                // Metrics exist, and could show any use up to the old limit.
                memory(old, "limits").unwrap_or(i64::MAX)
            } else {
                memory(old, "requests").max(memory(old, "limits").map(|limit| limit / 2))?
            };
        if limit >= probable_use || memory_usage(self.comparison.cluster, self.workload, new).is_some() {
            return None;
        }
        Some(text!("gets a memory limit of {} MiB, and there are no metrics of what it uses", limit >> 20))
    }

    fn impatient_probe(&self, old: &Value, new: &Value) -> Option<Text> {
        let allowed = seconds_to_start(new)?;
        let needed = self.comparison.cluster.start_times.known(self.workload)?.as_secs();
        if allowed >= needed || seconds_to_start(old).is_some_and(|before| allowed >= before) {
            return None;
        }
        Some(text!("took {}s to start, and its probes would restart it after {}s", needed, allowed))
    }

    fn untried_probe(&self, old: &Value, new: &Value) -> Option<Text> {
        let has_sockets = self.comparison.cluster.precedents.sockets.contains_key(self.workload);

        let probe = PROBES.into_iter().filter(|probe| new[probe].is_object()).find(|probe| {
            let is_port_open =
                has_sockets || PROBES.iter().any(|tried| probe_port(old, tried) == probe_port(new, probe));
            let is_request_tried = new[probe]["tcpSocket"].is_object()
                || PROBES.iter().any(|tried| is_same_probe_request(&old[tried], &new[probe]));
            !is_port_open || !is_request_tried
        })?;
        Some(text!("gets a {} that its image has not passed yet", probe))
    }

    fn new_restriction(&self, old: &Value, new: &Value) -> Option<Text> {
        let before = |field| security_setting(self.old, old, field);
        let after = |field| security_setting(self.new, new, field);
        let changes_user = running_user(self.old, old).is_none_or(|user| *after("runAsUser") != user);

        let restrictions = [
            ("runAsNonRoot", *after("runAsNonRoot") == true && after("runAsUser").is_null()),
            ("runAsUser", *after("runAsUser") != 0 && changes_user),
            ("readOnlyRootFilesystem", *after("readOnlyRootFilesystem") == true),
            ("privileged", *before("privileged") == true),
            ("capabilities", loses_capabilities(before("capabilities"), after("capabilities"))),
        ];
        let (field, _) = restrictions
            .into_iter()
            .find(|(field, restricts)| *restricts && before(field) != after(field))?;
        Some(text!("has not run its image with this setting of {}", field))
    }
}

fn probe_port(container: &Value, probe: &str) -> Option<u64> {
    port_number(&probe_request(&container[probe])?["port"], &[container])
}

fn untried_probe_port(old: &Value, new: &Value) -> Option<Text> {
    let mut ports = PROBES.iter().filter_map(|probe| probe_port(new, probe));
    let port = ports.find(|port| !PROBES.iter().any(|tried| probe_port(old, tried) == Some(*port)))?;
    Some(text!("gets a probe on port {}, and it could not be read where its pods listen", port))
}

fn pvc_mounts<'a>(pod: &Value, container: &'a Value) -> Vec<&'a Value> {
    let volumes = pod.array_at("/spec/volumes");
    let is_on_pvc = |mount: &&Value| {
        volumes
            .iter()
            .any(|volume| volume["name"] == mount["name"] && volume["persistentVolumeClaim"].is_object())
    };
    container.array_field("volumeMounts").iter().filter(is_on_pvc).collect()
}

/// On the host's network, `ClusterFirst` falls back to the node's resolver; see upstream's `getPodDNSType`.
fn uses_cluster_dns(pod: &Value) -> bool {
    match pod.str_at("/spec/dnsPolicy") {
        "ClusterFirst" => pod["spec"]["hostNetwork"] != true,
        policy => policy == "ClusterFirstWithHostNet",
    }
}

/// Ignores the ports.
fn is_same_probe_request(old: &Value, new: &Value) -> bool {
    let parts = ["/exec", "/grpc/service", "/httpGet/path", "/httpGet/scheme", "/httpGet/host"];
    parts.iter().all(|part| old.pointer(part) == new.pointer(part))
}

fn loses_capabilities(old: &Value, new: &Value) -> bool {
    let adds_fewer = old.array_field("add").iter().any(|name| !new.array_field("add").contains(name));
    adds_fewer || new.array_field("drop").len() > old.array_field("drop").len()
}

/// When the kubelet restarts a container that has not begun to respond; `None` for never.
fn seconds_to_start(container: &Value) -> Option<u64> {
    let probe = container.get("startupProbe").or(container.get("livenessProbe"))?;
    let number = |field| probe[field].as_u64().unwrap_or(0);
    Some(number("initialDelaySeconds") + number("periodSeconds") * number("failureThreshold"))
}

/// No Service leads to the agents of the network or of storage, and yet other pods need them.
fn describe_stopped_agents(comparison: &Comparison<'_>, workloads: &Workloads<'_>, outcome: &mut Outcome) {
    for (workload, pods) in workloads {
        let Some(pod) = comparison.old_pods.get(workload) else { continue };
        let on_working_nodes =
            pods.stopped.iter().filter(|pod| !comparison.after.down_nodes.contains(&pod.node));
        let left =
            on_working_nodes.filter(|old| !pods.started.iter().any(|new| new.node == old.node)).count();
        if left == 0 || outcome.harms(workload) {
            continue;
        }

        let is_gone = !comparison.new_pods.contains_key(workload);
        let is_system = workload.namespace == "kube-system"
            || pod.str_at("/spec/priorityClassName").starts_with("system-");
        let is_on_host = pod["spec"]["hostNetwork"] == true
            || containers(pod).iter().any(|container| container["securityContext"]["privileged"] == true);
        match workload.kind.as_str() {
            "DaemonSet" if is_gone && !comparison.after.workload(workload).is_null() => {
                let finding = Finding::harm(Category::Unavailable, workload.clone(), "run on no node");
                outcome.add(finding.because("no node matches its nodeSelector, affinity and tolerations"));
            }
            "DaemonSet" if is_system || is_on_host => {
                outcome.unknowns.push(text!(
                    "{} leaves {}, whose other pods may need it.",
                    workload,
                    count(left, "node")
                ));
            }
            "Deployment" | "StatefulSet" if is_gone && is_system => {
                outcome
                    .unknowns
                    .push(text!("{} is a part of the cluster itself, and others may need it.", workload));
            }
            _ => {}
        }
    }
}

fn describe_autoscalers(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    const RESOURCE: &str = "horizontalpodautoscalers.autoscaling";

    for autoscaler in comparison.after.objects.list(RESOURCE) {
        let subject = Subject::of(&autoscaler);
        let Some(fault) = autoscaler_fault(comparison.after, &comparison.new_pods, &autoscaler) else {
            continue;
        };
        let old = comparison.before.objects.get(RESOURCE, &subject.namespace, &subject.name);
        if old.is_none_or(|old| autoscaler_fault(comparison.before, &comparison.old_pods, &old).is_none()) {
            outcome.add(Finding::harm(Category::Problem, subject, "not be able to scale").because(fault));
        }
    }
}

/// `why` reads this from an autoscaler's conditions, which need metrics.
fn autoscaler_fault(state: &State, pods: &Samples, autoscaler: &Value) -> Option<Text> {
    let reference = &autoscaler["spec"]["scaleTargetRef"];
    let target =
        Subject::new(meta::kind(reference), meta::namespace(autoscaler), reference.str_field("name"));
    if !is_custom_resource(reference) && state.workload(&target).is_null() {
        return Some(text!("there is no {}", target));
    }

    let containers = pods.get(&target)?.array_at("/spec/containers");
    for metric in autoscaler.array_at("/spec/metrics") {
        if metric["resource"]["target"]["type"] != "Utilization" {
            continue;
        }

        let resource = metric.str_at("/resource/name");
        let lacks_request = |container: &&Value| container["resources"]["requests"][resource].is_null();
        if let Some(container) = containers.iter().find(lacks_request) {
            return Some(text!(
                "container {} has no {} request, so it has no utilization",
                container.str_field("name"),
                resource
            ));
        }
    }
    None
}
