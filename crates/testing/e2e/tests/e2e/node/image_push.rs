//! `skiff images push` to a server's own node and to an agent that only its tunnel reaches.

use std::cell::Cell;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::{Node, ServiceAccount};

use crate::harness::machine::{Cluster, Form, NODE, binary, repository, require_files, until};
use crate::harness::neighbour::Neighbour;
use crate::harness::runtime::Runtime;
use crate::setup::procedures::{Host, follow};
use crate::setup::tutorial::assert_shows;

const SHOP: &str = "shop";
const SHOP_ADDRESS: &str = "172.30.0.3";
const SCRIPT: &str = "python3 crates/testing/e2e/tests/e2e/node/image_push.py";
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// Everything that gets close to a push, short of an administrator's rights.
const ALMOST_ADMINISTRATOR: &str = r#"
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: almost}
rules:
- {verbs: ["*"], apiGroups: [""], resources: [nodes, nodes/proxy, pods]}
- {verbs: ["*"], nonResourceURLs: ["*"]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: almost}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: almost}
subjects: [{kind: ServiceAccount, name: default, namespace: default}]
"#;

struct Site<'a> {
    cluster: &'a Cluster,
    shop: Neighbour<'a>,
    pod_count: Cell<u32>,
}

impl<'a> Site<'a> {
    fn start(cluster: &'a Cluster) -> Site<'a> {
        cluster.begin();
        let site =
            Site { cluster, shop: Neighbour::connect(cluster, SHOP, SHOP_ADDRESS), pod_count: Cell::new(0) };
        cluster.inside(&format!(
            "nft add table inet nat; nft add chain inet nat out '{{ type filter hook output priority 0; }}'; \
             nft add rule inet nat out ip daddr {SHOP_ADDRESS} tcp flags syn / syn,ack drop"
        ));
        site.boot_shop();
        cluster.api().wait_until_ready::<Node>(SHOP);
        cluster.api().wait_until_created::<ServiceAccount>("default");
        site
    }

    fn boot_shop(&self) {
        let agent = format!(
            "agent --server https://{NODE}:6443 --token-file {} --data-dir {} --node-ip {SHOP_ADDRESS} --cgroup-root {}",
            self.cluster.data().join("server/node-token").display(),
            self.shop.data().display(),
            self.shop.cgroup(),
        );
        self.shop.start(&[("agent.log", agent)]);
    }

    /// Writes an archive. In `images`, `ARCH` is this machine's architecture.
    fn archive(&self, name: &str, form: &str, images: &str) -> String {
        let file = self.cluster.state().join(name).display().to_string();
        self.cluster.inside(&format!("{SCRIPT} {file} {form} {}", images.replace("ARCH", ARCHITECTURE)));
        file
    }

    fn line(&self, arguments: &str) -> String {
        format!(
            "KUBECONFIG={} {} images {arguments} 2>&1",
            self.cluster.kubeconfig().display(),
            binary().display()
        )
    }

    #[track_caller]
    fn succeeds(&self, arguments: &str, expected: &str) -> String {
        let output = self.cluster.inside(&self.line(arguments));
        assert_shows(&output, expected);
        output
    }

    #[track_caller]
    fn fails(&self, arguments: &str, expected: &str) -> String {
        let output = self.cluster.try_inside(&self.line(arguments)).expect_err(arguments);
        assert_shows(&output, expected);
        output
    }

    fn on_shop(&self, arguments: &str) -> String {
        self.shop.inside(&format!(
            "{} images --data-dir {} {arguments}",
            binary().display(),
            self.shop.data().display()
        ))
    }

    fn uploads(&self) -> PathBuf {
        self.shop.data().join("agent/pushed-images/uploads")
    }

    fn uploaded_bytes(&self) -> u64 {
        let entries = std::fs::read_dir(self.uploads()).into_iter().flatten().flatten();
        entries.filter_map(|entry| std::fs::metadata(entry.path()).ok()).map(|file| file.len()).sum()
    }

    /// The images of the shop that have no name.
    fn unnamed_count(&self) -> usize {
        self.on_shop("list").lines().filter(|line| line.starts_with("sha256:")).count()
    }

    fn create_pod(&self, node: &str, image: &str) -> String {
        self.pod_count.update(|count| count + 1);
        let name = format!("pod-{}", self.pod_count.get());
        self.cluster.apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: {node}, restartPolicy: Never, \
             containers: [{{name: main, image: '{image}', imagePullPolicy: Never, terminationMessagePath: /message, \
             command: [sh, -c, 'cat /version >/message']}}]}}}}"
        ));
        name
    }

    /// The version that a pod has read. Deletes the pod.
    fn finish_pod(&self, name: &str) -> String {
        let message = ".status.containerStatuses[0].state.terminated.message";
        let version =
            self.cluster.wait_for(90, &format!("pod {name}"), message, |version| !version.is_empty());
        self.cluster.kubectl(&format!("delete pod {name}"));
        version
    }

    fn version_in(&self, image: &str) -> String {
        self.finish_pod(&self.create_pod(SHOP, image))
    }
}

#[test]
fn images_are_pushed() {
    push_images(&Cluster::machine("push", Form::Server).with_runtime(Runtime::Builtin));
}

#[test]
fn images_are_pushed_to_containerd() {
    push_images(&Cluster::machine("push-containerd", Form::Server).with_runtime(Runtime::Containerd));
}

#[test]
fn images_are_pushed_to_containerd_2() {
    require_files(&["out/containerd-2/usr/bin/containerd"]);
    let mut cluster = Cluster::machine("push-2", Form::Server).with_runtime(Runtime::Containerd);
    cluster.prefer(&repository().join("out/containerd-2/usr/bin"));
    push_images(&cluster);
}

fn push_images(cluster: &Cluster) {
    let site = Site::start(cluster);
    imported_and_pushed_layers_are_not_sent(&site);
    pulled_layers_are_not_sent(&site);
    each_node_gets_its_platform(&site);
    two_pushes_run_at_once(&site);
    a_pushed_image_is_removed(&site);
    the_newest_version_keeps_a_tag(&site);
    assert_eq!(site.uploaded_bytes(), 0);
}

fn imported_and_pushed_layers_are_not_sent(site: &Site<'_>) {
    let waiting = site.create_pod("skiff-node", "a.test/web:1");
    let reason = ".status.containerStatuses[0].state.waiting.reason";
    site.cluster.wait_for(60, &format!("pod {waiting}"), reason, |reason| reason == "ErrImageNeverPull");

    let first = site.archive("web-1.tar", "docker", "a.test/web:1,ARCH,busybox,base:3000,one");
    let output = site.succeeds(
        &format!("push {first}"),
        "shop: a.test/web:1 lacks 2 of 3 layers…shop: has a.test/web:1; sent 2.9 MiB",
    );
    assert_shows(&output, "skiff-node: has a.test/web:1; sent 2.9 MiB");
    assert_eq!(site.finish_pod(&waiting), "one");

    // Its layers have other digests than the first one's.
    let second = site.archive("web-2.tar", "oci", "a.test/web:2,ARCH,busybox,base:3000,two");
    site.cluster.inside(&format!("gzip {second}"));
    let output = site.succeeds(
        &format!("push - --node shop <{second}.gz"),
        "lacks 1 of 3 layers…has a.test/web:2; sent …KiB",
    );
    assert!(!output.contains("skiff-node"), "{output}");
    assert_eq!(site.version_in("a.test/web:2"), "two");

    let output = site.succeeds(&format!("push {second}.gz --node shop"), "has a.test/web:2");
    assert!(!output.contains("lacks"), "{output}");
}

fn pulled_layers_are_not_sent(site: &Site<'_>) {
    let state = site.cluster.state().display();
    let config = format!(
        "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {state}/store}}}}\nhttp: {{addr: 127.0.0.1:5000}}\n"
    );
    std::fs::write(format!("{state}/registry.yml"), config).expect("a file");
    site.cluster.start_program("registry.log", &format!("exec docker-registry serve {state}/registry.yml"));

    let pulled = site.archive("pulled.tar", "oci", "unused,ARCH,busybox,pulled:2000");
    let copy =
        format!("skopeo copy --dest-tls-verify=false oci-archive:{pulled} docker://127.0.0.1:5000/base:1");
    until(60, "the registry has the image", || site.cluster.try_inside(&copy).is_ok());
    site.succeeds(
        &format!("pull 127.0.0.1:5000/base:1 --data-dir {}", site.cluster.data().display()),
        "pulled",
    );

    let derived = site.archive("derived.tar", "docker", "a.test/derived:1,ARCH,busybox,pulled:2000,derived");
    site.succeeds(&format!("push {derived} --node skiff-node"), "lacks 1 of 3 layers, 10.0 KiB");
    assert_eq!(site.finish_pod(&site.create_pod("skiff-node", "a.test/derived:1")), "derived");
}

fn each_node_gets_its_platform(site: &Site<'_>) {
    let images =
        "a.test/both:1,s390x,busybox,other a.test/both:1,ARCH,busybox,own a.test/web:2,s390x,busybox,other";
    let mixed = site.archive("mixed.tar", "oci", images);
    site.fails(
        &format!("push {mixed} --node shop"),
        "shop: has a.test/both:1…shop: failed: a.test/web:2: no match for platform",
    );
    assert_eq!(site.version_in("a.test/both:1"), "own");

    let foreign = site.archive("foreign.tar", "docker", "a.test/web:2,s390x,busybox,other");
    site.fails(&format!("push {foreign}"), "the image is for \"linux/s390x\"…failed on 2 of 2 nodes");
    assert_eq!(site.version_in("a.test/web:2"), "two");
}

fn two_pushes_run_at_once(site: &Site<'_>) {
    let [left, right] = ["left", "right"].map(|side| {
        let images = format!(
            "a.test/{side}:1,ARCH,busybox,shared:8000,{side} a.test/{side}:2,ARCH,busybox,shared:8000,{side}"
        );
        site.line(&format!("push {} --node shop", site.archive(side, "docker", &images)))
    });
    site.cluster.inside(&format!("{left} & {right} && wait $!"));
    assert_eq!([site.version_in("a.test/left:1"), site.version_in("a.test/right:2")], ["left", "right"]);
}

fn a_pushed_image_is_removed(site: &Site<'_>) {
    site.fails("unpush skiff.local/busybox:1.35", "was not pushed");
    let pod = site.create_pod(SHOP, "a.test/left:1");
    site.cluster.wait_for(60, &format!("pod {pod}"), ".status.phase", |phase| phase == "Succeeded");
    site.fails("unpush a.test/left:1 a.test/left:2", "a container uses a.test/left:1");
    site.finish_pod(&pod);

    let remove_one = site.line("unpush a.test/left:1");
    until(60, "its container is gone", || {
        site.cluster
            .try_inside(&remove_one)
            .is_err_and(|error| error.contains("the same image as a.test/left:2"))
    });
    let output = site.succeeds("unpush a.test/left:1 a.test/left:2", "shop: removed a.test/left:1");
    assert_shows(&output, "skiff-node: does not have a.test/left:1");
    assert!(!site.on_shop("list").contains("a.test/left"));
    site.fails("unpush a.test/left:1", "none of these nodes has a.test/left:1");
}

fn the_newest_version_keeps_a_tag(site: &Site<'_>) {
    let add_archive = |name: &str, images: &str| {
        let archive = site.archive(name, "docker", images);
        std::fs::rename(archive, site.shop.data().join("agent/images").join(name)).expect("moved");
    };
    let wait_for_cleanup = || until(90, "the older version is removed", || site.unnamed_count() == 0);
    add_archive("all.tar", "a.test/app:1,ARCH,busybox,archived a.test/tool:1,ARCH,busybox,tool");
    until(60, "the archive is imported", || site.on_shop("list").contains("a.test/tool:1"));

    for version in ["first", "second"] {
        let archive = site.archive("app.tar", "docker", &format!("a.test/app:1,ARCH,busybox,{version}"));
        site.succeeds(&format!("push {archive} --node shop"), "has a.test/app:1");
        assert_eq!(site.unnamed_count(), 0);
    }

    // The archive is imported again for its other image.
    site.on_shop("remove a.test/tool:1");
    assert_eq!([site.version_in("a.test/tool:1"), site.version_in("a.test/app:1")], ["tool", "second"]);
    wait_for_cleanup();

    // And at a start, as always with an external runtime.
    site.shop.switch_off();
    site.cluster.inside(&format!("rm {}/agent/*/imported", site.shop.data().display()));
    site.boot_shop();
    assert_eq!([site.version_in("a.test/app:1"), site.version_in("a.test/web:2")], ["second", "two"]);

    add_archive("newer.tar", "a.test/app:1,ARCH,busybox,newer a.test/marker:1,ARCH,busybox,marker");
    until(60, "the archive is imported", || site.on_shop("list").contains("a.test/marker:1"));
    assert_eq!(site.version_in("a.test/app:1"), "newer");
}

#[test]
fn a_push_survives_faults_and_refuses_bad_requests() {
    let cluster = Cluster::machine("push-faults", Form::Server);
    let site = Site::start(&cluster);
    let small = site.archive("small.tar", "docker", "a.test/small:1,ARCH,busybox,small");
    only_an_administrator_pushes(&site, &small);
    bad_archives_change_nothing(&site, &small);
    a_full_disk_is_reported(&site);

    cluster.inside("tc qdisc add dev veth3 root tbf rate 8mbit burst 32k latency 200ms");
    a_dropping_link_is_resumed(&site);
    a_power_cut_is_resumed(&site, &small);
}

fn only_an_administrator_pushes(site: &Site<'_>, archive: &str) {
    site.cluster.apply(ALMOST_ADMINISTRATOR);
    let token = site.cluster.kubectl("create token default");
    let kubeconfig = site.cluster.state().join("almost.kubeconfig");
    let config = serde_json::json!({
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": {
            "server": format!("https://{NODE}:6443"),
            "certificate-authority": site.cluster.data().join("server/tls/ca.crt"),
        }}],
        "users": [{"name": "u", "user": {"token": token}}],
    });
    std::fs::write(&kubeconfig, config.to_string()).expect("a file");

    let flag = format!("--kubeconfig {}", kubeconfig.display());
    site.fails(&format!("push {archive} {flag}"), "only a cluster administrator can push");
    site.fails(&format!("unpush a.test/small:1 {flag}"), "only a cluster administrator can push");
    for (path, expected) in [
        ("/v1-skiff/upgrade/agents/shop", "Forbidden"),
        ("/v1-skiff/upgrade/servers/skiff-node", "Forbidden"),
        ("/api/v1/nodes/shop/proxy", "NotFound"),
    ] {
        let line = format!("out/bin/kubectl {flag} create --raw {path}/images/architecture -f /dev/null");
        until(30, path, || site.cluster.try_inside(&line).is_err_and(|error| error.contains(expected)));
    }
}

fn bad_archives_change_nothing(site: &Site<'_>, valid: &str) {
    site.fails(&format!("push {valid} --node nowhere"), "the cluster has no node \"nowhere\"");
    site.fails(&format!("push {valid} --data-dir /other"), "select a cluster with --kubeconfig");
    site.fails("push Cargo.toml", "cannot read Cargo.toml");
    site.fails(&format!("push {}", site.archive("unnamed.tar", "docker", ",ARCH,busybox")), "has no name");

    let damaged = site.archive("damaged.tar", "docker", "a.test/damaged:1,ARCH,busybox,intact");
    site.cluster.inside(&format!("sed -i s/intact/broken/ {damaged}"));
    site.fails(&format!("push {damaged}"), "wrong diff id");
    assert!(!site.on_shop("list").contains("a.test"));
}

fn a_full_disk_is_reported(site: &Site<'_>) {
    let uploads = site.uploads().display().to_string();
    site.shop.inside(&format!("mount --mkdir -t tmpfs -o size=4m full {uploads}"));
    let large = site.archive("large.tar", "docker", "a.test/large:1,ARCH,busybox,large:3000");
    let output = site.fails(&format!("push {large}"), "shop: failed: a.test/large:1: its disk is too full");
    assert_shows(&output, "skiff-node: has a.test/large:1");
    assert_eq!(site.shop.inside(&format!("ls {uploads}")), "");

    site.shop.inside(&format!("mount -o remount,size=100m,nr_inodes=1 {uploads}"));
    site.fails(&format!("push {large} --node shop"), "its disk is too full…needs 1 more inodes");
    site.shop.inside(&format!("umount {uploads}"));
}

fn a_dropping_link_is_resumed(site: &Site<'_>) {
    let archive = site.archive("dropped.tar", "docker", "a.test/dropped:1,ARCH,busybox,dropped:6000,dropped");
    site.cluster.inside(
        "nft add table inet link; nft add chain inet link in '{ type filter hook input priority 0; }'",
    );
    let cut =
        format!("nft add rule inet link in ip saddr {SHOP_ADDRESS} ip protocol tcp reject with tcp reset");
    let push = site.line(&format!("push {archive} --node shop"));
    let output = site.cluster.inside(&format!(
        "for drop in 1 2 3; do sleep 3; {cut}; sleep 1; nft flush chain inet link in; done & {push} && wait"
    ));
    assert_shows(&output, "shop: has a.test/dropped:1");
    assert_eq!(output.matches("lacks").count(), 1, "it has started again: {output}");
    assert!(output.contains("retrying") && output.contains("%, "), "{output}");
    assert_eq!(site.version_in("a.test/dropped:1"), "dropped");
}

fn a_power_cut_is_resumed(site: &Site<'_>, small: &str) {
    let archive = site.archive("cut.tar", "docker", "a.test/cut:1,ARCH,busybox,cut:5000,cut");
    let push = format!("push {archive} --node shop");
    std::thread::scope(|scope| {
        let (cluster, line) = (site.cluster, site.line(&format!("{push} --timeout 1")));
        let pushing = scope.spawn(move || cluster.try_inside(&line));
        until(60, "a part has arrived", || site.uploaded_bytes() > 1_000_000);
        site.shop.switch_off();
        assert_shows(&pushing.join().expect("no panic").expect_err("it is cut off"), "shop: failed");
    });

    let output = site.fails(
        &format!("push {small} --timeout 1"),
        "shop: failed: it could not be reached…1 of 2 nodes: shop",
    );
    assert_shows(&output, "skiff-node: has a.test/small:1");

    // The part is torn, which shows only when the layer is complete.
    site.cluster
        .inside(&format!("printf torn | dd of=$(ls {}/*) seek=9 conv=notrunc", site.uploads().display()));
    site.boot_shop();
    site.succeeds(
        &push,
        "lacks 2 of 3 layers, 4.8 MiB, resuming at…lacks 1 of 3 layers, 4.8 MiB\n…has a.test/cut:1",
    );
    assert_eq!(site.version_in("a.test/cut:1"), "cut");
    assert_eq!(site.uploaded_bytes(), 0);
}

#[test]
fn the_manual_is_followed() {
    let network = Cluster::machine("push-manual", Form::Server);
    network.prepare();
    let hosts = [
        ("server-1", "172.30.0.11"),
        ("server-2", "172.30.0.12"),
        ("shop-1", "172.30.0.13"),
        ("laptop", "172.30.0.20"),
    ]
    .map(|(name, address)| Host::start(&network, name, address));
    hosts.iter().for_each(Host::add_binary);
    let [first, second, shop, laptop] = &hosts;

    // The second server's node is reached through the first server.
    first.run("skiff install server --cluster-init --node-ip 172.30.0.11; cp /var/lib/skiff/server/*token .");
    second.run("skiff install server --server https://172.30.0.11:6443 --token-file $PWD/token --node-ip 172.30.0.12");
    shop.run("skiff install agent --server https://172.30.0.11:6443 --token-file $PWD/node-token --node-ip 172.30.0.13");
    first.wait_for("skiff kubectl get nodes --no-headers | grep -c ' Ready'", "3");
    first.run("sed 's,server: .*,server: https://172.30.0.11:6443,' /var/lib/skiff/server/cred/admin.kubeconfig >admin");
    laptop.run("install -D admin ~/.kube/config");

    let state = network.state().display();
    for version in [1, 2] {
        let image = format!("example.com/till:{version},{ARCHITECTURE},busybox,base:2000,v{version}");
        network.inside(&format!("{SCRIPT} {state}/till-{version}.tar docker {image}"));
    }
    laptop.run("kubectl create deployment till --image example.com/till:1 -- sh -c 'trap exit TERM; sleep 1000 & wait'");

    let page = "docs/workloads/pushing-images.md";
    follow(&hosts, page, "Push an image");
    follow(&hosts, page, "Push an update");
    follow(&hosts, page, "Remove an image");
}
