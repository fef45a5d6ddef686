//! Sets of mounts like those of DaemonSets: inside each other, behind links, and with propagation.

use std::collections::BTreeSet;

use cri::messages::MountPropagation::{
    PropagationBidirectional, PropagationHostToContainer, PropagationPrivate,
};
use cri::messages::{ImageSpec, Mount, StopContainerRequest};
use test_support::wait_until;

use crate::generator::{Generator, seeds};
use crate::image;
use crate::node::{Node, Pod, isolated, shell};

/// The mounts of kinds of DaemonSets. Each is a path in `fake-host.sh`, then that in the container if it differs.
const SHAPES: [&str; 7] = [
    // CSI drivers for disks.
    "var/lib/kubelet var/lib/kubelet/plugins/driver:csi dev sys run/udev lib/modules",
    "var/lib/kubelet var/lib/kubelet/pods var/lib/kubelet/plugins dev :host",
    // Monitoring and security agents.
    ":host proc:host/proc sys:host/sys dev:host/dev run:host/var/run lib/modules:host/lib/modules",
    "proc etc dev/shm dev/pts sys/fs/bpf etc/machine-id:var/lib/dbus/machine-id",
    // Log shippers.
    "var/log disk/pods:var/log/pods etc/machine-id var",
    // Network plugins.
    "run/netns:var/run/netns run run/xtables.lock etc/cni:host/etc/cni sys/fs/bpf proc:hostproc",
    // Storage systems.
    "dev:host/dev proc:host/proc disk:var/lib/storage run:var/run disk:state var/lib",
];
const IMAGE_LINKS: [(&str, &str); 3] =
    [("var/run", "../run"), ("lib", "usr/lib"), ("state", "/var/lib/storage/state")];
/// Prints each mount with its place in a stack, access, propagation, type and source. `comparison` covers the other options.
const LIST_MOUNTS: &str = r#"awk '$5 !~ "^/sys/fs/cgroup" {
    gsub(/:[0-9]+/, ""); $NF = ""; if ($4 ~ "skiff-cri") $4 = ""
    $1 = $5; $2 = ++height[$5]; $3 = substr($6, 1, 2); $5 = $6 = ""; print }' /proc/self/mountinfo"#;

fn generate_pod(random: &Generator) -> Pod {
    let mut pod = Pod::running("exec sleep 3600");
    pod.context.privileged = !random.one_in(3);
    pod.context.readonly_rootfs = random.one_in(2);
    pod.context.masked_paths = vec!["/proc/keys".into(), "/sys/firmware".into()];
    pod.container.working_dir = random.pick(&["", "", "/var/lib/kubelet/work"]).into();
    // runc would mount the terminal on the host's /dev/console, if that propagates.
    pod.container.tty = !pod.context.privileged && random.one_in(2);

    let mut entries: Vec<_> = random.pick(&SHAPES).split(' ').filter(|_| !random.one_in(6)).collect();
    entries.extend(random.pick(&SHAPES).split(' ').filter(|_| random.one_in(3)));
    let mut destinations = BTreeSet::new();
    for entry in entries {
        let (source, destination) = entry.split_once(':').unwrap_or((entry, entry));
        if !destinations.insert(destination) {
            continue;
        }

        let widest = if pod.context.privileged { PropagationBidirectional } else { PropagationPrivate };
        let propagation = random.pick(&[PropagationPrivate, PropagationHostToContainer, widest]);
        let mount = pod.mount(&format!("host/{source}"), &format!("/{destination}"));
        mount.set_propagation(propagation);
        mount.readonly = random.one_in(4);
        mount.recursive_read_only = mount.readonly && propagation == PropagationPrivate && random.one_in(3);
    }

    pod.mount("host/token", "/var/run/secrets/kubernetes.io/serviceaccount").readonly = true;
    pod.mount("host/termination-log", "/dev/termination-log");
    pod
}

/// The mounts of the container and the host, after each has mounted something more, and the files of the host.
async fn observe(node: &Node, pod: &Pod) -> Result<BTreeSet<String>, cri::Error> {
    node.remove_all_pods().await;
    shell(include_str!("fake-host.sh")).await;
    let id = node.start_pod(pod).await?.container;

    shell("for d in var/lib/kubelet/pods run disk; do mkdir host/$d/late; mount -t tmpfs late host/$d/late; done").await;
    let mount_more =
        "for d in /var/lib/kubelet/pods/a /host/usr /run/udev; do busybox mount -t tmpfs own $d; done";
    let inside = node.exec(&id, &format!("{mount_more}; pwd; {LIST_MOUNTS}")).await;
    assert!(inside.contains("/dev/termination-log 1 rw"), "{inside}");
    let outside =
        shell(&format!("{LIST_MOUNTS} | grep ^$PWD/host; find host -name proc -prune -o -printf '%p %y\n'"))
            .await;
    Ok(inside.lines().chain(outside.lines()).map(str::to_owned).collect())
}

#[test]
fn generated_mounts_have_the_same_effect_as_on_containerd() {
    isolated(async {
        let builtin = Node::builtin().await;
        builtin.import_image(&IMAGE_LINKS).await;
        let containerd = Node::containerd().await;

        let seeds = seeds(8, 40);
        let mut compared = 0;
        let mut differences = Vec::new();
        for seed in seeds.clone() {
            let pod = generate_pod(&Generator::new(seed));
            match (observe(&containerd, &pod).await, observe(&builtin, &pod).await) {
                (Ok(expected), Ok(found)) => {
                    compared += 1;
                    differences.extend(
                        expected.difference(&found).map(|fact| format!("seed {seed}: containerd {fact}")),
                    );
                    differences.extend(
                        found.difference(&expected).map(|fact| format!("seed {seed}: built-in {fact}")),
                    );
                }
                // Neither can create a mount point in a read-only volume.
                (Err(_), Err(error)) if error.to_string().contains("Read-only file system") => {}
                (expected, found) => differences.push(format!(
                    "seed {seed}: containerd {:?}, built-in {:?}",
                    expected.err(),
                    found.err()
                )),
            }
        }

        builtin.remove_all_pods().await;
        containerd.remove_all_pods().await;
        assert!(differences.is_empty(), "\n{}", differences.join("\n"));
        assert!(compared > seeds.end / 2, "only {compared} pods started");
    });
}

#[test]
fn a_container_can_mount_the_directories_that_hold_its_own_root() {
    isolated(async {
        let node = Node::builtin().await;
        shell(include_str!("fake-host.sh")).await;
        let mounts_of_runtime = "grep $PWD/builtin /proc/self/mountinfo";
        let before = shell(mounts_of_runtime).await;

        for propagation in [PropagationPrivate, PropagationHostToContainer, PropagationBidirectional] {
            let mut pod =
                Pod::running("ls /host/proc/1/status /data/lock; grep -c rootfs/proc /proc/self/mountinfo");
            pod.context.privileged = true;
            pod.mount("host/dev", "/dev");
            pod.mount("builtin", "/data").set_propagation(propagation);
            pod.mount("/", "/host").set_propagation(propagation);
            pod.mount("/proc", "/host/proc");
            assert_eq!(node.output_of(&pod).await, "/data/lock\n/host/proc/1/status\n0\n");
        }

        node.remove_all_pods().await;
        assert_eq!(shell(mounts_of_runtime).await, before);
    });
}

#[test]
fn links_lead_into_the_container_and_masks_hold_with_any_dev_null() {
    isolated(async {
        let node = Node::builtin().await;
        shell("mkdir outer outside devices; ln -s $PWD/outside/a outer/absolute; ln -s ../../outside/b outer/relative
            ln -s loop outer/loop; ln -s /etc/passwd devices/null; echo text >file").await;

        let mut pod = Pod::running("cat /outer/absolute /outer/relative /proc/version");
        pod.context.readonly_rootfs = true;
        pod.context.masked_paths = vec!["/proc/version".into()];
        pod.mount("devices", "/dev");
        pod.mount("outer", "/outer").readonly = true;
        pod.mount("file", "/outer/absolute");
        pod.mount("file", "/outer/relative");
        assert_eq!(node.output_of(&pod).await, "text\ntext\n");
        assert_eq!(shell("ls outside").await, "");

        pod.mount("file", "/outer/loop");
        assert!(node.refusal(&pod).await.contains("too many levels"));
    });
}

#[test]
fn a_running_container_has_no_overlay_in_the_hosts_table_unless_its_oci_runtime_is_external() {
    isolated(async {
        let mut node = Node::builtin().await;
        for (handler, expected) in [("", "0\n"), ("runc", "2\n")] {
            let mut pod = Pod::running("exec sleep 600");
            pod.handler = handler.into();
            let image = Some(ImageSpec { image: image::NAME.into(), ..Default::default() });
            pod.container.mounts.push(Mount { container_path: "/image".into(), image, ..Default::default() });
            let id = node.start_pod(&pod).await.unwrap().container;
            let count_mounts = format!("grep -c {id} /proc/self/mountinfo || true");
            assert_eq!(shell(&count_mounts).await, expected);

            node.crash(async {}).await;
            assert_eq!(node.exec(&id, "echo text >/new; ls /image/etc/group").await, "/image/etc/group\n");
            assert_eq!(shell(&format!("cat builtin/containers/{id}/upper/new")).await, "text\n");

            node.client.stop_container(StopContainerRequest { container_id: id, timeout: 0 }).await.unwrap();
            wait_until("the release of its mounts", async || shell(&count_mounts).await == "0\n").await;
            node.remove_all_pods().await;
        }

        // Otherwise every start would copy the host's table.
        shell("! grep 'empty mount namespace' builtin/log").await;
    });
}

#[test]
fn a_volume_can_hold_the_file_of_a_mount_namespace() {
    isolated(async {
        // As snapd keeps them in /run. The kernel refuses to attach such a file to a namespace that is younger than its own.
        shell("mkdir run; mount -t tmpfs t run; mount --make-private run; touch run/mnt").await;
        // Some kernels number namespaces for each CPU, and then take an occasional new one for an older one.
        shell("for cpu in $(seq $(nproc)); do taskset -c $((cpu - 1)) unshare --mount=run/mnt true && exit; done; false")
            .await;
        let node = Node::builtin().await;

        for has_user_namespace in [false, true] {
            let mut pod = Pod::running("ls /volume");
            if has_user_namespace {
                pod.use_user_namespace();
            }
            pod.mount("run", "/volume");
            assert_eq!(node.output_of(&pod).await, "mnt\n");
        }
    });
}
