//! Projected and image volumes.

use offload::PathExt;

use super::*;

impl Node {
    /// A file in a volume of the pod that [`Node::pod`] makes.
    fn volume_file(&self, kind: &str, path: &str) -> PathBuf {
        self._data.path().join("agent/pods/u/volumes").join(format!("kubernetes.io~{kind}")).join(path)
    }
}

async fn until_reads(path: &Path, text: &str) {
    for _ in 0..1000 {
        if std::fs::read_to_string(path).is_ok_and(|found| found == text) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("{}: {:?} and never {text:?}", path.display(), std::fs::read_to_string(path));
}

#[tokio::test(start_paused = true)]
async fn trust_anchors_follow_their_bundles() {
    let node = Node::new();
    let anchor = |letter| format!("-----BEGIN CERTIFICATE-----\nA{letter}==\n-----END CERTIFICATE-----\n");
    let put = |name: &str, signer: Value, text: String| {
        let spec = json!({"signerName": signer, "trustBundle": text});
        node.api.put(&format!("clustertrustbundles/{name}"), json!({"spec": spec}))
    };
    put("x:y:1", json!("x/y"), anchor('g'));
    put("x:z:1", json!("x/z"), anchor('w'));
    let sources = json!([
        {"clusterTrustBundle": {"signerName": "x/y", "labelSelector": {}, "path": "signer.pem"}},
        {"clusterTrustBundle": {"name": "later", "optional": true, "path": "named.pem"}},
    ]);
    let path =
        node.pod(mounting(&["ca"]), json!({"volumes": [{"name": "ca", "projected": {"sources": sources}}]}));
    node.status(&path, "ready", is_ready).await;
    let signer = node.volume_file("projected", "ca/signer.pem");
    let named = node.volume_file("projected", "ca/named.pem");
    until_reads(&signer, &anchor('g')).await;
    until_reads(&named, "").await;
    put("later", Value::Null, anchor('Q'));
    until_reads(&named, &anchor('Q')).await;
    put("x:y:2", json!("x/y"), anchor('Q'));
    until_reads(&signer, &format!("{}{}", anchor('Q'), anchor('g'))).await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_trust_anchors_that_it_must_have() {
    let node = Node::new();
    let sources = json!([{"clusterTrustBundle": {"name": "missing", "path": "ca.pem"}}]);
    let path =
        node.pod(mounting(&["ca"]), json!({"volumes": [{"name": "ca", "projected": {"sources": sources}}]}));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(node.runtime.calls("start").is_empty());
    let detail = "MountVolume.SetUp failed for volume \"ca\" : while getting ClusterTrustBundle: \
                 clustertrustbundle.certificates.k8s.io \"missing\" not found";
    assert_eq!(node.events("FailedMount"), [detail]);
    node.api.put("clustertrustbundles/missing", json!({"spec": {"trustBundle": ""}}));
    node.status(&path, "ready", is_ready).await;
}

/// The PodCertificateRequest that is pending, if any.
fn requested(node: &Node) -> Option<Value> {
    let all = node.api.under("namespaces/default/podcertificaterequests/");
    all.into_iter().find(|request| request.get("status").is_none())
}

/// Issues a chain that is valid for two hours from `hour`.
async fn sign(node: &Node, chain: &str, hour: u8) -> Value {
    let request = loop {
        if let Some(request) = requested(node) {
            break request;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    let at = |hour: u8| format!("2026-01-01T{hour:02}:00:00Z");
    let mut signed = request.clone();
    signed["status"] = json!({"certificateChain": chain, "beginRefreshAt": at(hour + 1), "notAfter": at(hour + 2),
        "conditions": [{"type": "Issued", "status": "True", "reason": "Fine", "message": "", "lastTransitionTime": at(hour)}]});
    let name = request["metadata"]["name"].as_str().expect("a name");
    node.api.put(&format!("namespaces/default/podcertificaterequests/{name}"), signed);
    request
}

#[tokio::test(start_paused = true)]
async fn pod_certificates_are_issued_and_renewed() {
    let node = Node::new();
    node.api.put("namespaces/default/serviceaccounts/default", json!({"metadata": {"uid": "s"}}));
    let wanted = json!({"signerName": "example.com/mine", "keyType": "ED25519", "credentialBundlePath": "both.pem",
        "certificateChainPath": "chain.pem", "userAnnotations": {"example.com/a": "b"}});
    let volume = json!({"name": "own", "projected": {"sources": [{"podCertificate": wanted}]}});
    let path = node.pod(mounting(&["own"]), json!({"volumes": [volume]}));
    let block = |letter| format!("-----BEGIN CERTIFICATE-----\nA{letter}==\n-----END CERTIFICATE-----\n");
    // While the signer is silent, the same request stays pending.
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(node.runtime.calls("start").is_empty());
    assert_eq!(node.api.under("namespaces/default/podcertificaterequests/").len(), 1);
    let request = sign(&node, &format!("a word\n{}", block('g')), 0).await;
    let mut spec = request["spec"].clone();
    let proof = spec.as_object_mut().and_then(|spec| spec.remove("stubPKCS10Request")).expect("a proof");
    assert!(proof.as_str().is_some_and(|proof| proof.len() > 100), "{proof}");
    assert_eq!(
        spec,
        json!({"signerName": "example.com/mine", "unverifiedUserAnnotations": {"example.com/a": "b"},
            "podName": "p", "podUID": "u", "nodeName": "node-1", "nodeUID": "n",
            "serviceAccountName": "default", "serviceAccountUID": "s"})
    );
    assert_eq!(request["metadata"]["ownerReferences"][0]["uid"], "u");
    node.status(&path, "ready", is_ready).await;
    let both = node.volume_file("projected", "own/both.pem");
    let chain = node.volume_file("projected", "own/chain.pem");
    until_reads(&chain, &block('g')).await;
    let first = std::fs::read_to_string(&both).expect("a file");
    assert!(first.starts_with("-----BEGIN PRIVATE KEY-----") && first.ends_with(&block('g')), "{first}");

    sign(&node, &block('w'), 1).await;
    assert!(node.seconds() >= 3600, "not before it is time");
    until_reads(&chain, &block('w')).await;
    let second = std::fs::read_to_string(&both).expect("a file");
    assert!(second.ends_with(&block('w')) && second[..60] != first[..60], "another key, too: {second}");
}

/// A pod whose container mounts a subPath of an image volume.
fn with_image(node: &Node, name: &str, policy: &str) -> String {
    let mounts = json!([{"name": "model", "mountPath": "/model", "subPath": "weights"}]);
    let image = json!({"reference": name, "pullPolicy": policy});
    node.pod(json!({"volumeMounts": mounts}), json!({"volumes": [{"name": "model", "image": image}]}))
}

#[tokio::test(start_paused = true)]
async fn image_volumes_are_passed_to_a_runtime_that_mounts_them() {
    let node = Node::new();
    let path = with_image(&node, "image:1", "IfNotPresent");
    node.status(&path, "ready", is_ready).await;
    let mounted = node.runtime.calls("mount");
    assert!(mounted[0].ends_with("mount image:1 \"weights\" at /model"), "{mounted:?}");
    let detail = "Container image \"image:1\" already present on machine and can be accessed by the pod";
    assert_eq!(node.events("Pulled"), [detail, detail], "for the volume, and for the container");
    node.api.delete_pod(&path, 1);
    node.gone(&path).await;
}

#[tokio::test(start_paused = true)]
async fn a_container_waits_for_the_image_that_is_its_volume() {
    let node = Node::new();
    let path = with_image(&node, "missing:1", "Never");
    let waits = |status: &Value| {
        let waiting = status.pointer("/containerStatuses/0/state/waiting").cloned().unwrap_or_default();
        waiting["reason"] == "ErrImageNeverPull"
            && waiting["message"] == "Container image \"missing:1\" is not present with pull policy of Never"
    };
    node.status(&path, "waiting for its volume", waits).await;
    assert!(node.runtime.calls("create").is_empty());
}

#[tokio::test(start_paused = true)]
async fn image_volume_snapshots_are_released() {
    let node = Node::new();
    node.runtime.report_layers();
    let mounts = json!([{"name": "model", "mountPath": "/model"}]);
    let volumes = json!([{"name": "model", "image": {"reference": "image:1"}}]);
    let path = node.pod(json!({"volumeMounts": mounts}), json!({"volumes": volumes}));
    node.status(&path, "ready", is_ready).await;
    assert!(node.runtime.calls("mount").is_empty(), "the kubelet mounted it");
    assert!(node.runtime.calls("view image:1 as volume-u-model").len() == 1);
    assert!(node.runtime.calls("remove view").is_empty());
    node.api.delete_pod(&path, 1);
    node.gone(&path).await;
    assert_eq!(node.runtime.calls("remove view volume-u-model").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_set_up_only_once_a_container_uses_it() {
    let node = Node::new();
    let volumes =
        json!([{"name": "tls", "secret": {"secretName": "absent"}}, {"name": "later", "emptyDir": {}}]);
    let path = node.pod(json!({}), json!({"volumes": volumes}));
    node.status(&path, "ready", is_ready).await;
    assert!(!node.volume_file("empty-dir", "later").exists());

    let mut debugger = json!({"name": "debugger", "image": "image:1", "imagePullPolicy": "IfNotPresent"});
    add(&mut debugger, mounting(&["later"]));
    let mut pod = node.api.get(&path).expect("it is there");
    pod["spec"]["ephemeralContainers"] = json!([debugger]);
    node.api.put(&path, pod);
    let runs = |status: &Value| status.pointer("/ephemeralContainerStatuses/0/state/running").is_some();
    node.status(&path, "debugged", runs).await;
    assert!(node.volume_file("empty-dir", "later").is_directory());
}

const MANY_SECRETS: usize = 20;

fn put_secret(node: &Node, name: &str, base64: &str) {
    node.api.put(&format!("namespaces/default/secrets/{name}"), json!({"data": {"key": base64}}));
}

/// Starts a pod with a volume for each of many Secrets, and returns their names.
async fn start_with_many_secrets(node: &Node) -> Vec<String> {
    let names: Vec<String> = (0..MANY_SECRETS).map(|number| format!("s{number}")).collect();
    for name in &names {
        put_secret(node, name, "b2xk");
    }

    let mounts: Vec<_> = names
        .iter()
        .map(|name| json!({"name": name, "mountPath": format!("/{name}"), "subPath": "key"}))
        .collect();
    let volumes: Vec<_> =
        names.iter().map(|name| json!({"name": name, "secret": {"secretName": name}})).collect();
    let path = node.pod(json!({"volumeMounts": mounts}), json!({"volumes": volumes}));
    node.status(&path, "ready", is_ready).await;
    names
}

#[tokio::test(start_paused = true)]
async fn rotating_many_secrets_writes_each_volume_once_and_reads_no_mount_table() {
    let node = Node::new();
    let names = start_with_many_secrets(&node).await;

    for name in &names {
        put_secret(&node, name, "bmV3");
        until_reads(&node.volume_file("secret", &format!("{name}/key")), "new").await;
    }

    // No mount is real here, so each write of a volume asks for one.
    assert_eq!(node.mounts.tmpfs_calls.load(Ordering::Relaxed), 2 * MANY_SECRETS);
    assert_eq!(node.mounts.table_reads.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_later_refresh_restores_the_files_of_an_unchanged_secret() {
    let node = Node::new();
    start_with_many_secrets(&node).await;
    let file = node.volume_file("secret", "s0/key");
    std::fs::remove_file(&file).expect("removed");

    tokio::time::sleep(Duration::from_secs(61)).await;
    put_secret(&node, "s1", "bmV3");

    until_reads(&file, "old").await;
}
