//! Private AWS load balancers stay private: schemes, source ranges, and what happens when AWS refuses a request.

use std::collections::BTreeSet;
use std::sync::Arc;

use cloud::aws::client::Parameters;
use cloud::aws::{Aws, AwsConfig};
use cloud::provider::{LoadBalancerSpec, LoadBalancers};
use serde_json::json;

use crate::cluster::{Cluster, make};
use crate::faults::spec;
use crate::moto::{Fault, Moto, error, values};

const PREFIX: &str = "service.beta.kubernetes.io/aws-load-balancer-";

fn web(annotations: &[(&str, &str)], ranges: &[&str]) -> LoadBalancerSpec {
    LoadBalancerSpec {
        annotations: annotations
            .iter()
            .map(|(name, value)| (format!("{PREFIX}{name}"), (*value).to_owned()))
            .collect(),
        source_ranges: ranges.iter().map(|range| (*range).to_owned()).collect(),
        ..spec("u1", &[("TCP", 80, 30080)], &[])
    }
}

async fn provider_with_subnet(moto: &Moto) -> Aws {
    let subnet = moto.value("DescribeSubnets", Parameters::default(), "subnetId").await;
    moto.provider_with(AwsConfig { subnets: vec![subnet], ..moto.config() }).await
}

async fn described(moto: &Moto, element: &str) -> Vec<String> {
    values(&moto.elb("DescribeLoadBalancers", Parameters::default()).await, element)
}

/// The ranges that the security group attached to the load balancer admits on TCP port 80.
async fn admitted(moto: &Moto) -> Vec<String> {
    use cloud::aws::xml::{items, parse, text};
    let mut attached = described(moto, "member").await;
    attached.retain(|id| id.starts_with("sg-"));
    assert_eq!(attached.len(), 1, "{attached:?}");
    let response =
        moto.ec2("DescribeSecurityGroups", Parameters::default().with("GroupId.1", &attached[0])).await;
    let document = parse(&response).expect("XML");
    let mut rules = items(items(document.root_element(), &["securityGroupInfo"])[0], &["ipPermissions"]);
    rules.retain(|rule| {
        ["ipProtocol", "fromPort", "toPort"].map(|name| text(*rule, &[name])) == ["tcp", "80", "80"]
    });
    let ranges = rules.into_iter().flat_map(|rule| items(rule, &["ipRanges"]));
    let ranges: BTreeSet<String> = ranges.map(|range| text(range, &["cidrIp"]).to_owned()).collect();
    ranges.into_iter().collect()
}

fn denied() -> [Fault; 1] {
    [Fault::Refuse(403, None, error("UnauthorizedOperation"))]
}

#[tokio::test]
async fn annotations_select_the_scheme_and_unsupported_ones_give_events() {
    let moto = Moto::start().await;
    let aws = provider_with_subnet(&moto).await;
    for (annotations, scheme, warnings) in [
        (&[][..], "internet-facing", 0),
        (&[("internal", "true")], "internal", 0),
        (&[("internal", "0.0.0.0/0")], "internal", 0),
        (&[("scheme", "internal")], "internal", 0),
        (&[("scheme", "private")], "internal", 1),
        (&[("scheme", "internet-facing"), ("internal", "true")], "internal", 1),
        (&[("internal", "False")], "internal", 0),
        (&[("type", "external")], "internal", 1),
        (&[("type", "nlb-ip")], "internal", 1),
        (&[("type", "external"), ("scheme", "internet-facing")], "internet-facing", 1),
        (&[("internal", "false"), ("type", "nlb")], "internet-facing", 0),
    ] {
        let spec = web(annotations, &[]);
        aws.ensure(&spec).await.expect("ensured");
        assert_eq!(described(&moto, "Scheme").await, [scheme], "{annotations:?}");
        assert_eq!(aws.warnings(&spec).len(), warnings, "{annotations:?}");
    }
    assert_eq!(moto.count("DescribeSecurityGroups"), 0, "only source ranges need this permission");
    let mut invalid = web(&[("internal", "true")], &[]);
    invalid.ports[0].node_port = 0;
    assert_eq!(aws.ensure(&invalid).await.expect_err("invalid").to_string(), "port 80 has no node port");
    assert_eq!(moto.balancers().await.0, 0, "the public load balancer is gone despite the error");
    moto.fail("DescribeSecurityGroups", denied());
    aws.delete(&invalid.service).await.expect("deleted without access to security groups");

    let cluster = Cluster::start(Arc::new(aws)).await;
    let annotations = json!({
        format!("{PREFIX}internal"): "true",
        format!("{PREFIX}connection-idle-timeout"): "60",
        "service.beta.kubernetes.io/load-balancer-source-ranges": "10.1.0.0/16, 10.2.0.0/16",
    });
    let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
    make(&cluster.services(), json!({"metadata": {"name": "web", "annotations": annotations}, "spec": spec}))
        .await;
    cluster
        .reported("web", "UnsupportedLoadBalancerSetting", "aws-load-balancer-connection-idle-timeout")
        .await;
    cluster.reported("web", "EnsuredLoadBalancer", "Ensured").await;
    assert_eq!(described(&moto, "Scheme").await, ["internal"]);
    assert_eq!(admitted(&moto).await, ["10.1.0.0/16", "10.2.0.0/16"]);
    cluster.stop().await;
    moto.stop().await;
}

#[tokio::test]
async fn source_ranges_are_enforced_and_fail_closed() {
    let moto = Moto::start().await;
    let aws = provider_with_subnet(&moto).await;
    let restricted = web(&[], &["10.1.2.3/16"]);
    aws.ensure(&web(&[], &[])).await.expect("an open load balancer");
    for fault in [denied(), [Fault::LoseReply]] {
        moto.fail("CreateSecurityGroup", fault);
        aws.ensure(&restricted).await.expect_err("no security group");
        assert_eq!(moto.balancers().await.0, 0, "the open load balancer is gone");
    }
    for _ in 0..2 {
        aws.ensure(&restricted).await.expect("ensured");
        assert_eq!(admitted(&moto).await, ["10.1.0.0/16"]);
        assert_eq!(moto.count("AuthorizeSecurityGroupIngress"), 1);
    }
    for (spec, expected) in [
        (web(&[], &["10.2.0.0/16", "10.3.0.0/16"]), &["10.2.0.0/16", "10.3.0.0/16"][..]),
        (web(&[], &["10.3.0.0/16", "office"]), &["10.3.0.0/16"]),
        (web(&[], &["::/0"]), &[]),
        (web(&[("security-groups", "sg-1")], &[]), &[]),
        (web(&[("security-groups", "sg-1")], &["0.0.0.0/0"]), &[]),
        (web(&[], &[]), &["0.0.0.0/0"]),
    ] {
        aws.ensure(&spec).await.expect("ensured");
        assert_eq!(admitted(&moto).await, expected, "{spec:?}");
    }
    moto.fail("RevokeSecurityGroupIngress", denied());
    aws.ensure(&restricted).await.expect_err("the open rule stays");
    assert_eq!(moto.balancers().await, (1, 0, 1), "no listener is left");
    aws.ensure(&restricted).await.expect("ensured");
    assert_eq!(moto.balancers().await, (1, 1, 1));
    assert_eq!(admitted(&moto).await, ["10.1.0.0/16"]);
    assert_eq!(moto.count("CreateLoadBalancer"), 2, "only the first restriction replaces it");
    aws.delete(&restricted.service).await.expect("deleted");
    let groups = values(&moto.ec2("DescribeSecurityGroups", Parameters::default()).await, "groupName");
    assert!(groups.iter().all(|name| name == "default"), "{groups:?}");
    moto.stop().await;
}
