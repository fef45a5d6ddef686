//! The guards between a container and its node.

use cri::messages::*;
use serde_json::json;

use crate::lifecycle::processes_named;
use crate::node::{Node, Pod, directory, isolated, shell, strings};

#[test]
fn the_default_seccomp_profile_filters_as_in_runc() {
    isolated(async {
        let node = Node::builtin().await;
        let mut pod = Pod::running("sleep 600");
        pod.context.seccomp = Some(SecurityProfile::default());
        let id = node.start_pod(&pod).await.unwrap().container;
        let results = node.exec(&id, "syscalls").await;
        // EPERM is 1, EINVAL 22 and ENOSYS 38.
        for expected in
            ["clone-namespace 1", "clone-plain 22", "clone3 38", "unshare 1", "keyctl 1", "future 38"]
        {
            assert!(results.contains(&format!("syscall {expected}\n")), "{expected}: {results}");
        }

        // The bundles of earlier releases lack the compiled profile.
        shell(&format!("rm builtin/containers/{id}/seccomp.bpf")).await;
        assert_eq!(node.exec(&id, "syscalls").await, results);
    });
}

#[test]
fn a_local_seccomp_profile_neither_keeps_capabilities_nor_kills_the_launcher() {
    isolated(async {
        let node = Node::builtin().await;
        let pod_with_rule = |rule: serde_json::Value| {
            let path = directory().join("profile.json");
            let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule]});
            std::fs::write(&path, profile.to_string()).unwrap();

            let mut pod = Pod::running("");
            // A shell would ask for its PID.
            pod.container.command = strings(&["cat", "/etc/hostname"]);
            let localhost_ref = path.display().to_string();
            pod.context.seccomp =
                Some(SecurityProfile { profile_type: ProfileType::Localhost.into(), localhost_ref });
            pod
        };

        // With EINVAL, the kernel also says that it has no further capabilities to drop.
        let pod = pod_with_rule(json!({"names": ["prctl"], "action": "SCMP_ACT_ERRNO", "errnoRet": 22}));
        assert!(node.refusal(&pod).await.contains("failed to set capabilities"));

        let pod = pod_with_rule(json!({"names": ["getpid"], "action": "SCMP_ACT_KILL_PROCESS"}));
        assert_eq!(node.output_of(&pod).await, "pod\n");
    });
}

#[test]
fn a_container_with_a_limited_volume_cannot_change_file_attributes() {
    isolated(async {
        let node = Node::builtin().await;
        // EBADF is 9, and EOPNOTSUPP 95.
        for (is_fixed, profile, error) in
            [(false, None, 9), (true, None, 95), (true, Some(SecurityProfile::default()), 95)]
        {
            let mut pod = Pod::running("syscalls >/first; touch /done; sleep 600");
            pod.context.seccomp = profile;
            if is_fixed {
                // Spelt out, since it is stored with containers that outlive an upgrade.
                let key = "skiff.dev/fixed-file-attributes";
                pod.container.annotations.insert(key.to_owned(), "true".to_owned());
            }

            let container = node.start_pod(&pod).await.unwrap().container;
            let expected = format!(
                "syscall ioctl-fssetxattr {error}\nsyscall ioctl-setflags {error}\nsyscall ioctl-setflags-wide {error}\n\
                 syscall ioctl-getflags 9\n"
            );
            for command in ["until [ -e /done ]; do sleep 0.1; done; cat /first", "syscalls"] {
                let results = node.exec(&container, command).await;
                assert!(results.contains(&expected), "{command}: {results}");
            }
        }
    });
}

#[test]
fn a_container_reaches_neither_the_binary_nor_its_descriptors() {
    isolated(async {
        let node = Node::builtin().await;
        let mut pod = Pod::running("true");
        for command in ["/proc/self/exe", "/bin/runs-the-runtime"] {
            pod.container.command = strings(&[command]);
            assert_eq!(node.output_of(&pod).await, format!("exec {command}: permission denied\n"));
        }
        let sandbox = node.start_pod(&pod).await.unwrap().sandbox;
        for descriptor in 3..24 {
            let mut pod = Pod::running("true");
            pod.container.working_dir = format!("/proc/self/fd/{descriptor}");
            let error = node.start_container(&sandbox, &pod).await.unwrap_err().to_string();
            assert!(error.contains("working directory"), "{error}");
            pod.container.working_dir.clear();
            pod.container.command =
                vec![format!("/proc/self/fd/{descriptor}/../../../../../../../usr/bin/env")];
            let error = node.start_container(&sandbox, &pod).await.unwrap_err().to_string();
            assert!(error.contains("stat /proc/self/fd"), "{error}");
        }
    });
}

#[test]
fn a_sandbox_that_its_containers_can_see_has_a_mount_namespace() {
    isolated(async {
        let node = Node::builtin().await;
        let mut pod = Pod::running("sleep 600");
        pod.namespaces.set_pid(NamespaceMode::Pod);
        node.start_pod(&pod).await.unwrap();

        let of_pause = shell(&format!("readlink /proc/{}/ns/mnt", processes_named("/pause")[0].pid)).await;
        assert_ne!(of_pause, shell("readlink /proc/self/ns/mnt").await);
    });
}

#[test]
fn links_in_images_and_volumes_lead_neither_to_the_host_nor_into_proc() {
    isolated(async {
        let node = Node::builtin().await;
        shell("mkdir outside; touch outside/ptmx").await;
        node.import_image(&[("dev", directory().join("outside").to_str().unwrap())]).await;
        assert!(node.refusal(&Pod::running("true")).await.contains("/dev is a symbolic link"));

        node.import_image(&[("to-root", "/"), ("to-proc", "/proc/sys")]).await;
        for (path, expected) in
            [("/to-root", "the container's root"), ("/to-proc", "inside /proc"), ("/proc", "inside /proc")]
        {
            let mut pod = Pod::running("true");
            pod.mount("outside", path);
            assert!(node.refusal(&pod).await.contains(expected), "{path}");
        }
        // An init container can leave such links in an emptyDir.
        shell("mkdir outer inner; ln -s / outer/to-root; ln -s /proc/sys outer/to-proc; ln -s $PWD/outside inner/dev").await;
        for (path, expected) in
            [("/outer/to-root", "the container's root"), ("/outer/to-proc", "inside /proc")]
        {
            let mut pod = Pod::running("true");
            pod.mount("outer", "/outer");
            pod.mount("inner", path);
            let error = node.refusal(&pod).await;
            assert!(error.contains(expected), "{error}: {}", shell("ls outside").await);
        }
        assert_eq!(shell("find outside -mindepth 1 -printf '%f %y'").await, "ptmx f");
    });
}

#[test]
fn a_volume_at_dev_or_sys_is_left_as_it_is() {
    isolated(async {
        let node = Node::builtin().await;
        shell("mkdir -p devices/shm; touch devices/ptmx; echo text > file").await;
        let mut pod = Pod::running("echo /dev/*");
        pod.context.privileged = true;
        pod.mount("devices", "/dev").set_propagation(MountPropagation::PropagationHostToContainer);
        assert_eq!(node.output_of(&pod).await, "/dev/ptmx /dev/shm\n");
        assert_eq!(shell("stat -c %F devices/ptmx").await, "regular empty file\n");

        let mut pod = Pod::running("ls /sys");
        pod.mount("devices", "/sys");
        assert_eq!(node.output_of(&pod).await, "ptmx\nshm\n");

        let mut pod = Pod::running("head -c 5 /dev/random");
        pod.mount("file", "/dev/random");
        assert_eq!(node.output_of(&pod).await, "text\n");
    });
}

#[test]
fn a_resize_takes_effect_and_opens_no_device() {
    isolated(async {
        let node = Node::builtin().await;
        let mut pod = Pod::running("sleep 600");
        pod.resources.memory_limit_in_bytes = 32 << 20;
        let id = node.start_pod(&pod).await.unwrap().container;
        let devices =
            "grep -s . /sys/fs/cgroup/devices/devices.list; mknod /dev/x c 240 1; cat /dev/x; rm /dev/x";
        let before = node.exec(&id, devices).await;
        assert!(before.contains("Operation not permitted") && !before.contains("5:1"), "{before}");
        for limit in [64 << 20, 16 << 20] {
            let linux = Some(LinuxContainerResources { memory_limit_in_bytes: limit, ..Default::default() });
            let request =
                UpdateContainerResourcesRequest { container_id: id.clone(), linux, ..Default::default() };
            node.client.update_container_resources(request).await.unwrap();
            let seen =
                node.exec(&id, "cd /sys/fs/cgroup; grep -hs . memory.max memory/memory.limit_in_bytes").await;
            assert_eq!(seen, format!("{limit}\n"));
        }
        assert_eq!(node.exec(&id, devices).await, before);
    });
}

#[test]
fn a_privileged_container_can_be_added_to_an_ordinary_pod() {
    isolated(async {
        let node = Node::builtin().await;
        let mut pod = Pod::running("sleep 600");
        let sandbox = node.start_pod(&pod).await.unwrap().sandbox;

        // As for `kubectl debug --profile sysadmin`.
        pod.context.privileged = true;
        let debugger = node.start_container(&sandbox, &pod).await.unwrap();

        let output = node.exec(&debugger, "mount -t tmpfs t /etc && echo mounted").await;
        assert_eq!(output, "mounted\n");
    });
}

#[test]
fn settings_that_cannot_take_effect_are_refused() {
    isolated(async {
        let node = Node::builtin().await;
        let local = |name: &str| {
            Some(SecurityProfile { profile_type: ProfileType::Localhost.into(), localhost_ref: name.into() })
        };
        let refusal = async |change: &dyn Fn(&mut Pod), expected: &str| {
            let mut pod = Pod::running("true");
            change(&mut pod);
            let error = node.refusal(&pod).await;
            assert!(error.contains(expected), "{error}");
        };
        refusal(&|pod| pod.context.apparmor = local("missing"), "apparmor").await;
        refusal(&|pod| pod.context.seccomp = local("/missing"), "cannot load seccomp profile").await;
        refusal(&|pod| pod.sysctls = [("vm.missing".into(), "1".into())].into(), "vm.missing").await;
        refusal(&|pod| pod.handler = "missing".into(), "no runtime for \"missing\"").await;
        refusal(
            &|pod| pod.container.cdi_devices = vec![CdiDevice { name: "a.test/b=c".into() }],
            "unresolvable",
        )
        .await;
        let external_with_user_namespace = |pod: &mut Pod| {
            pod.handler = "runc".into();
            pod.use_user_namespace();
        };
        refusal(&external_with_user_namespace, "user namespaces need").await;
        node.remove_all_pods().await;
        assert_eq!(shell("find builtin/sandboxes builtin/containers -mindepth 1").await, "");
    });
}
