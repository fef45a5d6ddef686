//! The provider contract for AWS, against moto.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use cloud::aws::client::Parameters;
use cloud::aws::{Aws, AwsConfig};
use cloud::provider::{NodeRef, Provider};

use crate::contract::{self, Faults, TestCloud};
use crate::moto::{Moto, environment, values};

struct SimulatedAws {
    moto: Moto,
    config: AwsConfig,
}

impl SimulatedAws {
    async fn change_instance(&self, action: &str, node: &NodeRef) {
        let id = node.provider_id.as_deref().and_then(|id| id.rsplit('/').next()).expect("a provider ID");
        self.moto.ec2(action, Parameters::default().with("InstanceId.1", id)).await;
    }
}

#[async_trait(?Send)]
impl TestCloud for SimulatedAws {
    async fn provider(&self, cluster: &str) -> Arc<dyn Provider> {
        Arc::new(Aws::new(self.config.clone(), cluster, &environment()).await.expect("a provider"))
    }

    fn faults(&self) -> &Faults {
        &self.moto.faults
    }

    async fn add_instance(&self) -> String {
        let instance = Parameters::default().with("InstanceId.1", self.moto.run_instance().await);
        self.moto.value("DescribeInstances", instance, "privateDnsName").await
    }

    async fn stop_instance(&self, node: &NodeRef) {
        self.change_instance("StopInstances", node).await;
    }

    async fn remove_instance(&self, node: &NodeRef) {
        self.change_instance("TerminateInstances", node).await;
    }

    async fn add_foreign_volume(&self) -> String {
        let parameters = Parameters::default().with("AvailabilityZone", &self.moto.zone).with("Size", "1");
        self.moto.value("CreateVolume", parameters, "volumeId").await
    }

    async fn resources(&self) -> BTreeSet<String> {
        let moto = &self.moto;
        let all = Parameters::default;
        let mut found = values(&moto.elb("DescribeLoadBalancers", all()).await, "LoadBalancerArn");
        for arn in found.clone() {
            let listeners = moto.elb("DescribeListeners", all().with("LoadBalancerArn", arn)).await;
            found.extend(values(&listeners, "ListenerArn"));
        }
        found.extend(values(&moto.elb("DescribeTargetGroups", all()).await, "TargetGroupArn"));
        for (action, element) in [
            ("DescribeSecurityGroups", "groupId"),
            ("DescribeVolumes", "volumeId"),
            ("DescribeRouteTables", "destinationCidrBlock"),
        ] {
            found.extend(values(&moto.ec2(action, all()).await, element));
        }
        found.into_iter().collect()
    }

    fn internal_annotation(&self) -> (&'static str, &'static str) {
        ("service.beta.kubernetes.io/aws-load-balancer-internal", "true")
    }
}

#[tokio::test]
async fn aws_keeps_the_provider_contract() {
    let moto = Moto::start().await;
    let subnet = moto.value("DescribeSubnets", Parameters::default(), "subnetId").await;
    let table = moto.value("DescribeRouteTables", Parameters::default(), "routeTableId").await;
    let config =
        AwsConfig { subnets: vec![subnet], route_table: Some(table), default_zone: None, ..moto.config() };
    let cloud = SimulatedAws { moto, config };
    contract::run(&cloud).await;
    cloud.moto.stop().await;
}
