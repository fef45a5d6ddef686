//! What a spec's plan must say. `cri-server`'s tests compare the effects with runc's.

use host::containers::plan::FileSystem;
use serde_json::{Value, json};

use super::*;
use crate::cgroup::Layout;

fn spec(change: impl FnOnce(&mut Value)) -> Spec {
    let kept = ["CAP_CHOWN", "CAP_CHECKPOINT_RESTORE"];
    let mut spec = json!({
        "ociVersion": "1.0.2",
        "root": {"path": "rootfs"},
        "process": {
            "cwd": "/",
            "user": {"uid": 5, "gid": 6},
            "capabilities": {"bounding": kept, "permitted": kept, "effective": kept},
        },
        "mounts": [
            {"type": "cgroup", "source": "cgroup", "destination": "/sys/fs/cgroup", "options": ["ro"]},
            {"type": "bind", "source": "/a", "destination": "/b", "options": ["rbind", "rprivate", "rro"]},
        ],
        "linux": {"namespaces": [{"type": "mount"}, {"type": "pid"}, {"type": "user", "path": "/userns"}]},
    });
    change(&mut spec);
    serde_json::from_value(spec).unwrap()
}

fn inputs<'a>(spec: &'a Spec, cgroup: Option<&'a Cgroup<'a>>) -> Inputs<'a> {
    Inputs { spec, cgroup, filters: vec![Filter { instructions: vec![6], flags: 0 }] }
}

fn plan_of(change: impl FnOnce(&mut Value)) -> Result<Plan> {
    of_container("id", Path::new("/bundle"), inputs(&spec(change), None))
}

#[test]
fn the_seccomp_profile_comes_last_only_with_no_new_privileges() {
    for (has_no_new_privileges, expected) in [(false, (2, 0)), (true, (1, 1))] {
        let plan = plan_of(|spec| {
            spec["annotations"] = json!({FIXED_ATTRIBUTES_ANNOTATION: ""});
            spec["process"]["noNewPrivileges"] = has_no_new_privileges.into();
        });

        let process = plan.unwrap().process;
        assert_eq!((process.early_filters.len(), process.late_filters.len()), expected);
        assert_eq!(process.capabilities, 1 | 1 << 40);
    }
}

#[test]
fn an_exec_joins_every_namespace_and_has_the_profile_but_no_hooks() {
    let spec = spec(|spec| spec["hooks"] = json!({"startContainer": [{"path": "/hook"}]}));
    let plan = of_exec(Identity { pid: 7, started: 8 }, inputs(&spec, None)).unwrap();

    let joined =
        vec![("/proc/7/ns/mnt".into(), libc::CLONE_NEWNS), ("/proc/7/ns/pid".into(), libc::CLONE_NEWPID)];
    assert_eq!(
        plan.namespaces,
        Namespaces { user: Some("/proc/7/ns/user".into()), joined, ..Default::default() }
    );
    assert_eq!(plan.process.early_filters.len(), 1);
    assert_eq!(plan.hooks, Hooks::default());
}

#[test]
fn the_hosts_mounts_are_copied_only_where_they_are_needed() {
    assert!(plan_of(|_| {}).unwrap().has_empty_namespace);

    let changes: [fn(&mut Value); 4] = [
        |spec| spec["hooks"] = json!({"createContainer": [{"path": "/hook"}]}),
        |spec| spec["linux"]["rootfsPropagation"] = "rslave".into(),
        |spec| spec["mounts"][1] = json!({"type": "ext4", "source": "/disk", "destination": "/b"}),
        |spec| spec["linux"]["devices"] = json!([{"path": "/card", "type": "c", "major": 1, "minor": 5}]),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        assert!(!plan_of(change).unwrap().has_empty_namespace, "change {index}");
    }
}

#[test]
fn a_container_gets_a_new_cgroup2_mount_only_in_a_cgroup_namespace() {
    let cgroup = Cgroup { path: "/pod/container", layout: Layout::Unified };
    for (kind, expected) in [("cgroup", "cgroup2"), ("ipc", "bind")] {
        let spec = spec(|spec| spec["linux"]["namespaces"][1] = json!({"type": kind}));
        let plan = of_container("id", Path::new("/bundle"), inputs(&spec, Some(&cgroup))).unwrap();

        assert_eq!(plan.cgroups, [Path::new("/sys/fs/cgroup/pod/container")]);
        let FileSystem { mounts, .. } = plan.file_system.unwrap();
        assert_eq!((mounts[0].kind.as_str(), mounts[0].flags & libc::MS_RDONLY), (expected, libc::MS_RDONLY));
    }
}

#[test]
fn the_last_of_two_opposite_options_counts_and_unknown_ones_are_data() {
    let options = ["ro", "nosuid", "rw", "size=1m", "rshared", "rnoatime", "rro", "mode=7"];
    let mount = json!({"type": "tmpfs", "source": "tmpfs", "destination": "/b", "options": options});
    let mount = mount_options::parse(&serde_json::from_value(mount).unwrap()).unwrap();

    assert_eq!((mount.flags, mount.data.as_str()), (libc::MS_NOSUID, "size=1m,mode=7"));
    assert_eq!(mount.propagation, [libc::MS_SHARED | libc::MS_REC]);
    assert_eq!(mount.tree_attributes, libc::MOUNT_ATTR_NOATIME | libc::MOUNT_ATTR_RDONLY);
    assert_eq!(mount.cleared_tree_attributes, libc::MOUNT_ATTR__ATIME);
}

#[test]
fn what_the_launcher_would_not_do_is_refused() {
    let refusal = |change: fn(&mut Value)| plan_of(change).unwrap_err().to_string();

    assert!(
        refusal(|spec| spec["linux"]["namespaces"][0]["path"] = "/other".into()).contains("mount namespace")
    );
    assert!(
        refusal(|spec| spec["process"]["capabilities"]["ambient"] = json!(["CAP_CHOWN"])).contains("others")
    );
    assert!(
        refusal(|spec| spec["linux"]["sysctl"] = json!({"net.core.somaxconn": "1"})).contains("somaxconn")
    );
}
