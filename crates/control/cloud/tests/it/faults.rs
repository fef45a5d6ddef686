//! The AWS provider under throttling, errors, lost or false responses, and pagination.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::ObjectKey;
use cloud::aws::client::Parameters;
use cloud::provider::{
    InstanceState, Instances as _, LoadBalancerPort, LoadBalancerSpec, LoadBalancers, NodeRef, Progress,
    ProviderError, ProviderResult, Route, Routes, ServiceId, VolumeSpec, Volumes,
};

use crate::moto::{Fault, Moto, error, settle, values};

pub fn service(uid: &str) -> ServiceId {
    ServiceId { key: ObjectKey::new("default", "web"), uid: uid.to_owned() }
}

pub fn spec(uid: &str, ports: &[(&str, u16, u16)], nodes: &[&str]) -> LoadBalancerSpec {
    let port = |(protocol, port, node_port): &(&str, u16, u16)| LoadBalancerPort {
        protocol: (*protocol).to_owned(),
        port: *port,
        node_port: *node_port,
        name: format!("port-{port}"),
    };
    let node = |id: &&str| NodeRef {
        name: (*id).to_owned(),
        provider_id: Some(format!("aws:///us-east-1a/{id}")),
        ..NodeRef::default()
    };
    LoadBalancerSpec {
        service: service(uid),
        ports: ports.iter().map(port).collect(),
        nodes: nodes.iter().map(node).collect(),
        health_check_port: None,
        requested_address: None,
        source_ranges: Vec::new(),
        client_affinity: false,
        annotations: BTreeMap::new(),
    }
}

#[tokio::test]
async fn a_load_balancer_is_created_updated_and_deleted() {
    let moto = Moto::start().await;
    let provider = moto.provider().await;
    let aws: &dyn LoadBalancers = &provider;
    let one = moto.run_instance().await;
    let two = moto.run_instance().await;
    let wanted = spec("u1", &[("TCP", 80, 30080), ("UDP", 53, 30053)], &[&one]);
    let refused = aws.ensure(&wanted).await.expect_err("no subnets");
    assert!(refused.to_string().ends_with("is tagged kubernetes.io/role/elb"), "{refused}");
    moto.tag_subnets().await;
    let ingress = aws.ensure(&wanted).await.expect("made");
    assert!(ingress[0].hostname.as_deref().is_some_and(|name| name.contains("elb")), "{ingress:?}");
    assert_eq!(moto.balancers().await, (1, 2, 2));
    assert_eq!(moto.targets().await, [format!("{one}:30053"), format!("{one}:30080")]);
    // Again: nothing is written.
    let writes = |moto: &Moto| {
        [
            "CreateLoadBalancer",
            "CreateListener",
            "ModifyListener",
            "CreateTargetGroup",
            "ModifyTargetGroup",
            "RegisterTargets",
        ]
        .iter()
        .map(|action| moto.count(action))
        .sum::<usize>()
    };
    let before = writes(&moto);
    assert_eq!(aws.ensure(&wanted).await.expect("as it was"), ingress);
    assert_eq!(writes(&moto), before);
    // Other nodes.
    aws.update(&spec("u1", &[("TCP", 80, 30080), ("UDP", 53, 30053)], &[&two])).await.expect("updated");
    assert_eq!(moto.targets().await, [format!("{two}:30053"), format!("{two}:30080")]);
    // A stopped instance does not keep the others from being registered.
    let stopped = || Fault::Refuse(400, None, error("InvalidTarget"));
    moto.fail("RegisterTargets", [stopped(), stopped()]);
    aws.update(&spec("u1", &[("TCP", 80, 30080)], &["i-0", &one])).await.expect("updated");
    assert_eq!(
        moto.targets().await.into_iter().filter(|target| target.ends_with(":30080")).collect::<Vec<_>>(),
        [format!("{one}:30080")]
    );
    // Other ports: a protocol that changes, a node port that moves, one more, one less.
    let changed = spec("u1", &[("TCP", 53, 30054), ("TCP", 443, 30443)], &[&one, &two]);
    assert_eq!(aws.ensure(&changed).await.expect("changed"), ingress);
    assert_eq!(moto.balancers().await, (1, 2, 2));
    assert_eq!(moto.targets().await.len(), 4);
    // Another Service's is left alone.
    aws.ensure(&spec("u2", &[("TCP", 80, 31080)], &[&one])).await.expect("another");
    assert_eq!(moto.balancers().await, (2, 3, 3));
    aws.delete(&service("u1")).await.expect("removed");
    aws.delete(&service("u1")).await.expect("removed before");
    assert_eq!(moto.balancers().await, (1, 1, 1));
    moto.stop().await;
}

#[tokio::test]
async fn no_failed_request_duplicates_or_leaks_a_load_balancer() {
    let moto = Moto::start().await;
    moto.tag_subnets().await;
    let node = moto.run_instance().await;
    let provider = moto.provider().await;
    let aws: &dyn LoadBalancers = &provider;
    let wanted = spec("u1", &[("TCP", 80, 30080), ("TCP", 443, 30443)], &[&node]);
    let steps = ["CreateLoadBalancer", "CreateTargetGroup", "RegisterTargets", "CreateListener"];
    for broken in steps {
        // Fail halfway, despite retries. Then delete the Service.
        moto.fail(broken, (0..4).map(|_| Fault::Refuse(503, None, error("ServiceUnavailable"))));
        let failed = aws.ensure(&wanted).await.expect_err("half-way");
        assert!(matches!(failed, ProviderError::Transient(_)), "{failed}");
        moto.calm();
        aws.delete(&wanted.service).await.expect("removed");
        assert_eq!(moto.balancers().await, (0, 0, 0), "after {broken}");
        // The response is lost, and the retry finds the existing resource.
        moto.fail(broken, [Fault::LoseReply]);
        if aws.ensure(&wanted).await.is_err() {
            aws.ensure(&wanted).await.expect("the second time");
        }
        assert_eq!(moto.balancers().await, (1, 2, 2), "after a lost response of {broken}");
        for broken in ["DeleteLoadBalancer", "DeleteTargetGroup"] {
            moto.fail(broken, (0..4).map(|_| Fault::Refuse(500, None, String::new())));
            aws.delete(&wanted.service).await.expect_err("half-way");
        }
        aws.delete(&wanted.service).await.expect("removed");
        assert_eq!(moto.balancers().await, (0, 0, 0));
    }
    // A deletion that only reports success is detected.
    aws.ensure(&wanted).await.expect("made");
    moto.fail("DeleteLoadBalancer", [Fault::Lie("<DeleteLoadBalancerResponse/>".to_owned())]);
    aws.delete(&wanted.service).await.expect_err("it is still there");
    aws.delete(&wanted.service).await.expect("removed");
    assert_eq!(moto.balancers().await, (0, 0, 0));
    moto.stop().await;
}

#[tokio::test]
async fn throttling_is_retried_briefly_and_then_reported() {
    let moto = Moto::start().await;
    let provider = moto.provider().await;
    let aws: &dyn Volumes = &provider;
    let throttle = |seconds| Fault::Refuse(503, seconds, error("RequestLimitExceeded"));
    moto.fail(
        "DescribeVolumes",
        [throttle(None), throttle(Some(1)), Fault::Refuse(429, None, String::new())],
    );
    aws.delete("vol-0123456789abcdef0").await.expect("what is gone is deleted");
    assert_eq!(moto.count("DescribeVolumes"), 5, "refused three times, and reported twice");
    moto.fail("DescribeVolumes", [throttle(Some(40))]);
    let reported = aws.delete("vol-0123456789abcdef0").await.expect_err("throttled");
    assert!(
        matches!(reported, ProviderError::Throttled { retry_after, .. } if retry_after == Duration::from_secs(40)),
        "{reported}"
    );
    assert_eq!(moto.count("DescribeVolumes"), 6, "the cloud is left in peace");
    moto.stop().await;
}

#[tokio::test]
async fn invalid_responses_change_nothing() {
    let moto = Moto::start().await;
    let provider = moto.provider().await;
    let aws: &dyn Volumes = &provider;
    let nonsense = ["not XML", "<Response>", "", "<!DOCTYPE a [<!ENTITY b 'c'>]><a>&b;</a>"];
    for body in nonsense {
        moto.fail("DescribeVolumes", [Fault::Lie(body.to_owned())]);
        let failed = aws.delete("vol-1").await.expect_err("no response");
        assert!(matches!(failed, ProviderError::Transient(_)), "{failed}");
    }
    // A list that is larger than any page, and endless pagination.
    moto.fail("DescribeVolumes", (0..4).map(|_| Fault::Lie(format!("<a>{}</a>", " ".repeat(9 << 20)))));
    aws.delete("vol-1").await.expect_err("too large");
    let page = "<R><volumeSet/><nextToken>again</nextToken></R>".to_owned();
    moto.fail("DescribeVolumes", [Fault::Lie(page.clone()), Fault::Lie(page)]);
    let endless = aws.delete("vol-1").await.expect_err("endless");
    assert!(endless.to_string().contains("too many pages"), "{endless}");
    // Permanent refusals are not repeated.
    let before = moto.count("DescribeVolumes");
    moto.fail("DescribeVolumes", [Fault::Refuse(403, None, error("UnauthorizedOperation"))]);
    let refused = aws.delete("vol-1").await.expect_err("forbidden");
    assert!(matches!(refused, ProviderError::Forbidden(_)), "{refused}");
    assert_eq!(moto.count("DescribeVolumes"), before + 1);
    moto.stop().await;
}

#[tokio::test]
async fn lists_are_followed_to_their_last_page() {
    let moto = Moto::start().await;
    let provider = moto.provider().await;
    let aws: &dyn LoadBalancers = &provider;
    let group = |name: &str| {
        format!(
            "<member><TargetGroupName>{name}</TargetGroupName><TargetGroupArn>arn:{name}</TargetGroupArn></member>"
        )
    };
    let page = |groups: &str, next: &str| {
        Fault::Lie(format!(
            "<DescribeTargetGroupsResponse><DescribeTargetGroupsResult><TargetGroups>{groups}</TargetGroups>{next}</DescribeTargetGroupsResult></DescribeTargetGroupsResponse>"
        ))
    };
    moto.fail(
        "DescribeTargetGroups",
        [page(&group("other"), "<NextMarker>2</NextMarker>"), page(&group("x"), "")],
    );
    aws.delete(&service("u1")).await.expect("nothing to do");
    assert_eq!((moto.count("DescribeTargetGroups"), moto.count("DeleteTargetGroup")), (2, 0));
    moto.stop().await;
}

fn volume(name: &str) -> VolumeSpec {
    VolumeSpec {
        name: name.to_owned(),
        claim: ObjectKey::new("default", "data"),
        gibibytes: 3,
        zone: None,
        parameters: BTreeMap::from([("type".to_owned(), "gp2".to_owned())]),
    }
}

#[tokio::test]
async fn a_token_or_a_device_name_that_ec2_refuses_is_not_used_again() {
    let moto = Moto::start().await;
    let provider = moto.provider().await;
    let aws: &dyn Volumes = &provider;
    let wanted = volume("pvc-1");
    for token in ["pvc-1", "pvc-1-2"] {
        moto.fail("CreateVolume", [Fault::Refuse(400, None, error("IdempotentParameterMismatch"))]);
        let refused = aws.create(&wanted).await.expect_err("the token is burnt");
        assert!(matches!(refused, ProviderError::Transient(_)), "{refused}");
        assert!(moto.last("CreateVolume").contains(&format!("ClientToken={token}&")));
    }
    let made = settle(|| aws.create(&wanted)).await;
    assert!(moto.last("CreateVolume").contains("ClientToken=pvc-1-3&"));

    let provider_id = Some(format!("aws:///us-east-1a/{}", moto.run_instance().await));
    let node = NodeRef { name: "n".to_owned(), provider_id, ..NodeRef::default() };
    let in_use =
        error("InvalidParameterValue").replace("as told", "Attachment point /dev/sdf is already in use");
    moto.fail("AttachVolume", [Fault::Refuse(400, None, in_use)]);
    aws.attach(&made.handle, &node).await.expect_err("the name is in use");
    assert_eq!(settle(|| aws.attach(&made.handle, &node)).await, "/dev/sdg");
    moto.stop().await;
}

#[tokio::test]
async fn a_volume_is_created_once_attached_expanded_and_deleted() {
    let moto = Moto::start().await;
    let provider = moto.provider().await;
    let aws: &dyn Volumes = &provider;
    let id = moto.run_instance().await;
    let node = NodeRef {
        name: "n".to_owned(),
        provider_id: Some(format!("aws:///us-east-1a/{id}")),
        ..NodeRef::default()
    };
    let wanted = volume("pvc-1");
    moto.fail(
        "CreateVolume",
        [Fault::LoseReply, Fault::Refuse(503, Some(30), error("RequestLimitExceeded"))],
    );
    let broken = aws.create(&volume("pvc-1")).await.expect_err("the response was lost");
    assert!(matches!(broken, ProviderError::Throttled { .. }), "{broken}");
    let made = settle(|| aws.create(&wanted)).await;
    assert_eq!((made.gibibytes, made.zone.as_str()), (3, "us-east-1a"));
    assert_eq!(moto.volumes().await, std::slice::from_ref(&made.handle), "only one");
    let device = settle(|| aws.attach(&made.handle, &node)).await;
    assert_eq!(device, "/dev/sdf");
    assert_eq!(settle(|| aws.attach(&made.handle, &node)).await, device);
    let other = moto.run_instance().await;
    let elsewhere = NodeRef { provider_id: Some(format!("aws:///us-east-1a/{other}")), ..node.clone() };
    let busy = aws.attach(&made.handle, &elsewhere).await.expect_err("it is attached");
    assert!(matches!(busy, ProviderError::Transient(_)), "{busy}");
    aws.delete(&made.handle).await.expect_err("in use");
    assert_eq!(settle(|| aws.resize(&made.handle, 5)).await, 5);
    settle(|| aws.detach(&made.handle, &node)).await;
    settle(|| aws.detach(&made.handle, &node)).await;
    aws.delete_by_name("pvc-1").await.expect("removed");
    aws.delete(&made.handle).await.expect("removed before");
    assert!(moto.volumes().await.is_empty());
    assert_eq!(aws.detach(&made.handle, &node).await, Ok(Progress::Done(())));
    moto.stop().await;
}

/// Retries through transient errors, as controllers do.
async fn insist<T, F>(mut send_request: impl FnMut() -> F) -> T
where
    F: Future<Output = ProviderResult<Progress<T>>>,
{
    for _ in 0..20 {
        match send_request().await {
            Ok(Progress::Done(done)) => return done,
            Ok(Progress::Pending) | Err(ProviderError::Transient(_) | ProviderError::Throttled { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
    panic!("never done");
}

/// The whole lifecycle of a volume, which leaves nothing behind.
async fn live(moto: &Moto, aws: &dyn Volumes, node: &NodeRef, name: &str) {
    let wanted = volume(name);
    let made = insist(|| aws.create(&wanted)).await;
    assert_eq!(moto.volumes().await, std::slice::from_ref(&made.handle), "{name}: only one");
    insist(|| aws.attach(&made.handle, node)).await;
    assert_eq!(insist(|| aws.resize(&made.handle, 5)).await, 5);
    insist(|| aws.detach(&made.handle, node)).await;
    insist(|| async { aws.delete(&made.handle).await.map(Progress::Done) }).await;
    assert!(moto.volumes().await.is_empty(), "{name}: nothing is left");
    assert!(moto.is_calm(), "{name}: the injected failure occurred");
}

#[tokio::test]
async fn no_failed_request_duplicates_or_leaks_a_volume() {
    let moto = Moto::start().await;
    let provider = moto.provider().await;
    let aws: &dyn Volumes = &provider;
    let id = moto.run_instance().await;
    let provider_id = Some(format!("aws:///us-east-1a/{id}"));
    let node = NodeRef { name: "n".to_owned(), provider_id, ..NodeRef::default() };
    for broken in ["CreateVolume", "AttachVolume", "ModifyVolume", "DetachVolume", "DeleteVolume"] {
        // The response is lost, and the creation is retried with the same token.
        moto.fail(broken, [Fault::LoseReply]);
        live(&moto, aws, &node, &format!("pvc-lost-{broken}")).await;
        let refusals = [
            Fault::Refuse(500, None, String::new()),
            Fault::Refuse(503, None, error("ServiceUnavailable")),
            Fault::Refuse(503, Some(30), error("RequestLimitExceeded")),
        ];
        moto.fail(broken, refusals);
        live(&moto, aws, &node, &format!("pvc-refused-{broken}")).await;
    }
    moto.stop().await;
}

/// An existing volume is falsely reported as missing.
#[tokio::test]
async fn a_volume_that_is_denied_once_is_created_once_and_deleted() {
    let moto = Moto::start().await;
    let provider = moto.provider().await;
    let aws: &dyn Volumes = &provider;
    let denial = || Fault::Lie("<DescribeVolumesResponse><volumeSet/></DescribeVolumesResponse>".to_owned());
    let unknown = || Fault::Refuse(400, None, error("InvalidVolume.NotFound"));
    for (number, denied) in [denial, unknown].iter().enumerate() {
        let name = format!("pvc-denied-{number}");
        let wanted = volume(&name);
        let made = settle(|| aws.create(&wanted)).await;
        moto.fail("DescribeVolumes", [denied()]);
        assert_eq!(settle(|| aws.create(&wanted)).await.handle, made.handle);
        assert_eq!(moto.volumes().await, std::slice::from_ref(&made.handle), "only one");
        moto.fail("DescribeVolumes", [denied()]);
        assert_eq!(settle(|| aws.resize(&made.handle, 5)).await, 5);
        moto.fail("DescribeVolumes", [denied()]);
        match number {
            0 => aws.delete(&made.handle).await.expect("removed"),
            _ => aws.delete_by_name(&name).await.expect("removed"),
        }
        assert!(moto.volumes().await.is_empty(), "nothing is left");
    }
    moto.stop().await;
}

#[tokio::test]
async fn untagged_resources_are_not_deleted() {
    let moto = Moto::start().await;
    let provider = moto.provider().await;
    let aws: &dyn Volumes = &provider;
    let parameters = Parameters::default().with("AvailabilityZone", "us-east-1a").with("Size", "1");
    let foreign = moto.value("CreateVolume", parameters, "volumeId").await;
    let refused = aws.delete(&foreign).await.expect_err("refused");
    assert!(refused.to_string().contains("lacks this cluster's tag"), "{refused}");
    let unknown =
        VolumeSpec { parameters: BTreeMap::from([("speed".to_owned(), "9".to_owned())]), ..volume("pvc-2") };
    let refused = aws.create(&unknown).await.expect_err("refused");
    assert!(refused.to_string().contains("\"speed\" is unknown"), "{refused}");
    moto.stop().await;
}

#[tokio::test]
async fn routes_are_created_moved_and_deleted() {
    let moto = Moto::start().await;
    let table =
        values(&moto.ec2("DescribeRouteTables", Parameters::default()).await, "routeTableId").remove(0);
    let provider =
        moto.provider_with(cloud::aws::AwsConfig { route_table: Some(table), ..moto.config() }).await;
    let aws: &dyn Routes = &provider;
    let one = moto.run_instance().await;
    let two = moto.run_instance().await;
    let to = |machine: &str| Route {
        provider_id: format!("aws:///{machine}"),
        cidr: "10.42.1.0/24".to_owned(),
        blackhole: false,
    };
    aws.create(&to(&one)).await.expect("made");
    assert_eq!(aws.list().await, Ok(vec![to(&one)]));
    aws.create(&to(&one)).await.expect("made before");
    aws.create(&to(&two)).await.expect_err("another cluster may have been faster");
    aws.replace(&to(&two)).await.expect("moved");
    assert_eq!(aws.list().await, Ok(vec![to(&two)]));
    aws.delete(&to(&two)).await.expect("removed");
    aws.delete(&to(&two)).await.expect("removed before");
    assert_eq!(aws.list().await, Ok(Vec::new()));
    moto.stop().await;
}

#[tokio::test]
async fn an_unknown_instance_is_gone_only_if_its_node_is_old() {
    let moto = Moto::start().await;
    let aws = moto.provider().await;
    let now = crate::moto::environment().clock.now();
    let provider_id = Some("aws:///us-east-1a/i-0123456789abcdef0".to_owned());
    moto.fail(
        "DescribeInstances",
        (0..2).map(|_| Fault::Refuse(400, None, error("InvalidInstanceID.NotFound"))),
    );

    let new = NodeRef { provider_id, created: Some(now), ..NodeRef::default() };
    let state = aws.state(&new).await;
    assert!(matches!(state, Err(ProviderError::Transient(_))), "{state:?}");

    let old = NodeRef { created: Some(now - Duration::from_secs(3600)), ..new };
    assert_eq!(aws.state(&old).await, Ok(InstanceState::Gone));
    moto.stop().await;
}

#[tokio::test]
async fn a_resize_waits_for_the_state_of_its_modification() {
    let moto = Moto::start().await;
    let provider = moto.provider().await;
    let aws: &dyn Volumes = &provider;
    let wanted = volume("pvc-1");
    let handle = settle(|| aws.create(&wanted)).await.handle;
    assert_eq!(settle(|| aws.resize(&handle, 9)).await, 9);

    // DescribeVolumes shows the new size throughout.
    let in_state = |state: &str| {
        Fault::Lie(format!(
            "<DescribeVolumesModificationsResponse><volumeModificationSet><item><targetSize>9</targetSize>\
             <modificationState>{state}</modificationState></item></volumeModificationSet></DescribeVolumesModificationsResponse>"
        ))
    };
    for (response, expected) in [
        (in_state("modifying"), Some(Progress::Pending)),
        (in_state("optimizing"), Some(Progress::Done(9))),
        (Fault::Refuse(400, None, error("InvalidVolumeModification.NotFound")), Some(Progress::Done(9))),
        (Fault::Refuse(403, None, error("UnauthorizedOperation")), None),
        (in_state("failed"), None),
    ] {
        moto.fail("DescribeVolumesModifications", [response]);
        assert_eq!(aws.resize(&handle, 9).await.ok(), expected);
    }
    assert_eq!(moto.count("ModifyVolume"), 2, "only the failed one is requested again");
    moto.stop().await;
}
