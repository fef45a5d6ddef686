//! The root file system of the virtual machine: programs of the host with the libraries that they load, modules of the
//! kernel, and what the caller adds; packed as an initramfs. The layout is Debian's, so that paths which programs hold
//! inside are right.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::kernel::Kernel;
use crate::system::text;

/// The search path for programs.
const PATH: [&str; 2] = ["/usr/sbin", "/usr/bin"];

/// Directories below `kernel/` with modules for packet filtering, links, overlayfs and quotas. Device drivers are left out.
const MODULES: &[&str] = &[
    "arch",
    "crypto",
    "drivers/block/loop.ko",
    "drivers/net/dummy.ko",
    "drivers/net/tun.ko",
    "drivers/net/veth.ko",
    "drivers/net/vxlan",
    "drivers/net/wireguard",
    "fs/overlayfs",
    "fs/quota",
    "fs/xfs",
    "lib",
    "net",
];

/// The directory that becomes the initramfs.
pub struct Root(PathBuf);

impl Root {
    /// An empty one.
    pub fn new(path: PathBuf) -> Result<Self> {
        let directories = [
            "dev",
            "etc/systemd/system",
            "mnt",
            "proc",
            "root",
            "run",
            "images",
            "sys",
            "tests",
            "tmp",
            "var/lib",
        ];
        for directory in directories.iter().chain(&["usr/bin", "usr/sbin", "usr/lib/modules", "usr/lib64"]) {
            fs::create_dir_all(path.join(directory))
                .with_context(|| format!("cannot make {}", path.join(directory).display()))?;
        }
        for merged in ["bin", "sbin", "lib", "lib64"] {
            symlink(format!("usr/{merged}"), path.join(merged))?;
        }
        symlink("busybox", path.join("usr/bin/sh"))?;
        Ok(Self(path))
    }

    /// A program of the host, by its name or its path, wherever its links lead.
    pub fn program(&self, name: &str) -> Result<()> {
        let found = PATH.iter().map(|directory| Path::new(directory).join(name)).find(|path| path.exists());
        let named = found.with_context(|| format!("{name} is not installed; run scripts/setup --tests"))?;
        let real = fs::canonicalize(&named)?;
        self.copy(&real)?;
        if real != named && !self.inside(&named).exists() {
            symlink(&real, self.inside(&named)).with_context(|| format!("cannot link {name}"))?;
        }
        self.libraries(&real)
    }

    /// Copies the iptables match and target extensions.
    pub fn iptables_extensions(&self) -> Result<()> {
        let directory = Path::new("/usr/lib/x86_64-linux-gnu/xtables");
        for entry in
            fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?
        {
            self.copy(&entry?.path())?;
        }

        // This one needs libm, which iptables itself does not.
        self.libraries(&directory.join("libxt_statistic.so"))
    }

    /// Copies a binary, without its debug information, to a path in the VM.
    pub fn stripped(&self, binary: &Path, to: &str) -> Result<()> {
        let target = self.0.join(to);
        // The programs run in another directory.
        let binary = std::path::absolute(binary)?;

        crate::system::run("strip", &["--strip-debug", "-o", text(&target)?, text(&binary)?], &self.0)?;
        self.libraries(&binary)
    }

    /// The kernel's modules, with the index that `modprobe` reads.
    pub fn modules(&self, kernel: &Kernel) -> Result<()> {
        let target = self.0.join("usr/lib/modules").join(&kernel.release);
        fs::create_dir_all(target.join("kernel"))?;
        for index in ["modules.builtin", "modules.builtin.modinfo", "modules.order"] {
            fs::copy(kernel.modules.join(index), target.join(index))?;
        }
        for module in MODULES {
            let below = Path::new("kernel").join(module);
            let parent = target.join(&below).parent().context("a module has a parent directory")?.to_owned();
            fs::create_dir_all(&parent)?;
            let source = kernel.modules.join(&below);
            crate::system::run("cp", &["--recursive", text(&source)?, text(&parent)?], &self.0)?;
        }
        crate::system::run("depmod", &["--basedir", text(&self.0)?, &kernel.release], &self.0)?;
        Ok(())
    }

    /// A program in the shell's language.
    pub fn script(&self, path: &str, content: &str) -> Result<()> {
        self.file(path, content)?;
        Ok(fs::set_permissions(self.0.join(path), fs::Permissions::from_mode(0o755))?)
    }

    /// A text.
    pub fn file(&self, path: &str, content: &str) -> Result<()> {
        fs::write(self.0.join(path), content).with_context(|| format!("cannot write {path}"))
    }

    /// Writes the archive that the kernel unpacks.
    pub fn pack(&self, archive: &Path) -> Result<()> {
        let pack = r#"find . | cpio --quiet --create --format=newc --owner=0:0 >"$1""#;
        crate::system::run("bash", &["-o", "pipefail", "-c", pack, "pack", text(archive)?], &self.0)?;
        Ok(())
    }

    /// Copies a file into the VM's root.
    pub fn place(&self, file: &Path, to: &str) -> Result<()> {
        fs::copy(file, self.0.join(to)).with_context(|| format!("cannot copy {}", file.display()))?;
        Ok(())
    }

    /// Copies a host file to the same path.
    fn copy(&self, path: &Path) -> Result<()> {
        let target = self.inside(path);
        if target.exists() {
            return Ok(());
        }
        let directory = target.parent().context("a file has a parent directory")?;
        fs::create_dir_all(directory)?;
        fs::copy(path, &target).with_context(|| format!("cannot copy {}", path.display()))?;
        Ok(())
    }

    /// Copies a program's shared libraries, if it has any.
    fn libraries(&self, program: &Path) -> Result<()> {
        let listing = match crate::system::run("ldd", &[text(program)?], &self.0) {
            Ok(listing) => String::from_utf8(listing)?,
            Err(error) if error.to_string().contains("not a dynamic executable") => return Ok(()),
            Err(error) => return Err(error),
        };
        listing.lines().filter_map(library).try_for_each(|library| self.copy(Path::new(library)))
    }

    fn inside(&self, path: &Path) -> PathBuf {
        self.0.join(path.strip_prefix("/").unwrap_or(path))
    }
}

/// The file of one line of `ldd`. The kernel's own (vdso) has none.
fn library(line: &str) -> Option<&str> {
    line.split_whitespace().find(|word| word.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_may_have_a_relative_path() {
        let directory = tempfile::tempdir().expect("a directory");
        let depth = std::env::current_dir().expect("a working directory").components().count() - 1;
        let relative = Path::new("src/..").join("../".repeat(depth)).join("bin/true");

        Root(directory.path().to_owned()).stripped(&relative, "true").expect("a copy");
        assert!(directory.path().join("true").exists());
    }

    #[test]
    fn only_libraries_with_a_path_are_listed() {
        let lines = [
            "\tlinux-vdso.so.1 (0x00007ffc6e3f2000)",
            "\tlibmnl.so.0 => /lib/x86_64-linux-gnu/libmnl.so.0 (0x00007f2f0)",
            "\t/lib64/ld-linux-x86-64.so.2 (0x00007f2f)",
            "\tstatically linked",
        ];
        let found: Vec<&str> = lines.into_iter().filter_map(library).collect();
        assert_eq!(found, ["/lib/x86_64-linux-gnu/libmnl.so.0", "/lib64/ld-linux-x86-64.so.2"]);
    }
}
