//! A real Prometheus discovers and scrapes all components with the example configuration, and its values match what the test did.

use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::Value;

use crate::harness::machine::{Cluster, Form, NODE, repository, require_files, until};

const WORKLOAD: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: writer}
spec: {selector: {app: writer}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: writer, labels: {app: writer}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: skiff.local/busybox:1.35
      command: [sh, -c, "head -c 2097152 /dev/urandom >/data/file; touch /done; exec sleep 1000"]
      readinessProbe: {exec: {command: [test, -e, /done]}, periodSeconds: 1, timeoutSeconds: 30}
      resources: {requests: {cpu: 50m}}
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
---
apiVersion: v1
kind: Pod
metadata: {name: too-large}
spec:
  containers: [{name: main, image: "skiff.local/busybox:1.35", resources: {requests: {cpu: "10000"}}}]
---
apiVersion: v1
kind: Pod
metadata: {name: gated}
spec:
  schedulingGates: [{name: example.com/wait}]
  containers: [{name: main, image: "skiff.local/busybox:1.35"}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: once}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: "skiff.local/busybox:1.35", command: ["true"]}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.absent.example.com}
spec:
  {group: absent.example.com, version: v1, groupPriorityMinimum: 100, versionPriority: 1, insecureSkipTLSVerify: true,
   service: {namespace: default, name: absent}}
"#;

/// Queries that must return a series once the workload has run.
const EXPECTED: &[&str] = &[
    "count(up == 1) == 7",
    r#"count(kubernetes_build_info{git_version=~"v1.37.*"}) == 5"#,
    "count(time() - process_start_time_seconds > 0 < 900) == 5",
    r#"count(sum by (job) (rest_client_requests_total{code=~"2.."}) > 0) == 5"#,
    r#"count(sum by (job) (rest_client_request_duration_seconds_bucket{verb="GET",le="+Inf"}) > 0) == 5"#,
    // The API server.
    r#"apiserver_request_total{resource="podtemplates",verb="GET",scope="resource",code="404"} == 3"#,
    r#"apiserver_request_sli_duration_seconds_count{resource="podtemplates",verb="GET"} == 3"#,
    r#"apiserver_request_total{resource="pods",subresource="binding",code="201"} == 2"#,
    r#"apiserver_storage_objects{resource="pods"} == 4 and on () apiserver_storage_objects{resource="jobs.batch"} == 1"#,
    r#"sum(apiserver_longrunning_requests{resource="nodes",verb="WATCH"}) > 1"#,
    "apiserver_request_terminations_total",
    r#"count(count by (verb) (apiserver_request_total{code=~"5..",verb=~"GET|POST"})) == 2"#,
    r#"apiserver_client_certificate_expiration_seconds_count > 0 and on () apiserver_client_certificate_expiration_seconds_bucket{le="604800"} == 0"#,
    r#"sum(aggregator_unavailable_apiservice) == 1 and on () aggregator_unavailable_apiservice{name="v1.absent.example.com"} == 1"#,
    r#"aggregator_unavailable_apiservice_total{name="v1.absent.example.com",reason="ServiceNotFound"}"#,
    r#"apiserver_admission_controller_admission_duration_seconds_count{name="NamespaceLifecycle",rejected="true"} == 1"#,
    r#"apiserver_admission_step_admission_duration_seconds_count{operation="CREATE",rejected="true",type="admit"} >= 1"#,
    // The scheduler.
    r#"scheduler_scheduling_attempt_duration_seconds_count{result="scheduled"} == 2"#,
    "sum(scheduler_pod_scheduling_sli_duration_seconds_count) == 2",
    "scheduler_scheduling_algorithm_duration_seconds_count > 2",
    r#"scheduler_volume_scheduling_duration_seconds_count{operation="bind"} >= 1"#,
    r#"sum(scheduler_pending_pods) == 2 and on () scheduler_pending_pods{queue="gated"} == 1"#,
    // The controller manager.
    r#"job_controller_jobs_finished_total{result="succeeded"} == 1"#,
    r#"job_controller_job_pods_finished_total{result="succeeded"} == 1"#,
    r#"workqueue_adds_total{name="job"} > 0 and workqueue_depth == 0"#,
    r#"workqueue_queue_duration_seconds_count{name="job"} == workqueue_adds_total"#,
    // The kubelet.
    "kubelet_pod_start_duration_seconds_count == 2",
    r#"kubelet_runtime_operations_total{operation_type="start_container"} == 2"#,
    r#"kubelet_runtime_operations_duration_seconds_count{operation_type="run_podsandbox"} == 2"#,
    r#"kubelet_runtime_operations_errors_total{operation_type="start_container"} == 0"#,
    r#"kubelet_cgroup_manager_duration_seconds_count{operation_type="create"} == 2"#,
    r#"kubelet_pod_worker_duration_seconds_count{operation_type="create"} >= 2"#,
    "kubelet_pleg_relist_duration_seconds_count > kubelet_pleg_relist_interval_seconds_count > 0",
    "sum(kubelet_evictions) + sum(kubelet_node_config_error) + sum(storage_operation_errors_total) == 0",
    "kubelet_server_expiration_renew_errors + kubelet_certificate_manager_client_expiration_renew_errors == 0",
    r#"kubelet_volume_stats_used_bytes{persistentvolumeclaim="data"} >= 2097152 < 2200000"#,
    "kubelet_volume_stats_inodes_used == 2 and kubelet_volume_stats_inodes >= kubelet_volume_stats_inodes_free",
    "kubelet_volume_stats_capacity_bytes > kubelet_volume_stats_available_bytes",
    r#"volume_manager_total_volumes{plugin_name="kubernetes.io/local-volume",state="actual_state_of_world"} == 1"#,
    r#"storage_operation_duration_seconds_count{operation_name="volume_mount",volume_plugin="kubernetes.io/projected"} == 2"#,
    r#"container_fs_writes_total{pod="writer",container="main"}"#,
    r#"prober_probe_total{pod="writer",result="successful"} > 0"#,
    // kube-proxy.
    r#"kubeproxy_sync_proxy_rules_duration_seconds_count{ip_family="IPv4"} > 1"#,
];

#[test]
fn prometheus_discovers_all_components_and_sees_what_happened() {
    require_files(&["out/prometheus/bin/prometheus"]);
    let cluster = Cluster::machine("prometheus", Form::Server);
    cluster.prepare();
    // The self-test's container would count among the runtime's operations.
    let flags = "--kube-scheduler-arg bind-address=0.0.0.0 --kube-controller-manager-arg bind-address=0.0.0.0 \
        --kube-proxy-arg metrics-bind-address=0.0.0.0 --kubelet-arg volume-stats-agg-period=1s --disable-self-test";
    cluster.start_skiff("server.log", &format!("{} {flags}", cluster.server_arguments()));
    cluster.wait_for_server();
    start_prometheus(&cluster);
    cluster.api().wait_until_created::<Node>("skiff-node");
    cluster.api().wait_until_all_ready::<Node>();
    for _ in 0..3 {
        cluster
            .try_kubectl("get --raw /api/v1/namespaces/default/podtemplates/none")
            .expect_err("it does not exist");
    }
    cluster.try_kubectl("create configmap a --namespace none").expect_err("the namespace does not exist");
    cluster.apply(WORKLOAD);
    cluster.api().wait_until_ready::<Pod>("writer");
    until(60, "Prometheus is ready", || query(&cluster, "vector(1)").is_some());
    for expression in EXPECTED {
        until(90, expression, || query(&cluster, expression).is_some_and(|series| !series.is_empty()));
    }

    // Trigger times are whole seconds, so all of the workload's changes may have looked like one from before kube-proxy's start.
    cluster.kubectl("expose pod writer --name later --port 80");
    let programmed = r#"kubeproxy_network_programming_duration_seconds_bucket{le="300"} >= 1"#;
    until(90, programmed, || query(&cluster, programmed).is_some_and(|series| !series.is_empty()));

    further_pages_are_served(&cluster);
    // These are broken on purpose.
    cluster.kubectl("delete pod/too-large service/writer service/later apiservice/v1.absent.example.com");
    cluster.wait_until_why_finds_no_problem();
}

/// Starts Prometheus with the files and variables of a pod, in a mount namespace of its own.
fn start_prometheus(cluster: &Cluster) {
    let state = cluster.state().display();
    let data = cluster.data();
    cluster.kubectl("apply -f examples/prometheus-rbac.yaml");
    cluster.kubectl(&format!("create token prometheus --namespace monitoring >{state}/token"));
    let example =
        std::fs::read_to_string(repository().join("examples/prometheus.yaml")).expect("the example");
    let config = example.replace("scrape_interval: 30s", "scrape_interval: 2s");
    std::fs::write(cluster.state().join("prometheus.yaml"), config).expect("written");
    let secrets = "/var/run/secrets/kubernetes.io/serviceaccount";
    let script = format!(
        "mount -t tmpfs run /var/run && mkdir -p {secrets} && cp {state}/token {secrets} \
         && cp {}/server/tls/ca.pem {secrets}/ca.crt && export KUBERNETES_SERVICE_HOST={NODE} KUBERNETES_SERVICE_PORT=6443 \
         && exec out/prometheus/bin/prometheus --config.file {state}/prometheus.yaml --storage.tsdb.path {state}/prometheus",
        data.display()
    );
    cluster.start_program("prometheus.log", &format!("exec unshare --mount sh -c '{script}'"));
}

/// The series that a query returns; `None` if it fails.
fn query(cluster: &Cluster, expression: &str) -> Option<Vec<Value>> {
    let line = format!(
        "curl -sf --max-time 10 http://127.0.0.1:9090/api/v1/query --data-urlencode 'query={expression}'"
    );
    let response: Value = serde_json::from_str(&cluster.try_inside(&line).ok()?).ok()?;
    response["data"]["result"].as_array().cloned()
}

fn further_pages_are_served(cluster: &Cluster) {
    let scheduler = "--server https://127.0.0.1:10259 --insecure-skip-tls-verify get --raw";
    let request =
        r#"pod="writer",priority="0",resource="cpu",scheduler="default-scheduler",unit="cores"} 0.05"#;
    for (arguments, line) in [
        ("get --raw /metrics/slis", r#"kubernetes_healthcheck{name="etcd",type="readyz"} 1"#),
        ("get --raw /api/v1/nodes/skiff-node/proxy/metrics/slis", r#"{name="syncloop",type="healthz"} 1"#),
        (&format!("{scheduler} /metrics/slis"), r#"kubernetes_healthcheck{name="ping",type="healthz"} 1"#),
        (&format!("{scheduler} /metrics/resources"), request),
    ] {
        let page = cluster.kubectl(arguments);
        assert!(page.contains(line), "{arguments}: {page}");
    }
}

#[test]
fn a_metrics_port_that_is_in_use_does_not_stop_the_server() {
    let cluster = Cluster::machine("metrics-port", Form::Server);
    let pid = cluster.state().join("holder-of-10259").display().to_string();
    let program = "import socket, signal; s = socket.create_server((\"127.0.0.1\", 10259)); signal.pause()";
    cluster.start_program("other.log", &format!("echo $$ >{pid}; exec python3 -c '{program}'"));
    until(60, "the port is in use", || cluster.inside("ss -Hltn").contains(":10259"));
    cluster.start_skiff("server.log", &format!("{} --disable-agent", cluster.server_arguments()));
    cluster.wait_for_server();
    let log = || std::fs::read_to_string(cluster.state().join("server.log")).expect("a log");
    until(60, "the server warns", || log().contains("cannot listen on 127.0.0.1:10259"));

    let as_admin = |port: u16| {
        cluster.try_kubectl(&format!(
            "--server https://127.0.0.1:{port} --insecure-skip-tls-verify get --raw /metrics"
        ))
    };
    until(60, "the controller manager serves", || {
        as_admin(10257).is_ok_and(|page| page.contains("workqueue_depth"))
    });
    assert_eq!(cluster.inside("curl -sk --max-time 30 https://127.0.0.1:10257/metrics"), "Unauthorized");
    cluster
        .try_inside(&format!("curl -sk --max-time 30 https://{NODE}:10257/healthz"))
        .expect_err("only on loopback");

    cluster.inside(&format!("kill $(cat {pid})"));
    until(90, "the scheduler takes the port", || {
        as_admin(10259).is_ok_and(|page| page.contains("scheduler_pending_pods"))
    });
    assert!(
        !as_admin(10259).expect("metrics").contains("workqueue_"),
        "each component serves only its own metrics"
    );

    let kubeconfig = cluster.data().join("server/cred/scheduler.kubeconfig");
    cluster.start_skiff("second.log", &format!("kube-scheduler --kubeconfig {}", kubeconfig.display()));
    until(60, "a second scheduler runs without the port", || {
        cluster.try_kubectl("get lease kube-scheduler --namespace kube-system").is_ok()
    });
    let log = std::fs::read_to_string(cluster.state().join("second.log")).expect("a log");
    assert!(log.contains("set another --secure-port"), "{log}");
}
