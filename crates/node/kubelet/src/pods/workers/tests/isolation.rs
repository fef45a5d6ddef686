//! Settings that a node must apply, refuse or warn about. The fake runtime reports no optional feature.

use super::*;

const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/main";

impl Node {
    fn annotate(&self, path: &str, annotations: Value) {
        let mut pod = self.api.get(path).expect("a pod");
        pod["metadata"]["annotations"] = annotations;
        self.api.put(path, pod);
    }

    /// Expects an event within a virtual minute. Returns whether a container was started.
    async fn expect_event(&self, reason: &str, text: &str) -> bool {
        tokio::time::sleep(Duration::from_secs(60)).await;
        let events = self.events(reason);
        assert!(events.iter().any(|event| event.contains(text)), "{reason}: {text:?} not in {events:?}");
        !self.runtime.calls("start").is_empty()
    }
}

#[tokio::test(start_paused = true)]
async fn pods_that_cannot_be_isolated_get_no_sandbox() {
    let strict = json!({"securityContext": {"supplementalGroupsPolicy": "Strict"}});
    let profile = json!({"securityContext": {"appArmorProfile": {"type": "RuntimeDefault"}}});
    let cases = [
        (json!({"hostUsers": false}), "", "FailedCreatePodSandBox", "user namespaces", "Pending"),
        (strict, "", "SupplementalGroupsPolicyNotSupported", "Strict", "Failed"),
        (profile, "", "AppArmor", "not enabled", "Failed"),
        (json!({}), "localhost/p", "AppArmor", "not enabled", "Failed"),
        (json!({"os": {"name": "windows"}}), "", "PodOSNotSupported", "OS field", "Failed"),
    ];
    for (spec, annotation, reason, text, phase) in cases {
        let node = Node::new();
        let path = node.pod(json!({}), spec);
        node.annotate(&path, json!({APP_ARMOR: annotation}));
        node.expect_event(reason, text).await;
        assert!(node.runtime.calls("sandbox").is_empty(), "{reason}");
        assert_eq!(node.api.get(&path).expect("a pod")["status"]["phase"], phase);
    }
}

#[tokio::test(start_paused = true)]
async fn only_pods_with_user_namespaces_are_counted() {
    for host_users in [true, false] {
        let node = Node::idle();
        let counts = node.start(&Config::new("node-1", node._data.path()));
        node.pod(json!({}), json!({"hostUsers": host_users}));
        tokio::time::sleep(Duration::from_secs(60)).await;
        let mut page = crate::shared::metrics::Page::default();
        counts.write(&mut page);
        let text = page.text();
        for name in ["pods_total", "pods_errors_total"] {
            let is_zero = text.contains(&format!("\nkubelet_started_user_namespaced_{name} 0\n"));
            assert_eq!(is_zero, host_users, "{text}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn containers_with_unsupported_settings_do_not_start() {
    let mount = |field: &str, value: Value| json!({"volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": true, field: value}]});
    let file = |path: &str| json!({"env": [{"name": "A", "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": path, "key": "A"}}}]});
    let cases = [
        (mount("recursiveReadOnly", json!("Enabled")), "not supported by the runtime"),
        (mount("bindMountOptions", json!(["noexec"])), "bindMountOptions"),
        (mount("subPathExpr", json!("$(TENANT)")), "missing value for TENANT"),
        (json!({"volumeDevices": [{"name": "v", "devicePath": "/dev/v"}]}), "volumeDevices"),
        (json!({"lifecycle": {"stopSignal": "SIGNONE"}}), "unknown stopSignal"),
        (file("missing"), "not found in volume"),
        (file("other"), "not found in file"),
        (file("link"), "leads out of the volume"),
        (file("large"), "1 MiB"),
        (file("."), "not a regular file"),
    ];
    for (container, text) in cases {
        let node = Node::new();
        let volume = node._data.path().join("agent/pods/u/volumes/kubernetes.io~empty-dir/v");
        std::fs::create_dir_all(&volume).expect("a directory");
        for (name, text) in [("other", "B='1'"), ("../outside", "A='1'"), ("large", &"#".repeat(2 << 20))] {
            std::fs::write(volume.join(name), text).expect("a file");
        }
        std::os::unix::fs::symlink("../outside", volume.join("link")).expect("a link");
        node.pod(container, json!({"volumes": [{"name": "v", "emptyDir": {}}]}));
        assert!(!node.expect_event("Failed", text).await, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn unsupported_volumes_are_named() {
    let cases = [
        ("fc", json!({"wwids": ["w"]}), "volume type \"fc\" is not supported"),
        ("nfs", json!({"server": "-s", "path": "/"}), "is not a host name"),
        ("emptyDir", json!({"medium": "memory"}), "unknown storage medium"),
        ("emptyDir", json!({"medium": "HugePages"}), "no resource request for huge pages"),
        ("emptyDir", json!({"mode": 0o4777}), "mode must be between"),
    ];
    for (kind, source, text) in cases {
        let node = Node::new();
        node.pod(mounting(&["v"]), json!({"volumes": [{"name": "v", kind: source}]}));
        assert!(!node.expect_event("FailedMount", text).await, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn settings_without_effect_are_reported() {
    let node = Node::new();
    let spec = json!({"hostNetwork": true, "securityContext": {"seLinuxOptions": {"level": "s0:c1"}}});
    let path = node.pod(json!({"lifecycle": {"stopSignal": "SIGUSR1"}}), spec);
    node.annotate(&path, json!({"kubernetes.io/egress-bandwidth": "1M", APP_ARMOR: "unconfined"}));
    assert!(node.expect_event("SELinuxNotEnabled", "no effect").await);
    assert!(node.expect_event("StopSignalNotSupported", "image's signal").await);
    assert!(node.expect_event("BandwidthNotLimited", "host's network").await);
}

#[tokio::test(start_paused = true)]
async fn labels_profiles_and_limits_reach_the_runtime() {
    let mut node = Node::idle();
    (node.facts.app_armor, node.facts.selinux) = (true, true);
    node.start(&Config::new("node-1", node._data.path()));
    let path = node.pod(
        json!({"securityContext": {"seLinuxOptions": {"level": "s0:c2"}},
            "resources": {"limits": {"hugepages-2Mi": "4Mi"}},
            "volumeMounts": [{"name": "own", "mountPath": "/a"}, {"name": "host", "mountPath": "/b"}]}),
        json!({"securityContext": {"seLinuxOptions": {"level": "s0:c1"}, "appArmorProfile": {"type": "Unconfined"}},
            "volumes": [{"name": "own", "emptyDir": {}}, {"name": "host", "hostPath": {"path": node._data.path()}}]}),
    );
    node.annotate(&path, json!({APP_ARMOR: "localhost/strict"}));
    node.status(&path, "ready", is_ready).await;
    let request = node.runtime.last_created();
    let label = request.sandbox_config.and_then(|config| config.linux?.security_context?.selinux_options);
    assert_eq!(label.expect("a label").level, "s0:c1");
    let config = request.config.expect("a configuration");
    assert_eq!([config.mounts[0].selinux_relabel, config.mounts[1].selinux_relabel], [true, false]);
    let linux = config.linux.expect("Linux settings");
    let context = linux.security_context.expect("a context");
    assert_eq!(context.selinux_options.expect("a label").level, "s0:c2");
    assert_eq!(context.apparmor.expect("a profile").localhost_ref, "strict");
    let limit = cri::messages::HugepageLimit { page_size: "2MB".to_owned(), limit: 4 << 20 };
    assert_eq!(linux.resources.expect("limits").hugepage_limits, [limit]);
}

#[tokio::test(start_paused = true)]
async fn an_unmasked_proc_mount_hides_no_path() {
    for (proc_mount, is_masked) in [("Default", true), ("Unmasked", false)] {
        let node = Node::new();
        let path = node.pod(json!({"securityContext": {"procMount": proc_mount}}), json!({}));
        node.status(&path, "ready", is_ready).await;

        let created = node.runtime.last_created().config.and_then(|config| config.linux?.security_context);
        let context = created.expect("a security context");
        assert_eq!(!context.masked_paths.is_empty(), is_masked);
        assert_eq!(!context.readonly_paths.is_empty(), is_masked);
    }
}
