//! A second machine on the first one's link, with its own network, PID and mount namespaces. It stops with the first,
//! or when it is switched off.

use std::path::{Path, PathBuf};

use crate::harness::machine::{Cluster, NODE, binary};
use crate::setup::components::Node;

/// The other machine.
pub struct Neighbour<'a> {
    cluster: &'a Cluster,
    name: &'a str,
    /// Its address.
    pub address: &'a str,
    program: PathBuf,
}

impl<'a> Neighbour<'a> {
    /// Creates its network; nothing runs there yet.
    pub fn connect(cluster: &'a Cluster, name: &'a str, address: &'a str) -> Neighbour<'a> {
        // Link names are limited to 15 bytes.
        let link = format!("veth{}", address.rsplit('.').next().expect("an address"));
        cluster.inside(&format!(
            "mkdir -p /run/netns; mountpoint -q /run/netns || mount -t tmpfs none /run/netns; ip netns add {name}; \
             ip link add {link} type veth peer name eth0 netns {name}; \
             ip link set {link} master node0 up; in='ip netns exec {name}'; $in ip link set lo up; \
             $in ip address add {address}/24 dev eth0; $in ip link set eth0 up; $in ip route add default via {NODE}"
        ));
        let neighbour = Neighbour { cluster, name, address, program: binary() };
        let images = neighbour.data().join("agent/images");
        std::fs::create_dir_all(&images).expect("a directory for images");
        for archive in ["busybox.tar", "nginx.tar"] {
            let from = cluster.data().join("agent/images").join(archive);
            std::fs::copy(from, images.join(archive)).expect("an image archive");
        }
        neighbour
    }

    /// Runs everything from now on from this file.
    pub fn set_program(&mut self, program: &Path) {
        self.program = program.to_owned();
    }

    /// Its address.
    pub fn address(&self) -> &str {
        self.address
    }

    /// Its data directory.
    pub fn data(&self) -> PathBuf {
        self.cluster.state().join(self.name)
    }

    /// The parent cgroup of its pods.
    pub fn cgroup(&self) -> String {
        format!("/skiff-{}-{}", self.cluster.name(), self.name)
    }

    /// Boots it with these instances of its program, each with its arguments and its log.
    pub fn start(&self, programs: &[(&str, String)]) {
        let mut script = String::new();
        for (log, arguments) in programs {
            let log = self.cluster.state().join(format!("{}-{log}", self.name));
            script.push_str(&format!("{} {arguments} >>{} 2>&1 & ", self.program.display(), log.display()));
        }
        self.switch_on(&script);
    }

    /// Boots it and runs this shell line, which must have no quotes and must not end in a foreground command.
    pub fn switch_on(&self, script: &str) {
        let name = self.name;
        let log = self.data().join("log");
        let log = log.display();
        // (`ip netns exec` would hide the cgroups.)
        self.cluster.inside(&format!(
            "setsid nsenter --net=/run/netns/{name} unshare --mount --uts --pid --fork --mount-proc --kill-child -- \
             sh -c 'hostname {name}; mkdir -p {log}; mount --bind {log} /var/log; {script} while :; do wait; sleep 1; done' {} </dev/null >/dev/null 2>&1 &",
            self.mark()
        ));
    }

    /// Boots it as a node whose components are separate processes.
    pub fn start_components(&self, kubelet: &str) {
        self.cluster.certify_node(self.name, self.address);
        let node = Node {
            name: self.name,
            address: self.address,
            data: self.data(),
            cgroup: self.cgroup(),
            kubelet,
        };
        self.start(&node.programs(self.cluster));
    }

    /// Powers it off: all its processes are killed at once.
    pub fn switch_off(&self) {
        let first = self.first();
        self.cluster.inside(&format!("kill -9 {first}"));
        // Its init exits only after all other processes of the namespace have released their resources.
        self.cluster.wait_for_end(&first);
    }

    /// Runs a shell command on it; it must succeed.
    pub fn inside(&self, line: &str) -> String {
        self.cluster.inside(&self.entering(line))
    }

    /// Runs a shell command on it.
    pub fn try_inside(&self, line: &str) -> Result<String, String> {
        self.cluster.try_inside(&self.entering(line))
    }

    fn entering(&self, line: &str) -> String {
        format!("nsenter --target {} --net --mount --uts --pid --wd=$PWD -- {line}", self.first())
    }

    /// Its init process.
    fn first(&self) -> String {
        let maker = self.cluster.process(&format!("^unshare .*{}$", self.mark())).expect("it is on");
        self.cluster.inside(&format!("exec pgrep --parent {maker}"))
    }

    fn mark(&self) -> String {
        format!("skiff-neighbour-{}", self.name)
    }
}
