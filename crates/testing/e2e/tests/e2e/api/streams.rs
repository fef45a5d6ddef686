//! exec, attach, cp and port-forward: through stock kubectl, over SPDY and over WebSockets, to real containers.

use crate::harness::machine::{Cluster, Form, in_each_form, times, until};

in_each_form!(streams_reach_containers_and_back, short_streams_leave_nothing_behind);

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: web
      image: skiff.local/busybox:1.35
      command: [sh, -c, "mkdir -p /www; ln -s /bin/busybox /bin/tar; echo served > /www/index.html; exec httpd -f -p 8080 -h /www"]
    # To close a socket with unread data resets its connection.
    - name: resetter
      image: skiff.local/busybox:1.35
      command: [busybox, nc, -ll, -p, "8081", -e, sh, -c, "dd bs=1 count=1 2>/dev/null"]
    - name: reader
      image: skiff.local/busybox:1.35
      stdin: true
      command: [sh, -c, "while read -r line; do echo \"heard $line\"; done; sleep 1000"]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: none}, ports: [{port: 80, targetPort: 8080}]}
"#;

/// The streaming protocols of kubectl.
const PROTOCOLS: [&str; 2] =
    ["", "KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false KUBECTL_PORT_FORWARD_WEBSOCKETS=false"];

/// Runs kubectl with its outputs in files, and returns them with its exit code.
fn run(cluster: &Cluster, way: &str, before: &str, arguments: &str) -> (String, String, String) {
    let kubeconfig = cluster.kubeconfig();
    let directory = cluster.state().to_owned();
    let directory = directory.display();
    let line = format!(
        "{before} {way} timeout 60 out/bin/kubectl --kubeconfig {} {arguments} >{directory}/said 2>{directory}/complained; echo $?",
        kubeconfig.display()
    );
    let code = cluster.inside(&line);
    let read = |name: &str| std::fs::read_to_string(cluster.state().join(name)).expect("a file");
    (code, read("said"), read("complained"))
}

fn streams_reach_containers_and_back(form: Form) {
    let cluster = Cluster::shared_if_possible("streams", form);
    cluster.api().create(POD);
    for way in PROTOCOLS {
        commands(&cluster, way);
        forwards(&cluster, way);
    }
    files(&cluster);
    passing(&cluster);
}

fn commands(cluster: &Cluster, way: &str) {
    let (code, stdout, stderr) =
        run(cluster, way, "", "exec web -c web -- sh -c 'echo out; echo err >&2; exit 7'");
    assert_eq!((code.as_str(), stdout.as_str()), ("7", "out\n"), "{way}: {stderr}");
    assert!(stderr.starts_with("err\n") && stderr.contains("exit code 7"), "{stderr}");
    let (code, stdout, stderr) =
        run(cluster, way, "seq 1 20000 |", "exec -i web -c web -- sh -c 'wc -l; echo done'");
    assert_eq!((code.as_str(), stdout.as_str()), ("0", "20000\ndone\n"), "its end is passed on: {stderr}");
    // Both directions at once, and more than any buffer on the way holds.
    let (code, stdout, stderr) =
        run(cluster, way, "head -c 9000000 /dev/zero | tr '\\0' x |", "exec -i web -c web -- cat");
    assert_eq!((code.as_str(), stdout.len()), ("0", 9_000_000), "{way}: {stderr}");
    // A command that exits before its input ends, whether that input is endless or just unread.
    for input in ["yes |", "yes | head -c 1000000 |"] {
        let command = "exec -i web -c web -- sh -c 'busybox head -n 1; exit 3'";
        let (code, stdout, stderr) = run(cluster, way, input, command);
        assert_eq!((code.as_str(), stdout.as_str()), ("3", "y\n"), "{way}: {stderr}");
    }
    // With verbose logging kubectl reports the protocol that it used.
    let (_, _, stderr) = run(cluster, way, "", "exec -v=4 web -c web -- true");
    let websocket = stderr.contains("v5.channel.k8s.io");
    assert_eq!((websocket, stderr.contains("fallback")), (way.is_empty(), false), "{way}: {stderr}");
    let (code, _, stderr) = run(cluster, way, "", "exec web -c web -- nothing-of-that-name");
    assert!(code != "0" && stderr.contains("nothing-of-that-name"), "{code}: {stderr}");
    // The terminal size arrives after the command has started.
    let kubectl = format!("env {way} out/bin/kubectl --kubeconfig {}", cluster.kubeconfig().display());
    let script = cluster.state().join("terminal.sh");
    let line = format!(
        "stty rows 33 cols 77; {kubectl} exec -it web -c web -- sh -c 'tty; until stty size 2>/dev/null | grep 33; do usleep 20000; done'\n"
    );
    std::fs::write(&script, line).expect("a file");
    let stdout = cluster
        .inside(&format!("timeout 60 script --quiet --return --command 'sh {}' /dev/null", script.display()));
    assert!(stdout.contains("/dev/pts/") && stdout.contains("33 77"), "{way}: {stdout}");
    // Attach continues until the client stops, since the container's stdin has other writers.
    let attach = "attach --quiet -i web -c reader";
    let output = cluster.state().join("attached").display().to_string();
    let wait = format!("for i in $(seq 600); do grep -q heard {output} && break; sleep 0.1; done");
    let stdout = cluster.inside(&format!(
        ": >{output}; (echo something; {wait}) | {kubectl} {attach} >{output} & {wait}; kill $!; wait; cat {output}"
    ));
    assert!(stdout.contains("heard something"), "{way}: {stdout}");
}

fn forwards(cluster: &Cluster, way: &str) {
    let kubeconfig = cluster.kubeconfig();
    let kubectl = format!("env {way} out/bin/kubectl --kubeconfig {}", kubeconfig.display());
    let log = cluster.state().join("forward");
    // A background command opens its output only after the shell has gone on, which could then find the previous run's port.
    std::fs::write(&log, "").expect("a file");

    // Each response is a separate connection within one stream, which ends with its process, and not with a reset.
    let line = format!(
        "{kubectl} port-forward -v=4 pod/web :8081 :8080 >{log} 2>&1 & forward=$!; \
         port_of() {{ sed -n \"s/^Forwarding from 127.0.0.1:\\([0-9]*\\) -> $1/\\1/p\" {log}; }}; \
         for i in $(seq 600); do port=$(port_of 8080); [ -n \"$port\" ] && break; sleep 0.1; done; \
         timeout 20 bash -c \"exec 3<>/dev/tcp/127.0.0.1/$(port_of 8081); echo unread >&3; cat <&3 >/dev/null\"; \
         for i in $(seq 20); do curl -sS --fail --max-time 5 http://127.0.0.1:$port/ || {{ cat {log} >&2; exit 1; }}; done; kill $forward; wait $forward; true",
        log = log.display()
    );
    let stdout = cluster.inside(&line);
    assert_eq!(stdout.lines().filter(|line| *line == "served").count(), 20, "{way}: {stdout}");
    let log = std::fs::read_to_string(log).expect("a file");
    let websocket = log.contains("Before WebSocket Upgrade Connection");
    assert_eq!((websocket, log.contains("fallback")), (way.is_empty(), false), "{way}: {log}");
}

fn files(cluster: &Cluster) {
    let directory = cluster.state().join("files");
    std::fs::create_dir_all(directory.join("deep")).expect("a folder");
    std::fs::write(directory.join("deep/file"), "from outside").expect("a file");
    let directory = directory.display();
    cluster.kubectl(&format!("cp -c web {directory} {}/web:/tmp/files", cluster.namespace()));
    assert_eq!(cluster.kubectl("exec web -c web -- cat /tmp/files/deep/file"), "from outside");
    cluster.kubectl("exec web -c web -- sh -c 'echo from inside > /tmp/files/back'");
    cluster.kubectl(&format!("cp -c web {}/web:/tmp/files/back {directory}/back", cluster.namespace()));
    assert_eq!(cluster.inside(&format!("cat {directory}/back")), "from inside");
}

/// Pods that run a single command.
fn passing(cluster: &Cluster) {
    let line =
        "run once --rm -i --quiet --restart=Never --image=skiff.local/busybox:1.35 -- sh -c 'wc -l; exit 3'";
    let (code, stdout, stderr) = run(cluster, "", "seq 1 500 |", line);
    assert_eq!((code.as_str(), stdout.as_str()), ("3", "500\n"), "{stderr}");
    assert!(cluster.try_kubectl("get pod once").is_err(), "it is gone with its command");
}

/// The number of short streams; a soak test uses more.
const MANY: usize = 40;
const SOAK: usize = 1000;

/// It counts the open files and the processes of the whole machine, and so needs one of its own.
fn short_streams_leave_nothing_behind(form: Form) {
    let cluster = Cluster::start("short-streams", form);
    cluster.api().create(POD);
    // The first stream opens connections that stay.
    cluster.kubectl("exec web -c web -- true");

    let count = |line: &str| cluster.inside(line).trim().parse::<i64>().expect("a number");
    let files = || count("for process in $(pgrep 'skiff|containerd'); do ls /proc/$process/fd; done | wc -l");
    let processes = || count("ls -d /proc/[0-9]* | wc -l");
    let files_before = files();
    let processes_before = processes();
    let kubectl = format!("out/bin/kubectl --kubeconfig {}", cluster.kubeconfig().display());
    let many = times(MANY, SOAK);
    let stdout = cluster.inside(&format!(
        "seq 1 {many} | timeout 300 xargs -P 4 -I N {kubectl} exec web -c web -- echo N | sort -n | uniq | wc -l"
    ));
    assert_eq!(stdout.trim(), many.to_string());
    until(30, "as many open files as before", || files() <= files_before + 8);
    until(30, "as many processes as before", || processes() <= processes_before + 2);
}
