//! Nodes that need longer than their grace period to reach a restarted control plane.

use crate::world::{World, simulated};

#[test]
fn no_node_is_marked_while_others_still_reconnect() {
    simulated(async {
        let mut world = World::start().await;
        (2..=8).for_each(|number| world.add_node(number));
        world.pass(20).await;

        world.0.stop_control_plane().await.expect("stopped");
        for number in 1..=7 {
            world.0.partition(&format!("n{number}"), true).expect("a node");
        }
        world.0.power_off("n8").expect("a node");
        world.0.start_control_plane().await.expect("started");

        // The last one returns after 90 s, where the grace period is 50.
        world.pass(20).await;
        for number in 1..=7 {
            world.pass(10).await;
            world.0.partition(&format!("n{number}"), false).expect("a node");
        }
        assert!(!world.has_event("NodeNotReady"));

        world.pass(40).await;
        let is_ready = |number| world.is("nodes", &format!("n{number}"), "Ready");
        assert!((1..=7).all(is_ready));
        assert!(!is_ready(8), "a dead node is marked once the others are back");
    });
}
