//! The image of the tests: busybox, a few accounts, and the programs that observe a container.

use std::path::Path;

use serde_json::json;
use tar::{Builder, EntryType, Header};

pub const NAME: &str = "skiff.local/probe:1";
const PASSWD: &str = "root:x:0:0::/root:/bin/sh\napp:x:1000:1001::/home/app:/bin/sh\n";
const GROUPS: &str = "root:x:0:root\nwheel:x:10:root\napp:x:1001:app\nextra:x:50:app,other\n";
const APPLETS: &str =
    "awk cat grep head hostname id ls mknod ps readlink rm sed seq sh sleep stat tail touch tr true wc";

fn header(kind: EntryType, mode: u32, size: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size as u64);
    header.set_uid(0);
    header.set_gid(0);
    header
}

fn add_file(archive: &mut Builder<Vec<u8>>, path: &str, mode: u32, content: &[u8]) {
    archive.append_data(&mut header(EntryType::Regular, mode, content.len()), path, content).unwrap();
}

/// How an image differs from the usual one.
#[derive(Default)]
pub struct Variant<'a> {
    /// Further symbolic links, each with its target.
    pub links: &'a [(&'a str, &'a str)],
    /// Further layers, as tar archives.
    pub layers: Vec<Vec<u8>>,
    /// Replaces the defaults for containers.
    pub settings: Option<serde_json::Value>,
}

/// A layer with one file.
pub fn layer_with(path: &str, content: &[u8]) -> Vec<u8> {
    let mut layer = Builder::new(Vec::new());
    add_file(&mut layer, path, 0o644, content);
    layer.into_inner().unwrap()
}

async fn base_layer(path: &Path, links: &[(&str, &str)]) -> Vec<u8> {
    let program = path.with_extension("syscalls");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/syscalls.c");
    let flags = ["-static", "-Wall", "-Wextra", "-Werror", "-o", program.to_str().unwrap(), source];
    host::process::run("cc", &flags).await.unwrap();
    let busybox = host::system::access::find_program("busybox")
        .expect("busybox-static is installed: run `make setup-tests`");

    let mut layer = Builder::new(Vec::new());
    for (directory, mode) in
        [("bin", 0o755), ("etc", 0o755), ("declared-empty", 0o777), ("declared-full", 0o775)]
    {
        layer.append_data(&mut header(EntryType::Directory, mode, 0), directory, &[][..]).unwrap();
    }
    add_file(&mut layer, "bin/busybox", 0o755, &std::fs::read(busybox).unwrap());
    add_file(&mut layer, "bin/syscalls", 0o755, &std::fs::read(program).unwrap());
    add_file(&mut layer, "bin/observe", 0o755, include_bytes!("observe.sh"));
    add_file(&mut layer, "bin/owner-only", 0o700, b"#!/bin/sh\necho ran\n");
    add_file(&mut layer, "bin/runs-the-runtime", 0o755, b"#!/proc/self/exe --help\n");
    add_file(&mut layer, "bin/not-a-program", 0o755, b"echo ran\n");
    add_file(&mut layer, "etc/passwd", 0o644, PASSWD.as_bytes());
    add_file(&mut layer, "etc/group", 0o644, GROUPS.as_bytes());
    add_file(&mut layer, "declared-full/file", 0o640, b"content");
    for applet in APPLETS.split(' ') {
        layer
            .append_link(&mut header(EntryType::Symlink, 0o777, 0), format!("bin/{applet}"), "busybox")
            .unwrap();
    }
    for (link, target) in links {
        layer.append_link(&mut header(EntryType::Symlink, 0o777, 0), link, target).unwrap();
    }
    layer.into_inner().unwrap()
}

/// Writes a Docker archive.
pub async fn write(path: &Path, variant: Variant<'_>) {
    let mut archive = Builder::new(Vec::new());
    let mut digests = Vec::new();
    let mut names = Vec::new();
    for layer in [base_layer(path, variant.links).await].into_iter().chain(variant.layers) {
        let name = format!("layer-{}.tar", names.len());
        add_file(&mut archive, &name, 0o644, &layer);
        names.push(name);
        digests.push(format!("{:?}", ring::digest::digest(&ring::digest::SHA256, &layer)).to_lowercase());
    }

    let usual_settings = json!({
        "Cmd": ["sleep", "3600"],
        "Env": ["PATH=/bin", "FROM_IMAGE=1"],
        "Volumes": {"/declared-empty": {}, "/declared-full": {}},
    });
    let config = json!({
        "os": "linux",
        "architecture": host::system::architecture(std::env::consts::ARCH),
        "rootfs": {"type": "layers", "diff_ids": digests},
        "config": variant.settings.unwrap_or(usual_settings),
    });
    let manifest = json!([{"Config": "config.json", "RepoTags": [NAME], "Layers": names}]);
    add_file(&mut archive, "config.json", 0o644, config.to_string().as_bytes());
    add_file(&mut archive, "manifest.json", 0o644, manifest.to_string().as_bytes());
    std::fs::write(path, archive.into_inner().unwrap()).unwrap();
}
