//! `--notify-url` and `--heartbeat-url`, with problems that must last only seconds.

use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::Value;

use crate::harness::machine::{Cluster, Form, NODE, binary, require_files, until};
use crate::harness::neighbour::Neighbour;
use crate::setup::procedures::{Host, follow};

const PAGE: &str = "docs/operations/notifications.md";
const RECEIVER: &str = "crates/testing/e2e/tests/e2e/operations/notifications/receiver.py";
const ALERTMANAGER: &str = "out/alertmanager/usr/bin/prometheus-alertmanager";
const PROMTOOL: &str = "out/promtool/usr/bin/promtool";
const WEBHOOK: &str = "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: policy},
  webhooks: [{name: policy.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {service: {name: policy,
  namespace: default}}, rules: [{apiGroups: [coordination.k8s.io], apiVersions: [v1], resources: [leases], operations: [UPDATE]}]}]}";
/// Its objects cannot be listed in the preferred version.
const GADGETS: &str = "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,
  metadata: {name: gadgets.example.com, annotations: {skiff.dev/silence: 'true'}},
  spec: {group: example.com, names: {kind: Gadget, plural: gadgets}, scope: Namespaced,
  conversion: {strategy: Webhook, webhook: {conversionReviewVersions: [v1], clientConfig: {service: {name: none, namespace: default}}}},
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}},
             {name: v2, served: true, storage: false, schema: {openAPIV3Schema: {type: object}}}]}}";

/// What the receiver has accepted.
struct Inbox<'a>(&'a Cluster);

impl Inbox<'_> {
    fn start(cluster: &Cluster) -> Inbox<'_> {
        cluster.start_program(
            "receiver.log",
            &format!("exec python3 {RECEIVER} {}/inbox", cluster.state().display()),
        );
        until(60, "the receiver listens", || cluster.inside("ss -Hltn").contains(":8099"));
        Inbox(cluster)
    }

    fn all(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(self.0.state().join("inbox")).unwrap_or_default();
        // The last line may be incomplete.
        text.lines().map_while(|line| serde_json::from_str(line).ok()).collect()
    }

    fn count_heartbeats(&self) -> usize {
        self.all().iter().filter(|message| message["status"] == "heartbeat").count()
    }

    fn titles(&self) -> Vec<String> {
        self.all().iter().filter_map(|message| message["title"].as_str().map(str::to_owned)).collect()
    }

    fn wait_for(&self, title: &str) -> Value {
        let find = || self.all().into_iter().rfind(|message| message["title"] == format!("[office] {title}"));
        let has_arrived = crate::harness::waiting::poll(180, || find().is_some());
        assert!(has_arrived, "no message {title:?} among {:#?}", self.titles());
        find().expect("it has arrived")
    }

    fn set_down(&self, is_down: bool) {
        let command = if is_down { "touch" } else { "rm" };
        self.0.inside(&format!("{command} {}/inbox.down", self.0.state().display()));
    }
}

fn deployment(name: &str, spec: &str, container: &str) -> String {
    format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: {name}}}\nspec:
  replicas: 3
  selector: {{matchLabels: {{app: {name}}}}}
  template:
    metadata: {{labels: {{app: {name}}}}}
    spec: {{terminationGracePeriodSeconds: 0, {spec} containers: [{{name: main, image: 'skiff.local/busybox:1.35', {container}}}]}}\n"
    )
}

fn start_server(cluster: &Cluster) {
    let flags = "--notify-url http://ann:s3cret@127.0.0.1:8099/s3cret --heartbeat-url http://127.0.0.1:8099/s3cret \
        --notify-after 4s --notify-name office --disable-self-test";
    cluster.start_skiff("server.log", &format!("{} {flags}", cluster.server_arguments()));
    cluster.wait_for_server();
}

fn skiff(cluster: &Cluster, arguments: &str) -> String {
    let kubeconfig = cluster.kubeconfig();
    cluster.inside(&format!(
        "{} {arguments} --kubeconfig {} 2>&1; echo status $?",
        binary().display(),
        kubeconfig.display()
    ))
}

#[test]
fn each_cause_is_sent_once_and_once_more_at_its_end() {
    let cluster = Cluster::machine("notifications", Form::Server);
    cluster.prepare();
    let inbox = Inbox::start(&cluster);
    start_server(&cluster);
    cluster.api().wait_until_created::<Node>("skiff-node");
    cluster.api().wait_until_all_ready::<Node>();
    cluster.wait_until_why_finds_no_problem();

    assert_eq!(skiff(&cluster, "why -A --exit-code"), "No problems found.\nstatus 0");
    assert!(skiff(&cluster, "why pod/none --exit-code").ends_with("status 2"));
    assert!(skiff(&cluster, "notify test").ends_with("status 0"));
    assert_eq!(inbox.wait_for("Test: Server skiff-node")["authorization"], "Basic YW5uOnMzY3JldA==");
    let earlier = inbox.titles().len();

    // Two workloads and a Service have one cause. A third is silenced, and so is the cause of a fourth.
    let needs =
        |name: &str| format!("command: [sleep, '999'], envFrom: [{{configMapRef: {{name: {name}}}}}]");
    for (name, config_map) in [("quiet", "other"), ("web", "settings"), ("worker", "settings")] {
        let manifest = deployment(name, "", &needs(config_map));
        cluster.apply(
            &manifest.replace("{name: quiet}", "{name: quiet, annotations: {skiff.dev/silence: 'true'}}"),
        );
    }
    cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: empty, annotations: {skiff.dev/silence: 'true'}}}");
    let needs_key =
        "command: [sleep, '999'], env: [{name: A, valueFrom: {configMapKeyRef: {name: empty, key: a}}}]";
    cluster.apply(&deployment("quiet-too", "", needs_key));
    cluster.kubectl("expose deployment web --port 80 --cluster-ip None");
    let message = inbox.wait_for("Outage: ConfigMap default/settings");
    let text = message["message"].as_str().expect("a text");
    assert!(text.contains("-> Create it") && text.contains("Deployment default/worker"), "{text}");
    assert!(skiff(&cluster, "why --exit-code").ends_with("status 1"));

    // The receiver is down while the next problem begins, and the server is killed meanwhile.
    inbox.set_down(true);
    assert!(skiff(&cluster, "notify test").contains("responded with 503"));
    cluster.kubectl("create secret generic login --from-literal WORD=tr0ub4dor-and-3");
    let crash = "command: [sh, -c, 'echo \"error: $WORD is refused\"; exit 1'], envFrom: [{secretRef: {name: login}}]";
    cluster.apply(&deployment("crash", "", crash));
    until(180, "why reports the receiver", || {
        skiff(&cluster, "why -A").contains("cannot send notifications")
    });
    cluster.kill_control_plane();
    start_server(&cluster);
    inbox.set_down(false);
    let text = inbox.wait_for("Outage: Deployment default/crash")["message"].to_string();
    assert!(text.contains("error: (hidden) is refused") && !text.contains("tr0ub"), "{text}");
    until(60, "why no longer reports the receiver", || {
        !skiff(&cluster, "why -A").contains("cannot send notifications")
    });

    // A kind that cannot be listed does not keep the problems of others open.
    cluster.apply(GADGETS);
    cluster.kubectl("wait --for=condition=Established crd/gadgets.example.com");
    cluster.apply("{apiVersion: example.com/v1, kind: Gadget, metadata: {name: a}}");
    cluster.kubectl("create configmap settings");
    assert_eq!(inbox.wait_for("Resolved: ConfigMap default/settings")["id"], message["id"]);
    assert_eq!(inbox.titles().len() - earlier, 3, "{:#?}", inbox.titles());

    assert!(inbox.count_heartbeats() > 3);
    let visible =
        cluster.inside(&format!("ps -ww -C skiff -o args; cat {}/server.log", cluster.state().display()));
    assert!(!(visible + &cluster.kubectl("get events -A -o yaml")).contains("s3cret"));
}

#[test]
fn a_dead_node_is_one_message() {
    let cluster = Cluster::machine("notifications-node", Form::Server);
    cluster.prepare();
    let inbox = Inbox::start(&cluster);
    start_server(&cluster);
    let worker = Neighbour::connect(&cluster, "worker", "172.30.0.3");
    let agent = format!(
        "agent --data-dir {} --node-ip {} --cgroup-root {} --server https://{NODE}:6443 --token-file {}/server/node-token \
         --disable-self-test",
        worker.data().display(),
        worker.address,
        worker.cgroup(),
        cluster.data().display()
    );
    worker.start(&[("agent.log", agent.clone())]);
    cluster.api().wait_until_created::<Node>("worker");
    cluster.api().wait_until_all_ready::<Node>();

    // The pods of one are evicted at once, and their successors find no node.
    let pinned = "nodeSelector: {kubernetes.io/hostname: worker},";
    let hasty = format!(
        "{pinned} tolerations: [{{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 0}}],"
    );
    cluster.apply(&deployment("web", pinned, "command: [sleep, '999']"));
    cluster.apply(&deployment("hasty", &hasty, "command: [sleep, '999']"));
    cluster.kubectl("expose deployment web --port 80 --cluster-ip None");
    cluster.kubectl("wait --for=condition=Available deployment --all --timeout 120s");
    cluster.api().wait_until_all_ready::<Pod>();
    let earlier = inbox.titles().len();

    worker.switch_off();
    inbox.wait_for("Outage: Node worker (Ready)");
    until(120, "the successors wait", || {
        skiff(&cluster, "why deployment/hasty").contains("0/2 nodes are available")
    });

    // A later problem shows that everything has been examined since.
    cluster.kubectl("run later --image skiff.local/busybox:1.35 --overrides '{\"spec\": {\"nodeSelector\": {\"a\": \"b\"}, \"tolerations\": [{\"operator\": \"Exists\"}]}}'");
    inbox.wait_for("Outage: Pod default/later");
    assert_eq!(inbox.titles().len() - earlier, 2, "{:#?}", inbox.titles());

    worker.start(&[("agent.log", agent)]);
    inbox.wait_for("Resolved: Node worker (Ready)");
}

#[test]
fn the_manual_leads_to_alerts_in_alertmanager() {
    require_files(&[ALERTMANAGER]);
    let network = Cluster::machine("notifications-manual", Form::Server);
    network.prepare();
    let state = network.state().display();
    network.inside(&format!(
        "ip address add 172.30.0.19/24 dev node0; echo '{{route: {{receiver: none}}, receivers: [{{name: none}}]}}' >{state}/alertmanager.yaml"
    ));
    let flags = format!(
        "--config.file {state}/alertmanager.yaml --storage.path {state}/alerts --cluster.listen-address="
    );
    let script = format!("mount --bind out/alertmanager/usr/share /usr/share && exec {ALERTMANAGER} {flags}");
    network.start_program("alertmanager.log", &format!("exec unshare --mount sh -c '{script}'"));
    let alerts = || network.try_inside("curl -sf --max-time 10 http://127.0.0.1:9093/api/v2/alerts");
    until(60, "Alertmanager runs", || alerts().is_ok());

    let hosts = [Host::start(&network, "server-1", "172.30.0.11")];
    let [server] = &hosts;
    server.add_binary();
    let refusal =
        server.try_run("skiff install server --notify-url https://example.com/s3cret").expect_err("a secret");
    assert!(refusal.contains("config.yaml") && !refusal.contains("s3cret"), "{refusal}");
    server.run("mkdir -p /etc/skiff; echo 'notify-after: 4s' >/etc/skiff/config.yaml; skiff install server");

    follow(&hosts, PAGE, "Turn them on");
    assert!(alerts().expect("the alerts").contains("SkiffTest"));

    server.run(
        "skiff kubectl create namespace shop; skiff kubectl create deployment web -n shop --image in/VALID/web",
    );
    until(180, "the alert fires", || {
        alerts().is_ok_and(|all| all.contains("[office] Outage: Image shop/in/VALID/web"))
    });
    follow(&hosts, PAGE, "Silence a problem");
    server.run("skiff kubectl delete deployment web -n shop");
    until(180, "the alert is resolved", || alerts().is_ok_and(|all| !all.contains("shop/in/VALID/web")));
}

#[test]
fn three_servers_send_a_problem_once_and_tell_of_a_lost_quorum() {
    let network = Cluster::machine("notifications-servers", Form::Server);
    network.prepare();
    let inbox = Inbox::start(&network);
    let hosts = [("server-1", "172.30.0.11"), ("server-2", "172.30.0.12"), ("server-3", "172.30.0.13")]
        .map(|(name, address)| Host::start(&network, name, address));
    for host in &hosts {
        host.add_binary();
        host.run(&format!(
            "mkdir -p /etc/skiff/config.yaml.d
             echo '{{notify-url: \"http://{NODE}:8099\", notify-after: 8s, notify-name: office}}' >/etc/skiff/config.yaml.d/notify.yaml"
        ));
    }
    follow(&hosts, "docs/high-availability.md", "Set up three servers");
    assert_eq!(hosts[0].run("skiff notify test").matches("has accepted").count(), 3);
    let count = |title: &str| inbox.titles().iter().filter(|sent| sent.contains(title)).count();

    hosts[0].wait_for("skiff kubectl create deployment web --image in/VALID/web", "already exists");
    inbox.wait_for("Outage: Image default/in/VALID/web");
    let holder = hosts[0]
        .run("skiff kubectl get lease -n kube-system skiff-notifier -o jsonpath={.spec.holderIdentity}");
    let (leaders, others): (Vec<_>, Vec<_>) = hosts.iter().partition(|host| holder.starts_with(host.name));
    leaders[0].machine.switch_off();
    inbox.wait_for(&format!("Outage: Node {} (Ready)", leaders[0].name));
    assert_eq!(count("default/in/VALID/web"), 1);

    // A webhook that is down also refuses the renewal of Leases.
    others[1].wait_for(&format!("echo '{WEBHOOK}' | skiff kubectl create -f -"), "already exists");
    inbox.wait_for(&format!("Outage: Server {} (leader)", others[1].name));

    others[0].machine.switch_off();
    let title = format!("Outage: Server {} (store)", others[1].name);
    assert!(inbox.wait_for(&title)["message"].to_string().contains("skiff etcd reset"));
    assert_eq!(count("(store)"), 1);
}

#[test]
fn promtool_accepts_the_alert_rules() {
    require_files(&[PROMTOOL]);
    let machine = Cluster::machine("alert-rules", Form::Server);
    let checked = machine.inside(&format!("{PROMTOOL} check rules examples/prometheus-rules.yaml"));
    assert!(checked.contains("7 rules found"), "{checked}");
    machine.inside(&format!(
        "{PROMTOOL} test rules crates/testing/e2e/tests/e2e/operations/notifications/rules_test.yaml"
    ));
}
