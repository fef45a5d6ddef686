//! `skiff user`: giving access, ending it, and what a restore does to that.

use k8s_openapi::api::core::v1::Pod;

use crate::harness::machine::{Cluster, Form, NODE, binary, until};

/// Runs Skiff in the state directory, and returns both outputs unless `line` redirects one.
fn skiff(cluster: &Cluster, line: &str) -> Result<String, String> {
    let data = cluster.data();
    let environment =
        format!("SKIFF_DATA_DIR={0} KUBECONFIG={0}/server/cred/admin.kubeconfig", data.display());
    cluster.try_inside(&format!(
        "cd {} && {environment} {} 2>&1 {line}",
        cluster.state().display(),
        binary().display()
    ))
}

pub fn user_command(cluster: &Cluster, arguments: &str) -> Result<String, String> {
    skiff(cluster, &format!("user {arguments}"))
}

/// Runs kubectl with a kubeconfig in the state directory.
fn kubectl_as(cluster: &Cluster, file: &str, arguments: &str) -> Result<String, String> {
    cluster.try_kubectl(&format!("--kubeconfig {}/{file} {arguments}", cluster.state().display()))
}

fn assert_accepted(cluster: &Cluster, file: &str) {
    kubectl_as(cluster, file, "get --raw /api").expect(file);
}

pub fn assert_refused(cluster: &Cluster, file: &str, reason: &str) {
    let error = kubectl_as(cluster, file, "get --raw /api").expect_err(file);
    assert!(error.contains(reason), "{file}: {error}");
}

/// A command that runs until the server ends it.
pub struct Session<'a> {
    cluster: &'a Cluster,
    log: String,
}

impl<'a> Session<'a> {
    /// Starts kubectl with a kubeconfig in the state directory, and waits for its first output.
    pub fn start(cluster: &'a Cluster, file: &str, arguments: &str, first_output: &str) -> Session<'a> {
        let line = format!("out/bin/kubectl --kubeconfig {}/{file} {arguments}", cluster.state().display());
        let verb = arguments.split(' ').next().expect("a verb");
        Session::start_line(cluster, &format!("{file}-{verb}.log"), &line, first_output)
    }

    fn start_line(cluster: &'a Cluster, log: &str, line: &str, first_output: &str) -> Session<'a> {
        cluster.start_program(log, &format!("{line}; echo session-ended"));
        let session = Session { cluster, log: log.to_owned() };
        until(60, log, || session.output().contains(first_output));
        session
    }

    fn output(&self) -> String {
        std::fs::read_to_string(self.cluster.state().join(&self.log)).expect("a log")
    }

    fn has_ended(&self) -> bool {
        self.output().contains("session-ended")
    }

    pub fn wait_for_end(&self) {
        until(30, &format!("the end of {}", self.log), || self.has_ended());
    }
}

#[test]
fn a_person_gets_one_namespace_and_loses_every_connection() {
    let cluster = Cluster::start("users", Form::Server);
    let user = |arguments: &str| user_command(&cluster, arguments);
    let notes = user("add ann --namespace shop --role edit >ann").expect("added");
    assert!(notes.contains("baseline"), "{notes}");
    until(60, "she can create pods", || {
        let run = "run web --image=skiff.local/busybox:1.35 -- sh -c 'echo started; exec sleep 1000'";
        kubectl_as(&cluster, "ann", run).is_ok()
    });
    let on_host = r#"run host --image=x --overrides='{"spec": {"hostPID": true}}'"#;
    assert!(kubectl_as(&cluster, "ann", on_host).expect_err("baseline").contains("violates PodSecurity"));
    kubectl_as(&cluster, "ann", "get pods -n default").expect_err("another namespace");
    assert!(user("list --kubeconfig ann").expect_err("no administrator").contains("administrator"));

    // Her second certificate has rights through a group, which no deletion of her bindings ends.
    cluster.kubectl("create clusterrolebinding ops --clusterrole cluster-admin --group ops");
    skiff(&cluster, "kubeconfig --user ann --group ops,other >ann-ops").expect("issued");
    user("renew ann >ann-renewed").expect("renewed");
    assert!(kubectl_as(&cluster, "ann-renewed", "auth whoami").expect("accepted").contains("ops other"));
    user("add bob --namespace shop --role view >bob").expect("added");
    let list = user("list").expect("listed");
    let lines_of_ann: Vec<&str> = list.lines().filter(|line| line.starts_with("ann ")).collect();
    assert_eq!(lines_of_ann.len(), 3, "{list}");
    assert!(lines_of_ann[0].contains("cluster-admin in all namespaces (as ops), edit in shop"), "{list}");

    cluster.api_in("shop").wait_until_ready::<Pod>("web");
    let state = cluster.state().display();
    cluster.inside(&format!(
        "sed -n 's/.*client-[a-z]*-data: //p' {state}/ann-ops | base64 -d >{state}/ann.pem"
    ));
    let kubelet =
        format!("curl -sSNk --cert {state}/ann.pem https://{NODE}:10250/containerLogs/shop/web/web");
    let sessions = [
        Session::start(&cluster, "ann", "exec web -- sh -c 'echo inside; sleep 1000'", "inside"),
        Session::start(&cluster, "ann-ops", "get pods -n shop --watch", "web"),
        Session::start(&cluster, "ann-renewed", "logs -f web", "started"),
        Session::start_line(&cluster, "kubelet.log", &format!("{kubelet}?follow=true"), "started"),
    ];
    let of_bob = Session::start(&cluster, "bob", "logs -f web", "started");
    assert!(!sessions.iter().any(Session::has_ended));

    user("remove ann").expect("removed");
    sessions.iter().for_each(Session::wait_for_end);
    assert!(cluster.inside(&kubelet).contains("Forbidden"));
    assert!(!of_bob.has_ended());

    // The name can be used again at once, and that revives nothing.
    user("renew ann").expect_err("she was removed");
    user("add ann --namespace shop --role view >ann-again").expect("added");
    cluster.kill_control_plane();
    cluster.start_control_plane();
    assert_accepted(&cluster, "ann-again");
    for file in ["ann", "ann-ops", "ann-renewed"] {
        assert_refused(&cluster, file, "revoked");
    }

    mistakes_are_refused(&cluster);
}

fn mistakes_are_refused(cluster: &Cluster) {
    cluster.kubectl(r#"run host --image=x --overrides='{"spec": {"hostPID": true, "nodeName": "none"}}'"#);
    cluster.kubectl("create namespace nightly");
    cluster.apply(
        "{apiVersion: batch/v1, kind: CronJob, metadata: {name: backup, namespace: nightly}, spec: {schedule: '@daily', suspend: true,
           jobTemplate: {spec: {template: {spec: {restartPolicy: Never, hostPID: true, containers: [{name: c, image: x}]}}}}}}",
    );
    for (arguments, expected) in [
        ("add eve -n nightly --role edit", "cronjobs/backup: host namespaces"),
        ("add eve -n kube-system --role edit", "take over the cluster"),
        ("add eve -n other --role editt", "no ClusterRole"),
        ("add eve -n default --role edit", "could not be replaced"),
        ("add eve --role edit", "--namespace"),
        ("add system:node:a -n other --role edit", "reserved"),
        ("remove kubernetes-admin", "rotate-ca"),
        ("remove anm", "check the name"),
        ("resume bob", "nobody is suspended"),
    ] {
        let error = user_command(cluster, arguments).expect_err(arguments);
        assert!(error.contains(expected), "{arguments}: {error}");
    }

    assert!(user_command(cluster, "remove anm").expect("repeated").contains("was removed before"));
    let notes = user_command(cluster, "add owner -n own --role cluster-admin >owner").expect("added");
    assert!(notes.contains("can remove the namespace"), "{notes}");

    cluster.try_kubectl("get namespace other").expect_err("nothing was created");
    assert!(!user_command(cluster, "list").expect("listed").contains("eve"));
}

#[test]
fn a_restore_lets_no_removed_person_in_again() {
    let cluster = Cluster::machine("users-restore", Form::Server);
    let start = || {
        cluster.start_skiff("server.log", &format!("{} --disable-agent", cluster.server_arguments()));
        cluster.wait_for_server();
    };
    let restore = |before: &str| {
        cluster.kill_control_plane();
        cluster.inside(before);
        let output = skiff(&cluster, "snapshot restore --force ./before.snapshot").expect("restored");
        start();
        output
    };
    let user = |arguments: &str| user_command(&cluster, arguments).expect(arguments);

    start();
    user("add ann -n shop --role edit >ann");
    user("add bob -n shop --role edit >bob");
    skiff(&cluster, "snapshot save").expect("saved");
    let (data, state) = (cluster.data(), cluster.state());
    cluster.inside(&format!(
        "cp {}/server/snapshots/on-demand-* {}/before.snapshot",
        data.display(),
        state.display()
    ));
    user("remove ann");

    // The server remembers.
    assert!(!restore("true").contains("suspended"));
    assert_refused(&cluster, "ann", "revoked");
    assert_accepted(&cluster, "bob");
    user("add ann -n other --role view >ann-again");
    assert!(!cluster.kubectl("-n shop get rolebindings").contains("ann"), "the restore had brought it back");

    // A new machine cannot know.
    assert!(restore(&format!("rm -r {}/server", data.display())).contains("suspended"));
    assert_refused(&cluster, "ann", "suspended");
    assert_refused(&cluster, "bob", "suspended");
    assert_eq!(user("list").matches("suspended").count(), 2);

    user("resume bob");
    user("add eve -n shop --role view >eve");
    cluster.kill_control_plane();
    start();
    assert_accepted(&cluster, "bob");
    assert_accepted(&cluster, "eve");
    assert_refused(&cluster, "ann", "suspended");
}

#[test]
fn an_exemption_is_noticed_and_a_renewal_takes_no_old_groups() {
    let cluster = Cluster::machine("users-exempt", Form::Server);
    let admission = cluster.state().join("admission.yaml");
    let settings = "{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: [{name: PodSecurity, configuration:
        {apiVersion: pod-security.admission.config.k8s.io/v1, kind: PodSecurityConfiguration, exemptions: {namespaces: [default]}}}]}";
    std::fs::write(&admission, settings).expect("written");
    let flag = format!("--kube-apiserver-arg admission-control-config-file={}", admission.display());
    let start = || {
        cluster.start_skiff("server.log", &format!("{} --disable-agent {flag}", cluster.server_arguments()));
        cluster.wait_for_server();
    };

    start();
    cluster.kubectl("label namespace default pod-security.kubernetes.io/enforce=restricted");
    let error =
        user_command(&cluster, "add ann -n default --role edit").expect_err("the label has no effect");
    assert!(error.contains("does not apply"), "{error}");

    // No server records this certificate until it is used, as with those of 0.5.
    cluster.kill_control_plane();
    skiff(&cluster, &format!("kubeconfig --user ann --group ops --server https://{NODE}:6443 >old"))
        .expect("issued");
    start();
    user_command(&cluster, "add ann -n shop --role view >ann").expect("added");
    assert_accepted(&cluster, "old");
    until(30, "both are listed", || user_command(&cluster, "list").is_ok_and(|list| list.contains("ops")));

    user_command(&cluster, "renew ann >renewed").expect("renewed");
    assert!(!kubectl_as(&cluster, "renewed", "auth whoami").expect("accepted").contains("ops"));
}
