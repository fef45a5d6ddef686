//! The part of the contract that calls providers directly. A crash drops the call after the cloud has executed one of its
//! writes; a new provider then continues.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_client::ObjectKey;
use cloud::provider::{
    InstanceState, LoadBalancerPort, LoadBalancerSpec, NodeRef, Progress, Provider, ProviderError,
    ProviderResult, Route, ServiceId, Volume, VolumeSpec,
};

use super::TestCloud;

pub(super) const CLUSTER: &str = "test";
const MAX_POLLS: usize = 100;

/// Polls an operation through transient errors, as a controller does.
async fn settle<T, F>(mut call: impl FnMut() -> F) -> T
where
    F: Future<Output = ProviderResult<Progress<T>>>,
{
    let mut last = None;
    for _ in 0..MAX_POLLS {
        match call().await {
            Ok(Progress::Done(done)) => return done,
            Ok(Progress::Pending) => {}
            Err(error @ (ProviderError::Transient(_) | ProviderError::Throttled { .. })) => {
                last = Some(error)
            }
            Err(error) => panic!("{error}"),
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    panic!("the operation never completed; last error: {last:?}");
}

async fn complete<T, F: Future<Output = ProviderResult<T>>>(call: impl Fn() -> F) -> T {
    settle(|| async { call().await.map(Progress::Done) }).await
}

pub(super) async fn add_node(cloud: &dyn TestCloud, provider: &dyn Provider) -> NodeRef {
    let node = NodeRef { name: cloud.add_instance().await, ..NodeRef::default() };
    let metadata = provider.instances().expect("instances").metadata(&node).await.expect("found by name");
    assert!(metadata.addresses.iter().any(|(kind, _)| kind == "InternalIP"), "{metadata:?}");
    assert!(!metadata.region.is_empty() && !metadata.instance_type.is_empty(), "{metadata:?}");
    NodeRef { provider_id: Some(metadata.provider_id), ..node }
}

pub(super) async fn instances_are_stopped_and_removed(cloud: &dyn TestCloud, node: &NodeRef) {
    let provider = cloud.provider(CLUSTER).await;
    let instances = provider.instances().expect("instances");
    assert_eq!(instances.state(node).await, Ok(InstanceState::On));
    cloud.faults().refuse(Some(super::Refusal::Credentials));
    instances.state(node).await.expect_err("a refusal does not mean that the instance is gone");
    cloud.faults().refuse(None);
    cloud.stop_instance(node).await;
    assert_eq!(instances.state(node).await, Ok(InstanceState::Off));
    cloud.remove_instance(node).await;
    assert_eq!(instances.state(node).await, Ok(InstanceState::Gone));
    let missing = instances.metadata(node).await;
    assert!(matches!(missing, Err(ProviderError::NotFound(_))), "{missing:?}");
}

fn balancer(node: &NodeRef) -> LoadBalancerSpec {
    LoadBalancerSpec {
        service: ServiceId {
            key: ObjectKey::new("default", "web"),
            uid: "0b5e8c1e-7d55-4c0a-9a51-3f2f6d1c0001".to_owned(),
        },
        ports: vec![LoadBalancerPort {
            protocol: "TCP".to_owned(),
            port: 80,
            node_port: 30080,
            name: "http".to_owned(),
        }],
        nodes: vec![node.clone()],
        health_check_port: None,
        requested_address: None,
        source_ranges: vec!["192.0.2.0/24".to_owned()],
        client_affinity: false,
        annotations: BTreeMap::new(),
    }
}

async fn ensure(cloud: &dyn TestCloud, cluster: &str, spec: &LoadBalancerSpec) {
    let provider = cloud.provider(cluster).await;
    let balancers = provider.load_balancers().expect("load balancers");
    assert!(!complete(|| balancers.ensure(spec)).await.is_empty(), "it has an address");
}

async fn delete(cloud: &dyn TestCloud, cluster: &str, spec: &LoadBalancerSpec) {
    let provider = cloud.provider(cluster).await;
    let balancers = provider.load_balancers().expect("load balancers");
    complete(|| balancers.delete(&spec.service)).await;
}

pub(super) async fn load_balancers_survive_crashes(cloud: &dyn TestCloud, node: &NodeRef) {
    let before = cloud.resources().await;
    let faults = cloud.faults();
    let (name, value) = cloud.internal_annotation();
    let annotations = BTreeMap::from([(name.to_owned(), value.to_owned())]);
    let internal = LoadBalancerSpec { annotations, source_ranges: Vec::new(), ..balancer(node) };
    for spec in [balancer(node), internal] {
        ensure(cloud, CLUSTER, &spec).await;
        let parts = cloud.resources().await.len();
        let writes = faults.writes();
        assert!(parts > before.len());
        ensure(cloud, CLUSTER, &spec).await;
        assert_eq!(faults.writes(), writes, "an unchanged load balancer is not written");
        delete(cloud, CLUSTER, &spec).await;
        for step in 1.. {
            // The Service is deleted after the crash.
            let crashed = faults.crash_after(step, ensure(cloud, CLUSTER, &spec)).await;
            delete(cloud, CLUSTER, &spec).await;
            assert_eq!(cloud.resources().await, before, "leaked by a crash at write {step} of the creation");
            // The creation is resumed, and the deletion crashes too.
            faults.crash_after(step, ensure(cloud, CLUSTER, &spec)).await;
            ensure(cloud, CLUSTER, &spec).await;
            assert_eq!(cloud.resources().await.len(), parts, "resumed after write {step}");
            let crashed_deleting = faults.crash_after(step, delete(cloud, CLUSTER, &spec)).await;
            delete(cloud, CLUSTER, &spec).await;
            assert_eq!(cloud.resources().await, before, "leaked by a crash at write {step} of the deletion");
            if !crashed && !crashed_deleting {
                assert!(step > 1, "the cloud reports its writes");
                break;
            }
        }
    }
}

fn volume(number: usize) -> VolumeSpec {
    VolumeSpec {
        name: format!("pvc-0b5e8c1e-7d55-4c0a-9a51-3f2f6d1c{number:04}"),
        claim: ObjectKey::new("default", "data"),
        gibibytes: 10,
        zone: None,
        parameters: BTreeMap::new(),
    }
}

/// Creates a volume in the node's zone.
async fn provision(provider: &dyn Provider, node: &NodeRef, spec: VolumeSpec) -> Volume {
    let zone = provider.instances().expect("instances").metadata(node).await.expect("metadata").zone;
    let spec = VolumeSpec { zone: Some(zone).filter(|zone| !zone.is_empty()), ..spec };
    let volumes = provider.volumes().expect("volumes");
    settle(|| volumes.create(&spec)).await
}

/// Takes a volume through its life up to the detach. Every step can be repeated.
async fn use_volume(cloud: &dyn TestCloud, node: &NodeRef, number: usize) -> String {
    let provider = cloud.provider(CLUSTER).await;
    let volumes = provider.volumes().expect("volumes");
    let handle = provision(&*provider, node, volume(number)).await.handle;
    let device = settle(|| volumes.attach(&handle, node)).await;
    assert!(device.starts_with("/dev/"), "{device}");
    assert_eq!(settle(|| volumes.attach(&handle, node)).await, device);
    assert_eq!(settle(|| volumes.resize(&handle, 20)).await, 20);
    settle(|| volumes.detach(&handle, node)).await;
    handle
}

pub(super) async fn volumes_survive_crashes(cloud: &dyn TestCloud, node: &NodeRef) {
    let before = cloud.resources().await;
    let faults = cloud.faults();
    let provider = cloud.provider(CLUSTER).await;
    let volumes = provider.volumes().expect("volumes");
    // The PVC is deleted before its volume is recorded.
    assert!(faults.crash_after(1, use_volume(cloud, node, 0)).await);
    let name = volume(0).name;
    complete(|| volumes.delete_by_name(&name)).await;
    assert_eq!(cloud.resources().await, before, "an unrecorded volume leaked");
    for step in 1.. {
        let crashed = faults.crash_after(step, use_volume(cloud, node, step)).await;
        let handle = use_volume(cloud, node, step).await;
        assert_eq!(cloud.resources().await.len(), before.len() + 1, "resumed after write {step}");
        assert!(faults.crash_after(1, complete(|| volumes.delete(&handle))).await);
        complete(|| volumes.delete(&handle)).await;
        assert_eq!(cloud.resources().await, before, "leaked by a crash at write {step}");
        settle(|| volumes.detach(&handle, node)).await;
        if !crashed {
            break;
        }
    }
}

pub(super) async fn routes_survive_crashes(cloud: &dyn TestCloud, node: &NodeRef) {
    let before = cloud.resources().await;
    let faults = cloud.faults();
    let provider_id = node.provider_id.clone().expect("a provider ID");
    let route = Route { provider_id, cidr: "10.42.7.0/24".to_owned(), blackhole: false };
    for step in 1.. {
        let old = cloud.provider(CLUSTER).await;
        let new = cloud.provider(CLUSTER).await;
        let old = old.routes().expect("routes");
        let new = new.routes().expect("routes");
        let crashed = faults.crash_after(step, complete(|| old.create(&route))).await;
        complete(|| new.create(&route)).await;
        let mut listed = new.list().await.expect("routes");
        listed.retain(|found| found.cidr == route.cidr && !found.blackhole);
        assert_eq!(listed.len(), 1, "resumed after write {step}");
        assert!(faults.crash_after(1, complete(|| old.delete(&listed[0]))).await);
        complete(|| new.delete(&listed[0])).await;
        assert_eq!(cloud.resources().await, before, "leaked by a crash at write {step}");
        if !crashed {
            break;
        }
    }
}

/// A user's volume, and another cluster's resources for objects with the same names and UIDs.
pub(super) async fn foreign_resources_are_kept(cloud: &dyn TestCloud, node: &NodeRef) {
    let provider = cloud.provider(CLUSTER).await;
    let other = cloud.provider("other").await;
    let volumes = provider.volumes().expect("volumes");
    let handles = [cloud.add_foreign_volume().await, provision(&*other, node, volume(99)).await.handle];
    ensure(cloud, "other", &balancer(node)).await;
    let before: BTreeSet<String> = cloud.resources().await;
    for handle in &handles {
        let refused = volumes.delete(handle).await;
        assert!(matches!(refused, Err(ProviderError::Permanent(_))), "{handle}: {refused:?}");
    }
    // Either outcome is allowed, as long as the volume stays.
    let by_name = volumes.delete_by_name(&volume(99).name).await;
    assert!(matches!(by_name, Ok(()) | Err(ProviderError::Permanent(_))), "{by_name:?}");
    delete(cloud, CLUSTER, &balancer(node)).await;
    assert_eq!(cloud.resources().await, before);
    delete(cloud, "other", &balancer(node)).await;
}
