//! Every kind of file on a node is classed. Damage to one is mended, or refused with its path and a remedy.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use data_dir::kinds::{self, Check, Class, Kind};
use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};

use crate::harness::machine::{Cluster, Form, NODE, binary, repository, times, until};
use crate::harness::runtime::{Runtime, TASKS};
use crate::setup::system::use_private_directories;

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: NAME}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: skiff.local/busybox:1.35
      imagePullPolicy: Never
      command: [sleep, "9999"]
      volumeMounts: [{name: scratch, mountPath: /scratch}]
  volumes: [{name: scratch, emptyDir: {}}]
"#;
const CLAIM: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
"#;
/// Mount points of namespaces, which have no contents on the disk.
const NAMESPACES: [&str; 4] = ["ipcns", "netns", "userns", "utsns"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    ChangedBit,
    InvalidUtf8,
    Truncated,
    Empty,
    Zeros,
    Directory,
}

impl Damage {
    const ALL: [Damage; 6] = [
        Damage::ChangedBit,
        Damage::InvalidUtf8,
        Damage::Truncated,
        Damage::Empty,
        Damage::Zeros,
        Damage::Directory,
    ];

    /// Replaces the file, because a running program cannot be written to.
    fn apply(self, path: &Path) {
        let mode = std::fs::metadata(path).expect("a file").permissions().mode();
        let mut bytes = std::fs::read(path).expect("a file");
        std::fs::remove_file(path).expect("removed");

        // The WAL is preallocated, and its end does not matter.
        let position = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) / 3;
        match self {
            Damage::Directory => return std::fs::create_dir(path).expect("a directory"),
            _ if bytes.is_empty() => bytes.push(0xff),
            Damage::ChangedBit => bytes[position] ^= 1,
            Damage::InvalidUtf8 => bytes[position] = if bytes[position] == 0xff { 0xfe } else { 0xff },
            Damage::Truncated => bytes.truncate(position),
            Damage::Empty => bytes.clear(),
            Damage::Zeros => bytes.fill(0),
        }
        std::fs::write(path, bytes).expect("written");
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).expect("its mode");
    }
}

/// The regular files that match one pattern of the table.
struct Files {
    kind: &'static Kind,
    paths: Vec<PathBuf>,
}

/// Fails if a file has no kind. Spare copies are left out of the result.
fn files_by_pattern(data_dir: &Path) -> BTreeMap<&'static str, Files> {
    let mut found = BTreeMap::new();
    let mut unclassed = Vec::new();
    let mut unvisited = vec![data_dir.to_owned()];
    while let Some(directory) = unvisited.pop() {
        // The node removes files meanwhile.
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
            let (path, file_type) = (entry.path(), entry.file_type().expect("a type"));
            if file_type.is_dir() {
                unvisited.push(path);
                continue;
            }

            let name = entry.file_name().to_string_lossy().into_owned();
            match kinds::classify(path.strip_prefix(data_dir).expect("below it")) {
                None => unclassed.push(path),
                Some(_) if !file_type.is_file() || name.starts_with('.') || NAMESPACES.contains(&&*name) => {}
                Some((kind, pattern)) => {
                    found.entry(pattern).or_insert(Files { kind, paths: Vec::new() }).paths.push(path)
                }
            }
        }
    }

    assert!(unclassed.is_empty(), "add these to `data_dir::kinds`, and handle their damage: {unclassed:#?}");
    found
}

/// Whether a start must get over any damage to these files. That of a layer shows only once a container fails.
fn is_rebuilt(pattern: &str, files: &Files) -> bool {
    matches!(files.kind.class, Class::Rebuilt | Class::InUse) && !pattern.ends_with("**")
}

/// A server with its own node, or with an agent that has joined it.
struct Machine {
    cluster: Cluster,
    server_flags: String,
    /// The data directory of the agent that has joined.
    joined: Option<PathBuf>,
}

impl Machine {
    fn new(name: &str, server_flags: &str) -> Machine {
        let cluster = Cluster::machine(name, Form::Server).with_runtime(Runtime::Builtin);
        use_private_directories(&cluster);
        Machine { cluster, server_flags: server_flags.to_owned(), joined: None }
    }

    fn with_pod(name: &str, server_flags: &str) -> Machine {
        let machine = Machine::new(name, server_flags);
        machine.start_first_pod();
        machine
    }

    fn start_first_pod(&self) {
        let images = self.node_data().join("agent/images");
        std::fs::create_dir_all(&images).expect("a directory");
        std::fs::copy(repository().join("out/images/busybox.tar"), images.join("busybox.tar"))
            .expect("an archive");

        self.start();
        self.cluster.api().wait_until_ready::<Node>("skiff-node");
        self.cluster.api().wait_until_created::<ServiceAccount>("default");
        self.cluster.apply(CLAIM);
        self.cluster.apply(
            &POD.replace("NAME", "app").replace("emptyDir: {}", "persistentVolumeClaim: {claimName: data}"),
        );
        self.cluster.api().wait_until_ready::<Pod>("app");
        until(120, "the self-test has ended", || self.node_data().join("agent/self-test.json").exists());
    }

    fn node_data(&self) -> PathBuf {
        self.joined.clone().unwrap_or_else(|| self.cluster.data())
    }

    fn server_line(&self) -> String {
        format!("{} {}", self.cluster.server_arguments(), self.server_flags)
    }

    /// The command that runs the node, without a token.
    fn node_line(&self) -> String {
        let Some(data_dir) = &self.joined else { return self.server_line() };
        format!(
            "agent --server https://{NODE}:6443 --data-dir {} --node-ip {NODE} --cgroup-root /skiff-{}",
            data_dir.display(),
            self.cluster.name()
        )
    }

    fn start(&self) {
        if self.joined.is_none() {
            self.cluster.start_skiff("server.log", &self.server_line());
            return self.cluster.wait_for_server();
        }

        let token = self.cluster.data().join("server/node-token");
        self.cluster
            .start_skiff("agent.log", &format!("{} --token-file {}", self.node_line(), token.display()));
    }

    /// Runs a command on the node's data directory, and returns all that it printed.
    fn skiff(&self, arguments: &str) -> Result<String, String> {
        let (data_dir, binary) = (self.node_data(), binary());
        self.cluster.try_inside(&format!(
            "output=$(SKIFF_DATA_DIR={} timeout 100 {} {arguments} 2>&1) && echo \"$output\" || {{ echo \"$output\" >&2; exit 1; }}",
            data_dir.display(),
            binary.display()
        ))
    }

    /// Ends Skiff's processes on the node, and leaves the pods.
    fn kill(&self) {
        if self.joined.is_none() {
            self.cluster.kill_nine("skiff server");
        }
        for process in ["skiff agent", Runtime::Builtin.daemon()] {
            self.cluster.kill_nine(process);
        }
    }

    /// Ends the pods too, as a reboot does.
    fn stop(&self) {
        self.skiff(&format!("stop --grace-period 0 --cgroup-root /skiff-{}", self.cluster.name()))
            .expect("it stops");
        assert_eq!(self.cluster.inside(TASKS), "");
    }

    /// The status in the API may be from before the restart, so this waits for what only a working node can do.
    fn assert_works(&self, after: &str) {
        let cluster = &self.cluster;
        cluster.apply(&POD.replace("NAME", "new"));
        let is_ready = || {
            cluster
                .try_kubectl("wait --for condition=Ready pod/new pod/app node/skiff-node --timeout 10s")
                .is_ok()
        };
        until(180, &format!("pods run after {after}"), is_ready);
        until(60, &format!("the kubelet serves after {after}"), || cluster.try_kubectl("logs app").is_ok());
        cluster.kubectl("delete pod new --timeout 60s");
    }

    fn assert_refused(&self, path: &Path, damage: Damage) {
        let directory = path.parent().expect("a directory");
        // The store names its directory if a whole file is gone.
        let named = if directory.ends_with("db") { directory } else { path };

        for command in [self.node_line(), format!("check-config {}", self.node_line())] {
            let output = self.skiff(&command).expect_err(&format!("{path:?} is {damage:?}"));
            let has_remedy = ["`skiff ", "Pass --token"].iter().any(|remedy| output.contains(remedy));
            assert!(
                output.contains(&*named.to_string_lossy()) && has_remedy,
                "{path:?} is {damage:?}: {output}"
            );
        }
    }

    fn damage_all_that_is_rebuilt(&self, damage: Damage) {
        for (pattern, files) in files_by_pattern(&self.node_data()) {
            if is_rebuilt(pattern, &files) {
                files.paths.iter().for_each(|path| damage.apply(path));
            }
        }
    }

    /// Damages the files of each selected pattern while the node is stopped. A soak tries each with every damage.
    fn sweep(&self, is_selected: impl Fn(&str) -> bool) {
        let mut patterns: Vec<_> = files_by_pattern(&self.node_data()).into_keys().collect();
        patterns.retain(|pattern| is_selected(pattern));
        assert!(!patterns.is_empty());

        for (number, pattern) in patterns.into_iter().enumerate() {
            for damage in Damage::ALL.into_iter().cycle().skip(number).take(times(1, Damage::ALL.len())) {
                self.damage_and_start(pattern, damage);
            }
        }
    }

    fn damage_and_start(&self, pattern: &str, damage: Damage) {
        let Some(files) = files_by_pattern(&self.node_data()).remove(pattern) else { return };
        let is_precious = matches!(files.kind.class, Class::Precious(_) | Class::FromToken(_));
        if !is_rebuilt(pattern, &files) && (!is_precious || files.kind.check == Check::ByOwner) {
            return;
        }

        eprintln!("{pattern}: {damage:?}");
        self.stop();
        let paths =
            files_by_pattern(&self.node_data()).remove(pattern).map(|files| files.paths).unwrap_or_default();
        if is_precious && files.kind.check != Check::JsonOrSpare {
            self.refuse_and_put_back(
                &paths[0],
                if pattern.contains("token") { &[Damage::Zeros] } else { &Damage::ALL },
            );
        } else {
            paths.iter().for_each(|path| damage.apply(path));
        }

        self.start();
        self.assert_works(&format!("{pattern} was {damage:?}"));
    }

    fn refuse_and_put_back(&self, path: &Path, damages: &[Damage]) {
        let intact = self.cluster.state().join("intact");
        std::fs::copy(path, &intact).expect("copied");
        for damage in damages {
            // Most of this file is padding, and either of its two slots will do.
            if path.ends_with("WATERMARK") && matches!(damage, Damage::ChangedBit | Damage::InvalidUtf8) {
                continue;
            }

            damage.apply(path);
            self.assert_refused(path, *damage);
            host::files::remove::remove_tree(path).expect("removed");
            std::fs::copy(&intact, path).expect("put back");
        }
    }
}

#[test]
fn a_node_mends_its_files_and_refuses_a_damaged_key() {
    let machine = Machine::with_pod("damaged-files", "");
    let cluster = &machine.cluster;
    let container = cluster.container_process("app");
    machine.skiff("snapshot save --name keys").expect("saved");

    machine.kill();
    machine.damage_all_that_is_rebuilt(Damage::InvalidUtf8);
    let key = cluster.data().join("server/cred/encryption.keys");
    Damage::InvalidUtf8.apply(&key);
    machine.assert_refused(&key, Damage::InvalidUtf8);
    let snapshots = cluster.data().join("server/snapshots");
    machine
        .skiff(&format!("snapshot restore {}/keys-* --only server/cred/encryption.keys", snapshots.display()))
        .expect("restored");

    // Nothing but its archive has the image now.
    cluster.inside(&format!("rm {}/agent/runtime/images/images/.*.spare", cluster.data().display()));
    machine.start();
    machine.assert_works("damage to all files");
    assert_eq!(cluster.container_process("app"), container);

    // A stop leaves further files, which must have a kind too.
    machine.stop();
    assert!(files_by_pattern(&cluster.data()).contains_key("agent/pods/*/interrupted-*"));
}

#[test]
fn sweep_with_running_pods() {
    let machine = Machine::with_pod("damage-running", "");
    let container = machine.cluster.container_process("app");
    for damage in Damage::ALL.into_iter().rev() {
        machine.kill();
        machine.damage_all_that_is_rebuilt(damage);
        machine.start();
        machine.assert_works(&format!("all files were {damage:?}"));
        assert_eq!(machine.cluster.container_process("app"), container, "{damage:?}");
        // A changed bit in its OCI spec may go unnoticed, and stays.
        if damage != Damage::ChangedBit {
            machine.cluster.kubectl("exec app -- true");
        }
    }

    let layers = machine.node_data().join("agent/runtime/images/layers");
    machine.stop();
    machine
        .cluster
        .inside(&format!("find {} -mindepth 2 -type f -exec truncate -s 9 {{}} +", layers.display()));
    machine.start();
    machine.assert_works("damage to a layer");
    until(120, "the first pod runs again", || machine.cluster.try_kubectl("exec app -- true").is_ok());
}

#[test]
fn sweep_of_a_servers_files() {
    Machine::with_pod("damage-server", "").sweep(|pattern| !pattern.starts_with("agent/"));
}

#[test]
fn sweep_of_an_agents_files() {
    let is_selected = |pattern: &str| pattern.starts_with("agent/") && !pattern.starts_with("agent/runtime/");
    Machine::with_pod("damage-agent", "").sweep(is_selected);
}

#[test]
fn sweep_of_the_runtimes_files() {
    Machine::with_pod("damage-runtime", "").sweep(|pattern| pattern.starts_with("agent/runtime/"));
}

#[test]
fn sweep_of_an_etcd_members_files() {
    let is_selected = |pattern: &str| pattern.contains("etcd") || pattern == "server/token";
    let machine = Machine::with_pod("damage-etcd", "--cluster-init");
    machine.sweep(is_selected);

    machine.stop();
    let data = machine.node_data().join("server/etcd/data");
    let intact = machine.cluster.state().join("intact-data");
    machine.cluster.inside(&format!("cp -a {} {}", data.display(), intact.display()));
    let files = files_by_pattern(&machine.node_data()).remove("server/etcd/data/**").expect("data").paths;
    for (name, damage) in [(".wal", Damage::InvalidUtf8), (".wal", Damage::Zeros), ("/db", Damage::Zeros)] {
        damage.apply(files.iter().find(|path| path.to_string_lossy().ends_with(name)).expect(name));
        machine.assert_refused(&data, damage);
        machine.cluster.inside(&format!("rm -r {0} && cp -a {1} {0}", data.display(), intact.display()));
    }
}

#[test]
fn sweep_of_a_joined_nodes_files() {
    let mut machine = Machine::new("damage-joined", "--disable-agent");
    machine.start();
    until(60, "the node token", || machine.cluster.data().join("server/node-token").exists());
    machine.joined = Some(machine.cluster.state().join("node"));
    machine.start_first_pod();
    machine.sweep(|pattern| {
        ["agent/pki/", "agent/cluster-settings", "agent/servers"].iter().any(|own| pattern.starts_with(own))
    });

    // With a token, it joins again.
    machine.kill();
    Damage::ChangedBit.apply(&machine.node_data().join("agent/pki/kubelet-client.pem"));
    machine.start();
    machine.assert_works("damage to the node's certificate");
}

#[test]
fn rescue_commands_work_on_the_embedded_stores_failing_disk() {
    let machine = rescue_on_a_failing_disk("rescue-embedded", "");
    let data = machine.cluster.data().display().to_string();

    machine.cluster.kubectl("create configmap damaged --from-literal value=marker");
    machine.cluster.kubectl("create configmap after");
    machine.cluster.kill_nine("skiff server");
    machine
        .cluster
        .inside(&format!("sed -i s/marker/mXrker/ {data}/server/db/*.log; mount -o remount,ro {data}"));
    let report = machine.skiff("store repair --dry-run").expect("it only reads");
    assert!(report.contains("lost: /registry/configmaps/default/damaged"), "{report}");

    machine.cluster.inside(&format!("mount -o remount,rw {data}; ! cat /dev/zero >>{data}/filler"));
    machine.skiff("store repair").expect("the reserves suffice");
    machine.cluster.inside(&format!("rm {data}/filler"));
    machine.start();
    machine.cluster.kubectl("get configmap after");
}

#[test]
fn rescue_commands_stop_a_node_on_a_read_only_disk_and_uninstall_a_damaged_one() {
    let machine = Machine::with_pod("rescue-node", "");
    let data = machine.node_data().display().to_string();

    // The runtime cannot start again there.
    machine.kill();
    machine.cluster.inside(&format!("mount --rbind {data} {data} && mount -o remount,bind,ro {data}"));
    machine.stop();
    machine.cluster.inside(&format!("mount -o remount,bind,rw {data} && umount --lazy {data}"));
    machine.start();
    machine.assert_works("a stop on a read-only disk");

    machine.kill();
    machine.damage_all_that_is_rebuilt(Damage::Zeros);
    machine
        .skiff(&format!("uninstall --cgroup-root /skiff-{}", machine.cluster.name()))
        .expect("uninstalled");
    assert_eq!(machine.cluster.inside(TASKS), "");
    assert!(!machine.node_data().join("agent/runtime").exists());
}

#[test]
fn rescue_commands_work_on_an_etcd_members_failing_disk() {
    rescue_on_a_failing_disk("rescue-etcd", "--cluster-init");
}

/// Saves a snapshot from a read-only disk, and restores it on a full one with damaged files. Leaves the server running.
fn rescue_on_a_failing_disk(name: &str, store_flag: &str) -> Machine {
    let machine = Machine::new(name, &format!("--disable-agent {store_flag}"));
    let cluster = &machine.cluster;
    let data = cluster.data().display().to_string();
    let snapshot = cluster.state().join("rescued").display().to_string();
    cluster.inside(&format!("mkdir -p {data} && mount -t tmpfs -o size=400m disk {data}"));
    machine.start();
    cluster.kubectl("create secret generic kept --from-literal key=value");
    machine.stop();

    cluster.inside(&format!(
        "cd {data}/server; rm tls/admin.pem; mkdir tls/admin.pem; : >datastore; mount -o remount,ro {data}"
    ));
    assert!(machine.skiff("snapshot save").expect_err("read-only").contains("`skiff snapshot save FILE`"));
    machine.skiff(&format!("snapshot save {snapshot}")).expect("saved elsewhere");
    assert!(machine.skiff("certificate check").expect_err("one is damaged").contains("DAMAGED"));
    assert!(
        machine
            .skiff(&format!("snapshot restore --force {snapshot}"))
            .expect_err("read-only")
            .contains("nothing was changed")
    );
    machine.stop();

    cluster.inside(&format!(
        "mount -o remount,rw {data}; cd {data}/server; rm tls/ca.pem; mkdir tls/ca.pem; echo >../skiff-data.json; ! cat /dev/zero >../filler"
    ));
    machine.skiff(&format!("snapshot restore --force {snapshot}")).expect("the reserves suffice");
    cluster.inside(&format!("rm {data}/filler"));
    machine.start();
    cluster.kubectl("get secret kept");
    machine
}
