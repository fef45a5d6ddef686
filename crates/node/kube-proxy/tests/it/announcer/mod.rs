//! Announcers on a real link in an isolated network namespace, with an in-process API server: election, ARP replies,
//! failover and withdrawal. Needs root.

mod lan;

use host::network::arp::ArpSocket;
use kube_proxy::announcer::election::TIMING;
use serde_json::json;
use tokio::time::Instant;

use self::lan::{ADDRESS, Lan, isolated};

#[test]
fn an_address_is_announced_fails_over_and_is_withdrawn() {
    isolated(async |mut lan: Lan| {
        lan.start("n1");
        lan.service(json!({})).await;
        lan.until("n1 replies", async |lan| lan.repliers().await == [lan.mac("n1")]).await;
        // A client's kernel learns the MAC address, and gratuitous ARP updates it.
        lan.touch().await;
        lan.until("the client knows n1", async |lan| lan.neighbour().await == Some(lan.mac("n1"))).await;
        lan.start("n2");
        lan.kill("n1").await;
        let died = Instant::now();
        lan.until("the client learned n2's address", async |lan| {
            lan.neighbour().await == Some(lan.mac("n2"))
        })
        .await;
        eprintln!("the address moved within {:?}", died.elapsed());
        assert_eq!(lan.repliers().await, [lan.mac("n2")]);
        // The node returns, and the address does not move back.
        lan.start("n1");
        let until = Instant::now() + 2 * TIMING.duration;
        while Instant::now() < until {
            assert_eq!(lan.repliers().await, [lan.mac("n2")]);
        }
        // A graceful stop releases the Lease, so the other node need not wait for it to expire.
        lan.stop("n2").await;
        lan.until("n1 replies", async |lan| lan.repliers().await == [lan.mac("n1")]).await;
        lan.delete_service().await;
        lan.until("no node replies", async |lan| lan.repliers().await.is_empty()).await;
    });
}

#[test]
fn the_lease_is_renewed_only_for_rivals_that_send_no_heartbeats() {
    isolated(async |mut lan: Lan| {
        lan.start("n1");
        lan.service(json!({})).await;
        lan.until("n1 replies", async |lan| lan.repliers().await == [lan.mac("n1")]).await;
        // n2 may be on another link.
        let first = lan.lease_version().await;
        lan.until("n1 renews", async |lan| lan.lease_version().await != first).await;

        lan.start("n2");
        lan.until("the Lease is left alone", async |lan| {
            let before = lan.lease_version().await;
            tokio::time::sleep(2 * TIMING.duration).await;
            lan.lease_version().await == before
        })
        .await;
        assert_eq!(lan.repliers().await, [lan.mac("n1")]);

        lan.kill("n1").await;
        lan.until("n2 replies", async |lan| lan.repliers().await == [lan.mac("n2")]).await;
    });
}

#[test]
fn ineligible_nodes_do_not_reply() {
    isolated(async |mut lan: Lan| {
        lan.start("n1");
        lan.start("n2");
        lan.service(json!({"spec": {"externalTrafficPolicy": "Local"}})).await;
        lan.endpoints(&["n2"]).await;
        lan.until("n2 replies", async |lan| lan.repliers().await == [lan.mac("n2")]).await;
        lan.endpoints(&["n1"]).await;
        lan.until("n1 replies", async |lan| lan.repliers().await == [lan.mac("n1")]).await;
        lan.endpoints(&["n1", "n2"]).await;
        lan.label("n1", "node.kubernetes.io/exclude-from-external-load-balancers").await;
        lan.until("n2 replies", async |lan| lan.repliers().await == [lan.mac("n2")]).await;
    });
}

#[test]
fn the_leader_survives_an_api_outage_and_yields_to_a_new_one() {
    isolated(async |mut lan: Lan| {
        lan.start("n1");
        lan.service(json!({})).await;
        lan.until("n1 replies", async |lan| lan.repliers().await == [lan.mac("n1")]).await;
        // After an address conflict the leader keeps the address and announces it again.
        lan.claim("n2");
        lan.until("n1 claims it back", async |lan| lan.received_claim("n1").await).await;
        lan.cut_off();
        let until = Instant::now() + 2 * TIMING.duration;
        while Instant::now() < until {
            assert_eq!(lan.repliers().await, [lan.mac("n1")]);
        }
        lan.claim("n2");
        lan.until("n1 yields", async |lan| lan.repliers().await.is_empty()).await;
    });
}

#[test]
fn packet_sockets_work_and_report_link_failures() {
    isolated(async |lan: Lan| {
        let absent = host::network::arp::PacketSocket::open("absent").expect_err("there is no such link");
        assert_eq!(absent.raw_os_error(), Some(19), "{absent}");
        let own = lan.client.hardware_address().expect("it is there");
        assert_ne!(own, lan.mac("n1"));
        lan.ip(&["link set client down"]).await;
        lan.client.receive().await.expect_err("the link is down");
        lan.ip(&["link delete client"]).await;
        lan.client.hardware_address().expect_err("the link is gone");
        assert!(!ADDRESS.is_loopback());
    });
}
