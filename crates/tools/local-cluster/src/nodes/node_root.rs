//! A node's own root directory. It borrows this machine's programs and certificates, and sees nothing else of its files
//! except the cluster's volumes.
//!
//! The root is changed first and filled afterwards. Pods can write to it, so a symlink in it must not lead to this machine.

use std::ffi::CString;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use offload::PathExt;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind_recursive, mount_remount};

use crate::layout::mappings::Volume;
use crate::layout::{self, Description, Layout, PROGRAM, RESOLVER};
use crate::network::registry::mirrors;
use crate::nodes::environment;
use crate::owner::{delegation, user_namespace};

/// Where this machine's root is while the node's is filled.
const OLD_ROOT: &str = "/.machine";
const BORROWED_DIRECTORIES: [&str; 13] = [
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    "/nix",
    "/etc/alternatives",
    "/etc/apparmor.d",
    "/etc/ca-certificates",
    "/etc/cdi",
    "/etc/pki",
    "/etc/ssl",
    "/var/lib/ca-certificates",
];
/// Files in /etc.
const COPIED_FILES: [&str; 11] = [
    "group",
    "hosts",
    "ld.so.cache",
    "localtime",
    "machine-id",
    "netconfig",
    "nsswitch.conf",
    "os-release",
    "passwd",
    "protocols",
    "services",
];
/// Directories of /usr that network and storage plugins write to. In a user namespace, overlayfs cannot copy them up,
/// because their owner is not mapped.
const WRITABLE_IN_USR: [&str; 3] = ["libexec", "local/bin", "share"];
const RESTRICTED: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);

/// Makes the node's directory the root of this mount namespace.
pub fn enter(layout: &Layout, node: &str) -> Result<()> {
    let description = layout.description()?;
    let has_own_cgroups = delegation::isolate_node(node)?;

    // Symlinks of this machine resolve only while its root is the root.
    let borrowed = find_borrowed_directories();
    let mut files = read_copied_files();
    let index = layout::node_index(&description.nodes, node)?;
    let address = description.subnet.node(index);
    if let Some((_, hosts)) = files.iter_mut().find(|(path, _)| path == Path::new("/etc/hosts")) {
        hosts.extend(format!("\n{address} {node}\n{}", render_hosts(&description)).bytes());
    }
    files.push((RESOLVER.into(), environment::render_resolv_conf(&description).into()));

    change_root(&layout.node(node).join("root")).context("cannot change to the node's root directory")?;
    mount_kernel_file_systems(has_own_cgroups)?;
    let node_directory = on_machine(&layout.node(node));
    mount_own_directories(&node_directory)?;
    for directory in &borrowed {
        mount_borrowed(directory, &node_directory)
            .with_context(|| format!("cannot mount {}", directory.target.display()))?;
    }

    for (path, contents) in files {
        write_unless_equal(&path, &contents).with_context(|| format!("cannot write {}", path.display()))?;
    }
    bind(Path::new("/proc/self/exe"), Path::new(PROGRAM))?;
    make_read_only(Path::new(PROGRAM))?;
    for volume in description.volumes.iter().filter(|volume| volume.node.is_none_or(|only| only == index)) {
        mount_volume(volume).with_context(|| format!("cannot share {}", volume.source.display()))?;
    }
    // After the volumes, since one may bring the node's registries.yaml.
    if let Some(text) = mirrors::render(&description)? {
        let path = Path::new(mirrors::NODE_FILE);
        create_parent(path)?;
        host::files::write_atomic(path, text.as_bytes(), 0o600).context("cannot write registries.yaml")?;
    }

    rustix::mount::unmount(OLD_ROOT, UnmountFlags::DETACH).context("cannot unmount this machine's root")?;
    Ok(fs::remove_dir(OLD_ROOT)?)
}

/// Lines for /etc/hosts.
fn render_hosts(description: &Description) -> String {
    let mut text = String::new();
    for (name, addresses) in description.fixed_names() {
        for address in addresses {
            text += &format!("{address} {name}\n");
        }
    }
    text
}

fn on_machine(path: &Path) -> PathBuf {
    Path::new(OLD_ROOT).join(path.strip_prefix("/").unwrap_or(path))
}

fn find_borrowed_directories() -> Vec<Volume> {
    let mut paths: Vec<PathBuf> = BORROWED_DIRECTORIES.map(PathBuf::from).into();
    // A registries.yaml that the user may not read would keep the node from starting.
    if !user_namespace::is_inside() || File::open(mirrors::MACHINE_FILE).is_ok() {
        paths.push("/etc/skiff".into());
    }

    // These are often installed outside /usr.
    for program in ["containerd", "crun", "ctr", "etcd", "nft", "runc", "runsc"] {
        let Some(found) = host::system::access::find_program(program) else { continue };
        for file in found.canonicalize().into_iter().chain([found]) {
            if file.is_absolute() && !paths.iter().any(|path| file.starts_with(path)) {
                paths.extend(file.parent().map(Path::to_owned));
            }
        }
    }

    let resolve = |target: PathBuf| {
        Some(Volume { source: target.canonicalize().ok()?, target, read_only: true, node: None })
    };
    paths.into_iter().filter_map(resolve).collect()
}

/// No distribution has all of them.
fn read_copied_files() -> Vec<(PathBuf, Vec<u8>)> {
    let standard = COPIED_FILES.iter().map(|name| Path::new("/etc").join(name));
    let paths = standard.chain(std::env::var_os("SSL_CERT_FILE").map(PathBuf::from));
    paths.filter_map(|path| fs::read(&path).ok().map(|contents| (path, contents))).collect()
}

fn create_parent(path: &Path) -> std::io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)
}

fn write_unless_equal(path: &Path, contents: &[u8]) -> std::io::Result<()> {
    if fs::read(path).is_ok_and(|present| present == contents) {
        return Ok(());
    }

    create_parent(path)?;
    host::files::remove::remove_tree(path)?;
    fs::write(path, contents)
}

fn change_root(root: &Path) -> Result<()> {
    let old_root = root.join(OLD_ROOT.trim_start_matches('/'));
    host::files::remove::remove_tree(&old_root)?;
    fs::create_dir_all(&old_root)?;

    rustix::mount::mount_bind(root, root)?;
    rustix::process::pivot_root(root, &old_root)?;
    Ok(std::env::set_current_dir("/")?)
}

fn mount_new(kind: &str, path: &str, flags: MountFlags, options: &str) -> Result<()> {
    fs::create_dir_all(path).with_context(|| format!("cannot create {path}"))?;
    mount(kind, path, kind, flags, CString::new(options)?.as_c_str())
        .with_context(|| format!("cannot mount {path}"))
}

fn mount_kernel_file_systems(has_own_cgroups: bool) -> Result<()> {
    let inherit = |path: &str| bind(&on_machine(Path::new(path)), Path::new(path));
    inherit("/proc")?;
    inherit("/dev")?;

    // A new one shows the node's own links.
    mount_new("sysfs", "/sys", RESTRICTED, "")?;
    if !user_namespace::is_inside() {
        return inherit_mounts_below_sys();
    }

    // Without this machine's cgroups, which the kubelet would try to use.
    if has_own_cgroups {
        mount_new("cgroup2", delegation::MOUNT_POINT, RESTRICTED, "")?;
    }
    Ok(())
}

/// All but the BPF file system: CNI plugins pin their maps there by fixed names, so nodes would overwrite each other's.
fn inherit_mounts_below_sys() -> Result<()> {
    let machine_sys = on_machine(Path::new("/sys"));
    let mut inherited: Vec<PathBuf> = Vec::new();
    for mount in host::mount::table()? {
        let Ok(below) = mount.at.strip_prefix(&machine_sys) else { continue };
        let target = Path::new("/sys").join(below);
        let is_covered = inherited.iter().any(|parent| target.starts_with(parent));
        if mount.at != machine_sys
            && mount.kind != "bpf"
            && !is_covered
            && mount.at.exists()
            && target.exists()
        {
            bind(&mount.at, &target)?;
            inherited.push(target);
        }
    }
    Ok(())
}

fn mount_own_directories(node_directory: &Path) -> Result<()> {
    for (name, path) in [("var-lib", "/var/lib"), ("var-log", "/var/log")] {
        fs::create_dir_all(node_directory.join(name))?;
        bind(&node_directory.join(name), Path::new(path))?;
    }
    for (path, mode) in [("/run", "mode=755"), ("/tmp", "mode=1777"), ("/dev/shm", "mode=1777")] {
        mount_new("tmpfs", path, MountFlags::NOSUID | MountFlags::NODEV, mode)?;
    }

    for path in ["/home", "/mnt", "/opt", "/root", "/srv"] {
        fs::create_dir_all(path)?;
    }
    host::files::create_dir_if_missing(Path::new("/var/tmp"), 0o1777)?;
    link_if_missing(Path::new("../run"), Path::new("/var/run"))
}

fn link_if_missing(original: &Path, link: &Path) -> Result<()> {
    if link.symlink_metadata().is_err() {
        create_parent(link)?;
        std::os::unix::fs::symlink(original, link)?;
    }
    Ok(())
}

/// Shows a directory of this machine under a writable layer of the node's, or else read-only.
fn mount_borrowed(directory: &Volume, node_directory: &Path) -> Result<()> {
    if directory.source != directory.target && directory.source.starts_with("/usr") {
        return link_if_missing(&directory.source, &directory.target);
    }

    let source = on_machine(&directory.source);
    // An overlay would not show the mounts below the directory.
    let has_submounts =
        host::mount::table()?.iter().any(|mount| mount.at != source && mount.at.starts_with(&source));
    if !has_submounts {
        match mount_overlay(&source, &directory.target, node_directory) {
            Ok(()) => return Ok(()),
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "the directory is read-only on this node")
            }
        }
    }
    mount_volume(directory)
}

fn mount_overlay(source: &Path, target: &Path, node_directory: &Path) -> Result<()> {
    let target = target.to_string_lossy();
    let layer = node_directory.join("overlays").join(target.replace('/', "_"));
    let upper = layer.join("upper");
    if target == "/usr" && !upper.exists() {
        for path in WRITABLE_IN_USR {
            fs::create_dir_all(upper.join(path))?;
        }
    }

    let mut options = Vec::new();
    // Descriptors stand for the paths, in which a comma or colon would be syntax.
    let mut handles = Vec::new();
    for (option, path) in [("lowerdir", source), ("upperdir", &upper), ("workdir", &layer.join("work"))] {
        fs::create_dir_all(path)?;
        let handle = File::open(path)?;
        options.push(format!("{option}=/proc/self/fd/{}", handle.as_raw_fd()));
        handles.push(handle);
    }
    if user_namespace::is_inside() {
        options.push("userxattr".to_owned());
    }

    mount_new("overlay", &target, MountFlags::empty(), &options.join(","))
}

fn mount_volume(volume: &Volume) -> Result<()> {
    bind(&on_machine(&volume.source), &volume.target)?;
    if volume.read_only {
        make_read_only(&volume.target.canonicalize()?)?;
    }
    Ok(())
}

fn bind(source: &Path, target: &Path) -> Result<()> {
    if source.stat()?.is_dir() {
        fs::create_dir_all(target)?;
    } else if !target.exists() {
        create_parent(target)?;
        File::create_new(target)?;
    }
    mount_bind_recursive(source, target).with_context(|| format!("cannot mount {}", target.display()))
}

fn make_read_only(tree: &Path) -> Result<()> {
    for mount in host::mount::table()?.iter().filter(|mount| mount.at.starts_with(tree)) {
        // A user namespace may not clear these flags. statvfs reports them with the values that mount takes.
        let current = MountFlags::from_bits_retain(rustix::fs::statvfs(&mount.at)?.f_flag.bits().try_into()?);
        mount_remount(&mount.at, MountFlags::BIND | MountFlags::RDONLY | (current & RESTRICTED), "")
            .with_context(|| format!("cannot make {} read-only", mount.at.display()))?;
    }
    Ok(())
}
