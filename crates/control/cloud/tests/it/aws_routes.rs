//! A route table of AWS that others use too. Its routes have no owner.

use std::sync::Arc;

use cloud::aws::client::Parameters;
use cloud::aws::{Aws, AwsConfig};
use cloud::provider::{Route, Routes};
use serde_json::json;

use crate::cluster::{Cluster, make};
use crate::moto::{Fault, Moto};

const CIDR: &str = "10.42.0.0/24";

/// A provider with a route table, and that table's ID.
async fn provider(moto: &Moto) -> (Aws, String) {
    let table = moto.value("DescribeRouteTables", Parameters::default(), "routeTableId").await;
    (moto.provider_with(AwsConfig { route_table: Some(table.clone()), ..moto.config() }).await, table)
}

/// Has the next listing show a blackhole with this target, which moto never does.
fn list_blackhole_once(moto: &Moto, target: &str) {
    let route =
        format!("<destinationCidrBlock>{CIDR}</destinationCidrBlock>{target}<state>blackhole</state>");
    let page = format!(
        "<R><routeTableSet><item><routeSet><item>{route}</item></routeSet></item></routeTableSet></R>"
    );
    moto.fail("DescribeRouteTables", [Fault::Lie(page)]);
}

#[tokio::test]
async fn a_route_to_a_gateway_stays_and_that_of_a_terminated_instance_is_replaced() {
    let moto = Moto::start().await;
    let (aws, table) = provider(&moto).await;
    let gateway = moto.value("CreateInternetGateway", Parameters::default(), "internetGatewayId").await;
    let parameters = Parameters::default().with("RouteTableId", &table).with("DestinationCidrBlock", CIDR);
    moto.ec2("CreateRoute", parameters.with("GatewayId", &gateway)).await;

    let provider_id = format!("aws:///{}", moto.run_instance().await);
    let own = Route { provider_id, cidr: CIDR.to_owned(), blackhole: false };
    let error = aws.create(&own).await.expect_err("the range is taken");
    assert!(error.to_string().contains(&gateway), "{error}");

    list_blackhole_once(&moto, "<gatewayId>vgw-1</gatewayId>");
    aws.create(&own).await.expect_err("a gateway may be attached again");
    assert_eq!(moto.count("ReplaceRoute"), 0);

    list_blackhole_once(&moto, "<networkInterfaceId>eni-1</networkInterfaceId>");
    aws.create(&own).await.expect("replaced");
    assert_eq!(aws.list().await, Ok(vec![own]));
    moto.stop().await;
}

#[tokio::test]
async fn the_route_of_a_stopped_instance_is_not_abandoned() {
    let moto = Moto::start().await;
    let (aws, _) = provider(&moto).await;
    let instance = moto.run_instance().await;

    for (action, is_abandoned) in [("StopInstances", false), ("TerminateInstances", true)] {
        moto.ec2(action, Parameters::default().with("InstanceId.1", &instance)).await;
        list_blackhole_once(&moto, &format!("<instanceId>{instance}</instanceId>"));
        assert_eq!(aws.list().await.expect("listed")[0].blackhole, is_abandoned, "{action}");
    }
    moto.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_route_to_an_instance_of_another_cluster_is_neither_replaced_nor_deleted() {
    let moto = Moto::start().await;
    let aws = Arc::new(provider(&moto).await.0);

    let neighbour = format!("aws:///{}", moto.run_instance().await);
    let foreign = ["10.42.0.0/24", "10.42.1.0/24"].map(|cidr| Route {
        provider_id: neighbour.clone(),
        cidr: cidr.to_owned(),
        blackhole: false,
    });
    for route in &foreign {
        Routes::create(&*aws, route).await.expect("created");
    }

    // The node has the range of the first route, and no node has that of the second.
    let cluster = Cluster::start(aws.clone()).await;
    let provider_id = format!("aws:///{}/{}", moto.zone, moto.run_instance().await);
    let spec = json!({"providerID": provider_id, "podCIDR": "10.42.0.0/24"});
    make(&cluster.nodes(), json!({"metadata": {"name": "own"}, "spec": spec})).await;
    cluster.reported("own", "FailedToCreateRoute", "is not a node of this cluster").await;

    let routes = Routes::list(&*aws).await.expect("listed");
    assert!(foreign.iter().all(|route| routes.contains(route)), "{routes:?}");
    cluster.stop().await;
    moto.stop().await;
}
