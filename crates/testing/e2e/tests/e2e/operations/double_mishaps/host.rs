//! Three servers and an agent, each on a machine of its own.

use crate::harness::machine::{Cluster, binary, until};
use crate::harness::neighbour::Neighbour;

/// The agent joins through the second server, so that its `--server` is one of those that a restore leaves behind.
const HOSTS: [(&str, &str, &str); 4] = [
    ("one", "172.30.0.11", "server --cluster-init"),
    ("two", "172.30.0.12", "server --disable-agent --server https://172.30.0.11:6443"),
    ("three", "172.30.0.13", "server --disable-agent --server https://172.30.0.11:6443"),
    ("worker", "172.30.0.14", "agent --server https://172.30.0.12:6443"),
];

/// A machine on which a loop restarts Skiff as its unit would.
pub struct Host<'a> {
    pub cluster: &'a Cluster,
    pub machine: Neighbour<'a>,
    pub name: &'static str,
    pub arguments: &'static str,
    /// The data directory. The log and the mark of a stopped unit are beside it.
    pub data: String,
}

impl Host<'_> {
    pub fn boot(&self) {
        let Host { data, arguments, .. } = self;
        let skiff = format!(
            "{} {arguments} --token the-secret-of-this-cluster --data-dir {data} --cgroup-root {}",
            binary().display(),
            self.machine.cgroup()
        );
        self.machine.switch_on(&format!(
            "while :; do [ -e {data}.stopped ] || {skiff} >>{data}.log 2>&1; sleep 1; done &"
        ));
        until(60, "the machine is on", || {
            self.cluster.process(&format!("^sh -c hostname {};", self.name)).is_ok()
        });
    }

    pub fn is_server(&self) -> bool {
        self.arguments.starts_with("server")
    }

    pub fn is_node(&self) -> bool {
        !self.arguments.contains("--disable-agent")
    }

    /// A pattern for the unit's main process.
    pub fn main_process(&self) -> String {
        format!("^[^ ]* {} --token [^ ]* --data-dir {} ", self.arguments, self.data)
    }

    pub fn stop(&self) {
        self.cluster.inside(&format!("touch {}.stopped", self.data));
        until(60, "no process is left to kill", || self.cluster.try_kill_nine(&self.main_process()).is_err());
    }

    pub fn start(&self) {
        self.cluster.inside(&format!("rm {}.stopped", self.data));
    }

    pub fn run_in_background(&self, command: &str, pattern: &str) {
        self.machine.inside(&format!("setsid --fork sh -c '{command}' >>{}.log 2>&1", self.data));
        until(30, command, || self.machine.try_inside(&format!("pgrep --full '{pattern}'")).is_ok());
    }

    /// The mount point of a share.
    pub fn share(&self) -> String {
        format!("{}.share", self.data)
    }

    pub fn ip(&self, arguments: &str) {
        self.cluster.inside(&format!("ip -netns {} {arguments}", self.name));
    }

    pub fn skiff(&self, arguments: &str) -> Result<String, String> {
        self.machine.try_inside(&format!(
            "env SKIFF_DATA_DIR={} {} {arguments}",
            self.data,
            binary().display()
        ))
    }

    pub fn why(&self) -> String {
        let (Ok(text) | Err(text)) =
            self.skiff(&format!("why --kubeconfig {}/server/cred/admin.kubeconfig", self.data));
        text
    }

    pub fn kubectl(&self, arguments: &str) -> Result<String, String> {
        self.cluster.try_inside(&format!(
            "out/bin/kubectl --kubeconfig {}/server/cred/admin.kubeconfig --server https://{}:6443 --request-timeout 10s {arguments}",
            self.data, self.machine.address
        ))
    }

    pub fn wait_until_ready(&self) {
        until(180, &format!("{} is ready", self.name), || self.kubectl("get --raw /readyz").is_ok());
    }

    /// Applies an object through this server, whose etcd may be electing a leader.
    pub fn apply(&self, manifest: &str) {
        let file = self.cluster.state().join("manifest.yaml");
        std::fs::write(&file, manifest).expect("a manifest");
        until(120, manifest, || {
            self.kubectl(&format!("apply --validate=false -f {}", file.display())).is_ok()
        });
    }

    /// Starts a pod through this server. Its process has the pod's name as its last argument.
    pub fn run_pod(&self, name: &str, node: &str) {
        self.apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: {node}, terminationGracePeriodSeconds: 1, \
             containers: [{{name: c, image: 'skiff.local/busybox:1.35', command: [httpd, -f, -r, {name}]}}]}}}}"
        ));
        until(180, &format!("{name} runs"), || self.pod_process(name).is_ok());
    }

    pub fn pod_process(&self, name: &str) -> Result<String, String> {
        self.cluster.process(&format!("^httpd -f -r {name}$"))
    }

    pub fn wait_for_dns(&self, pod: &str) {
        until(90, &format!("{pod} resolves a Service"), || {
            let process = self.pod_process(pod).expect("the pod runs");
            let query = "busybox nslookup -type=a kubernetes.default.svc.cluster.local 10.43.0.10";
            let response = self
                .cluster
                .try_inside(&format!("nsenter --target {process} --net --mount --root /bin/{query}"));
            response.is_ok_and(|response| response.lines().any(|line| line.ends_with(" 10.43.0.1")))
        });
    }

    pub fn wait_for_text(&self, file_suffix: &str, text: &str) {
        until(120, text, || {
            self.cluster.try_inside(&format!("grep -q '{text}' {}{file_suffix}", self.data)).is_ok()
        });
    }
}

pub fn start_hosts(cluster: &Cluster) -> [Host<'_>; 4] {
    cluster.prepare();
    let hosts = HOSTS.map(|(name, address, arguments)| {
        let machine = Neighbour::connect(cluster, name, address);
        let data = machine.data().display().to_string();
        Host { cluster, machine, name, arguments, data }
    });

    for server in &hosts[..3] {
        server.boot();
        server.wait_until_ready();
    }
    hosts[3].boot();
    for (_, address, _) in &HOSTS[..3] {
        hosts[3].wait_for_text("/agent/servers", address);
    }
    hosts
}
