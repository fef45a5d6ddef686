//! What an image's configuration and layers mean for its containers.

use cri::messages::*;
use serde_json::json;
use test_support::wait_until;

use crate::image::{self, Variant, layer_with};
use crate::node::{Node, Pod, directory, isolated, shell};

fn mount_image(pod: &mut Pod, path: &str) {
    let image = Some(ImageSpec { image: image::NAME.into(), ..Default::default() });
    pod.container.mounts.push(Mount {
        container_path: path.into(),
        image,
        readonly: true,
        ..Default::default()
    });
}

#[test]
fn images_of_1_to_256_layers_run_as_roots_and_from_volumes() {
    isolated(async {
        let node = Node::builtin().await;
        let mut pod = Pod::running("/tools/bin/busybox touch /tools/new");
        mount_image(&mut pod, "/tools");
        assert_eq!(node.output_of(&pod).await, "touch: /tools/new: Read-only file system\n");

        let layers = (1..256).map(|number| layer_with(&format!("files/{number}"), b"x")).collect();
        node.import_variant(Variant { layers, ..Default::default() }).await;
        let mut pod = Pod::running("/tools/bin/cat /files/* /tools/files/* | wc -c");
        mount_image(&mut pod, "/tools");
        assert_eq!(node.output_of(&pod).await, "510\n");
        pod.use_user_namespace();
        assert_eq!(node.output_of(&pod).await, "510\n");
    });
}

#[test]
fn a_declared_volume_is_an_exact_copy_outside_the_overlay() {
    isolated(async {
        let node = Node::builtin().await;
        shell(
            r#"mkdir -p declared-full/sub; cd declared-full
            echo text >sub/a; chown -R 7:8 sub; chmod 4750 sub/a; ln sub/a hard; ln -s /etc link; mkfifo fifo
            truncate -s 8M sparse; echo end >>sparse; truncate -s 9M sparse; touch "$(printf '\351')"
            cd ..; tar --sparse --mtime=@1000 -cf layer.tar declared-full"#,
        )
        .await;
        let layers = vec![std::fs::read(directory().join("layer.tar")).unwrap()];
        node.import_variant(Variant { layers, ..Default::default() }).await;
        let mut pod = Pod::running("sleep 600");
        mount_image(&mut pod, "/image");
        let id = node.start_pod(&pod).await.unwrap().container;

        let describe =
            "stat -c '%F %a %u %g %Y' . * sub/*; stat -c %h hard; readlink link; busybox md5sum hard sparse";
        let original = node.exec(&id, &format!("cd /image/declared-full; {describe}")).await;
        assert!(original.contains("regular file 4750 7 8 1000\n2\n/etc\n"), "{original}");
        assert_eq!(node.exec(&id, &format!("cd /declared-full; {describe}")).await, original);
        assert_eq!(node.exec(&id, "stat -fc %t /declared-full").await, shell("stat -fc %t .").await);
        assert_eq!(node.exec(&id, "echo $(($(stat -c %b /declared-full/sparse) < 4096))").await, "1\n");
    });
}

#[test]
fn settings_apply_in_any_case_also_to_images_that_are_already_stored() {
    isolated(async {
        let mut node = Node::builtin().await;
        let settings =
            json!({"user": "1000", "ENV": ["A=1", "B=2", null, "B"], "workingdir": "/etc", "Cmd": null});
        node.import_variant(Variant { settings: Some(settings), ..Default::default() }).await;
        assert_eq!(node.output_of(&Pod::running("echo $(id -u) $A $B $PWD")).await, "1000 1 /etc\n");

        // This is how an earlier release recorded the image.
        node.crash(async {
            shell(r#"sed -i 's/"user": *"1000"/"user":""/' $(grep -l generation builtin/images/images/*)"#)
                .await;
        })
        .await;
        let images = node.client.list_images(Default::default()).await.unwrap().images;
        assert!(images.iter().any(|image| image.uid == Some(Int64Value { value: 1000 })), "{images:?}");
    });
}

#[test]
fn names_on_the_host_and_in_images_need_not_be_utf8() {
    isolated(async {
        let node = Node::builtin().await;
        shell(
            r#"name=$(printf 'caf\351'); mkdir $name; mount -t tmpfs $name $name; ln -s $name link
            echo text >link/file; mknod link/$name c 1 3"#,
        )
        .await;
        let layers = vec![layer_with("etc/passwd", b"root:x:0:0:Ren\xe9:/\xe9:/bin/sh\n")];
        node.import_variant(Variant { layers, ..Default::default() }).await;

        // The kernel also cuts the name of a process in the middle of a character.
        let mut pod = Pod::running(r"printf '\351' >/proc/1/comm; echo renamed; sleep 600; true");
        pod.mount("link", "/volume");
        let host_path = directory().join("link").display().to_string();
        pod.container.devices.push(Device {
            container_path: "/dev/given".into(),
            host_path,
            permissions: "r".into(),
        });
        let id = node.start_pod(&pod).await.unwrap().container;
        wait_until("the new name", async || node.log(&id).await == "renamed\n").await;

        let seen = node.exec(&id, r"cat /volume/file /dev/given/*; echo $HOME | tr '\351' e").await;
        assert_eq!(seen, "text\n/e\n");
    });
}
