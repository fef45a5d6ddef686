//! Trees that change during a pass.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use file_tree::{Baseline, Cloner, Manifest, Method, Scope};
use rustix::fs::{CWD, FallocateFlags, FileType, Mode, OFlags, RenameFlags, XattrFlags};

use crate::support::{Disk, Move, assert_same, describe, shell};

/// Repeats `change` on another thread for as long as `work` runs.
fn while_changing(mut change: impl FnMut() + Send, work: impl FnOnce()) {
    struct SetOnDrop<'a>(&'a AtomicBool);
    impl Drop for SetOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                change();
            }
        });
        let _done = SetOnDrop(&is_done);
        work();
    });
}

/// Random changes among few names, so that they collide.
struct Mutator {
    root: PathBuf,
    state: u64,
    applied: usize,
}

impl Mutator {
    fn below(&mut self, bound: u64) -> u64 {
        self.state =
            self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) % bound
    }

    fn path(&mut self) -> PathBuf {
        let mut path = self.root.clone();
        for _ in 0..=self.below(3) {
            path.push(["a", "b", "c", "d"][self.below(4) as usize]);
        }
        path
    }

    /// Many changes do not apply to what has the name, and fail.
    fn mutate(&mut self) {
        self.applied += usize::from(self.try_mutate().is_ok());
    }

    fn try_mutate(&mut self) -> io::Result<()> {
        let (path, other) = (self.path(), self.path());
        let scale = [100, 100, 150_000][self.below(3) as usize];
        let (offset, length) = (self.below(4 * scale), 1 + self.below(scale));
        let open = || {
            let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NONBLOCK;
            rustix::fs::open(&path, flags, Mode::RWXU).map(File::from)
        };

        match self.below(18) {
            0..=2 => fs::create_dir(&path)?,
            3..=5 => open()?.write_all_at(&vec![self.below(4) as u8; length as usize], offset)?,
            6 => open()?.set_len(offset)?,
            7 => {
                let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                rustix::fs::fallocate(open()?, punch, offset, length)?;
            }
            8 | 9 => fs::hard_link(&path, &other)?,
            10 => fs::rename(&path, &other)?,
            11 => exchange(&path, &other)?,
            12 => fs::remove_file(&path)?,
            13 if offset % 4 == 0 => host::files::remove::remove_tree(&path)?,
            14 => symlink(format!("missing/{offset}"), &path)?,
            15 => rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RUSR, 0)?,
            16 => rustix::fs::lsetxattr(&path, "trusted.n", &offset.to_le_bytes(), XattrFlags::empty())?,
            _ => fs::set_permissions(&path, Permissions::from_mode(self.below(0o10000) as u32))?,
        }
        Ok(())
    }
}

fn exchange(left: &Path, right: &Path) -> io::Result<()> {
    Ok(rustix::fs::renameat_with(CWD, left, CWD, right, RenameFlags::EXCHANGE)?)
}

#[test]
fn a_quiet_pass_repairs_whatever_happened_before() {
    for (seed, kind) in [(1, "xfs"), (2, "btrfs"), (3, "ext4")] {
        let disk = Disk::new(kind);
        let [source, moved, cloned] = ["source", "moved", "cloned"].map(|name| disk.directory(name));
        let mut mutator = Mutator { root: source.clone(), state: seed, applied: 0 };
        let mut moving = Move::new(&source, &moved);
        let method = if kind == "ext4" { Method::Copy { max_bytes: u64::MAX } } else { Method::Reflink };
        let mut cloner = Cloner::new(&source, &cloned, method, Arc::default()).unwrap();

        for round in 0..12 {
            println!("seed {seed}, round {round}");
            // The first rounds depend only on the seed.
            if round < 6 {
                (0..150 >> round).for_each(|_| mutator.mutate());
            } else {
                let passes = || {
                    moving.live_pass();
                    cloner.pass(&|| false).unwrap();
                    cloner.pass_while_paused(Scope::Hot, &|| false).unwrap();
                };
                while_changing(|| mutator.mutate(), passes);
            }

            moving.quiet_pass();
            assert_same(&source, &moved);
            cloner.pass(&|| false).unwrap();
            assert_same(&source, &cloned);
        }
        assert!(mutator.applied > 50);
    }
}

#[test]
fn swapping_entries_for_symlinks_and_fifos_leads_nowhere() {
    let disk = Disk::new("xfs");
    let [source, moved, cloned, outside] =
        ["source", "moved", "cloned", "outside"].map(|name| disk.directory(name));
    shell(&outside, "echo SECRET | tee file > SECRET; setfattr -n trusted.note -v SECRET . file");
    let script = "for n in {0..19}; do mkdir directory$n; echo data | tee file$n other$n > directory$n/file
        ln -s ../outside directory$n.swap; ln -s ../outside/file file$n.swap; mkfifo other$n.swap; done";
    shell(&source, script);
    let describe_outside = || describe(&outside) + &shell(&outside, "stat -c %z . *");
    let before = describe_outside();

    let swap = || {
        for name in (0..20).flat_map(|n| ["directory", "file", "other"].map(|name| format!("{name}{n}"))) {
            exchange(&source.join(&name), &source.join(format!("{name}.swap"))).unwrap();
        }
    };
    let mut moving = Move::new(&source, &moved);
    let mut cloner = Cloner::new(&source, &cloned, Method::Reflink, Arc::default()).unwrap();
    while_changing(swap, || {
        for _ in 0..12 {
            let mut stream = Vec::new();
            moving.sender.send_pass(&mut stream).unwrap();
            assert!(!stream.windows(6).any(|bytes| bytes == b"SECRET"));
            moving.receiver.receive_pass(&mut &stream[..]).unwrap();

            cloner.pass(&|| false).unwrap();
            assert_eq!(shell(&cloned, "find . -type f -exec cat {} + | sed /data/d").trim(), "");
            Baseline::take(&source, &Manifest::default()).unwrap().touch_changed(&source).unwrap();
        }
    });

    assert_eq!(describe_outside(), before);
    moving.quiet_pass();
    assert_same(&source, &moved);
}
