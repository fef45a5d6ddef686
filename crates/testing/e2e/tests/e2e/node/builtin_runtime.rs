//! The built-in runtime as a part of a node: without other programs, through crashes and upgrades, and beside containerd.

use k8s_openapi::api::core::v1::ServiceAccount;

use crate::harness::machine::{Cluster, Form, NODE, binary, until};
use crate::harness::runtime::{Runtime, TASKS};
use crate::node::registries::{secure_config, start_registry};

const BUSYBOX: &str = "skiff.local/busybox:1.35";

const WEB: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 1
  imagePullSecrets: [{name: login}]
  containers:
    - name: main
      image: IMAGE
      command: [sh, -c, "echo served >/tmp/index.html; echo started; exec httpd -f -p 8080 -h /tmp"]
      ports: [{containerPort: 8080, hostPort: 8081}]
      readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
"#;

/// Runs a command of `skiff` on the node's data directory.
fn skiff(cluster: &Cluster, arguments: &str) -> Result<String, String> {
    let data = cluster.data();
    cluster.try_inside(&format!(
        "SKIFF_DATA_DIR={} timeout 100 {} {arguments}",
        data.display(),
        binary().display()
    ))
}

fn stop_node(cluster: &Cluster) {
    // The host's units are not this machine's.
    cluster.inside("mount -t tmpfs none /etc/systemd");
    skiff(cluster, &format!("stop --grace-period 1 --cgroup-root /skiff-{}", cluster.name()))
        .expect("it stops");
    assert_eq!(cluster.inside(TASKS), "");
}

fn wait_until_ready(cluster: &Cluster, pod: &str) {
    let ready = ".status.conditions[?(@.type==\"Ready\")].status";
    cluster.wait_for(90, &format!("pod {pod}"), ready, |status| status == "True");
}

fn run_pod(cluster: &Cluster, name: &str, spec: &str, script: &str) {
    cluster.api().wait_until_created::<ServiceAccount>("default");
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{{spec} terminationGracePeriodSeconds: 1, \
         containers: [{{name: main, image: '{BUSYBOX}', command: [sh, -c, '{script}']}}]}}}}"
    ));
    wait_until_ready(cluster, name);
}

#[test]
fn a_machine_with_only_nft_runs_pods() {
    let cluster = Cluster::machine("only-nft", Form::Server).with_runtime(Runtime::Unset);
    let registries = start_registry(&cluster, &[("app:1", "out/images/busybox.tar")]).join("registries.yaml");
    let without_login = secure_config(NODE).replace("auth: {username: robot, password: sesame}", "");
    std::fs::write(&registries, without_login).expect("a file");
    let programs = cluster.state().join("bin").display().to_string();
    cluster.inside(&format!(
        "mkdir {programs} && ln -s $(command -v nft) {programs} && mount -t tmpfs none /usr/lib/cni"
    ));
    let server = format!("{} --private-registry {}", cluster.server_arguments(), registries.display());
    cluster.start_program(
        "server.log",
        &format!("exec setsid env PATH={programs} {} {server}", binary().display()),
    );
    cluster.wait_for_server();
    cluster.api().wait_until_created::<ServiceAccount>("default");
    cluster.kubectl(&format!(
        "create secret docker-registry login --docker-server {NODE}:5443 --docker-username robot --docker-password sesame"
    ));
    let image = format!("{NODE}:5443/app:1");
    cluster.apply(&WEB.replace("IMAGE", &image));
    wait_until_ready(&cluster, "web");

    assert_eq!(cluster.kubectl("logs web"), "started");
    until(60, "the pod reaches its Service by name", || {
        cluster
            .try_kubectl("exec web -- busybox timeout 5 wget -qO- http://web.default")
            .is_ok_and(|page| page == "served")
    });
    let kubeconfig = cluster.kubeconfig();
    let forward =
        format!("exec out/bin/kubectl --kubeconfig {} port-forward web 9090:8080", kubeconfig.display());
    cluster.start_program("forward.log", &forward);
    for address in ["127.0.0.1:9090", &format!("{NODE}:8081")] {
        let request = format!("curl -s --max-time 5 http://{address}/");
        until(30, address, || cluster.try_inside(&request).is_ok_and(|page| page == "served"));
    }
    skiff(&cluster, &format!("images pull {image}")).expect_err("the registry wants a password");
    skiff(&cluster, &format!("images pull {image} --username robot <<END\nsesame\nEND")).expect("pulled");
    for log in ["server.log", "data/agent/agent.log", "data/agent/runtime/runtime.log"] {
        let text = std::fs::read_to_string(cluster.state().join(log)).expect("a log");
        assert!(!text.contains("not in PATH") && !text.contains("No such file"), "{log}: {text}");
    }
    stop_node(&cluster);
    assert_eq!(cluster.inside("nft list tables"), "");
}

#[test]
fn logs_and_exit_codes_survive_crashes_and_an_upgrade() {
    let mut cluster = Cluster::machine("runtime-crashes", Form::Server).with_runtime(Runtime::Builtin);
    let program = cluster.state().join("skiff");
    let install = format!("cp {} {1}.new && mv {1}.new {1}", binary().display(), program.display());
    cluster.inside(&install);
    cluster.set_program(&program);
    cluster.begin();
    run_pod(&cluster, "counter", "", "i=0; while :; do echo $i; i=$((i+1)); sleep 0.05; done");
    run_pod(
        &cluster,
        "quitter",
        "restartPolicy: Never,",
        "until [ -e /tmp/go ]; do sleep 0.1; done; echo bye; exit 42",
    );
    let counter = cluster.container_process("counter");
    let quitter = cluster.container_process("quitter");
    let daemon = Runtime::Builtin.daemon();

    let first = cluster.process(daemon).expect("the runtime");
    cluster.replace_node();
    until(60, "the new agent serves logs", || cluster.try_kubectl("logs counter").is_ok());
    assert_eq!(cluster.process(daemon).as_ref(), Ok(&first), "the runtime is adopted");
    cluster.kill_nine(daemon);
    cluster.wait_for_successor(daemon, &first);

    // A container exits while no daemon runs.
    for pattern in ["skiff server", "skiff agent", daemon] {
        cluster.kill_nine(pattern);
    }
    cluster.inside(&format!("touch /proc/{quitter}/root/tmp/go"));
    cluster.wait_for_end(&quitter);
    cluster.start_control_plane();
    cluster.wait_for(90, "pod quitter", ".status.containerStatuses[0].state.terminated.exitCode", |code| {
        code == "42"
    });

    let outdated = cluster.process(daemon).expect("the runtime");
    cluster.inside(&install);
    cluster.kill_control_plane();
    cluster.start_control_plane();
    cluster.wait_for_successor(daemon, &outdated);
    until(60, "exec works again", || cluster.try_kubectl("exec counter -- true").is_ok());

    assert_eq!(cluster.container_process("counter"), counter);
    assert_eq!(cluster.kubectl("logs quitter"), "bye");
    let earlier = cluster.kubectl("logs counter");
    until(30, "the log still grows", || cluster.kubectl("logs counter").len() > earlier.len());
    for (number, line) in cluster.kubectl("logs counter").lines().enumerate() {
        assert_eq!(line, number.to_string());
    }
}

#[test]
fn a_node_keeps_its_runtime_until_it_is_stopped_and_told_otherwise() {
    let cluster = Cluster::machine("runtime-choice", Form::Server).with_runtime(Runtime::Unset);
    cluster.prepare();
    let registries = start_registry(&cluster, &[("app:1", "out/images/nginx.tar")]).join("registries.yaml");
    std::fs::write(&registries, secure_config(NODE)).expect("a file");
    let server = format!("{} --private-registry {}", cluster.server_arguments(), registries.display());
    let start = |flags: &str| {
        cluster.start_skiff("server.log", &format!("{server} {flags}"));
        cluster.wait_for_server();
    };
    let wait_until_running_on = |runtime: Runtime| {
        let version = ".status.nodeInfo.containerRuntimeVersion";
        cluster.wait_for(90, "node skiff-node", version, |version| version.starts_with(runtime.scheme()));
        until(90, "the container runs", || cluster.try_kubectl("exec app -- true").is_ok());

        // Log collectors know no other form.
        let id = ".status.containerStatuses[0].containerID";
        cluster.wait_for(90, "pod app", id, |id| id.starts_with("containerd://"));
    };
    let assert_change_is_refused = |runtime: &str| {
        cluster.kill_control_plane();
        let error =
            skiff(&cluster, &format!("{server} --container-runtime {runtime}")).expect_err("a pod runs");
        assert!(error.contains("has containers. Run `skiff stop"), "{error}");
    };

    // containerd is installed.
    start("");
    run_pod(&cluster, "app", "", "exec sleep 3600");
    wait_until_running_on(Runtime::Builtin);
    manage_images(&cluster);
    assert!(skiff(&cluster, "ctr version").expect_err("no containerd").contains("skiff images"));
    assert_change_is_refused("containerd");

    stop_node(&cluster);
    start("--container-runtime containerd");
    wait_until_running_on(Runtime::Containerd);
    manage_images(&cluster);
    assert_change_is_refused("builtin");

    stop_node(&cluster);
    start("");
    wait_until_running_on(Runtime::Containerd);
    cluster.process(Runtime::Builtin.daemon()).expect_err("the built-in runtime is not started again");

    stop_node(&cluster);
    start("--container-runtime builtin");
    wait_until_running_on(Runtime::Builtin);
    cluster.process(Runtime::Containerd.daemon()).expect_err("containerd is not started again");

    // `sleep` ignores SIGTERM as the first process, so its exit looks like a crash.
    let last_exit = ".status.containerStatuses[0].lastState.terminated.reason";
    cluster.wait_for(30, "pod app", last_exit, |reason| reason == "NodeShutdown");
}

fn manage_images(cluster: &Cluster) {
    let images = |arguments: &str| skiff(cluster, &format!("images {arguments}")).expect(arguments);
    let imported = "skiff.local/nginx:1.22";
    assert!(images(&format!("remove {imported}")).contains(imported));
    assert!(!images("list").contains(imported));
    assert!(
        skiff(cluster, &format!("images remove {imported}")).expect_err("removed").contains("no such image")
    );

    let pulled = format!("{NODE}:5443/app:1");
    images(&format!("pull {pulled}"));
    let list = images("");
    let row = list.lines().find(|line| line.starts_with(&pulled)).expect(&list);
    images(&format!("remove {}", row.split_whitespace().nth(1).expect("an ID")));
    assert!(!images("").contains(&pulled));

    skiff(cluster, "images import README.md").expect_err("not an archive");
    images("import out/images/nginx.tar");
    until(30, "the imported image is listed", || images("").contains(imported));

    prune_images(cluster, imported, &pulled);
}

/// Both names are of one image, which no container uses.
fn prune_images(cluster: &Cluster, imported: &str, pulled: &str) {
    let images = |arguments: &str| skiff(cluster, &format!("images {arguments}")).expect(arguments);
    assert!(images("prune").contains("--all removes them"));
    assert!(images("").contains(imported));
    assert!(images("prune --all").contains(imported));

    images(&format!("pull {pulled}"));
    assert!(images("prune").contains(pulled));
    let left = images("");
    assert!(left.contains(BUSYBOX) && !left.contains(pulled) && !left.contains(imported), "{left}");

    images("import out/images/nginx.tar");
    until(30, "the imported image is listed", || images("").contains(imported));
}

#[test]
fn nvidias_runtime_is_found_and_gets_its_runtime_class() {
    for runtime in [Runtime::Builtin, Runtime::Containerd] {
        let cluster = Cluster::machine("nvidia", Form::Server).with_runtime(runtime);
        cluster.prepare();
        // Like the real program, it changes the bundle only for `create`.
        let programs = cluster.state().join("bin").display().to_string();
        let script = "#!/bin/sh\nfor word; do\n  [ \"$previous\" != --bundle ] || sed -i s/GPU=wanted/GPU=added/ \"$word/config.json\"\n  \
                      previous=$word\ndone\nexec runc \"$@\"\n";
        cluster.inside(&format!("mkdir {programs}"));
        std::fs::write(format!("{programs}/nvidia-container-runtime"), script).expect("a script");
        cluster.inside(&format!("chmod +x {programs}/*"));

        let server = format!("{} --default-runtime nvidia --nonroot-devices", cluster.server_arguments());
        cluster.start_skiff_with(&format!("PATH={programs}:$PATH"), "server.log", &server);
        cluster.wait_for_server();
        cluster.wait_for(60, "runtimeclass nvidia", ".handler", |handler| handler == "nvidia");
        cluster.api().wait_until_created::<ServiceAccount>("default");

        for (name, class) in [("named", "runtimeClassName: nvidia,"), ("default", "")] {
            cluster.apply(&format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{{class} restartPolicy: Never, containers: \
                 [{{name: main, image: '{BUSYBOX}', env: [{{name: GPU, value: wanted}}], command: [sh, -c, 'echo $GPU']}}]}}}}"
            ));
            cluster.wait_for(90, &format!("pod {name}"), ".status.phase", |phase| phase == "Succeeded");
            assert_eq!(cluster.kubectl(&format!("logs {name}")), "added");
        }
    }
}

#[test]
fn external_oci_runtimes_are_the_default_or_a_runtime_class() {
    let cluster = Cluster::machine("oci-runtimes", Form::Server).with_runtime(Runtime::Builtin);
    cluster.prepare();
    // Wrappers that record their calls.
    let programs = cluster.state().join("bin").display().to_string();
    cluster.inside(&format!("mkdir {programs}"));
    for (wrapper, program) in [("default", "runc"), ("other", "runc"), ("crun", "crun")] {
        let program = cluster.inside(&format!("command -v {program}"));
        let script = format!("#!/bin/sh\necho \"$@\" >>\"$0.calls\"\nexec {program} \"$@\"\n");
        std::fs::write(format!("{programs}/{wrapper}"), script).expect("a script");
    }
    cluster.inside(&format!("chmod +x {programs}/*"));
    // crun refuses a host that has cgroups of both versions.
    cluster.inside("! mountpoint -q /sys/fs/cgroup/unified || umount /sys/fs/cgroup/unified");
    let flags = format!("--oci-runtime {programs}/default --runtime-handler other={programs}/other");
    let server = format!("{} {flags}", cluster.server_arguments());
    cluster.start_skiff_with(&format!("PATH={programs}:$PATH"), "server.log", &server);
    cluster.wait_for_server();
    for name in ["other", "crun"] {
        cluster.apply(&format!(
            "{{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {{name: {name}}}, handler: {name}}}"
        ));
    }
    for (name, class) in
        [("default", ""), ("other", "runtimeClassName: other,"), ("crun", "runtimeClassName: crun,")]
    {
        run_pod(&cluster, name, class, "echo started; exec sleep 3600");
        assert_eq!(cluster.kubectl(&format!("exec {name} -- hostname")), name);
        assert_eq!(cluster.kubectl(&format!("logs {name}")), "started");
        let id = cluster
            .kubectl(&format!("get pod {name} -o jsonpath='{{.status.containerStatuses[0].containerID}}'"));
        let callers = cluster
            .inside(&format!("cd {programs} && grep -l {} *.calls", id.trim_start_matches("containerd://")));
        assert_eq!(callers, format!("{name}.calls"));
    }
    cluster.kubectl("delete pods --all --timeout=60s");
    until(30, "no process is left", || cluster.inside(TASKS).is_empty());
}
