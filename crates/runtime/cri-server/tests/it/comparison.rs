//! Generated pods run on the built-in runtime and on containerd with runc. Their first process and an exec must see the same.

use std::collections::BTreeSet;

use cri::messages::*;
use test_support::wait_for;

use crate::generator::{Generator, seeds};
use crate::node::{Node, Pod, directory, isolated, shell, strings};

const PODS: u64 = 25;
/// With a masked comparison, whose two values are easy to swap.
const LOCAL_PROFILE: &str = r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
    {"names": ["fchmodat", "keyctl"], "action": "SCMP_ACT_ERRNO", "errnoRet": 13},
    {"names": ["clone"], "action": "SCMP_ACT_ERRNO",
     "args": [{"index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": 268500992, "valueTwo": 65536}]}]}"#;

/// The start of a fact, a part of it on containerd, and what stands for that part on either runtime.
const KNOWN_DIFFERENCES: [[&str; 3]; 5] = [
    // containerd passes on a signal that the C library ignored when it was started.
    ["SigIgn:", "80000000", "00000000"],
    // runc creates the IPC namespace before it has a group in the user namespace.
    ["file /dev/mqueue ", " 0 65534 ", " 0 0 "],
    // The directory has the mapped owner on disk, so it needs no mapping.
    ["mount /declared-", ",idmapped", ""],
    // From 1.2 on, runc clears the restrictions of a bind mount's source. They are kept, as by runc 1.1.
    ["mount /dev/shm ", "rw,relatime", "rw,nosuid,nodev,noexec,relatime"],
    // runc leaves the tmpfs that holds the read-only hierarchies writable.
    [
        "mount /sys/fs/cgroup ",
        "rw,nosuid,nodev,noexec,relatime - tmpfs",
        "ro,nosuid,nodev,noexec,relatime - tmpfs",
    ],
];

fn without_known_difference(fact: &str) -> String {
    match KNOWN_DIFFERENCES.iter().find(|[start, ..]| fact.starts_with(start)) {
        Some([_, of_containerd, common]) => fact.replace(of_containerd, common),
        None => fact.to_owned(),
    }
}

impl Generator {
    fn pod(&self) -> Pod {
        use NamespaceMode::{Container, Node, Pod as Shared};
        let mut pod = Pod::running(". /bin/observe; echo END; exec sleep 3600");
        if self.one_in(4) {
            pod.use_user_namespace();
            pod.namespaces.set_pid(self.pick(&[Container, Shared]));
        } else {
            pod.namespaces.set_pid(self.pick(&[Container, Container, Shared, Node]));
            pod.namespaces.set_network(self.pick(&[Shared, Shared, Node]));
            pod.namespaces.set_ipc(self.pick(&[Shared, Shared, Node]));
        }
        if pod.namespaces.ipc() == Shared && self.one_in(3) {
            pod.sysctls.insert("kernel.shm_rmid_forced".into(), "1".into());
        }
        if pod.namespaces.network() == Shared && self.one_in(3) {
            pod.sysctls.insert("net.ipv4.ip_unprivileged_port_start".into(), "80".into());
        }
        pod.context = self.security_context();
        pod.resources = LinuxContainerResources {
            cpu_shares: self.pick(&[2, 512]),
            cpu_period: 100_000,
            cpu_quota: self.pick(&[0, 90_000]),
            memory_limit_in_bytes: self.pick(&[0, 64 << 20]),
            oom_score_adj: self.pick(&[500, 1000]),
            cpuset_cpus: self.pick(&["", "", "0"]).into(),
            ..Default::default()
        };
        pod.container.working_dir = self.pick(&["", "/etc", "/not/there"]).into();
        pod.container.tty = self.one_in(5);
        pod.container.stdin = self.one_in(4);
        let variables = self.some_of(&["HOME", "FROM_IMAGE", "HOSTNAME", "odd.name-1"]);
        pod.container.envs =
            variables.into_iter().map(|key| KeyValue { key, value: "/a=b".into() }).collect();
        self.add_volumes_and_devices(&mut pod);
        pod
    }

    fn security_context(&self) -> LinuxContainerSecurityContext {
        let profile = |kind: ProfileType, localhost_ref| {
            Some(SecurityProfile { profile_type: kind.into(), localhost_ref })
        };
        let local = profile(ProfileType::Localhost, directory().join("profile.json").display().to_string());
        let default = profile(ProfileType::RuntimeDefault, String::new());
        let user = self.pick(&[None, Some(0), Some(0), Some(1000), Some(1234)]);
        LinuxContainerSecurityContext {
            privileged: self.one_in(7),
            capabilities: Some(Capability {
                add_capabilities: self.some_of(&[
                    "NET_ADMIN",
                    "SYS_ADMIN",
                    "sys_ptrace",
                    "SYS_NICE",
                    "CAP_BPF",
                    "ALL",
                ]),
                drop_capabilities: self.some_of(&["ALL", "NET_RAW", "SETUID", "DAC_OVERRIDE", "SYS_ADMIN"]),
                ..Default::default()
            }),
            run_as_user: user.map(|value| Int64Value { value }),
            run_as_username: if user.is_none() { "app" } else { "" }.into(),
            run_as_group: self.pick(&[None, None, Some(0), Some(77)]).map(|value| Int64Value { value }),
            supplemental_groups: self.pick(&[vec![], vec![5, 2000]]),
            supplemental_groups_policy: self
                .pick(&[SupplementalGroupsPolicy::Merge, SupplementalGroupsPolicy::Strict])
                .into(),
            readonly_rootfs: self.one_in(3),
            no_new_privs: self.one_in(2),
            masked_paths: self
                .pick(&[strings(&["/proc/keys", "/proc/acpi", "/proc/missing", "/sys/firmware"]), vec![]]),
            readonly_paths: self.pick(&[strings(&["/proc/sys", "/proc/irq", "/proc/missing"]), vec![]]),
            seccomp: self.pick(&[None, default.clone(), default, local]),
            ..Default::default()
        }
    }

    fn add_volumes_and_devices(&self, pod: &mut Pod) {
        let has_host_users = pod.namespaces.userns_options.is_none();
        let may_propagate_out = pod.context.privileged && has_host_users;
        let volume = pod.mount("volume", "/volume");
        volume.readonly = self.one_in(2);
        if volume.readonly && self.one_in(2) {
            volume.recursive_read_only = true;
        } else if may_propagate_out && self.one_in(2) {
            volume.set_propagation(MountPropagation::PropagationBidirectional);
        } else if has_host_users && self.one_in(3) {
            volume.set_propagation(MountPropagation::PropagationHostToContainer);
        }
        for path in self.some_of(&["/dev/termination-log", "/etc/hosts", "/proc/loadavg", "/deep/er/file"]) {
            pod.mount("volume/file", &path);
        }
        // With bidirectional propagation it would stay mounted on the host.
        if !may_propagate_out && self.one_in(3) {
            pod.mount("profile.json", "/volume/file").readonly = self.one_in(2);
        }

        if has_host_users && self.one_in(3) {
            let host_path = directory().join("device").display().to_string();
            let permissions = self.pick(&["r", "rwm"]).into();
            pod.container.devices.push(Device {
                container_path: "/dev/given".into(),
                host_path,
                permissions,
            });
        }
    }
}

async fn observe(node: &Node, pod: &Pod) -> BTreeSet<String> {
    let started = node.start_pod(pod).await;
    let id = started.unwrap_or_else(|error| panic!("{}: {error}\n{pod:?}", node.root.display())).container;
    let log =
        wait_for("the log", async || Some(node.log(&id).await).filter(|log| log.ends_with("END\n"))).await;
    let mut facts: BTreeSet<_> =
        log.lines().map(without_known_difference).map(|line| format!("init: {line}")).collect();
    facts.extend(
        node.exec(&id, ". /bin/observe")
            .await
            .lines()
            .map(without_known_difference)
            .map(|line| format!("exec: {line}")),
    );
    node.remove_all_pods().await;
    facts
}

#[test]
fn generated_pods_see_the_same_as_on_containerd() {
    isolated(async {
        let builtin = Node::builtin().await;
        let containerd = Node::containerd().await;
        // Major 240 is reserved for local use, so no driver is behind it.
        shell("mkdir -m 777 volume volume/inner; mount -t tmpfs t volume/inner; touch volume/file; mknod device c 240 1").await;
        std::fs::write(directory().join("profile.json"), LOCAL_PROFILE).unwrap();
        let host_namespaces = shell("readlink /proc/self/ns/* | tr -d '\n'").await;
        let mut differences = Vec::new();
        for seed in seeds(PODS / 2, PODS) {
            let mut pod = Generator::new(seed).pod();
            pod.container
                .envs
                .push(KeyValue { key: "HOST_NAMESPACES".into(), value: host_namespaces.clone() });
            let expected = observe(&containerd, &pod).await;
            let found = observe(&builtin, &pod).await;
            assert!(found.len() > 200, "seed {seed}: {found:#?}");
            differences
                .extend(expected.difference(&found).map(|fact| format!("seed {seed}: containerd {fact}")));
            differences
                .extend(found.difference(&expected).map(|fact| format!("seed {seed}: built-in {fact}")));
        }
        assert!(differences.is_empty(), "\n{}", differences.join("\n"));
    });
}
