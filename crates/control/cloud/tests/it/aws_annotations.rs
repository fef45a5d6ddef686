//! The annotations of AWS load balancers take effect, are undone, and are validated.

use cloud::aws::client::Parameters;
use cloud::provider::{LoadBalancerSpec, LoadBalancers, ProviderError};

use crate::faults::spec;
use crate::moto::{Moto, values};

const CERTIFICATE: &str = "arn:aws:iam::123456789012:server-certificate/";

fn web(annotations: &[(&str, &str)]) -> LoadBalancerSpec {
    let named = |(name, value): &(&str, &str)| {
        (format!("service.beta.kubernetes.io/aws-load-balancer-{name}"), (*value).to_owned())
    };
    LoadBalancerSpec {
        annotations: annotations.iter().map(named).collect(),
        ..spec("u1", &[("TCP", 80, 30080), ("TCP", 443, 30443)], &[])
    }
}

/// What ELB describes: `KEY=VALUE` for attributes and tags, and `ELEMENT=TEXT` for the rest.
async fn described(moto: &Moto) -> Vec<String> {
    let with = |name: &str, arn: &str| Parameters::default().with(name, arn);
    let balancers = moto.elb("DescribeLoadBalancers", Parameters::default()).await;
    let groups = moto.elb("DescribeTargetGroups", Parameters::default()).await;
    let balancer = values(&balancers, "LoadBalancerArn").remove(0);
    let group = values(&groups, "TargetGroupArn").remove(0);
    let listeners = moto.elb("DescribeListeners", with("LoadBalancerArn", &balancer)).await;
    let mut responses = vec![
        moto.elb("DescribeLoadBalancerAttributes", with("LoadBalancerArn", &balancer)).await,
        moto.elb("DescribeTargetGroupAttributes", with("TargetGroupArn", &group)).await,
        moto.elb("DescribeTags", with("ResourceArns.member.1", &balancer)).await,
    ];
    for listener in values(&listeners, "ListenerArn") {
        responses.push(moto.elb("DescribeListenerCertificates", with("ListenerArn", &listener)).await);
    }
    let mut facts = Vec::new();
    for response in responses.into_iter().chain([balancers, groups, listeners]) {
        for node in cloud::aws::xml::parse(&response).expect("XML").descendants() {
            let text = |path: &[&str]| cloud::aws::xml::text(node, path);
            facts.push(match (text(&["Key"]), text(&["ListenerArn"])) {
                ("", "") => format!("{}={}", node.tag_name().name(), text(&[])),
                ("", _) => format!("listener={}:{}", text(&["Protocol"]), text(&["Port"])),
                (key, _) => format!("{key}={}", text(&["Value"])),
            });
        }
    }
    facts
}

async fn assert_described(moto: &Moto, expected: &[&str]) {
    let facts = described(moto).await;
    for fact in expected {
        assert!(facts.iter().any(|found| found == fact), "{fact} is missing from {facts:?}");
    }
}

#[tokio::test]
async fn annotations_are_applied_undone_and_validated() {
    let moto = Moto::start().await;
    moto.tag_subnets().await;
    let aws = moto.provider().await;
    aws.ensure(&web(&[])).await.expect("a plain load balancer");
    let subnets = values(&moto.ec2("DescribeSubnets", Parameters::default()).await, "subnetId");
    let name = Parameters::default().with("ResourceId.1", &subnets[2]).with("Tag.1.Key", "Name");
    moto.ec2("CreateTags", name.with("Tag.1.Value", "third")).await;
    let mut annotated = web(&[
        ("cross-zone-load-balancing-enabled", "True"),
        ("access-log-enabled", "true"),
        ("access-log-s3-bucket-name", "logs"),
        ("proxy-protocol", "*"),
        ("target-group-attributes", "deregistration_delay.timeout_seconds=20"),
        ("additional-resource-tags", "team=web, cost = 7"),
        ("healthcheck-protocol", "http"),
        ("healthcheck-path", "/ready"),
        ("healthcheck-interval", "10"),
        ("ssl-cert", &format!("{CERTIFICATE}a,{CERTIFICATE}b")),
        ("ssl-ports", "port-443"),
        ("ssl-negotiation-policy", "ELBSecurityPolicy-TLS-1-2-2017-01"),
        ("subnets", &format!("{},third", subnets[0])),
    ]);
    annotated.client_affinity = true;
    assert_eq!(aws.warnings(&annotated), [""; 0]);
    aws.ensure(&annotated).await.expect("changed in place");
    let second_certificate = format!("CertificateArn={CERTIFICATE}b");
    let subnet = format!("SubnetId={}", subnets[2]);
    let switches = ["load_balancing.cross_zone", "access_logs.s3", "proxy_protocol_v2", "stickiness"];
    let [on, off] = [true, false].map(|value| switches.map(|switch| format!("{switch}.enabled={value}")));
    assert_described(&moto, &on.each_ref().map(String::as_str)).await;
    let expected = [
        "access_logs.s3.bucket=logs",
        "deregistration_delay.timeout_seconds=20",
        "team=web",
        "cost=7",
        "HealthCheckPath=/ready",
        "HealthCheckIntervalSeconds=10",
        "listener=TCP:80",
        "listener=TLS:443",
        "SslPolicy=ELBSecurityPolicy-TLS-1-2-2017-01",
        &second_certificate,
        &subnet,
    ];
    assert_described(&moto, &expected).await;
    let writes = moto.faults.writes();
    aws.ensure(&annotated).await.expect("unchanged");
    invalid_annotations_are_rejected(&aws).await;
    assert_eq!(moto.faults.writes(), writes);
    aws.ensure(&web(&[])).await.expect("plain again");
    assert_described(&moto, &off.each_ref().map(String::as_str)).await;
    assert_described(&moto, &["listener=TCP:443", "HealthCheckIntervalSeconds=30"]).await;
    assert_eq!(moto.count("CreateLoadBalancer"), 1);
    assert_eq!(aws.warnings(&web(&[("ssl-ports", "443,8443"), ("ssl-cert", CERTIFICATE)])).len(), 1);
    assert_eq!(aws.warnings(&web(&[("ssl-ports", "443"), ("healthcheck-path", "/")])).len(), 2);

    aws.delete(&annotated.service).await.expect("deleted");
    elastic_ips_are_mapped_to_subnets(&moto, &aws).await;
    moto.stop().await;
}

async fn invalid_annotations_are_rejected(aws: &dyn LoadBalancers) {
    for invalid in [
        &[("proxy-protocol", "yes")][..],
        &[("healthcheck-interval", "0")],
        &[("cross-zone-load-balancing-enabled", "on")],
        &[("additional-resource-tags", "kubernetes.io/cluster/other=owned")],
        &[("ssl-ports", "htps"), ("ssl-cert", CERTIFICATE)],
    ] {
        let error = aws.ensure(&web(invalid)).await.expect_err("invalid");
        assert!(matches!(&error, ProviderError::Permanent(what) if what.contains(invalid[0].0)), "{error}");
    }
}

async fn elastic_ips_are_mapped_to_subnets(moto: &Moto, aws: &dyn LoadBalancers) {
    let error = aws.ensure(&web(&[("eip-allocations", "eipalloc-1")])).await.expect_err("two subnets");
    assert!(error.to_string().contains("needs one entry for each subnet"), "{error}");
    aws.ensure(&web(&[("eip-allocations", "eipalloc-1,eipalloc-2")])).await.expect("created");
    assert!(moto.last("CreateLoadBalancer").contains("&SubnetMappings.member.2.AllocationId=eipalloc-2"));
}
