//! Controllers keep working beside objects that they or the API server cannot read, and take none of them for deleted.

use std::time::Duration;

use api_machinery::encode;
use bytes::Bytes;
use serde_json::{Value, json};
use simulation::cluster::Cluster;
use store::Txn;

const DEFAULT: &str = "/api/v1/namespaces/default";

async fn send(cluster: &Cluster, method: &str, path: &str, body: Value) {
    cluster.request(method, path, None, body.to_string().into_bytes()).await.expect(path);
}

async fn stored(cluster: &Cluster, key: &str) -> Option<Value> {
    let item = cluster.store().get(&format!("/registry/{key}")).await.expect("read")?;
    Some(encode::parse(&item.value, item.mod_revision).expect("JSON"))
}

async fn overwrite(cluster: &Cluster, key: &str, value: Bytes) {
    cluster.store().commit(Txn::new().put(format!("/registry/{key}"), value)).await.expect("written");
}

/// Lets virtual time pass.
async fn settle() {
    tokio::time::sleep(Duration::from_secs(60)).await;
}

async fn create_service(cluster: &Cluster, name: &str) {
    let service =
        json!({"metadata": {"name": name}, "spec": {"selector": {"a": "b"}, "ports": [{"port": 80}]}});
    send(cluster, "POST", &format!("{DEFAULT}/services"), service).await;
}

async fn create_dependent(cluster: &Cluster, name: &str, uid: &Value) {
    let owner = json!({"apiVersion": "v1", "kind": "Service", "name": name, "uid": uid});
    let dependent = json!({"metadata": {"name": name, "ownerReferences": [owner]}});
    send(cluster, "POST", &format!("{DEFAULT}/configmaps"), dependent).await;
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_owner_keeps_its_dependents_and_blocks_no_other_object() {
    let mut cluster = Cluster::start(1).await.expect("a cluster");
    let names = ["undecryptable", "mistyped"];
    for name in names {
        create_service(&cluster, name).await;
        let key = format!("services/specs/default/{name}");
        let mut service = stored(&cluster, &key).await.expect("created");
        create_dependent(&cluster, name, &service["metadata"]["uid"]).await;
        settle().await;
        service["spec"]["selector"] = 7.into();
        let value = if name == "mistyped" {
            encode::stored(&service).expect("encoded")
        } else {
            store::unreadable::marker("test")
        };
        overwrite(&cluster, &key, value).await;
    }
    for later in ["before-restart", "after-restart"] {
        create_service(&cluster, later).await;
        create_dependent(&cluster, "garbage", &json!("gone")).await;
        settle().await;
        assert!(stored(&cluster, &format!("services/endpoints/default/{later}")).await.is_some(), "{later}");
        assert!(stored(&cluster, "configmaps/default/garbage").await.is_none(), "{later}");
        for name in names {
            for kind in ["configmaps", "services/endpoints"] {
                assert!(
                    stored(&cluster, &format!("{kind}/default/{name}")).await.is_some(),
                    "{later}: {kind} {name}"
                );
            }
        }
        cluster.stop_control_plane().await.expect("stopped");
        cluster.start_control_plane().await.expect("started");
    }
    for name in names {
        send(&cluster, "DELETE", &format!("{DEFAULT}/services/{name}"), json!({})).await;
        settle().await;
        settle().await;
        assert!(stored(&cluster, &format!("configmaps/default/{name}")).await.is_none(), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_namespace_deletes_deep_objects_and_waits_for_unreadable_ones() {
    let cluster = Cluster::start(1).await.expect("a cluster");
    send(&cluster, "POST", "/api/v1/namespaces", json!({"metadata": {"name": "n"}})).await;
    let fields = (0..127).fold(json!({}), |inner, _| json!({"f:a": inner}));
    let deep = json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "deep", "namespace": "n", "uid": "u", "managedFields": [{"fieldsV1": fields}]}});
    overwrite(&cluster, "configmaps/n/deep", encode::stored(&deep).expect("encoded")).await;
    overwrite(&cluster, "secrets/n/bad", store::unreadable::marker("test")).await;
    send(&cluster, "DELETE", "/api/v1/namespaces/n", json!({})).await;
    settle().await;
    assert!(stored(&cluster, "configmaps/n/deep").await.is_none());
    let namespace = stored(&cluster, "namespaces/n").await.expect("still terminating");
    assert!(namespace["status"].to_string().contains("n/bad"), "{namespace}");
    send(&cluster, "DELETE", "/api/v1/namespaces/n/secrets/bad", json!({})).await;
    settle().await;
    assert!(stored(&cluster, "namespaces/n").await.is_none());
}
