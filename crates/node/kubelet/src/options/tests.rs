//! Tests of the layers together: files, drop-ins and flags, as `--kubelet-arg` gives them.

use std::path::Path;
use std::time::Duration;

use api_client::rate_limit::Rate;
use pod_rules::eviction::{EvictionFields, EvictionSettings, Signal};

use super::KubeletArgs;
use crate::Config;
use crate::config::{Reserved, SwapBehavior, Timing};

const HEAD: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";

/// Applies arguments in which `DIR` is a directory with these files.
fn configure(files: &[(&str, &str)], args: &str) -> Result<Config, String> {
    let directory = tempfile::tempdir().expect("a directory");
    for (name, text) in files {
        let path = directory.path().join(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("created");
        std::fs::write(path, format!("{HEAD}{text}")).expect("written");
    }
    let args = args.replace("DIR", &directory.path().to_string_lossy());
    let args = KubeletArgs {
        kubelet_arg: args.split_whitespace().map(str::to_owned).collect(),
        last_day_max_size: 0,
    };
    let mut config = Config::new("n", "/d");
    args.apply(&mut config).map(|()| config).map_err(|error| format!("{error:#}"))
}

#[test]
fn nothing_changes_without_settings() {
    let config = configure(&[], "").expect("valid");
    let mut default = Config { pod_logs_dir: config.pod_logs_dir.clone(), ..Config::new("n", "/d") };
    default.local_listeners.healthz = Some(([127, 0, 0, 1], 10248).into());
    default.pressure =
        EvictionSettings::new(&EvictionFields { is_in_agent: true, ..EvictionFields::default() })
            .expect("valid");
    assert_eq!(config.to_configz(), default.to_configz());
}

#[test]
fn drop_ins_override_the_file_in_order_and_flags_override_both() {
    let files = [
        (
            "base.yaml",
            "maxPods: 1\npodPidsLimit: 1\nseccompDefault: true\nkubeReserved: {cpu: 1, memory: 1Gi}\nallowedUnsafeSysctls: [a, b]",
        ),
        ("d/20-b.conf", "maxPods: 3\nshutdownGracePeriodCriticalPods: 5s\nallowedUnsafeSysctls: [c]"),
        ("d/10-a/x.conf", "maxPods: 2\npodPidsLimit: 2\nkubeReserved: {cpu: 2}\nshutdownGracePeriod: 9s"),
        ("d/15.conf", "evictionHard: {pid.available: 5%}"),
        ("d/30-skipped.yaml", "maxPods: 4"),
    ];
    let config =
        configure(&files, "config=DIR/base.yaml config-dir=DIR/d seccomp-default=false").expect("valid");
    assert_eq!((config.max_pods, config.pod_pids_limit, config.seccomp_default), (3, Some(2), false));
    assert_eq!((config.reserved.cpu_millis, config.reserved.memory), (2000, 1 << 30));
    assert_eq!(config.allowed_unsafe_sysctls, ["c"]);
    let threshold =
        |config: &Config| config.pressure.hard_threshold_reservation(Signal::MemoryAvailable, 1 << 40);
    assert_eq!(threshold(&config), threshold(&Config::new("n", "/d")));
    let args =
        "max-pods=8 config-dir=DIR/d --max-pods=9 pod-max-pids=-1 eviction-hard= allowed-unsafe-sysctls=";
    let config = configure(&files, args).expect("valid");
    assert_eq!((config.max_pods, config.pod_pids_limit, threshold(&config)), (9, None, 0));
    assert!(config.allowed_unsafe_sysctls.is_empty());
}

#[test]
fn a_hardened_configuration_takes_effect() {
    let file = "protectKernelDefaults: true\nfailSwapOn: true\nmakeIPTablesUtilChains: true\nreadOnlyPort: 0\n\
                rotateCertificates: true\nserverTLSBootstrap: true\nfeatureGates: {RotateKubeletServerCertificate: true}\n\
                streamingConnectionIdleTimeout: 5m\neventRecordQPS: 1\nnodeStatusUpdateFrequency: 4s\n\
                tlsMinVersion: VersionTLS13\nkubeletCgroups: /system.slice/kubelet.service\nclusterDomain: cluster.local\n\
                enforceNodeAllocatable: [pods, kube-reserved, system-reserved-compressible]\nstaticPodPath: ''\n\
                kubeReservedCgroup: /kube.slice\nkubeReserved: {cpu: 100m, memory: 256Mi, pid: '1000'}\n\
                systemReservedCgroup: /system.slice\nsystemReserved: {cpu: 500m, memory: 512Mi, pid: 1000}\n\
                memorySwap: {swapBehavior: LimitedSwap}\ncrashLoopBackOff: {maxContainerRestartPeriod: 30s}";
    let config =
        configure(&[("k", file)], "config=DIR/k anonymous-auth=false registry-qps=2").expect("valid");
    assert!(
        config.host.protect_kernel_defaults && config.host.fail_swap_on && config.host.iptables_util_chains
    );
    assert_eq!(config.host.kubelet_cgroup.as_deref(), Some("/system.slice/kubelet.service"));
    assert_eq!((config.swap_behavior, config.reserved.pids), (Some(SwapBehavior::LimitedSwap), 2000));
    assert_eq!(config.static_pod_path.as_deref(), None::<&Path>);
    assert_ne!(config.tls, Config::new("n", "/d").tls);
    let timing = Timing {
        node_status_update: Duration::from_secs(4),
        node_status_report: Duration::from_secs(4),
        stream_idle: Some(Duration::from_secs(300)),
        max_restart_delay: Some(Duration::from_secs(30)),
        event_rate: Some(Rate { per_second: 1, burst: 100 }),
        pull_rate: Some(Rate { per_second: 2, burst: 10 }),
        ..Timing::default()
    };
    assert_eq!(config.timing, timing);
    let kube = Reserved { cpu_millis: 100, memory: 256 << 20, pids: 1000, ephemeral_storage: 0 };
    let system = Reserved { cpu_millis: 500, ..Reserved::default() };
    assert_eq!(
        config.enforcement.reserved_cgroups,
        [("/kube.slice".to_owned(), kube), ("/system.slice".to_owned(), system)]
    );
}

#[test]
fn reserved_cpus_replace_the_cpu_reservations() {
    let config = configure(&[], "kube-reserved=cpu=500m reserved-cpus=0-2,2,7 enforce-node-allocatable=")
        .expect("valid");
    assert_eq!((config.reserved.cpu_millis, config.enforcement.limits_pods()), (4000, false));
}

#[test]
fn errors_name_the_flag_or_the_file_line_and_field() {
    let files = [
        ("d/a.conf", "maxPods: 1\noomScoreAdj: 2000"),
        ("k", "maxPods: 1\nrunOnce: true"),
        ("c", "cgroupRoot: /x"),
    ];
    for (args, expected) in [
        ("config-dir=DIR/d", &["a.conf", "line 4", "oomScoreAdj", "between -1000 and 1000"][..]),
        ("config=DIR/k", &["/k: ", "line 4", "runOnce: not supported"]),
        ("config=DIR/c", &["cgroupRoot", "use --cgroup-root"]),
        ("config-dir=DIR/missing", &["--config-dir: cannot read"]),
        ("runtime-request-timeout=soon", &["--kubelet-arg: --runtime-request-timeout: \"soon\""]),
        ("kubelet-cgroups=/a/../b", &["--kubelet-cgroups"]),
        ("tls-cipher-suites=ROT13", &["tlsCipherSuites", "ROT13"]),
        ("enforce-node-allocatable=kube-reserved", &["requires kubeReservedCgroup"]),
        ("enforce-node-allocatable=none,pods", &["invalid value \"none\""]),
        ("reserved-cpus=3-1", &["reservedSystemCPUs"]),
        ("image-service-endpoint=unix:///i.sock", &["imageServiceEndpoint"]),
        ("node-labels=a/b/c=d", &["--node-labels"]),
        ("hostname-override=x", &["use --node-name"]),
        ("cpu-manager-policy=static", &["cpuManagerPolicy", "requires reservedSystemCPUs"]),
        ("cpu-manager-policy=Static", &["cpuManagerPolicy", "must be none or static"]),
        ("cpu-manager-policy-options=full-pcpus-only=true", &["requires cpuManagerPolicy static"]),
        ("cpu-manager-policy=static cpu-manager-policy-options=align-by-socket=true", &["alpha option"]),
        ("cpu-manager-policy=static cpu-manager-policy-options=full-pcpus-only=yes", &["bad value"]),
        (
            "cpu-manager-policy=static cpu-manager-policy-options=a=true",
            &["unknown CPU Manager Policy option"],
        ),
        ("max-pod=1", &["no flag \"max-pod\""]),
    ] {
        let error = configure(&files, args).expect_err(args);
        assert!(expected.iter().all(|part| error.contains(part)), "{args}: {error}");
    }
}

#[test]
fn a_single_file_keeps_its_scalars_as_written() {
    let file = "registerWithTaints: [{key: a, value: 1.10, effect: NoSchedule}]";
    let config = configure(&[("k", file)], "config=DIR/k").expect("valid");
    assert_eq!(config.taints[0].value.as_deref(), Some("1.10"));
}

#[test]
fn the_cpu_manager_is_configured_by_file_and_flags() {
    let file = "cpuManagerPolicy: static\nreservedSystemCPUs: 0\ncpuManagerReconcilePeriod: 5s\n\
                cpuManagerPolicyOptions: {full-pcpus-only: true}";
    let published = configure(&[("k", file)], "config=DIR/k").expect("valid").to_configz();
    let fields = ["cpuManagerPolicy", "reservedSystemCPUs", "cpuManagerReconcilePeriod"];
    assert_eq!(fields.map(|field| &published[field]), ["static", "0", "5s"]);
    assert_eq!(published["cpuManagerPolicyOptions"], serde_json::json!({"full-pcpus-only": "true"}));
    let args =
        "config=DIR/k cpu-manager-reconcile-period=1s cpu-manager-policy-options=strict-cpu-reservation=true";
    let published = configure(&[("k", file)], args).expect("valid").to_configz();
    assert_eq!(published["cpuManagerPolicyOptions"], serde_json::json!({"strict-cpu-reservation": "true"}));
}

#[test]
fn the_allocatable_memory_threshold_follows_the_nodes_while_it_is_enforced() {
    let reclaim = |args: &str| {
        let thresholds = configure(&[], args).expect("valid").pressure.thresholds;
        let found =
            thresholds.iter().find(|threshold| threshold.signal == Signal::AllocatableMemoryAvailable);
        found.map(|threshold| threshold.reclaim.resolve(0))
    };
    assert_eq!(reclaim("eviction-minimum-reclaim=memory.available=1Ki"), Some(1024));
    assert_eq!(reclaim("enforce-node-allocatable=none"), None);
}

#[test]
fn the_cfs_period_log_queries_tracing_and_topology_are_applied_or_refused() {
    let file = "enableSystemLogQuery: true\ntracing: {samplingRatePerMillion: 5}\ntopologyManagerScope: pod";
    let args = "config=DIR/k cpu-cfs-quota-period=20ms topology-manager-policy=best-effort \
                topology-manager-policy-options=prefer-closest-numa-nodes=true,max-allowable-numa-nodes=9";
    let config = configure(&[("k", file)], args).expect("valid");
    assert!(config.endpoints.log_query && config.topology_manager.prefer_closest);
    assert_eq!(config.tracing, traces::TracingConfig::new(None, 5).ok());
    let shown = config.to_configz();
    for (field, value) in [
        ("cpuCFSQuotaPeriod", "20ms"),
        ("topologyManagerPolicy", "best-effort"),
        ("topologyManagerScope", "pod"),
    ] {
        assert_eq!(shown[field], value);
    }

    for file in [
        "cpuCFSQuotaPeriod: 2s",
        "enableSystemLogQuery: true\nenableSystemLogHandler: false",
        "tracing: {endpoint: 'http://localhost:1'}",
        "topologyManagerPolicy: strict",
        "topologyManagerPolicyOptions: {prefer-closest-numa-nodes: 'true'}",
        "topologyManagerPolicyOptions: {max-allowable-numa-nodes: '7'}\ntopologyManagerPolicy: restricted",
    ] {
        let error = configure(&[("k", file)], "config=DIR/k").expect_err(file);
        assert!(error.contains(file.split(':').next().expect("a field")), "{error}");
    }
    // The zero values of a file that a Go program has written.
    configure(&[("k", "tracing: {}\ntopologyManagerPolicy: ''\ncpuCFSQuotaPeriod: 0s")], "config=DIR/k")
        .expect("valid");
}

#[test]
fn an_agent_evicts_at_the_disk_usage_of_k3s() {
    let free_percent = |args| {
        let pressure = configure(&[], args).expect("valid").pressure;
        [Signal::NodeFsAvailable, Signal::ImageFsAvailable]
            .map(|signal| pressure.hard_threshold_reservation(signal, 100))
    };
    assert_eq!(free_percent(""), [5, 5]);
    assert_eq!(free_percent("eviction-hard=imagefs.available<20"), [0, 20]);
}

#[test]
fn an_agent_takes_the_name_servers_of_pods_and_the_provider_id() {
    let file = [("k.yaml", "address: 0.0.0.0\nproviderID: a://b\nclusterDNS: [192.0.2.1]")];
    let config =
        configure(&file, "config=DIR/k.yaml cluster-dns=169.254.20.10 root-dir=/mnt").expect("valid");
    assert_eq!(config.cluster_dns, [std::net::IpAddr::from([169, 254, 20, 10])]);
    assert_eq!((config.provider_id.as_deref(), config.local_listeners.server), (Some("a://b"), true));
}
