//! A program of the host keeps its port from a later Service, and a Service keeps its port from a later program.

use k8s_openapi::api::core::v1::{Pod, ServiceAccount};

use crate::harness::machine::{Cluster, Form, NODE, binary, until};

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: skiff.local/busybox:1.35
      command: [sh, -c, "mkdir /www; echo pod > /www/index.html; exec httpd -f -p 8080 -h /www"]
"#;
const POLICY: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: frozen}
spec:
  matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [services]}]}
  validations: [{expression: "object.metadata.name != 'upgraded'"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: frozen}
spec: {policyName: frozen, validationActions: [Deny]}
"#;
const ROOT: &str = "";
const NOBODY: &str = "setpriv --reuid 65534";
const LOCALHOST: &str = "127.0.0.1";
const CONDITION: &str = r#".status.conditions[?(@.type=="skiff.dev/PortConflict")].message"#;

#[test]
fn whoever_has_a_port_first_keeps_it() {
    let cluster = Cluster::machine("host-programs", Form::Server);
    cluster.prepare();
    cluster.start_skiff("server.log", &cluster.server_arguments());
    cluster.wait_for_server();
    cluster.api().wait_until_created::<ServiceAccount>("default");
    cluster.apply(POD);
    cluster.api().wait_until_ready::<Pod>("web");

    earlier_programs_keep_their_ports(&cluster);
    the_order_outlives_the_agent(&cluster);
    the_annotation_hides_a_program(&cluster);
    an_upgrade_need_not_wait_for_the_annotation(&cluster);
    a_refused_annotation_holds_up_no_other_service(&cluster);
}

/// Starts a server that responds with `host`.
fn listen(cluster: &Cluster, user: &str, address: &str, port: u16) {
    let pages = cluster.state().join("pages");
    std::fs::create_dir_all(&pages).expect("a directory");
    std::fs::write(pages.join("index.html"), "host").expect("written");

    let line = format!("cd {}; exec {user} busybox httpd -f -p {address}:{port}", pages.display());
    cluster.start_program("programs.log", &line);
    until(30, "the program listens", || {
        !cluster.inside(&format!("ss -Hltn sport = {port}")).trim().is_empty()
    });
}

fn expose(cluster: &Cluster, name: &str, port: u16, node_port: u16) {
    cluster.apply(&format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec: {{type: LoadBalancer, selector: {{app: web}}, \
         ports: [{{port: {port}, nodePort: {node_port}, targetPort: 8080}}]}}"
    ));
}

fn fetch(cluster: &Cluster, address: &str, port: u16) -> String {
    let response = cluster.try_inside(&format!("curl -s --max-time 10 {address}:{port}"));
    response.unwrap_or_default().trim().to_owned()
}

fn wait_for(cluster: &Cluster, who: &str, address: &str, port: u16) {
    until(60, &format!("the {who} at {address}:{port}"), || fetch(cluster, address, port) == who);
}

fn earlier_programs_keep_their_ports(cluster: &Cluster) {
    listen(cluster, ROOT, "0.0.0.0", 22);
    listen(cluster, NOBODY, LOCALHOST, 5432);
    listen(cluster, NOBODY, LOCALHOST, 30002);
    expose(cluster, "ssh", 22, 30001);
    expose(cluster, "database", 5432, 30002);

    cluster.wait_for(60, "service ssh", CONDITION, |message| message.contains("22/TCP on node"));
    for port in [30001, 5432, 30002] {
        wait_for(cluster, "pod", NODE, port);
    }
    for (address, port) in [(NODE, 22), (LOCALHOST, 22), (LOCALHOST, 5432), (LOCALHOST, 30002)] {
        assert_eq!(fetch(cluster, address, port), "host", "{address}:{port}");
    }

    let why =
        format!("{} why service/ssh --kubeconfig {}", binary().display(), cluster.kubeconfig().display());
    let explanation = cluster.inside(&format!("{why} || true"));
    assert!(
        explanation.contains("22/TCP on node") && explanation.contains("take-host-ports"),
        "{explanation}"
    );
}

/// As in a reboot, the new agent finds the later program listening and the earlier one not.
fn the_order_outlives_the_agent(cluster: &Cluster) {
    expose(cluster, "shop", 8000, 30003);
    wait_for(cluster, "pod", LOCALHOST, 8000);
    listen(cluster, NOBODY, "0.0.0.0", 8000);
    let events = "events --field-selector reason=PortConflict,involvedObject.name=shop";
    cluster.wait_for(60, events, ".items[*].message", |messages| messages.contains("came later"));

    cluster.kill_process(&cluster.process("^busybox httpd -f -p 0.0.0.0:22$").expect("the program runs"));
    cluster.replace_node();
    expose(cluster, "probe", 8001, 30004);
    wait_for(cluster, "pod", NODE, 8001);

    assert_eq!(fetch(cluster, NODE, 8000), "pod");
    assert_eq!(fetch(cluster, NODE, 22), "");
    listen(cluster, ROOT, "0.0.0.0", 22);
    assert_eq!(fetch(cluster, NODE, 22), "host");
}

fn the_annotation_hides_a_program(cluster: &Cluster) {
    cluster.kubectl("annotate service ssh skiff.dev/take-host-ports=22/TCP");
    wait_for(cluster, "pod", NODE, 22);
    cluster.wait_for(60, "service ssh", CONDITION, str::is_empty);

    cluster.kubectl("annotate service ssh skiff.dev/take-host-ports-");
    wait_for(cluster, "host", NODE, 22);
}

/// An upgraded agent has no record, and a policy may keep the server from annotating the Service.
fn an_upgrade_need_not_wait_for_the_annotation(cluster: &Cluster) {
    cluster.kubectl("annotate namespace kube-system skiff.dev/host-ports-");
    let record = cluster.data().join("agent/host-ports.json");
    std::fs::remove_file(&record).expect("a record");

    for (name, port, node_port) in [("upgraded", 8002, 30005), ("restarted", 8003, 30006)] {
        cluster.replace_node();
        expose(cluster, name, port, node_port);
        wait_for(cluster, "pod", NODE, port);
        assert_eq!(fetch(cluster, NODE, 8000), "pod", "{name}");
        assert_eq!(fetch(cluster, NODE, 22), "host", "{name}");
        until(30, "the record is written", || record.exists());
    }

    cluster.kubectl("annotate service shop skiff.dev/take-host-ports=");
    wait_for(cluster, "host", NODE, 8000);
}

fn a_refused_annotation_holds_up_no_other_service(cluster: &Cluster) {
    let restart_server = || {
        let server = cluster.process("skiff server").expect("it runs");
        cluster.inside(&format!("kill {server}"));
        cluster.wait_for_end(&server);
        cluster.start_skiff("server.log", &cluster.server_arguments());
        cluster.wait_for_server();
    };
    let system = "namespace kube-system";
    cluster.apply(POLICY);
    until(60, "the policy applies", || {
        cluster.try_kubectl("label service upgraded a=b --dry-run=server").is_err()
    });

    restart_server();
    cluster.wait_for(60, system, ".metadata.annotations", |all| all.contains("take-host-ports-refused"));
    cluster
        .wait_for(90, "service restarted", ".metadata.annotations", |all| !all.contains("take-host-ports"));

    // Nor does a node that joins now let it hide a program.
    listen(cluster, ROOT, "0.0.0.0", 8004);
    expose(cluster, "later", 8004, 30007);
    std::fs::remove_file(cluster.data().join("agent/host-ports.json")).expect("a record");
    cluster.replace_node();
    expose(cluster, "synced", 8005, 30008);
    wait_for(cluster, "pod", NODE, 8005);
    assert_eq!(fetch(cluster, NODE, 8004), "host");

    restart_server();
    cluster.kubectl("delete validatingadmissionpolicybinding frozen");
    cluster.wait_for(90, system, ".metadata.annotations", |all| {
        all.contains("protected") && !all.contains("refused")
    });
    assert!(cluster.get("service later")["metadata"]["annotations"]["skiff.dev/take-host-ports"].is_null());
}
