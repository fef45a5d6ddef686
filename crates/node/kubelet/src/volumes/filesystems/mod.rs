//! Creates, checks, mounts and grows file systems, with the host's programs. For cloud disks and local volumes.

mod blank;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use host::process::{Command, Runner};
use host::system::{CAP_SYS_RESOURCE, has_capability};
use offload::PathExt;
use offload::fs::File;

use self::blank::first_written_block;

const SUPPORTED: [&str; 4] = ["ext4", "ext3", "ext2", "xfs"];
/// Only detects a hang: checking a large file system takes long.
const TOOL_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// Which devices without a known signature may be formatted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Blank {
    Zeroes,
    /// Some clouds return random bytes for unwritten blocks.
    ZeroesOrNoise,
    /// Local disks are handed out again after `wipefs`, which leaves the old data.
    AnyContent,
}

/// The parameters for staging a volume.
pub(crate) struct MountSpec<'a> {
    /// Empty for any supported type.
    pub fs_type: &'a str,
    pub options: &'a [String],
    pub blank: Blank,
    /// The UID of the VolumeAttachment; empty if there is none.
    ///
    /// Stored data: it is also empty if an earlier release attached the volume.
    pub attachment: &'a str,
}

/// A program whose last argument is a path.
pub(crate) fn tool_command(program: &str, arguments: &[&str], path: &Path) -> Command {
    Command::new(program).args(arguments.iter().copied()).args([OsString::from(path)]).timeout(TOOL_TIMEOUT)
}

fn is_ext(fs_type: &str) -> bool {
    fs_type.starts_with("ext")
}

/// The type of the file system or other content that has a known signature.
async fn probe_signature(runner: &dyn Runner, device: &Path) -> Result<Option<String>> {
    let output = runner.output(&tool_command("blkid", &["-p", "-o", "export"], device)).await?;
    let text = String::from_utf8_lossy(&output.stdout);
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));

    match (output.status, field("PTTYPE="), field("TYPE=")) {
        (0, Some(table), _) => Ok(Some(format!("a {table} partition table"))),
        (0, None, Some(fs_type)) => Ok(Some(fs_type.to_owned())),
        // blkid's exit code for a device in which it recognizes nothing.
        (2, ..) => Ok(None),
        (status, ..) => bail!(
            "blkid cannot tell what {} holds (exit code {status}); it was left untouched",
            device.display()
        ),
    }
}

pub(crate) async fn has_signature(runner: &dyn Runner, device: &Path) -> Result<bool> {
    Ok(probe_signature(runner, device).await?.is_some())
}

/// Mounts a device of `size` bytes at `target`, after formatting it if it is blank.
pub(crate) async fn mount(
    runner: &dyn Runner,
    device: &Path,
    size: u64,
    desired: &MountSpec<'_>,
    target: &Path,
) -> Result<()> {
    let name = device.display();
    let desired_type = desired.fs_type;
    ensure!(
        desired_type.is_empty() || SUPPORTED.contains(&desired_type),
        "fsType {desired_type:?} is not supported; use one of {}",
        SUPPORTED.join(", ")
    );
    let is_read_only =
        desired.options.iter().flat_map(|options| options.split(',')).any(|option| option == "ro");

    // Exists while `mkfs` runs, so that what an interrupted one wrote is not taken for the user's data. It counts only
    // within one attachment, during which no other node can have written.
    let marker = target.with_file_name("formatting");
    let was_interrupted = !desired.attachment.is_empty()
        && offload::fs::read_to_string(&marker).is_ok_and(|uid| uid == desired.attachment);
    let content = if was_interrupted { None } else { probe_signature(runner, device).await? };

    let fs_type = match content {
        Some(found) => {
            ensure!(
                SUPPORTED.contains(&found.as_str())
                    && (desired_type.is_empty() || is_ext(desired_type) == is_ext(&found)),
                "{name} already contains {found}, not {}; it was left untouched",
                if desired_type.is_empty() { "a supported file system" } else { desired_type }
            );
            if is_ext(&found) && !is_read_only {
                check_and_repair(runner, device, size).await?;
            }
            found
        }
        None => {
            ensure!(!is_read_only, "{name} has no file system, and a read-only volume is not formatted");
            if !was_interrupted && desired.blank != Blank::AnyContent {
                require_blank(device, size, desired.blank == Blank::ZeroesOrNoise).await?;
            }

            let fs_type = if desired_type.is_empty() { SUPPORTED[0] } else { desired_type };
            host::files::write_atomic(&marker, desired.attachment.as_bytes(), 0o600)?;
            tracing::info!(device = %name, kind = fs_type, "formatting a blank disk");
            let arguments: &[&str] = if is_ext(fs_type) { &["-F", "-m0"] } else { &["-f"] };
            runner.run(&tool_command(&format!("mkfs.{fs_type}"), arguments, device)).await?;
            fs_type.to_owned()
        }
    };

    if marker.is_present() {
        offload::fs::remove_file(&marker)?;
    }
    // A crash must not bring the marker back once there is data.
    File::open(marker.parent().unwrap_or(target))?.sync_all()?;

    // A disk that was restored from a snapshot has its origin's UUID, and XFS refuses to mount a duplicate.
    let mut options = vec![if is_ext(&fs_type) { "defaults" } else { "nouuid" }];
    options.extend(desired.options.iter().map(String::as_str));
    let command = tool_command("mount", &["-t", &fs_type, "-o", &options.join(",")], device).args([target]);
    runner.run(&command).await?;
    Ok(())
}

/// Fails if the device is mounted anywhere, or otherwise claimed.
fn open_exclusively(device: &Path) -> std::io::Result<File> {
    use rustix::fs::{Mode, OFlags};
    let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
    let descriptor = offload::in_place(|| rustix::fs::open(device, flags, Mode::empty()))?;
    Ok(descriptor.into())
}

async fn require_blank(device: &Path, size: u64, allow_noise: bool) -> Result<()> {
    let name = device.display();
    let owned = device.to_owned();
    let written = small_code::spawn_blocking(move || {
        first_written_block(&open_exclusively(&owned)?, size, allow_noise)
    });

    match written.await?.with_context(|| format!("cannot check that {name} is blank"))? {
        None => Ok(()),
        Some(offset) => {
            bail!("{name} has an unknown file system or other data at byte {offset}; it was left untouched")
        }
    }
}

/// Makes the repairs that are safe without a user, as a boot does.
async fn check_and_repair(runner: &dyn Runner, device: &Path, size: u64) -> Result<()> {
    // Still mounted in some container's namespace.
    if open_exclusively(device).is_err() {
        return Ok(());
    }

    let must_grow_now = !can_grow_ext_online() && is_ext_smaller_than(device, size)?;
    let flags = if must_grow_now { "-pf" } else { "-p" };
    let output = runner.output(&tool_command("e2fsck", &[flags], device)).await?;
    // Lower exit codes mean that all errors were corrected.
    if output.status >= 4 {
        let printed = [output.stderr, output.stdout].concat();
        let excerpt: String = String::from_utf8_lossy(&printed).chars().take(500).collect();
        bail!("e2fsck could not repair {} (exit code {}): {excerpt}", device.display(), output.status);
    }

    if must_grow_now {
        runner.run(&tool_command("resize2fs", &[], device)).await?;
    }
    Ok(())
}

/// The kernel grows a mounted ext file system only with `CAP_SYS_RESOURCE`, which some sandboxes withhold.
fn can_grow_ext_online() -> bool {
    has_capability(CAP_SYS_RESOURCE)
}

/// Compares the size in the superblock, allowing for a last block group that was too small to use.
fn is_ext_smaller_than(device: &Path, size: u64) -> Result<bool> {
    use std::os::unix::fs::FileExt as _;
    const SLACK: u64 = 64 << 20;
    let mut superblock = [0; 1024];
    File::open(device)?.read_exact_at(&mut superblock, 1024)?;

    let field = |at: usize| {
        superblock[at..at + 4].iter().rev().fold(0, |value, byte| (value << 8) | u64::from(*byte))
    };
    // The fields `s_blocks_count_hi`, `s_blocks_count_lo` and `s_log_block_size`, all little-endian.
    let blocks = (field(0x150) << 32) | field(0x4);
    let block_size = 1024_u64 << field(0x18).min(6);
    Ok(blocks.saturating_mul(block_size).saturating_add(SLACK) < size)
}

/// Grows the file system that is mounted at `mount_point` to the size of its device.
pub(crate) async fn grow(runner: &dyn Runner, device: &Path, size: u64, mount_point: &Path) -> Result<()> {
    if !is_ext(&host::mount::filesystem_of(mount_point)?) {
        runner.run(&tool_command("xfs_growfs", &["-d"], mount_point)).await?;
    } else if can_grow_ext_online() {
        runner.run(&tool_command("resize2fs", &[], device)).await?;
    } else {
        ensure!(
            !is_ext_smaller_than(device, size)?,
            "without CAP_SYS_RESOURCE a mounted ext file system cannot grow; restart the pods that use the volume"
        );
    }
    Ok(())
}
