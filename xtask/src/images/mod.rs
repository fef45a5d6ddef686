//! The container images of the demo and the tests, built from Debian 12's packages: there is no registry to pull from,
//! and an image that the repository builds is one whose content can be read here. What this does not do: resolve
//! package dependencies; each image names all it needs.

mod applications;
mod archive;
mod licences;
mod skiff;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use archive::Layer;

use crate::debian;

/// An image's files and entry point.
struct Image {
    /// The reference under which a runtime knows it; also the name of the archive.
    reference: &'static str,
    archive: &'static str,
    packages: &'static [&'static str],
    /// Installed files or directories: path in the repository, path below the root.
    copies: &'static [(&'static str, &'static str)],
    /// Further files: path below the root, content.
    files: &'static [(&'static str, &'static str)],
    /// Empty directories that the program expects.
    directories: &'static [&'static str],
    /// Symbolic links: path below the root, target.
    links: &'static [(&'static str, &'static str)],
    config: fn() -> Value,
}

const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nwww-data:x:33:33:www-data:/var/www:/bin/false\n\
                      nobody:x:65534:65534:nobody:/nonexistent:/bin/false\n";
const GROUP: &str = "root:x:0:\nwww-data:x:33:\nnogroup:x:65534:\n";

/// Serves the mounted page and reports the pod's name. While `/run/draining` exists, each response closes its
/// connection and the readiness probe fails, so clients move on without a failed request before SIGQUIT.
const NGINX_CONF: &str = "\
daemon off;
user www-data;
worker_processes 1;
error_log /dev/stderr warn;
pid /run/nginx.pid;
events { worker_connections 1024; }
http {
  include /etc/nginx/mime.types;
  access_log off;
  keepalive_timeout 60s;
  keepalive_requests 1000000;
  server {
    listen 80 backlog=1024;
    root /usr/share/nginx/html;
    add_header X-Pod $hostname always;
    location / { if (-f /run/draining) { rewrite ^(.*)$ /draining$1 last; } }
    location /draining/ { internal; keepalive_timeout 0; alias /usr/share/nginx/html/; }
    location = /healthz { if (-f /run/draining) { return 503; } return 200 'ok\\n'; }
  }
}
";

const IMAGES: &[Image] = &[
    Image {
        reference: "skiff.local/nginx:1.22",
        archive: "nginx.tar",
        packages: &[
            "nginx",
            "nginx-common",
            "libc6",
            "libcrypt1",
            "libpcre2-8-0",
            "libssl3",
            "zlib1g",
            "libgcc-s1",
            "gcc-12-base",
            "busybox-static",
        ],
        copies: &[],
        files: &[
            ("etc/passwd", PASSWD),
            ("etc/group", GROUP),
            ("etc/nginx/nginx.conf", NGINX_CONF),
            ("usr/share/nginx/html/index.html", "no page is mounted here\n"),
        ],
        directories: &["run", "tmp", "var/log/nginx", "var/lib/nginx", "root"],
        links: &[
            ("bin/sh", "busybox"),
            ("bin/touch", "busybox"),
            ("bin/sleep", "busybox"),
            ("bin/wget", "busybox"),
            ("bin/nslookup", "busybox"),
            ("bin/timeout", "busybox"),
        ],
        config: || {
            json!({
                "Cmd": ["/usr/sbin/nginx"],
                "Env": ["PATH=/usr/sbin:/usr/bin:/sbin:/bin"],
                "ExposedPorts": {"80/tcp": {}},
                "StopSignal": "SIGQUIT",
            })
        },
    },
    Image {
        reference: "skiff.local/busybox:1.35",
        archive: "busybox.tar",
        packages: &["busybox-static"],
        copies: &[],
        files: &[("etc/passwd", PASSWD), ("etc/group", GROUP)],
        directories: &["run", "tmp", "root", "var/tmp"],
        links: &[
            ("bin/sh", "busybox"),
            ("bin/sleep", "busybox"),
            ("bin/wget", "busybox"),
            ("bin/nslookup", "busybox"),
            ("bin/cat", "busybox"),
            ("bin/ls", "busybox"),
            ("bin/echo", "busybox"),
            ("bin/httpd", "busybox"),
            ("bin/nc", "busybox"),
            ("bin/env", "busybox"),
            ("bin/hostname", "busybox"),
            ("bin/id", "busybox"),
            ("bin/true", "busybox"),
            ("bin/false", "busybox"),
            ("bin/kill", "busybox"),
            ("bin/ps", "busybox"),
            ("bin/ip", "busybox"),
            ("bin/test", "busybox"),
            ("bin/touch", "busybox"),
            ("bin/stat", "busybox"),
        ],
        config: || json!({"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]}),
    },
];

/// Builds every image that is missing from `out`, or older than this program.
pub fn build(out: &Path) -> Result<()> {
    build_all(IMAGES, Layer::Gzip, out)
}

/// The same for the large images that only tests need. They get a subdirectory, so that other clusters do not import them.
pub fn build_applications(out: &Path) -> Result<()> {
    build_all(applications::IMAGES, Layer::Plain, &out.join("applications"))
}

/// Builds Skiff's own image from `out/bin/skiff`. It is never taken as fresh, since that binary changes.
pub fn build_skiff(out: &Path) -> Result<()> {
    let repository = crate::system::repository();
    let script = repository.join("scripts/releasing/notices");
    crate::system::run(crate::system::text(&script)?, &["out/notices"], &repository)?;

    build_image(&skiff::IMAGE, Layer::Plain, &out.join("skiff"))
}

fn build_all(images: &[Image], layer: Layer, out: &Path) -> Result<()> {
    fs::create_dir_all(out).with_context(|| format!("cannot make {}", out.display()))?;
    let built_by = fs::metadata(std::env::current_exe()?)?.modified()?;
    for image in images {
        let archive = out.join(image.archive);
        let fresh = fs::metadata(&archive).and_then(|file| file.modified()).is_ok_and(|made| made > built_by);
        if !fresh {
            build_image(image, layer, out)?;
        }
    }
    Ok(())
}

fn build_image(image: &Image, layer: Layer, out: &Path) -> Result<()> {
    let archive = out.join(image.archive);
    let root = out.join("root").join(image.archive);
    assemble(image, &root, &out.join("packages"))?;
    archive::write(&root, image.reference, (image.config)(), layer, &archive)?;
    crate::system::remove_build_output(&root)?;
    println!("{} -> {}", image.reference, archive.display());
    Ok(())
}

/// Unpacks the packages and adds the image's own files.
fn assemble(image: &Image, root: &Path, packages: &Path) -> Result<()> {
    if root.exists() {
        crate::system::remove_build_output(root)?;
    }
    fs::create_dir_all(root)?;

    let files = debian::fetch_all(image.packages, packages)?;
    for file in &files {
        debian::extract(file, root)?;
    }
    licences::remove_other_documentation(root)?;
    licences::add_notices(root, &files, packages)?;

    for (from, to) in image.copies {
        let to = root.join(to);
        let to = to.to_str().context("image paths are UTF-8")?;
        crate::system::run("cp", &["--recursive", "--dereference", from, to], &crate::system::repository())
            .context("run `make setup-tests` first")?;
    }
    for directory in image.directories {
        fs::create_dir_all(root.join(directory))?;
    }
    for (path, content) in image.files {
        let file = root.join(path);
        fs::create_dir_all(file.parent().context("an image file has a parent directory")?)?;
        fs::write(file, content)?;
    }
    for (path, target) in image.links {
        std::os::unix::fs::symlink(target, root.join(path)).with_context(|| format!("cannot link {path}"))?;
    }
    Ok(())
}
