//! An isolated machine (namespaces without a route out, created by `scripts/machine.sh`) with `skiff server`, a typed
//! client and stock kubectl. Everything stops with the machine, which stops with the last test that uses it.

#![expect(clippy::disallowed_methods, reason = "an end-to-end test is what starts the processes under test")]

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use k8s_openapi::api::core::v1::{Namespace, Node, Pod, ServiceAccount};
use serde_json::Value;

use crate::harness::api::Api;
use crate::harness::runtime::{FLAG_VARIABLE, Runtime, find_process};
use crate::harness::sharing::Share;
use crate::harness::waiting;
use crate::setup::components;

/// The DNS address of a cluster whose DNS is not a Deployment; `skiff server` creates its Service.
const DNS_SERVICE: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: kube-dns, namespace: kube-system}
spec:
  clusterIP: 10.43.0.10
  ports: [{name: dns, port: 53, protocol: UDP}, {name: dns-tcp, port: 53, protocol: TCP}]
"#;

/// The address of the only node.
pub const NODE: &str = "172.30.0.2";

/// The machine of [`Cluster::shared`].
const SHARED: &str = "shared";

/// How a cluster is split into processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// `skiff server`, which starts the node process.
    Server,
    /// Every component in a process of its own, over TLS, with certificates from openssl.
    Components,
}

/// The same test in both forms.
macro_rules! in_each_form {
    ($($test:ident),+) => {
        mod server {
            $(#[test] fn $test() { super::$test($crate::harness::machine::Form::Server) })+
        }
        mod components {
            $(#[test] fn $test() { super::$test($crate::harness::machine::Form::Components) })+
        }
    };
}
pub(crate) use in_each_form;

/// A cluster of one node.
pub struct Cluster {
    form: Form,
    runtime: Runtime,
    name: String,
    holder: String,
    state: PathBuf,
    program: PathBuf,
    /// The `PATH` inside the machine.
    programs: String,
    /// Set for a test that has only a namespace.
    tenancy: Option<Tenancy>,
}

struct Tenancy {
    share: Share,
    namespace: String,
    /// The test's own files, among them a kubeconfig for its namespace.
    directory: PathBuf,
}

/// The repository's root directory.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").canonicalize().expect("the repository")
}

/// A repetition count: the second one if `SKIFF_SOAK` is set.
pub fn times<T>(usually: T, in_a_soak: T) -> T {
    if std::env::var_os("SKIFF_SOAK").is_some() { in_a_soak } else { usually }
}

/// A value for `make test`, or another if `make test-full` has set `SKIFF_TEST_FULL`.
pub fn or_in_full<T>(usually: T, in_a_full_run: T) -> T {
    if std::env::var_os("SKIFF_TEST_FULL").is_some() { in_a_full_run } else { usually }
}

/// Fails the test unless these files of `out/` exist.
pub fn require_files(files: &[&str]) {
    for file in files {
        let remedy = "run `make setup-tests` and `cargo xtask images --applications`";
        assert!(repository().join(file).exists(), "this test needs {file}; {remedy}");
    }
}

/// Fails the test unless clusters can run on this machine.
pub fn require_cluster_tools() {
    let tools = "[ $(id -u) = 0 ] && hash containerd runc nft unshare";
    let found = Command::new("sh").args(["-c", tools]).status().is_ok_and(|status| status.success());
    assert!(found, "this test needs root, containerd, runc and nft; run `make setup`");
    assert!(binary().exists(), "this test needs {}; run `make build`", binary().display());
    require_files(&["out/bin/kubectl", "out/images/busybox.tar", "out/images/nginx.tar"]);
}

impl Cluster {
    /// A new machine with a Ready node.
    pub fn start(name: &str, form: Form) -> Cluster {
        let cluster = Cluster::machine(name, form);
        cluster.begin();
        cluster
    }

    /// Like [`Cluster::start`], for a test that depends on VXLAN. A server would choose WireGuard where the kernel has it.
    pub fn start_with_vxlan(name: &str) -> Cluster {
        let cluster = Cluster::machine(name, Form::Server);
        cluster.prepare();
        cluster.start_skiff("server.log", &format!("{} --flannel-backend vxlan", cluster.server_arguments()));
        cluster.wait_for_server();
        cluster.wait_until_usable();
        cluster
    }

    /// A new machine on which nothing runs yet.
    pub fn machine(name: &str, form: Form) -> Cluster {
        require_cluster_tools();
        let name = format!("e2e-{name}{}", if form == Form::Components { "-components" } else { "" });
        script(&format!("end_machine {name}; start_machine {name}"));

        let cluster = Cluster::attach(name, form);
        // A route out that leads nowhere: what would leave the node can be seen on this link.
        cluster.inside("ip route add default via 172.30.0.1 dev node0");
        cluster
    }

    /// A namespace of this name in a cluster that tests share. They must change nothing outside their own.
    pub fn shared(namespace: &str) -> Cluster {
        require_cluster_tools();
        // Whichever test leaves last stops it.
        let share =
            Share::join(&repository().join("out"), || std::mem::forget(Cluster::start(SHARED, Form::Server)));

        let mut cluster = Cluster::attach(format!("e2e-{SHARED}"), Form::Server);
        let directory = cluster.state.join(namespace);
        let kubeconfig = std::fs::read_to_string(cluster.kubeconfig()).expect("a kubeconfig");
        let mut kubeconfig: Value = api_machinery::decode::yaml::from_str(&kubeconfig).expect("YAML");
        kubeconfig["contexts"][0]["context"]["namespace"] = namespace.into();
        std::fs::create_dir(&directory).expect("no other test has this namespace");
        std::fs::write(directory.join("kubeconfig"), kubeconfig.to_string()).expect("a kubeconfig");

        cluster.tenancy = Some(Tenancy { share, namespace: namespace.to_owned(), directory });
        cluster
            .api()
            .create(&format!("{{apiVersion: v1, kind: Namespace, metadata: {{name: {namespace}}}}}"));
        cluster
    }

    /// [`Self::shared`] in the usual form, and a cluster of its own in the other.
    pub fn shared_if_possible(name: &str, form: Form) -> Cluster {
        match form {
            Form::Server => Cluster::shared(name),
            Form::Components => Cluster::start(name, form),
        }
    }

    /// A machine that runs.
    fn attach(name: String, form: Form) -> Cluster {
        let state = repository().join("out").join(&name).canonicalize().expect("the machine's directory");
        let holder =
            std::fs::read_to_string(state.join("holder")).expect("the machine runs").trim().to_owned();
        let programs = std::env::var("PATH").expect("where programs are");
        // The built-in runtime is much cheaper. A test that runs in each form thus also runs on each runtime.
        let runtime = match form {
            Form::Server => Runtime::Builtin.unless_overridden(),
            Form::Components => Runtime::Containerd.unless_overridden(),
        };
        Cluster { form, runtime, name, holder, state, program: binary(), programs, tenancy: None }
    }

    /// The test's namespace.
    pub fn namespace(&self) -> &str {
        self.tenancy.as_ref().map_or("default", |tenancy| &tenancy.namespace)
    }

    /// A typed client for the test's namespace.
    pub fn api(&self) -> Api<'_> {
        self.api_in(self.namespace())
    }

    /// A typed client for another namespace.
    pub fn api_in<'a>(&'a self, namespace: &'a str) -> Api<'a> {
        Api::new(self, namespace)
    }

    fn require_own_machine(&self) {
        assert!(self.tenancy.is_none(), "this would disturb other tests; use Cluster::start");
    }

    /// Gives the nodes that are started from now on this container runtime.
    pub fn with_runtime(mut self, runtime: Runtime) -> Cluster {
        self.runtime = runtime;
        self
    }

    /// The container runtime of its nodes.
    pub fn runtime(&self) -> Runtime {
        self.runtime
    }

    /// Runs everything from now on from this file.
    pub fn set_program(&mut self, program: &Path) {
        self.program = program.to_owned();
    }

    /// Prepends this directory to `PATH`.
    pub fn prefer(&mut self, programs: &Path) {
        let others = std::env::var("PATH").expect("where programs are");
        self.programs = format!("{}:{others}", programs.display());
    }

    /// Starts everything, and waits for the node.
    pub fn begin(&self) {
        self.prepare();
        self.start_control_plane();
        if self.form == Form::Components {
            self.apply(DNS_SERVICE);
        }
        self.start_node();
        self.wait_until_usable();
    }

    fn wait_until_usable(&self) {
        self.api().wait_until_ready::<Node>("skiff-node");
        self.api().wait_until_created::<ServiceAccount>("default");

        // Its sandboxes would show in what a test counts.
        if self.form == Form::Server && self.program == binary() {
            until(120, "the self-test has ended", || self.data().join("agent/self-test.json").exists());
        }
    }

    /// Installs the images and, for separate components, the certificates.
    pub fn prepare(&self) {
        let images = self.data().join("agent/images");
        std::fs::create_dir_all(&images).expect("a directory for images");
        for archive in ["busybox.tar", "nginx.tar"] {
            let from = repository().join("out/images").join(archive);
            std::fs::copy(from, images.join(archive)).expect("an image archive");
        }
        if self.form == Form::Components {
            self.make_certificates();
        }
    }

    /// The server's data directory.
    pub fn data(&self) -> PathBuf {
        self.state.join("data")
    }

    /// The name of its machine.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// A line of shell that lists this machine's cgroups whose path matches `pattern`. A search of all cgroups would fail
    /// whenever another test removes one.
    pub fn find_cgroups(&self, pattern: &str) -> String {
        let own = format!("skiff-{}", self.name);
        format!(
            "for root in /sys/fs/cgroup/{own}* /sys/fs/cgroup/*/{own}*; do \
             ! test -d $root || find $root -ignore_readdir_race -type d -path '*/{own}{pattern}'; done"
        )
    }

    /// The first process of its machine.
    pub fn holder(&self) -> &str {
        &self.holder
    }

    /// The test's directory. On a machine of its own, that has the logs.
    pub fn state(&self) -> &Path {
        self.tenancy.as_ref().map_or(&self.state, |tenancy| &tenancy.directory)
    }

    /// Starts the binary under test with these arguments, and leaves it running.
    pub fn start_skiff(&self, log: &str, arguments: &str) {
        self.start_skiff_with("", log, arguments);
    }

    /// The same with this environment, as a shell takes it before a command.
    pub fn start_skiff_with(&self, environment: &str, log: &str, arguments: &str) {
        self.start_program(log, &format!("{environment} exec setsid {} {arguments}", self.program.display()));
    }

    /// Runs a line of shell, and leaves it running.
    #[expect(clippy::zombie_processes, reason = "it ends with the machine, whose first process reaps it")]
    pub fn start_program(&self, log: &str, line: &str) {
        self.require_own_machine();
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.state.join(log))
            .expect("a log file");
        self.command(line)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a log file"))
            .stderr(log)
            .spawn()
            .expect("it starts");
    }

    /// The arguments of `skiff server`.
    pub fn server_arguments(&self) -> String {
        format!(
            "server --data-dir {} --node-ip {NODE} --cgroup-root /skiff-{}",
            self.data().display(),
            self.name
        )
    }

    /// Starts the control plane and waits until it is ready. `skiff server` starts the node process if none runs.
    pub fn start_control_plane(&self) {
        match self.form {
            Form::Server => self.start_skiff("server.log", &self.server_arguments()),
            Form::Components => components::start_control_plane(self, ""),
        }
        self.wait_for_server();
    }

    /// Waits until the API server is ready.
    pub fn wait_for_server(&self) {
        let is_ready = waiting::poll(60, || self.api().is_server_ready());
        assert!(is_ready, "the API server is not ready after 60 s\n{}", self.diagnosis());
    }

    /// Starts the node's side, unless the server does.
    pub fn start_node(&self) {
        if self.form == Form::Components {
            components::start_node(self, &components::Node::first(self));
        }
    }

    /// Kills the whole control plane with SIGKILL.
    pub fn kill_control_plane(&self) {
        match self.form {
            Form::Server => self.kill_nine("skiff server"),
            Form::Components => components::CONTROL_PLANE.iter().for_each(|part| self.kill_nine(part)),
        }
    }

    /// Kills all Skiff processes on the node with SIGKILL, and waits until they are restarted.
    pub fn replace_node(&self) {
        match self.form {
            Form::Server => {
                let old = self.process("skiff agent").expect("a node process");
                self.kill_nine("skiff agent");
                self.wait_for_successor("skiff agent", &old);
            }
            Form::Components => {
                components::NODE_SIDE.iter().for_each(|part| self.kill_nine(part));
                self.start_node();
                // The next kill must find them running.
                for part in components::NODE_SIDE {
                    until(60, part, || self.process(part).is_ok());
                }
            }
        }
    }

    /// The oldest process in the machine whose command line matches: a child looks like its parent until it calls exec.
    pub fn process(&self, pattern: &str) -> Result<String, String> {
        self.try_inside(&format!("exec pgrep --oldest --full '{pattern}'"))
    }

    /// Waits until the process `old` has ended.
    pub fn wait_for_end(&self, old: &str) {
        until(30, "the old process has ended", || self.try_inside(&format!("kill -0 {old}")).is_err());
    }

    /// Waits until the process `old` has ended and another one runs in its place.
    pub fn wait_for_successor(&self, pattern: &str, old: &str) {
        self.wait_for_end(old);
        until(30, "it is started again", || self.process(pattern).is_ok());
    }

    /// The CA that signed the API server's certificate.
    pub fn authority(&self) -> PathBuf {
        match self.form {
            Form::Server => self.data().join("server/tls/ca.pem"),
            Form::Components => self.certificates().join("ca.crt"),
        }
    }

    fn certificates(&self) -> PathBuf {
        self.state.join("pki")
    }

    fn make_certificates(&self) {
        self.certify(&format!("cluster {NODE} 10.43.0.1"));
        self.certify_node("skiff-node", NODE);
    }

    /// Creates the certificates and the kubeconfig of a node.
    pub fn certify_node(&self, name: &str, address: &str) {
        self.certify(&format!("node {name} {address} {NODE}"));
    }

    fn certify(&self, what: &str) {
        let script = "crates/testing/e2e/tests/e2e/harness/certificates.sh";
        let directory = self.certificates();
        self.inside(&format!("sh {script} {} {what}", directory.display()));
    }

    /// The administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        if let Some(tenancy) = &self.tenancy {
            return tenancy.directory.join("kubeconfig");
        }
        match self.form {
            Form::Server => self.data().join("server/cred/admin.kubeconfig"),
            Form::Components => self.certificates().join("admin.kubeconfig"),
        }
    }

    /// A shell command inside the machine.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.env("PATH", &self.programs);
        command.env_remove(FLAG_VARIABLE).envs(self.runtime.environment());
        // Clusters run side by side under the same address, which is the key of kubectl's cache.
        command.env("KUBECACHEDIR", self.state.join("kubectl-cache"));
        command.args(["--target", &self.holder, "--net", "--mount", "--uts", "--pid"]);
        command.arg(format!("--wd={}", repository().display())).args(["--", "sh", "-c", line]);
        command
    }

    /// Runs a shell command inside the machine; it must succeed.
    pub fn inside(&self, line: &str) -> String {
        self.try_inside(line).unwrap_or_else(|error| panic!("{line}: {error}\n{}", self.diagnosis()))
    }

    /// Runs a shell command inside the machine.
    pub fn try_inside(&self, line: &str) -> Result<String, String> {
        text(self.command(line).stdin(Stdio::null()).output().expect("nsenter starts"))
    }

    fn kubectl_line(&self, arguments: &str) -> String {
        // Go's collector and its idle threads take a third of the time of a short run.
        format!(
            "GOGC=800 GOMAXPROCS=1 out/bin/kubectl --kubeconfig {} {arguments}",
            self.kubeconfig().display()
        )
    }

    /// Runs kubectl, whose arguments are a line of shell; it must succeed.
    pub fn kubectl(&self, arguments: &str) -> String {
        self.inside(&self.kubectl_line(arguments))
    }

    /// Runs kubectl.
    pub fn try_kubectl(&self, arguments: &str) -> Result<String, String> {
        self.try_inside(&self.kubectl_line(arguments))
    }

    /// Waits until `skiff why` finds no problem in any namespace. A warning that it takes for one outlasts the wait.
    #[track_caller]
    pub fn wait_until_why_finds_no_problem(&self) {
        let line = format!("{} why -A --kubeconfig {}", binary().display(), self.kubeconfig().display());
        let mut last = String::new();
        let is_quiet = waiting::poll(60, || {
            last = self.try_inside(&line).unwrap_or_else(|error| error);
            last == "No problems found."
        });
        assert!(is_quiet, "{last}");
    }

    /// Applies manifests.
    pub fn apply(&self, manifest: &str) {
        let file = self.state().join("manifest.yaml");
        std::fs::write(&file, manifest).expect("a manifest");
        self.kubectl(&format!("apply -f {}", file.display()));
    }

    /// An object as JSON.
    pub fn get(&self, what: &str) -> Value {
        serde_json::from_str(&self.kubectl(&format!("get {what} -o json"))).expect("kubectl prints JSON")
    }

    /// Waits until a field of an object, as `jsonpath` prints it, satisfies `wanted`.
    pub fn wait_for(&self, seconds: u64, what: &str, path: &str, wanted: impl Fn(&str) -> bool) -> String {
        let mut last = String::new();
        let mut error = String::new();
        let mut accept = |value: &str| {
            value.clone_into(&mut last);
            wanted(value)
        };

        let found = waiting::poll(seconds, || {
            // A watch prints single objects, never a list of them.
            let outcome = if path.starts_with(".items") {
                self.try_kubectl(&format!("get {what} -o jsonpath='{{{path}}}'")).map(|value| accept(&value))
            } else {
                let output = format!("jsonpath='{{{path}}}{}'", char::from(waiting::SEPARATOR));
                let line =
                    self.kubectl_line(&format!("get {what} --watch --request-timeout=15s -o {output}"));
                waiting::watch(self.command(&format!("exec env {line}")), &mut accept).map(|()| true)
            };
            outcome.unwrap_or_else(|message| {
                error = message;
                false
            })
        });
        assert!(found, "{what} {path} is {last:?} after {seconds} s\n{error}\n{}", self.diagnosis());
        last
    }

    /// Kills every process inside the machine whose command line matches, with SIGKILL, and waits for their exit.
    pub fn kill_nine(&self, pattern: &str) {
        self.try_kill_nine(pattern)
            .unwrap_or_else(|error| panic!("{pattern}: {error}\n{}", self.diagnosis()));
    }

    /// The same, but returns an error if no process matches.
    pub fn try_kill_nine(&self, pattern: &str) -> Result<(), String> {
        self.require_own_machine();
        // `exec`, or the shell's own command line would match.
        let report = self.try_inside(&format!("exec pkill --echo --signal 9 --full '{pattern}'"))?;
        for line in report.lines() {
            let (_, process) = line.rsplit_once("(pid ").expect("pkill names each process");
            self.wait_for_exit(process.trim_end_matches(')'));
        }
        Ok(())
    }

    /// Kills processes by their IDs with SIGKILL, and waits for their exit.
    pub fn kill_process(&self, ids: &str) {
        self.inside(&format!("kill -9 {ids}"));
        for process in ids.split_whitespace() {
            self.wait_for_exit(process);
        }
    }

    /// A killed process keeps its ports and locks until its last thread has returned from the kernel, which takes
    /// seconds if that is in fsync. A successor that starts earlier fails. The process need not have been reaped.
    fn wait_for_exit(&self, process: &str) {
        /// The process was reaped between the opening and the reading of its file.
        const ESRCH: i32 = 3;

        let status = format!("/proc/{}/root/proc/{process}/status", self.holder);
        until(60, "the killed process has exited", || match std::fs::read_to_string(&status) {
            Ok(status) => status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n"),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => true,
            Err(error) if error.raw_os_error() == Some(ESRCH) => true,
            Err(error) => panic!("failed to read {status}: {error}"),
        });
    }

    /// The PID of a container, in the machine's PID namespace.
    pub fn container_process(&self, pod: &str) -> String {
        self.container_process_in(self.namespace(), pod)
    }

    /// The same for a pod in another namespace.
    pub fn container_process_in(&self, namespace: &str, pod: &str) -> String {
        let statuses =
            self.api_in(namespace).get::<Pod>(pod).status.and_then(|status| status.container_statuses);
        let id = statuses.into_iter().flatten().next().and_then(|status| status.container_id);
        let process = self.inside(&find_process(&id.expect("a container")));
        assert!(!process.is_empty(), "no process for {pod}");
        process
    }

    /// Diagnostics for a failed test.
    pub fn diagnosis(&self) -> String {
        let pods = self.try_kubectl("get pods -A -o wide").unwrap_or_else(|error| error);
        let events = self.try_kubectl("get events -A").unwrap_or_else(|error| error);
        let tail = |file: &str| {
            let path = self.data().join(file);
            let path = if path.exists() { path } else { self.state.join(file) };
            let text = std::fs::read_to_string(path).unwrap_or_else(|error| error.to_string());
            let lines: Vec<&str> = text.lines().rev().take(40).collect();
            lines.into_iter().rev().collect::<Vec<_>>().join("\n")
        };
        let logs = match self.form {
            Form::Server => vec!["server.log", "agent/agent.log", "agent/runtime/runtime.log"],
            Form::Components => {
                vec!["kube-apiserver.log", "kube-controller-manager.log", "kubelet.log", "kube-proxy.log"]
            }
        };
        let logs: Vec<String> = logs.into_iter().map(|log| format!("{log}:\n{}", tail(log))).collect();
        format!("{pods}\n{events}\n{}", logs.join("\n"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::env::var_os("SKIFF_KEEP").is_some() {
            return;
        }

        match self.tenancy.take() {
            Some(tenancy) => {
                // Its pods would take CPU time from the other tests. After a failure, the diagnosis has shown them.
                if !std::thread::panicking() {
                    self.api().start_deleting::<Namespace>(&tenancy.namespace);
                }
                tenancy.share.leave(|| self.stop());
            }
            None => self.stop(),
        }
    }
}

impl Cluster {
    fn stop(&self) {
        if std::thread::panicking() {
            eprintln!("the logs and the data directory are kept in {}", self.state.display());
            script(&format!("stop_machine {}", self.name));
        } else {
            script(&format!("end_machine {}", self.name));
        }
    }
}

/// The binary under test: `SKIFF_BINARY`, or the one that `make build` and `make test` write.
pub fn binary() -> PathBuf {
    std::env::var_os("SKIFF_BINARY").map_or_else(|| repository().join("out/bin/skiff"), PathBuf::from)
}

/// Runs lines of `scripts/machine.sh` and returns their output.
fn script(lines: &str) -> String {
    let all = format!("set -euo pipefail; . scripts/machine.sh; {lines}");
    let output = Command::new("bash")
        .args(["-c", &all])
        .current_dir(repository())
        .stdin(Stdio::null())
        .output()
        .expect("bash starts");
    text(output).unwrap_or_else(|error| panic!("{lines}: {error}"))
}

fn text(output: Output) -> Result<String, String> {
    let out = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
    if output.status.success() {
        return Ok(out);
    }
    Err(format!("{}: {out}{}", output.status, String::from_utf8_lossy(&output.stderr)))
}

/// Waits for something that another process does.
pub fn until(seconds: u64, what: &str, done: impl Fn() -> bool) {
    assert!(waiting::poll(seconds, done), "not within {seconds} s: {what}");
}
