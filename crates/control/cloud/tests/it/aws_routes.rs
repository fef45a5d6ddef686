//! Two clusters that share a route table of AWS, whose routes have no owner.

use std::sync::Arc;

use cloud::aws::AwsConfig;
use cloud::aws::client::Parameters;
use cloud::provider::{Route, Routes};
use serde_json::json;

use crate::cluster::{Cluster, make};
use crate::moto::Moto;

#[tokio::test(flavor = "multi_thread")]
async fn a_route_to_an_instance_of_another_cluster_is_neither_replaced_nor_deleted() {
    let moto = Moto::start().await;
    let table = moto.value("DescribeRouteTables", Parameters::default(), "routeTableId").await;
    let aws = Arc::new(moto.provider_with(AwsConfig { route_table: Some(table), ..moto.config() }).await);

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
