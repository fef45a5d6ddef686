//! Health check node ports, probed as a load balancer does.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use kube_proxy::ProxyMode;
use kube_proxy::health::Server;
use kube_proxy::plan::HealthCheck;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::isolated_in;

const PORT: u16 = 31000;

async fn send_request() -> io::Result<(String, Value)> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, PORT)).await?;
    stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: node\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (head, body) = response.split_once("\r\n\r\n").expect("a head and a body");
    let status = head.split_whitespace().nth(1).unwrap_or_default();
    Ok((status.to_owned(), serde_json::from_str(body).unwrap()))
}

#[test]
fn a_load_balancer_learns_whether_the_node_has_endpoints() {
    isolated_in(ProxyMode::Nftables, async |_world| {
        let tasks = TaskTracker::new();
        let shutdown = CancellationToken::new();
        let mut server = Server::new(tasks.clone(), shutdown.clone(), Default::default());
        let service = ("shop".to_owned(), "web".to_owned());
        let check = |endpoints| BTreeMap::from([(service.clone(), HealthCheck { port: PORT, endpoints })]);
        let body = |endpoints: usize| {
            json!({"service": {"namespace": "shop", "name": "web"}, "localEndpoints": endpoints,
                   "serviceProxyHealthy": true})
        };
        server.serve(&check(2));
        assert_eq!(
            test_support::wait_for("the port opens or closes", async || send_request().await.ok()).await,
            ("200".to_owned(), body(2))
        );
        server.serve(&check(0));
        assert_eq!(send_request().await.unwrap(), ("503".to_owned(), body(0)));
        server.serve(&BTreeMap::new());
        test_support::wait_for("the port opens or closes", async || {
            send_request().await.is_err().then_some(())
        })
        .await;
        shutdown.cancel();
        tasks.close();
        tasks.wait().await;
    });
}
