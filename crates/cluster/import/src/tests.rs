//! Plans for clusters of other shapes than the k3s layout of the end-to-end test.

use api_machinery::meta;
use clap::{Arg, ArgAction, Command};
use serde_json::{Value, json};

use super::{Plan, plan};
use crate::copy::ClusterCopy;
use crate::cron_zone;
use crate::machine::{Locations, Machine};
use crate::report::{Report, find_first_server, format_flags};

/// An object whose UID is its name. `rest` is merged in one level deep.
fn object(api_version: &str, kind: &str, namespace: &str, name: &str, mut rest: Value) -> Value {
    rest["apiVersion"] = api_version.into();
    rest["kind"] = kind.into();
    rest["metadata"]["namespace"] = namespace.into();
    rest["metadata"]["name"] = name.into();
    rest["metadata"]["uid"] = name.into();
    rest
}

fn copy_of(objects: &[Value]) -> ClusterCopy {
    let mut copy = ClusterCopy::default();
    for object in objects {
        let plural = (meta::kind(object).to_lowercase() + "s").replace("sss", "sses").replace("cys", "cies");
        let group = meta::api_version(object).split_once('/').map_or("", |(group, _)| group);
        copy.objects.insert(format!("{plural}.{group}").trim_end_matches('.'), object).expect("stored");
    }
    copy
}

fn plan_of(objects: &[Value]) -> anyhow::Result<Plan> {
    plan(&copy_of(objects))
}

fn owned_by(uid: &str) -> Value {
    json!({"metadata": {"ownerReferences": [{"uid": uid}]}})
}

#[test]
fn dependents_of_a_component_are_left_out_but_its_pvc_stays_without_an_owner() {
    let plan = plan_of(&[
        object("apps/v1", "Deployment", "kube-system", "coredns", json!({})),
        object("apps/v1", "ReplicaSet", "kube-system", "dns-1", owned_by("coredns")),
        object("v1", "Pod", "kube-system", "dns-1-a", owned_by("dns-1")),
        object("v1", "PersistentVolumeClaim", "kube-system", "cache", owned_by("dns-1-a")),
    ])
    .expect("a plan");

    assert_eq!(Vec::from_iter(plan.counts.keys()), ["PersistentVolumeClaim"]);
    let pvc = plan.objects.get("persistentvolumeclaims", "kube-system", "cache").expect("imported");
    assert!(api_machinery::meta::owner_references(&pvc).is_empty());
}

#[test]
fn users_objects_with_the_name_or_kind_of_a_component_are_imported() {
    let from_helm = json!({"metadata": {"annotations": {"meta.helm.sh/release-name": "dns"}}});
    let own_traefik = json!({"spec": {"chart": "traefik"}});
    let storage_node = object("longhorn.io/v1beta2", "Node", "storage", "a", json!({"status": "fine"}));
    let plan = plan_of(&[
        object("apps/v1", "Deployment", "kube-system", "coredns", from_helm),
        object("v1", "ConfigMap", "shop", "kube-proxy", json!({})),
        object("helm.cattle.io/v1", "HelmChart", "kube-system", "traefik", own_traefik),
        storage_node.clone(),
    ])
    .expect("a plan");

    assert!(plan.left_out.is_empty(), "{:?}", plan.left_out);
    assert_eq!(plan.objects.get("nodes.longhorn.io", "storage", "a"), Some(storage_node));
}

#[test]
fn networks_are_inferred_from_addresses_or_read_from_static_pods() {
    let spec = json!({"spec": {"clusterIPs": ["10.108.3.4", "fd00:43::7"], "ports": [{"nodePort": 8080}]}});
    let mut objects = vec![
        object("v1", "Service", "default", "kubernetes", json!({"spec": {"clusterIPs": ["10.96.0.1"]}})),
        object("v1", "Service", "default", "web", spec),
        object("v1", "Node", "", "a", json!({"spec": {"podCIDRs": ["10.244.3.0/24"]}})),
    ];
    assert_eq!(
        format_flags(&plan_of(&objects).expect("a plan")),
        "--cluster-cidr 10.244.0.0/16 --service-cidr 10.96.0.0/12,fd00:43::/112 --service-node-port-range 8080-32767"
    );

    let manager = json!({"spec": {"containers": [{"command": ["manager", "--cluster-cidr=10.244.0.0/20"]}]}});
    objects.push(object("v1", "Pod", "kube-system", "kube-controller-manager-a", manager));
    assert_eq!(plan_of(&objects).expect("a plan").recorded["cluster-cidr"], "10.244.0.0/20");
}

#[test]
fn a_pvc_that_was_bound_during_the_read_stops_the_import() {
    let bound = json!({"spec": {"volumeName": "new"}, "status": {"phase": "Bound"}});
    let error =
        plan_of(&[object("v1", "PersistentVolumeClaim", "shop", "data", bound)]).err().expect("refused");
    assert!(error.to_string().contains("PersistentVolumeClaim shop/data is bound"), "{error}");
}

#[test]
fn k3s_default_of_reinstalling_a_failed_release_is_dropped() {
    let config = |policy| {
        object(
            "helm.cattle.io/v1",
            "HelmChartConfig",
            "shop",
            policy,
            json!({"spec": {"failurePolicy": policy}}),
        )
    };
    let plan = plan_of(&[config("abort"), config("reinstall")]).expect("a plan");
    let specs = Vec::from_iter(
        plan.objects.list("helmchartconfigs.helm.cattle.io").map(|config| config["spec"].clone()),
    );
    assert_eq!(specs, [json!({"failurePolicy": "abort"}), json!({})]);
}

fn k3s_node(name: &str, arguments: &str) -> Value {
    let arguments = Value::from_iter(arguments.split_whitespace()).to_string();
    let annotations =
        json!({"k3s.io/node-args": arguments, "k3s.io/node-env": r#"{"K3S_KUBECONFIG_MODE": "0644"}"#});
    object("v1", "Node", "", name, json!({"metadata": {"annotations": annotations}}))
}

fn packaged_traefik() -> Value {
    let spec = json!({"spec": {"chart": "https://%{KUBERNETES_API}%/static/charts/traefik-34.2.1.tgz"}});
    object("helm.cattle.io/v1", "HelmChart", "kube-system", "traefik", spec)
}

fn report_of(objects: &[Value], machine: &Machine) -> Report {
    let single = ["flannel-backend", "node-name", "write-kubeconfig-mode", "etcd-s3", "etcd-s3-secret-key"]
        .map(|name| Arg::new(name).long(name));
    let lists = ["disable", "enable", "kube-apiserver-arg"]
        .map(|name| Arg::new(name).long(name).action(ArgAction::Append));
    let roles = ["server", "agent"].map(|role| Command::new(role).args(single.clone()).args(lists.clone()));

    let copy = copy_of(objects);
    let first_server = find_first_server(&copy.objects, "b");
    Report::new(
        &copy,
        &plan(&copy).expect("a plan"),
        &first_server,
        machine,
        &Command::new("skiff").subcommands(roles),
    )
    .expect("a report")
}

#[track_caller]
fn assert_concerns(report: &Report, named: &[&str], unnamed: &[&str]) {
    let problems = Vec::from_iter(report.concerns.iter().map(|concern| concern.problem.as_str())).join("\n");
    for text in named {
        assert!(problems.contains(text), "{text}: {problems}");
    }
    for text in unnamed {
        assert!(!problems.contains(text), "{text}: {problems}");
    }
}

#[test]
fn coredns_is_kept_where_the_built_in_server_cannot_replace_it() {
    let marks = json!({"objectset.rio.cattle.io/owner-gvk": "k3s.cattle.io/v1, Kind=Addon", "objectset.rio.cattle.io/owner-name": "coredns"});
    let packaged = object(
        "apps/v1",
        "Deployment",
        "kube-system",
        "coredns",
        json!({"metadata": {"annotations": marks}}),
    );
    let own = object("apps/v1", "Deployment", "kube-system", "coredns", json!({}));
    let custom = |entry: &str| {
        object("v1", "ConfigMap", "kube-system", "coredns-custom", json!({"data": {"a.server": entry}}))
    };
    let policy =
        object("networking.k8s.io/v1", "NetworkPolicy", "shop", "dns", json!({"spec": {"egress": [{}]}}));

    let cases = [
        (
            "server",
            vec![packaged.clone(), policy.clone(), custom("a.example {\nforward . 192.0.2.1\n}")],
            false,
        ),
        ("server --flannel-backend none", vec![packaged.clone()], false),
        ("server --flannel-backend none", vec![packaged.clone(), policy], true),
        ("server --disable-kube-proxy", vec![packaged.clone()], true),
        ("server", vec![packaged, custom("a.example {\nfile /zone\n}")], true),
        ("server", vec![own], true),
    ];
    for (index, (arguments, mut objects, is_kept)) in cases.into_iter().enumerate() {
        objects.push(k3s_node("a", arguments));
        let plan = plan_of(&objects).expect("a plan");
        assert_eq!(
            plan.objects.contains("deployments.apps", "kube-system", "coredns"),
            is_kept,
            "case {index}"
        );
        assert_eq!(format_flags(&plan).contains("--disable coredns"), is_kept, "case {index}");
    }
}

#[test]
fn a_chart_counts_as_installed_only_if_its_job_has_succeeded() {
    for (succeeded, condition) in [(0, json!("Failed")), (1, Value::Null)] {
        let chart = object("helm.cattle.io/v1", "HelmChart", "shop", "web", json!({}));
        let job = object(
            "batch/v1",
            "Job",
            "shop",
            "helm-install-web",
            json!({"status": {"succeeded": succeeded}}),
        );
        let plan = plan_of(&[chart, job]).expect("a plan");

        let chart = plan.objects.get("helmcharts.helm.cattle.io", "shop", "web").expect("imported");
        assert_eq!(chart["status"]["conditions"][0]["type"], condition);
    }
}

#[test]
fn each_machine_gets_its_flags_without_secrets_and_without_the_old_cluster() {
    let arguments = "server --token ******** --server https://a:6443 --disable servicelb --flannel-backend ipsec --selinux \
        --kube-apiserver-arg --audit-policy-file /var/lib/rancher/k3s/server/audit.yaml --etcd-s3-secret-key ********";
    let objects =
        [k3s_node("a", "server"), k3s_node("b", arguments), k3s_node("c", "agent"), packaged_traefik()];
    let mut machine = Machine::default();
    let report = report_of(&objects, &machine);

    let [first, second, agent] = &report.configurations[..] else { panic!("three machines") };
    assert_eq!(
        first.to_yaml(),
        "disable: servicelb\nenable: traefik\nflannel-backend: wireguard-native\n\
         kube-apiserver-arg: \"--audit-policy-file=/var/lib/rancher/k3s/server/audit.yaml\"\nnode-name: b\nwrite-kubeconfig-mode: 0644\n"
    );
    assert!(second.settings.contains_key("enable") && !agent.settings.contains_key("enable"));
    assert!(report.lost_encryption[0].problem.starts_with("Pod traffic would lose its encryption"));
    assert!(report.unchecked[1].contains("on: c.") && report.unchecked[1].ends_with("--before-import agent"));
    assert_concerns(
        &report,
        &["--selinux is left out on: b", "etcd-s3-secret-key", "server/audit.yaml", "lacks settings"],
        &["***"],
    );

    machine.skiff_settings = first.settings.clone();
    let report = report_of(&objects, &machine);
    assert!(report.lost_encryption.is_empty());
    assert_concerns(&report, &[], &["lacks settings"]);
}

#[test]
fn snapshots_in_s3_need_a_passphrase() {
    let objects = [k3s_node("a", "server --etcd-s3 false"), k3s_node("b", "server --etcd-s3")];
    let mut machine = Machine::default();
    assert_concerns(
        &report_of(&objects, &machine),
        &["needs a passphrase for its snapshots, and would not start on: b."],
        &[],
    );

    machine.skiff_settings.insert("etcd-snapshot-passphrase-file".to_owned(), vec!["/p".to_owned()]);
    assert_concerns(&report_of(&objects, &machine), &[], &["passphrase"]);
}

#[test]
fn routes_and_workloads_that_would_break_are_named() {
    let route = |group: &str, name, rule: &str| {
        object(
            &format!("{group}/v1alpha1"),
            "IngressRoute",
            "shop",
            name,
            json!({"spec": {"routes": [{"match": rule}]}}),
        )
    };
    let pod = |name, spec: Value| object("v1", "Pod", "shop", name, json!({"spec": spec}));
    let cron_job = |name, schedule: &str| {
        object("batch/v1", "CronJob", "shop", name, json!({"spec": {"schedule": schedule}}))
    };
    let values = json!({"spec": {"valuesContent": "hub: {token: secret}"}});
    let objects = [
        packaged_traefik(),
        object("helm.cattle.io/v1", "HelmChartConfig", "kube-system", "traefik", values),
        route("traefik.containo.us", "old-group", "Host(`a`)"),
        route("traefik.io", "two-hosts", "Host(`a`, `b`)"),
        route("traefik.io", "placeholder", "HostRegexp(`{name:.+}.example`)"),
        route("traefik.io", "fine", "HostRegexp(`^a{1,3}$`) && Header(`a`, `b`)"),
        object("node.k8s.io/v1", "RuntimeClass", "", "gpu", json!({"handler": "nvidia"})),
        pod("trainer", json!({"runtimeClassName": "gpu"})),
        pod("homemade", json!({"initContainers": [{"image": "mine:1", "imagePullPolicy": "Never"}]})),
        pod("scanner", json!({"volumes": [{"hostPath": {"path": "/run/k3s/containerd"}}]})),
        cron_job("often", "* * * * *"),
        cron_job("fine-too", "0 0 1 6 *"),
    ];

    let named = [
        "hub.token",
        "old-group",
        "two-hosts",
        "placeholder",
        "trainer (nvidia)",
        "(mine:1)",
        "scanner",
        "often",
    ];
    assert_concerns(&report_of(&objects, &Machine::default()), &named, &["fine", "secret"]);
}

fn cluster_with_traefik(kind: &str, image: &str, values: &str) -> [Value; 4] {
    let containers = json!([{"name": "sidecar", "image": "other:9"}, {"name": "traefik", "image": image}]);
    let workload = json!({"spec": {"template": {"spec": {"containers": containers}}}});
    let config = json!({"spec": {"valuesContent": values}});
    let mut config = object("helm.cattle.io/v1", "HelmChartConfig", "kube-system", "traefik", config);
    config["metadata"]["uid"] = "config".into();
    [
        object("v1", "Namespace", "", "kube-system", json!({})),
        packaged_traefik(),
        object("apps/v1", kind, "kube-system", "traefik", workload),
        config,
    ]
}

#[test]
fn traefik_is_never_replaced_by_an_older_one() {
    for (kind, running, expected) in [
        ("Deployment", "rancher/mirrored-library-traefik:3.99.0", None),
        ("DaemonSet", "traefik:v4.0.0", None),
        ("Deployment", "traefik@sha256:1", None),
        ("Deployment", "rancher/mirrored-library-traefik:3.7.4", Some(addons::DEFAULT_TRAEFIK_IMAGE)),
    ] {
        let plan = plan_of(&cluster_with_traefik(kind, running, "")).expect("a plan");

        let planned =
            plan.traefik.as_ref().expect("Traefik").objects.iter().find_map(addons::traefik_image_of);
        assert_eq!(planned, expected.or(Some(running)));
        assert!(plan.notes.iter().any(|note| note.contains(running)), "{:?}", plan.notes);

        let namespace = plan.objects.get("namespaces", "", "kube-system").expect("imported");
        assert_eq!(meta::annotation(&namespace, addons::IMPORTED_TRAEFIK_IMAGE), Some(running));
    }
}

#[test]
fn a_pin_of_an_older_traefik_is_named() {
    for (running, tag, newer) in [
        ("traefik:3.7.1", "3.7.1", addons::DEFAULT_TRAEFIK_IMAGE),
        ("traefik:3.99.0", "3.98.0", "traefik:3.99.0"),
    ] {
        let objects = cluster_with_traefik("Deployment", running, &format!("image: {{tag: {tag}}}"));
        let expected = format!("traefik:{tag}, which is older than {newer}");
        assert_concerns(&report_of(&objects, &Machine::default()), &[&expected], &[]);
    }
}

#[test]
fn files_and_variables_that_only_k3s_has_are_named() {
    let root = tempfile::tempdir().expect("a directory");
    let root = root.path();
    let files = [
        (
            "etc/systemd/system/k3s.service.env",
            "K3S_TOKEN='secret'\r\n# NO_PROXY=a\r\nHTTPS_PROXY='http://u:secret@p'\r\n",
        ),
        ("etc/rancher/k3s/config.yaml", "token: secret\nvpn-auth: name=tailscale,joinKey=secret"),
        ("etc/rancher/k3s/registries.yaml", ""),
        ("k3s/agent/etc/containerd/config.toml.tmpl", ""),
        ("k3s/server/manifests/coredns.yaml", ""),
        ("k3s/server/manifests/traefik-config.yaml", ""),
        ("k3s/server/manifests/copied.yaml", ""),
        ("skiff/server/manifests/copied.yaml", ""),
    ];
    for (path, text) in files {
        offload::fs::create_dir_all(root.join(path).parent().expect("a parent")).expect("a directory");
        offload::fs::write(root.join(path), text).expect("a file");
    }

    let machine = Machine::read(&Locations {
        root,
        k3s_data_dir: &root.join("k3s"),
        skiff_data_dir: &root.join("skiff"),
        skiff_config: &root.join("config.yaml"),
    });
    let report = report_of(&[k3s_node("b", "server")], &machine);

    assert!(report.lost_encryption[0].problem.contains("VPN"));
    let named = ["HTTPS_PROXY", "registries.yaml", "config.toml.tmpl", "traefik-config.yaml"];
    assert_concerns(&report, &named, &["secret", "NO_PROXY", "coredns.yaml", "copied.yaml"]);
}

#[test]
fn cron_jobs_get_the_zone_that_explains_their_last_runs() {
    let cron_job = |name: &str, spec: Value, last_run: Value| {
        object(
            "batch/v1",
            "CronJob",
            "shop",
            name,
            json!({"spec": spec, "status": {"lastScheduleTime": last_run}}),
        )
    };
    let infer = |last_run: Value, is_first_reliable: bool| {
        let zones = ["Asia/Tokyo", "Europe/Berlin", "UTC"].map(str::to_owned).to_vec();
        let copy = copy_of(&[cron_job("nightly", json!({"schedule": "0 3 * * *"}), last_run)]);
        cron_zone::infer(&copy.objects, &cron_zone::Candidates { zones, is_first_reliable })
    };
    assert_eq!(infer("2026-07-01T01:00:00Z".into(), true).as_deref(), Some("Europe/Berlin"));
    assert_eq!(infer("2026-07-01T03:00:00Z".into(), true).as_deref(), Some("UTC"));
    assert_eq!(infer("2026-07-01T10:00:00Z".into(), true), None, "it is none of them");
    assert_eq!(infer(Value::Null, true).as_deref(), Some("Asia/Tokyo"));
    assert_eq!(infer(Value::Null, false), None);

    let mut plan = plan_of(&[
        cron_job("a-plain", json!({"schedule": "@daily"}), Value::Null),
        cron_job("b-own", json!({"schedule": "@daily", "timeZone": "Etc/UTC"}), Value::Null),
        cron_job("c-prefixed", json!({"schedule": "TZ=Asia/Tokyo 0 3 * * *"}), Value::Null),
    ])
    .expect("a plan");
    cron_zone::apply(&mut plan, "Europe/Berlin").expect("applied");
    let zones = Vec::from_iter(
        plan.objects.list("cronjobs.batch").map(|cron_job| cron_job["spec"]["timeZone"].clone()),
    );
    assert_eq!(zones, [json!("Europe/Berlin"), json!("Etc/UTC"), Value::Null]);
}

#[test]
fn the_zone_of_the_users_shell_is_not_taken_for_the_servers() {
    let infer = |last_run: Value| {
        let fields = json!({"spec": {"schedule": "0 3 * * *"}, "status": {"lastScheduleTime": last_run}});
        let copy = copy_of(&[object("batch/v1", "CronJob", "shop", "nightly", fields)]);
        let (host, shell) = (vec!["Etc/UTC".to_owned()], Some("Europe/London".to_owned()));
        cron_zone::infer(
            &copy.objects,
            &cron_zone::Candidates::new(cron_zone::OldServer::LocalK3s, host, shell),
        )
    };

    assert_eq!(infer(Value::Null).as_deref(), Some("Etc/UTC"));
    assert_eq!(infer("2026-01-10T03:00:00Z".into()).as_deref(), Some("Etc/UTC"), "both fit in winter");
    assert_eq!(infer("2026-07-10T02:00:00Z".into()).as_deref(), Some("Europe/London"));
}
