//! What a mounted image looks like.

use std::fs;

use tar::EntryType::{Directory, GNULongName, Link, Symlink, XHeader};

use crate::images::{Image, import_file, tar_entry, tar_file};
use crate::sandbox::*;

/// Layers from GNU tar. The bytes of the capability contain a newline.
const BUILD_LAYERS: &str = r#"
mkdir -p 0/{tmp,home/user,opaque/old,gone/deep,usr/lib,was-directory/x} 1/{tmp,home/user,opaque,lib,was-file} 2
cd 0
chmod 1777 tmp; chown 3000000:7 home/user; chmod 2750 home/user; chmod 711 usr/lib
echo a | tee setuid capable deleted was-file usr/lib/old "$(printf 'n%.0s' {1..200})" $'caf\xe9'
chown 5:6 setuid; chmod 6755 setuid; ln setuid linked; setcap cap_dac_override,cap_fowner+ep capable
ln -s usr/lib lib; ln -s "/$(printf 't%.0s' {1..200})" long; chown -h 8:9 long
mknod null c 1 3; mknod loop b 7 300; mkfifo fifo
tar --format=pax --xattrs --xattrs-include='*' -cf ../0.tar .
cd ../1
echo b | tee tmp/new home/user/new opaque/new lib/new was-directory was-file/"$(printf 'g%.0s' {1..200})"
touch .wh.deleted .wh.gone opaque/.wh..wh..opq
tar --format=gnu -cf ../1.tar tmp/new home/user/new lib/new opaque was-* .wh.*
cd ../2
for block in {1..30}; do echo "$block" | dd of=sparse bs=64k seek="$block" conv=notrunc status=none; done
truncate -s 3M sparse
for version in 0.0 0.1 1.0; do
    tar --format=pax --sparse-version=$version --transform="s/$/-$version/" -Scf ../$version.tar sparse
done
tar --format=gnu -Scf ../gnu-sparse.tar sparse
"#;

/// In containerd, directories without an entry of their own have the time of the unpacking.
const DESCRIBE_TREE: &str = r#"{
find . -type d -printf '%p %M %U:%G\n' -o -printf '%p %M %U:%G %n %s %T@ %l\n'
find . -type f -exec md5sum {} +; stat -c '%n %t:%T %y' null loop usr opaque; getcap -r .; } | sort | cat -v"#;

fn image_of(layers: &[&str]) -> Image {
    Image::new(&layers.iter().map(|name| fs::read(format!("{name}.tar")).unwrap()).collect::<Vec<_>>())
}

#[test]
fn an_image_is_unpacked_as_containerd_unpacks_it() {
    isolated(async {
        shell(BUILD_LAYERS).await;
        let store = open_store();
        image_of(&["0", "1", "0.0", "0.1", "1.0"]).import(&store, "a.test/b:1").await.unwrap();
        let script = r#"
            mount -t tmpfs run /run
            printf 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]' > config.toml
            export CONTAINERD_ADDRESS=$PWD/socket
            containerd -c config.toml --root "$PWD/root" --state "$PWD/state" -a "$PWD/socket" &> containerd.log &
            for _ in {1..400}; do [ -S socket ] || sleep 0.05; done
            ctr images import image.tar; ctr images export exported.tar a.test/b:1
            mkdir reference; ctr images mount a.test/b:1 "$PWD/reference""#;
        shell(script).await;
        let expected = shell(&format!("cd reference; {DESCRIBE_TREE}")).await;
        assert!(expected.contains("cap_fowner") && expected.contains("./tmp drwxrwxrwt"), "{expected}");
        let actual = in_image(&store, "a.test/b:1", DESCRIBE_TREE).await;
        assert!(actual == expected, "Skiff:\n{actual}\ncontainerd:\n{expected}");
        assert_eq!(import_file(&store, "exported.tar").await.unwrap(), ["a.test/b:1"]);
    });
}

#[test]
fn holes_stay_holes_and_hard_links_reach_lower_layers() {
    isolated(async {
        shell(BUILD_LAYERS).await;
        fs::write("link.tar", tar_entry(Link, "again", b"/capable")).unwrap();
        fs::write("dead-link.tar", tar_entry(Link, "again", b"deleted")).unwrap();
        let store = open_store();
        image_of(&["0", "gnu-sparse", "link"]).import(&store, "a:1").await.unwrap();
        let script = "cmp sparse ../2/sparse; [ $(stat -c %b sparse) -le $(stat -c %b ../2/sparse) ]; [ again -ef capable ]; getcap again";
        assert!(in_image(&store, "a:1", script).await.contains("cap_fowner"));
        assert_eq!(shell("stat -c %h store/layers/*/capable | sort").await, "1\n2");
        assert_fails(
            image_of(&["0", "1", "dead-link"]).import(&store, "a:2").await,
            "not a file of the image",
        );
    });
}

#[test]
fn a_layer_cannot_reach_outside_its_directory() {
    isolated(async {
        let outside = shell("mkdir outside; echo kept > outside/file; realpath outside").await;
        let describe = "find outside -printf '%p %M %n %s %T@ %C@\n'";
        let before = shell(describe).await;
        let store = open_store();
        for target in [outside.as_str(), "../../../outside"] {
            let link = tar_entry(Symlink, "link", target.as_bytes());
            let file = format!("{target}/file");
            let directory = tar_entry(Directory, "link", b"");
            for (entries, is_accepted) in [
                (vec![tar_file(&file, "x")], true),
                (vec![link.clone(), tar_file("link/file", "x")], true),
                (vec![link.clone(), tar_file("link/.wh.file", ""), tar_file("link/.wh..wh..opq", "")], true),
                (vec![link.clone(), directory.clone()], true),
                (vec![directory, tar_file("link/a", ""), link.clone(), tar_file("link/file", "x")], true),
                (vec![tar_entry(Symlink, "a", file.as_bytes()), tar_file("a", "x")], true),
                (vec![tar_entry(Link, "a", file.as_bytes())], false),
                (vec![link.clone(), tar_entry(Link, "a", b"link/file")], false),
                (vec![tar_file(".wh...", "")], false),
                (vec![tar_entry(Symlink, "a", b"a"), tar_file("a/b", "")], false),
            ] {
                for image in [Image::new(&[entries.concat()]), Image::new(&entries)] {
                    let result = image.import(&store, "a:1").await;
                    assert_eq!(result.is_ok(), is_accepted, "{result:?}");
                }
            }
        }
        assert_eq!(shell(describe).await, before);
    });
}

async fn check_whiteouts_and_overlay_xattrs() {
    let lower =
        ["kept/old", "opaque/old", "recreated/old", "deleted"].map(|name| tar_file(name, "")).concat();
    let records = b"41 SCHILY.xattr.trusted.overlay.opaque=y\n38 SCHILY.xattr.user.overlay.opaque=y\n";
    let mut upper = [tar_entry(XHeader, "x", records), tar_entry(Directory, "kept", b"")].concat();
    for name in
        ["opaque/new", "opaque/.wh..wh..opq", ".wh.recreated", "recreated/new", ".wh.deleted", "new/.wh.none"]
    {
        upper.extend(tar_file(name, ""));
    }
    let store = open_store();
    Image::new(&[lower, upper]).import(&store, "a:1").await.unwrap();
    assert_eq!(in_image(&store, "a:1", "find * ! -type d").await, "kept/old\nopaque/new\nrecreated/new");
}

#[test]
fn whiteouts_apply_and_overlay_xattrs_do_not() {
    isolated(async {
        check_whiteouts_and_overlay_xattrs().await;
        assert!(!image_store::Store::uses_user_xattrs());
    });
}

#[test]
fn the_root_of_a_user_namespace_with_one_id_can_unpack() {
    isolated_with(&["--map-root-user"], async {
        check_whiteouts_and_overlay_xattrs().await;
        shell("touch program; tar --owner=5 --mode=4755 -cf 0.tar program -C /dev null").await;
        let store = open_store();
        image_of(&["0"]).import(&store, "b:1").await.unwrap();
        assert_eq!(in_image(&store, "b:1", "stat -c '%n %u %a' *").await, "program 0 755");
    });
}

#[test]
fn compressed_layers_may_have_several_parts() {
    isolated(async {
        let script = r"seq 100000 > file; tar -cf 0.tar file; split -n 2 0.tar; gzip -c xaa xab > gzip
            for part in xaa xab; do printf '\x50\x2a\x4d\x18\x02\0\0\0hi'; zstd --zstd=wlog=15 -c $part; done > zstd";
        shell(script).await;
        let store = open_store();
        for file in ["gzip", "zstd"] {
            let mut image = Image { layers: vec![fs::read(file).unwrap()], ..image_of(&["0"]) };
            image.import(&store, "a:1").await.unwrap();
            assert_eq!(in_image(&store, "a:1", "tail -1 file").await, "100000");
            store.remove("a:1").await.unwrap();
            image.layers[0].pop();
            assert_fails(image.import(&store, "a:1").await, "failed to extract layer");
        }
    });
}

#[test]
fn a_malformed_layer_leaves_nothing() {
    isolated(async {
        let store = open_store();
        let named = |name: String| [tar_entry(GNULongName, "x", name.as_bytes()), tar_file("x", "")].concat();
        for (layer, phrase) in [
            (vec![b'x'; 1024], "invalid tar header"),
            (tar_file("a", [1; 2000])[..1024].to_vec(), "unexpected end of file"),
            (tar_entry(XHeader, "x", b"0 a=b\n"), "invalid PAX record"),
            (named("a".repeat(2 << 20)), "larger than 1 MiB"),
            (named("a/".repeat(200)), "128 directories deep"),
        ] {
            assert_fails(Image::new(&[layer]).import(&store, "a:1").await, phrase);
        }
        assert_eq!(stored_files().await, "");
    });
}
