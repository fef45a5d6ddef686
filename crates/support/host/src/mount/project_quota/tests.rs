//! Quotas on real file systems. Many kernels have none, so those tests are ignored outside the VM.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::symlink;

use tempfile::TempDir;

use super::*;

const MIB: u64 = 1 << 20;
const FILE_SYSTEMS: [&str; 2] = ["xfs", "ext4"];
/// Root ignores the limits of ext4.
const USER: u32 = 1000;

#[expect(clippy::disallowed_methods, reason = "this is the crate that starts processes")]
fn shell(script: &str) -> String {
    let output = std::process::Command::new("sh").args(["-ec", script]).output().expect("a shell");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A file system in an image file.
struct Disk {
    kind: &'static str,
    directory: TempDir,
}

impl Disk {
    fn new(kind: &'static str) -> Self {
        let disk = Self { kind, directory: tempfile::tempdir().expect("a directory") };
        let root = disk.directory.path().display();
        let options = if kind == "xfs" { "" } else { "-b 4096 -I 256 -O quota,project" };
        shell(&format!(
            "modprobe -a loop quota_v2 {kind}; cd {root}; chmod 755 .; mkdir mnt; truncate -s 300M image; mkfs.{kind} -q {options} image"
        ));
        disk.mount("prjquota");
        disk
    }

    fn mount(&self, options: &str) {
        shell(&format!(
            "cd {}; mount -t {} -o loop,{options} image mnt",
            self.directory.path().display(),
            self.kind
        ));
    }

    fn unmount(&self) {
        shell(&format!("umount -d {}", self.path("").display()));
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join("mnt").join(name)
    }

    fn volume(&self, name: &str) -> PathBuf {
        crate::files::create_dir(&self.path(name), 0o777).expect("created");
        self.path(name)
    }

    /// The projects other than 0 that `xfs_quota` knows a limit of, with that in KiB.
    fn reported_limits(&self) -> Vec<(u32, u64)> {
        let report = shell(&format!("xfs_quota -f -x -c 'report -p -b -n -N' {}", self.path("").display()));
        let parse = |line: &str| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            Some((fields.first()?.strip_prefix('#')?.parse().ok()?, fields.get(3)?.parse().ok()?))
        };
        report.lines().filter_map(parse).filter(|(project, limit)| *project != 0 && *limit != 0).collect()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.unmount();
    }
}

fn open(path: &Path) -> OwnedFd {
    File::open(path).expect("opened").into()
}

fn project_of(path: &Path) -> u32 {
    Attributes::read(&open(path)).expect("its attributes").project
}

fn set_project(path: &Path, project: u32) {
    let file = open(path);
    Attributes::read(&file).expect("its attributes").with_project(project, true).write(&file).expect("set");
}

/// Runs in a thread of its own, without capabilities.
fn as_user<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let switch_and_work = || {
        rustix::thread::set_thread_uid(rustix::fs::Uid::from_raw(USER)).expect("another user");
        work()
    };
    std::thread::scope(|scope| scope.spawn(switch_and_work).join().expect("it has finished"))
}

fn is_over_quota(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::QuotaExceeded | ErrorKind::StorageFull)
}

/// How many whole MiB fit into a new file in `directory`, up to 32.
fn mebibytes_that_fit(directory: &Path) -> u64 {
    let path = directory.join("filler");
    let count = as_user(|| {
        let mut file = File::create(&path).expect("created");
        let mut write = || file.write_all(&vec![1; MIB as usize]).and_then(|()| file.sync_all());
        (0..32)
            .take_while(|_| write().inspect_err(|error| assert!(is_over_quota(error), "{error}")).is_ok())
            .count()
    });

    // XFS frees a removed file's blocks in the background.
    File::create(&path).expect("truncated");
    fs::remove_file(&path).expect("removed");
    count as u64
}

#[test]
fn ids_are_derived_as_in_format_1() {
    assert_eq!(derive_ids(131, 1_800_000_000, 5)[..2], [1_787_235_034, 1_483_027_151]);
}

#[test]
fn both_project_files_name_ids() {
    assert_eq!(Vec::from_iter(ids_in("# logs\nlogs:42\n\n1073741900:/srv/a\n")), [42, 1_073_741_900]);
}

#[test]
fn another_file_system_is_named_and_has_nothing_to_release() {
    let error = check(Path::new("/proc/not/yet")).expect_err("it has no quotas").to_string();
    assert_eq!(
        error,
        "its file system, proc at /proc, has no project quotas; use a directory on XFS or ext4"
    );
    assert!(!is_limited(Path::new("/proc")).expect("inspected"));

    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join("file"), "").expect("written");
    for path in
        [Path::new("/proc"), directory.path(), &directory.path().join("file"), &directory.path().join("gone")]
    {
        release(path).expect("nothing to do");
    }
}

#[test]
#[ignore = "needs a kernel with quotas; `cargo xtask vm` runs it"]
fn a_limit_holds_grows_follows_its_directory_and_is_released() {
    for disk in FILE_SYSTEMS.into_iter().map(Disk::new) {
        check(&disk.path("not/yet")).expect("it has quotas");
        let (volume, incoming) = (disk.volume("volume"), disk.volume("incoming"));
        assert!(!is_limited(&volume).expect("inspected"));

        limit(&volume, 4 * MIB + MIB / 2).expect("limited");
        assert!(is_limited(&volume).expect("inspected"));
        assert_eq!(disk.reported_limits(), [(project_of(&volume), 4608)], "{}", disk.kind);
        assert_eq!(crate::system::disk(&volume).expect("its size").total, 4 * MIB + MIB / 2);
        assert_eq!(mebibytes_that_fit(&disk.volume("volume/below")), 4, "{}", disk.kind);

        limit(&volume, 8 * MIB + MIB / 2).expect("raised");
        limit(&volume, MIB).expect("left as it is");
        assert_eq!(mebibytes_that_fit(&volume), 8, "{}", disk.kind);

        limit(&incoming, 2 * MIB + MIB / 2).expect("limited");
        fs::rename(&volume, disk.path("replaced")).expect("set aside");
        fs::rename(&incoming, &volume).expect("renamed");
        assert!(is_limited(&volume).expect("inspected"));
        assert_eq!(
            [&volume, &disk.path("replaced")].map(|path| mebibytes_that_fit(path)),
            [2, 8],
            "{}",
            disk.kind
        );

        release(&disk.path("replaced")).expect("released");
        assert_eq!(disk.reported_limits(), [(project_of(&volume), 2560)], "{}", disk.kind);
    }
}

#[test]
#[ignore = "needs a kernel with quotas; `cargo xtask vm` runs it"]
fn existing_and_empty_files_count_and_links_lead_nowhere() {
    for disk in FILE_SYSTEMS.into_iter().map(Disk::new) {
        let (volume, outside) = (disk.volume("volume"), disk.volume("outside"));
        fs::write(disk.volume("volume/below").join("data"), vec![1; 3 * MIB as usize]).expect("written");
        symlink(&outside, volume.join("link")).expect("linked");
        shell(&format!("mkfifo {}/pipe", volume.display()));

        limit(&volume, 4 * MIB + MIB / 2).expect("limited");
        assert_eq!(mebibytes_that_fit(&volume.join("below")), 1, "{}", disk.kind);
        assert_eq!(project_of(&outside), 0);

        limit(&outside, 100 << 10).expect("limited");
        let refusal =
            as_user(|| (0..1100).find_map(|name| File::create(outside.join(name.to_string())).err()));
        assert!(refusal.is_some_and(|error| is_over_quota(&error)), "{}", disk.kind);
    }
}

#[test]
#[ignore = "needs a kernel with quotas; `cargo xtask vm` runs it"]
fn the_projects_of_others_are_left_alone() {
    for disk in FILE_SYSTEMS.into_iter().map(Disk::new) {
        let (volume, other) = (disk.volume("volume"), disk.volume("other"));
        let candidates = candidate_ids(&open(&volume)).expect("derived");
        set_project(&other, candidates[0]);
        Quota::set_limits(&open(&other), candidates[1], 64, 0).expect("set");
        let free = free_id(&open(&volume), &candidates, &[candidates[2]].into());
        assert_eq!(free.expect("an ID"), candidates[3], "{}", disk.kind);

        let nested = disk.volume("other/nested");
        assert!(matches!(check(&other), Err(QuotaError::Nested(_))));
        assert!(matches!(limit(&nested, MIB), Err(QuotaError::Nested(_))));

        // A directory whose owner has given it another's ID.
        let impostor = disk.volume("impostor");
        limit(&volume, MIB).expect("limited");
        set_project(&impostor, project_of(&volume));
        assert!(!is_limited(&impostor).expect("inspected"));
        release(&impostor).expect("nothing to do");
        limit(&impostor, 2 * MIB).expect("limited");

        let limits = disk.reported_limits();
        assert!(limits.contains(&(project_of(&volume), 1024)), "{limits:?}");
        assert!(limits.contains(&(project_of(&impostor), 2048)), "{limits:?}");
        assert!(matches!(as_user(|| check(&disk.path(""))), Err(QuotaError::NotPermitted)));
    }
}

#[test]
#[ignore = "needs a kernel with quotas; `cargo xtask vm` runs it"]
fn a_mount_without_enforcement_is_noticed() {
    for disk in FILE_SYSTEMS.into_iter().map(Disk::new) {
        let volume = disk.volume("volume");
        limit(&volume, MIB + MIB / 2).expect("limited");

        for options in if disk.kind == "xfs" { &["pqnoenforce", "rw"][..] } else { &["rw"] } {
            disk.unmount();
            disk.mount(options);
            assert!(!is_limited(&volume).expect("inspected"), "{} with {options}", disk.kind);
            let error = limit(&volume, MIB).expect_err("it is not enforced").to_string();
            assert!(error.contains(disk.kind) && error.contains("with the option prjquota"), "{error}");
        }

        disk.unmount();
        disk.mount("prjquota");
        limit(&volume, MIB + MIB / 2).expect("limited");
        assert_eq!(mebibytes_that_fit(&volume), 1, "{}", disk.kind);

        disk.unmount();
        disk.mount("rw");
        release(&volume).expect("its removal is not held up");
    }
}

/// System calls from this number on fail with ENOSYS.
#[expect(unsafe_code, reason = "only the launcher loads filters otherwise")]
fn hide_from_this_thread(first_hidden: u32) {
    let mut instructions = crate::containers::seccomp::hide_newer_syscalls(first_hidden - 1).instructions;
    let program =
        libc::sock_fprog { len: instructions.len() as u16, filter: instructions.as_mut_ptr().cast() };
    // SAFETY: `program` describes the instructions, which the kernel verifies and copies.
    assert_eq!(unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &program) }, 0);
}

#[test]
#[ignore = "needs a kernel with quotas; `cargo xtask vm` runs it"]
fn a_kernel_without_quotactl_fd_has_quotas_too() {
    for disk in FILE_SYSTEMS.into_iter().map(Disk::new) {
        let volume = disk.volume("volume");
        let as_before_5_14 = || {
            hide_from_this_thread(libc::SYS_quotactl_fd as u32);
            limit(&volume, MIB).expect("limited");
        };
        std::thread::scope(|scope| scope.spawn(as_before_5_14).join().expect("it has finished"));
        assert_eq!(disk.reported_limits(), [(project_of(&volume), 1024)], "{}", disk.kind);
    }
}
