//! Damaged files in the runtime's directory.

use cri::messages::*;
use test_support::wait_until;

use crate::image;
use crate::lifecycle::processes_named;
use crate::node::{Node, Pod, isolated, shell};

/// Changes a digit of an ID, which leaves a record well-formed.
async fn change_byte(pattern: &str) {
    shell(&format!(
        "for file in builtin/{pattern}; do printf z | dd of=$file bs=1 seek=30 conv=notrunc; done"
    ))
    .await;
}

#[test]
fn a_pod_outlives_damage_to_its_records() {
    isolated(async {
        let mut node = Node::builtin().await;
        let started = node.start_pod(&Pod::running("exec sleep 600")).await.unwrap();
        let sandbox = node.sandbox_status(&started.sandbox).await;

        node.crash(async {
            change_byte("*/*/record builtin/sandboxes/*/network.json builtin/images/*/*.json").await;
            shell(
                "cd builtin/containers/*; rm status; mkdir status; echo 1 >init; truncate -s 9 config.json",
            )
            .await;
        })
        .await;

        assert_eq!(node.sandbox_status(&started.sandbox).await, sandbox);
        assert_eq!(node.exec(&started.container, "echo alive").await, "alive\n");
        node.start_pod(&Pod::running("true")).await.expect("the image is still there");

        node.remove_all_pods().await;
        assert_eq!(shell("find builtin/sandboxes builtin/containers -mindepth 1").await, "");
        assert_eq!(shell("find builtin/ipam -name '10.*'").await, "");
    });
}

#[test]
fn what_has_lost_both_copies_of_its_record_is_killed_and_removed() {
    isolated(async {
        let mut node = Node::builtin().await;
        for (kind, remaining_sandboxes) in [("sandboxes", 0), ("containers", 1)] {
            node.start_pod(&Pod::running("exec sleep 600")).await.unwrap();
            node.crash(change_byte(&format!("{kind}/*/record builtin/{kind}/*/.record.spare"))).await;

            let sandboxes = node.client.list_pod_sandbox(Default::default()).await.unwrap().items;
            assert_eq!(sandboxes.len(), remaining_sandboxes);
            assert_eq!(shell("ls /run/netns").await.lines().count(), remaining_sandboxes);
            assert_eq!(node.client.list_containers(Default::default()).await.unwrap().containers, []);
            assert!(processes_named("sleep").is_empty());
        }

        node.remove_all_pods().await;
        assert_eq!(shell("ls builtin/damaged").await, "1-record\n2-record\n");
        assert_eq!(
            shell("find builtin/sandboxes builtin/containers builtin/ipam -name '*[0-9]?' -o -name '10.*'")
                .await,
            ""
        );
    });
}

#[test]
fn a_failed_container_has_its_image_verified() {
    isolated(async {
        let node = Node::builtin().await;
        let has_image = async || {
            let image = Some(ImageSpec { image: image::NAME.to_owned(), ..Default::default() });
            node.client
                .image_status(ImageStatusRequest { image, verbose: false })
                .await
                .unwrap()
                .image
                .is_some()
        };

        shell("find builtin/images/layers -mindepth 2 -type f -size +100k -exec truncate -s 0 {} +").await;
        assert_ne!(node.output_of(&Pod::running("echo works")).await, "works\n");
        wait_until("the image is dropped", async || !has_image().await).await;

        node.import_image(&[]).await;
        assert_eq!(node.output_of(&Pod::running("echo works")).await, "works\n");
    });
}
