//! Cluster extensions in pods behind Services: a kube-rs operator with a CRD and webhooks, and an aggregated API
//! server. Their program is `examples/extensions`; here they are installed, used and killed with stock kubectl.

use crate::harness::machine::{Cluster, Form, until};

fn install(cluster: &Cluster, what: &str, rules: &[&str]) {
    cluster.apply(&extension_manifest(what, rules));
}

/// The objects of an extension. The program runs from cargo's target directory, in an image that has a libc.
pub fn extension_manifest(what: &str, rules: &[&str]) -> String {
    let test_binary = std::env::current_exe().expect("the path of this test");
    let mut candidates = test_binary.ancestors().map(|directory| directory.join("examples/extensions"));
    let program = candidates.find(|path| path.exists()).expect("`cargo build --examples` has been run");
    let program = program.display();
    let rules = rules.join(", ");
    format!(
        r#"
{{apiVersion: v1, kind: Namespace, metadata: {{name: {what}}}}}
---
{{apiVersion: v1, kind: ServiceAccount, metadata: {{name: {what}, namespace: {what}}}}}
---
{{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {{name: {what}}}, rules: [{rules}]}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{name: {what}}}
roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {what}}}
subjects: [{{kind: ServiceAccount, name: {what}, namespace: {what}}}]
---
apiVersion: v1
kind: Service
metadata: {{name: extensions, namespace: {what}}}
spec: {{selector: {{app: {what}}}, ports: [{{port: 443, targetPort: 8443}}]}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: {what}, namespace: {what}}}
spec:
  selector: {{matchLabels: {{app: {what}}}}}
  template:
    metadata: {{labels: {{app: {what}}}}}
    spec:
      serviceAccountName: {what}
      containers:
      - name: extensions
        image: skiff.local/nginx:1.22
        command: [/extensions, {what}]
        volumeMounts: [{{name: program, mountPath: /extensions}}]
        readinessProbe: {{httpGet: {{scheme: HTTPS, path: /healthz, port: 8443}}, periodSeconds: 1}}
      volumes: [{{name: program, hostPath: {{path: {program}, type: File}}}}]
"#
    )
}

fn manifest(objects: &[String]) -> String {
    format!("-f - <<'END'\n{}\nEND", objects.join("\n---\n"))
}

/// A poster, with `text` or `lines` according to the version.
fn poster(version: &str, name: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: print.example.com/{version}, kind: Poster, metadata: {{name: {name}}}, spec: {{{spec}}}}}"
    )
}

fn refused(cluster: &Cluster, command: &str, why: &str) {
    let reported = cluster.try_kubectl(command).expect_err(why);
    assert!(reported.contains(why), "{why:?} is not in: {reported}");
}

#[test]
fn an_operator_on_kube_rs_converges() {
    let cluster = Cluster::start("operator", Form::Server);
    let rules = [
        "{apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [get, list, watch, create, patch]}",
        "{apiGroups: [admissionregistration.k8s.io], resources: ['*'], verbs: [create, patch]}",
        "{apiGroups: [print.example.com], resources: ['*'], verbs: ['*']}",
        "{apiGroups: ['', apps], resources: [configmaps, deployments], verbs: ['*']}",
    ];
    install(&cluster, "operator", &rules);
    cluster.kubectl("wait --for=condition=Available -n operator deployment/operator --timeout=60s");
    cluster.kubectl("wait --for=create validatingwebhookconfiguration/print.example.com --timeout=60s");
    reconciles_posters(&cluster);
    rejects_invalid_posters(&cluster);
    resumes_after_a_kill(&cluster);
}

/// Waits until a poster's status reports this many copies.
fn hang(cluster: &Cluster, name: &str, copies: u8) {
    cluster
        .wait_for(60, &format!("poster {name}"), ".status.hanging", |hanging| hanging == copies.to_string());
}

fn reconciles_posters(cluster: &Cluster) {
    let fair = poster("v2", "fair", "lines: [Fair, on Sunday], print: {copies: 2}");
    let sale = poster("v1", "sale", "text: Sale, print: {}");
    cluster.kubectl(&format!("create {}", manifest(&[fair, sale])));
    hang(cluster, "fair", 2);
    hang(cluster, "sale", 1);
    let field = |what: &str, path: &str| cluster.kubectl(&format!("get {what} -o jsonpath='{{{path}}}'"));
    assert_eq!(field("posters.v1.print.example.com fair", ".spec.text"), "Fair\non Sunday");
    assert_eq!(field("posters.v2.print.example.com sale", ".spec.lines"), r#"["Sale"]"#);
    assert_eq!(
        field("poster fair", ".metadata.annotations.print\\.example\\.com/author"),
        "kubernetes-admin"
    );
    assert_eq!(field("deployment fair", ".metadata.ownerReferences[0].kind"), "Poster");
    let page = |name: &str| cluster.kubectl(&format!("exec deployment/{name} -- wget -qO- localhost"));
    assert_eq!(page("fair"), "Fair\non Sunday");
    // One user changes the object through the older version, and another modifies an object that the operator owns.
    cluster
        .kubectl("patch posters.v1.print.example.com sale --type=merge -p '{\"spec\":{\"text\":\"Sold\"}}'");
    cluster.wait_for(60, "configmap sale", ".data.index\\.html", |text| text == "Sold");
    cluster.kubectl("delete configmap fair");
    cluster.kubectl("scale deployment fair --replicas=0");
    cluster.wait_for(60, "configmap fair", ".data.index\\.html", |text| text == "Fair\non Sunday");
    cluster.wait_for(60, "deployment fair", ".spec.replicas", |replicas| replicas == "2");
    hang(cluster, "fair", 2);
}

fn rejects_invalid_posters(cluster: &Cluster) {
    let create = |spec: &str| format!("create {}", manifest(&[poster("v2", "other", spec)]));
    refused(
        cluster,
        &create("lines: [A], print: {paper: A0, copies: 3}"),
        "spec.print: Invalid value: large paper is scarce",
    );
    refused(cluster, &create("lines: [], print: {}"), "spec.lines in body should have at least 1 items");
    let same = "admission webhook \"compare.print.example.com\" denied the request: fair says that already";
    refused(cluster, &create("lines: [Fair, on Sunday], print: {}"), same);
    let older = manifest(&[poster("v1", "other", "text: \"Fair\\non Sunday\", print: {}")]);
    refused(cluster, &format!("create {older}"), same);
    let grown = "patch poster fair --type=merge -p '{\"spec\":{\"print\":{\"paper\":\"A0\"}}}'";
    refused(cluster, grown, "spec.print.paper: Invalid value: \"A0\": paper does not grow");
}

fn resumes_after_a_kill(cluster: &Cluster) {
    let names = ["a", "b", "c"];
    let posters = names.map(|name| poster("v2", name, &format!("lines: [{name}], print: {{}}")));
    let pod = cluster.kubectl("get pod -n operator -o name");
    let process = cluster.container_process_in("operator", pod.trim_start_matches("pod/"));
    cluster.kubectl(&format!("create {}", manifest(&posters)));
    cluster.kill_process(&process);
    // The conversion webhook is down: stored objects can still be marked for deletion, and the operator's objects
    // changed.
    cluster.kubectl("delete posters.v1.print.example.com sale --wait=false");
    cluster.kubectl("delete configmap fair");
    names.iter().for_each(|name| hang(cluster, name, 1));
    cluster.kubectl("wait --for=delete poster/sale --timeout=30s");
    cluster.wait_for(60, "configmap fair", ".data.index\\.html", |text| text == "Fair\non Sunday");
    // Its objects are deleted: those elsewhere by the finalizer, the rest by the garbage collector.
    cluster.kubectl("delete posters --all --timeout=30s");
    assert!(
        !cluster.kubectl("get configmaps -n operator -o name").contains("default."),
        "the archive is empty"
    );
    until(30, "nothing is left of posters", || {
        !cluster
            .kubectl("get deployments,configmaps,pods -o name")
            .lines()
            .any(|name| !name.ends_with("kube-root-ca.crt"))
    });
    assert_eq!(
        cluster.kubectl(
            "get pod -n operator -o jsonpath='{.items[*].status.containerStatuses[0].restartCount}'"
        ),
        "1"
    );
}

/// The APIService that registers the server.
const NOTES: &str = "apiservice/v1.notes.example.com";

#[test]
fn an_api_server_behind_an_apiservice_is_part_of_the_cluster() {
    let cluster = Cluster::start("aggregation", Form::Server);
    // Upstream's standard roles for aggregated API servers.
    let account = "--serviceaccount=notes:notes";
    cluster.kubectl(&format!(
        "create clusterrolebinding notes-asks --clusterrole=system:auth-delegator {account}"
    ));
    cluster.kubectl(&format!(
        "create rolebinding notes-reads -n kube-system --role=extension-apiserver-authentication-reader {account}"
    ));
    install(
        &cluster,
        "notes",
        &["{apiGroups: [apiregistration.k8s.io], resources: [apiservices], verbs: [create, patch]}"],
    );
    cluster.kubectl(&format!("wait --for=create {NOTES} --timeout=60s"));
    available(&cluster, true);
    is_found_and_described(&cluster);
    knows_the_caller(&cluster);
    reports_what_happens(&cluster);
    is_cleaned_up(&cluster);
    recovers_from_an_outage(&cluster);
}

fn note(name: &str, more: &str) -> String {
    format!(
        "{{apiVersion: notes.example.com/v1, kind: Note, metadata: {{name: {name}{more}}}, text: remember}}"
    )
}

fn available(cluster: &Cluster, yes: bool) {
    cluster.kubectl(&format!("wait --for=condition=Available={yes} {NOTES} --timeout=60s"));
}

fn is_found_and_described(cluster: &Cluster) {
    let found = cluster.kubectl("api-resources --api-group=notes.example.com");
    assert!(found.contains("notes.example.com/v1") && found.contains("Note"), "{found}");
    let reported = cluster.kubectl("explain note.text");
    assert!(reported.contains("What must not be forgotten.") && reported.contains("<string>"), "{reported}");
}

fn knows_the_caller(cluster: &Cluster) {
    let ann = "--as=ann --as-group=writers";
    // kubectl would read CRDs first, which this user may not.
    let create = |name: &str| format!("create {ann} --validate=false {}", manifest(&[note(name, "")]));
    refused(cluster, &create("first"), "User \"ann\" cannot create resource \"notes\"");
    cluster.kubectl("create clusterrole writer --verb=create,get --resource=notes.notes.example.com");
    cluster.kubectl("create clusterrolebinding writer --clusterrole=writer --group=writers");
    cluster.kubectl(&create("first"));
    let author = cluster.kubectl(&format!("get note first {ann} -o jsonpath='{{.author}}'"));
    assert_eq!(author, "ann of writers, system:authenticated");
    // The identity headers of a client that connects directly are not trusted.
    let service = cluster.kubectl("get service extensions -n notes -o jsonpath='{.spec.clusterIP}'");
    let alone = format!(
        "curl -sk --max-time 5 -H 'X-Remote-User: ann' https://{service}/apis/notes.example.com/v1/notes"
    );
    assert!(cluster.inside(&alone).contains("Unauthorized"));
}

fn reports_what_happens(cluster: &Cluster) {
    let seen = cluster.state().join("notes.txt");
    // The background command may open it only after the first look.
    std::fs::write(&seen, "").expect("a file");
    let seen = seen.display();
    let kubeconfig = cluster.kubeconfig();
    cluster.inside(&format!(
        "setsid out/bin/kubectl --kubeconfig {} get notes --watch --output-watch-events --no-headers </dev/null >{seen} 2>&1 &",
        kubeconfig.display()
    ));
    let sees = |line: &str| {
        let line = line.to_owned();
        until(60, &line, || {
            let reported = cluster.inside(&format!("cat {seen}"));
            reported.lines().any(|reported| reported.split_whitespace().take(2).eq(line.split(' ')))
        });
    };
    sees("ADDED first");
    cluster.kubectl(&format!("create {}", manifest(&[note("second", "")])));
    sees("ADDED second");
    cluster.kubectl("delete note second --timeout=60s");
    sees("DELETED second");
    refused(cluster, "get note second", "notes.notes.example.com \"second\" not found");
    assert!(cluster.kubectl("get notes --all-namespaces").contains("first"));
}

/// The garbage collector and the namespace controller handle its kinds like all others.
fn is_cleaned_up(cluster: &Cluster) {
    cluster.kubectl("create configmap owner");
    let uid = cluster.kubectl("get configmap owner -o jsonpath='{.metadata.uid}'");
    let owner = format!(", ownerReferences: [{{apiVersion: v1, kind: ConfigMap, name: owner, uid: {uid}}}]");
    cluster.kubectl(&format!("create {}", manifest(&[note("owned", &owner)])));
    cluster.kubectl("delete configmap owner");
    until(60, "the owned note goes", || cluster.try_kubectl("get note owned").is_err());
    cluster.kubectl("create namespace short");
    cluster.kubectl(&format!("create -n short {}", manifest(&[note("inside", "")])));
    cluster.kubectl("delete namespace short --timeout=60s");
    assert!(!cluster.kubectl("get notes --all-namespaces").contains("inside"));
}

fn recovers_from_an_outage(cluster: &Cluster) {
    cluster.kubectl("scale deployment notes -n notes --replicas=0");
    available(cluster, false);
    refused(cluster, "get notes", "Error from server (ServiceUnavailable)");
    cluster.kubectl("get configmaps");
    cluster.kubectl("scale deployment notes -n notes --replicas=1");
    available(cluster, true);
    // It has lost its objects, and serves again.
    cluster.kubectl(&format!("create {}", manifest(&[note("first", "")])));
    assert!(cluster.kubectl("get notes").contains("first"));
}
