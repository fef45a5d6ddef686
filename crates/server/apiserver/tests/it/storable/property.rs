//! For every stored kind and writable subresource: after any accepted write the object decodes, and it can be deleted.
//!
//! Objects start as the valid examples of the catalog's validation tests. `SKIFF_SOAK=N` runs N seeds.

use std::collections::BTreeSet;

use api_client::api::Decode;
use api_machinery::entropy::Entropy;
use api_machinery::resource::{Resource, Storage, Verb};
use api_machinery::{decode, meta};
use k8s_openapi::api;
use kube::core::{DynamicObject, PartialObjectMeta};
use serde_json::{Value, json};

use super::generate::Generator;
use super::{MERGE, define_things, thing};
use crate::fixture::{Fixture, request};

const GO_ACCEPTS: &str = "application/vnd.kubernetes.protobuf, application/json";
const WRITES_PER_ENDPOINT: usize = 24;
const WRITES: [(&str, &str); 4] = [
    ("PUT", "application/json"),
    ("PATCH", MERGE),
    ("PATCH", "application/strategic-merge-patch+json"),
    ("PATCH", "application/apply-patch+yaml"),
];

/// Decodes with the components' own decoder, or with k8s-openapi for kinds that they only read as metadata.
fn decode_typed(kind: &str, json: &str) -> serde_json::Result<()> {
    macro_rules! kinds {
        ($decode:path; $($group:ident::$version:ident { $($name:ident)* })*) => {$($(
            if kind == stringify!($name) {
                return $decode(json).map(|_: api::$group::$version::$name| ());
            }
        )*)*};
    }
    PartialObjectMeta::<DynamicObject>::decode(json)?;
    kinds! { Decode::decode;
        apps::v1 { ControllerRevision DaemonSet Deployment ReplicaSet StatefulSet }
        autoscaling::v2 { HorizontalPodAutoscaler }
        batch::v1 { CronJob Job }
        certificates::v1 { CertificateSigningRequest ClusterTrustBundle PodCertificateRequest }
        coordination::v1 { Lease }
        core::v1 { ConfigMap Endpoints Event Namespace Node PersistentVolume PersistentVolumeClaim Pod }
        core::v1 { ReplicationController ResourceQuota Secret Service ServiceAccount }
        discovery::v1 { EndpointSlice }
        networking::v1 { ServiceCIDR }
        node::v1 { RuntimeClass }
        policy::v1 { PodDisruptionBudget }
        rbac::v1 { ClusterRole }
        storage::v1 { CSIDriver CSINode StorageClass VolumeAttachment VolumeAttributesClass }
    }
    kinds! { serde_json::from_str;
        admissionregistration::v1 { MutatingAdmissionPolicy MutatingAdmissionPolicyBinding MutatingWebhookConfiguration }
        admissionregistration::v1 { ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding ValidatingWebhookConfiguration }
        core::v1 { LimitRange PodTemplate }
        flowcontrol::v1 { FlowSchema PriorityLevelConfiguration }
        networking::v1 { IPAddress Ingress IngressClass NetworkPolicy }
        rbac::v1 { ClusterRoleBinding Role RoleBinding }
        resource::v1 { DeviceClass DeviceTaintRule ResourceClaim ResourceClaimTemplate ResourceSlice }
        scheduling::v1 { PriorityClass }
        storage::v1 { CSIStorageCapacity }
        storagemigration::v1 { StorageVersionMigration }
    }
    assert!(["APIService", "CustomResourceDefinition", "Thing"].contains(&kind), "no decoder for {kind}");
    Ok(())
}

fn examples() -> Vec<Value> {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../api/catalog/tests/fixtures/invalid");
    let paths: BTreeSet<_> =
        std::fs::read_dir(directory).expect("fixtures").map(|entry| entry.expect("a file").path()).collect();
    let example = |path| {
        // The server registers the APIService of the example itself.
        let text =
            std::fs::read_to_string(path).expect("text").replace("metrics.k8s.io", "metrics.example.org");
        decode::yaml(text.split("\n---\n").next().expect("an example").as_bytes(), None).expect("YAML").value
    };
    // These files only add cases to kinds that have an example.
    let paths = paths.into_iter().filter(|path| !path.to_string_lossy().ends_with("-edges.txt"));
    paths.map(example).chain([thing(json!({}))]).collect()
}

/// One object under test.
struct Subject<'a> {
    fixture: &'a Fixture,
    generator: &'a Generator,
    resource: &'a Resource,
    example: &'a Value,
}

impl Subject<'_> {
    fn collection_in(&self, group: &str, version: &str) -> String {
        let root =
            if group.is_empty() { format!("/api/{version}") } else { format!("/apis/{group}/{version}") };
        let namespace = self.example["metadata"]["namespace"].as_str().unwrap_or("default");
        let scope =
            if self.resource.namespaced() { format!("/namespaces/{namespace}") } else { String::new() };
        format!("{root}{scope}/{}", self.resource.plural)
    }

    fn collection(&self) -> String {
        self.collection_in(&self.resource.group, &self.resource.version)
    }

    fn path(&self) -> String {
        format!("{}/{}", self.collection(), meta::name(self.example))
    }

    fn subresources(&self) -> Vec<&str> {
        let others = self.resource.subresources.others.iter().filter(|other| {
            (other.verbs.contains(Verb::Update) && other.name != "proxy") || other.name == "binding"
        });
        let common = ["status", "scale"].into_iter().filter(|name| self.resource.has_subresource(name));
        common.chain(others.map(|other| &*other.name)).collect()
    }

    fn mutated(&self, mut object: Value, subresource: &str) -> Value {
        let generator = self.generator;
        let schema = self.resource.schema.view();
        meta::metadata_mut(&mut object).remove("managedFields");
        let field = if matches!(subresource, "status" | "approval") {
            "status"
        } else {
            *generator.pick(&["spec", ""])
        };
        match (subresource, schema.field(field)) {
            ("scale", _) => {
                object = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": generator.integer()}})
            }
            ("binding", _) => {
                object =
                    json!({"target": {"name": "n"}, "metadata": {"annotations": {"a": generator.anything()}}})
            }
            (_, Some(inner)) => generator.mutate(&mut object[field], inner),
            _ if self.resource.defined.is_some() => object[field] = generator.anything(),
            _ => generator.mutate(&mut object, schema),
        }
        meta::set_name(&mut object, meta::name(self.example));
        object
    }

    /// Sends a write, and returns whether it was accepted. In that case the object must decode in its stored version.
    async fn write(&self, (method, media): (&str, &str), path: &str, body: &Value) -> bool {
        let force = if media.contains("apply") { "&force=true" } else { "" };
        let (code, response) = self
            .fixture
            .send_as(method, &format!("{path}?fieldManager=m{force}"), media, body.to_string())
            .await;
        assert!(!response["message"].to_string().contains("unexpectedly"), "panic on {method} {path} {body}");
        if code >= 300 {
            return false;
        }
        let collection = self
            .resource
            .view_of
            .map_or_else(|| self.collection(), |view| self.collection_in(view.group, view.version));
        let stored =
            self.fixture.must("GET", &format!("{collection}/{}", meta::name(self.example)), None).await;
        if let Err(error) = decode_typed(&self.resource.kind, &stored.to_string()) {
            panic!("{error} after {method} {path} {body}: {stored}");
        }
        let mut as_protobuf = request("GET", &self.path(), None);
        as_protobuf.headers_mut().insert("accept", GO_ACCEPTS.parse().expect("a header"));
        assert_eq!(self.fixture.call(as_protobuf).await.status(), 200, "no protobuf for {stored}");
        true
    }

    /// Deletes the object, and removes its finalizers as their controllers would.
    async fn delete(&self) {
        let fixture = self.fixture;
        let path = self.path();
        fixture.must("DELETE", &format!("{path}?gracePeriodSeconds=0"), None).await;
        let (_, response) = fixture
            .send_as("PATCH", &path, MERGE, json!({"metadata": {"finalizers": null}}).to_string())
            .await;
        if self.resource.has_subresource("finalize") {
            let finalized =
                json!({"metadata": {"name": meta::name(self.example)}, "spec": {"finalizers": []}});
            fixture.send("PUT", &format!("{path}/finalize"), Some(&finalized)).await;
        }
        assert_eq!(fixture.send("GET", &path, None).await.0, 404, "{path} remains: {response}");
        fixture.server.lookup().wait_until_fresh().await.expect("the cache follows");
    }

    async fn exercise(&self) {
        const POST: (&str, &str) = ("POST", "application/json");
        for _ in 0..WRITES_PER_ENDPOINT / 2 {
            if self.write(POST, &self.collection(), &self.mutated(self.example.clone(), "")).await {
                self.delete().await;
            }
        }
        for subresource in [""].into_iter().chain(self.subresources()) {
            self.fixture.must("POST", &self.collection(), Some(self.example)).await;
            let path = format!("{}/{subresource}", self.path());
            let mut sent = 0;
            let mut accepted = false;
            while sent < WRITES_PER_ENDPOINT || !accepted {
                assert!(sent < 1000, "{path} accepts no write");
                let mut body = self.fixture.must("GET", &self.path(), None).await;
                // Some kinds reject nearly every random status; an unchanged one shows that the endpoint works.
                if sent < WRITES_PER_ENDPOINT || subresource != "status" {
                    body = self.mutated(body, subresource);
                }
                let write = if subresource == "binding" { POST } else { *self.generator.pick(&WRITES) };
                accepted |= self.write(write, path.trim_end_matches('/'), &body).await;
                sent += 1;
            }
            self.delete().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn whatever_is_stored_decodes_and_can_be_deleted() {
    let seeds = std::env::var("SKIFF_SOAK").map_or(1, |seeds| seeds.parse().expect("SKIFF_SOAK is a number"));
    let examples = examples();
    for seed in 0..seeds {
        println!("seed {seed}");
        let fixture = &Fixture::new().await;
        let generator = &Generator(Entropy::seeded(seed));
        define_things(fixture).await;
        let catalog = fixture.server.catalog();
        for resource in catalog.all().filter(|resource| resource.storage == Storage::Stored) {
            let is_example =
                |one: &&Value| one["kind"] == *resource.kind && one["apiVersion"] == resource.api_version();
            let example =
                examples.iter().find(is_example).unwrap_or_else(|| panic!("no example of {}", resource.kind));
            Subject { fixture, generator, resource, example }.exercise().await;
        }
    }
}
