//! Seeded changes that sizes and mtimes do not show. The tests of backups use them too.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{CWD, RenameFlags};

/// Few, so that they collide.
const DIRECTORIES: [&str; 3] = ["a", "b", "c"];
const FILES: [&str; 3] = ["x", "y", "z"];

pub struct Disguiser {
    root: PathBuf,
    state: u64,
}

impl Disguiser {
    /// Fills an empty directory with two levels of directories. All files have one size and one mtime.
    pub fn new(root: &Path, seed: u64) -> Disguiser {
        let mut disguiser = Disguiser { root: root.to_owned(), state: seed };
        for outer in DIRECTORIES {
            for inner in DIRECTORIES.into_iter().chain([""]) {
                let directory = root.join(outer).join(inner);
                fs::create_dir_all(&directory).unwrap();
                FILES.iter().for_each(|name| disguiser.write(&directory.join(name), true).unwrap());
            }
        }
        disguiser
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.state =
            self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) % bound
    }

    pub fn change(&mut self, count: u64) {
        for _ in 0..count {
            // Many changes do not apply to what has the name.
            assert!((0..1000).any(|_| self.try_change().is_ok()), "no change applies");
        }
    }

    fn directory(&mut self) -> PathBuf {
        let mut path = self.root.clone();
        for _ in 0..=self.below(2) {
            path.push(DIRECTORIES[self.below(3) as usize]);
        }
        path
    }

    fn file(&mut self) -> PathBuf {
        self.directory().join(FILES[self.below(3) as usize])
    }

    fn write(&mut self, path: &Path, has_fixed_time: bool) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        file.write_all_at(format!("{:010}", self.below(1 << 31)).as_bytes(), 0)?;
        if has_fixed_time { file.set_modified(UNIX_EPOCH + Duration::from_secs(499_162_500)) } else { Ok(()) }
    }

    fn try_change(&mut self) -> io::Result<()> {
        let (file, other_file) = (self.file(), self.file());
        let (directory, other_directory) = (self.directory(), self.directory());
        let exchange = |left, right| rustix::fs::renameat_with(CWD, left, CWD, right, RenameFlags::EXCHANGE);

        match self.below(16) {
            0..=2 => self.write(&file, true),
            3 => self.write(&file, false),
            4..=6 => Ok(exchange(&directory, &other_directory)?),
            7 => Ok(exchange(&file, &other_file)?),
            8 => fs::rename(&directory, &other_directory),
            9 => fs::rename(&file, &other_file),
            // A new file often gets the old one's inode number.
            10 => fs::remove_file(&file).and_then(|()| self.write(&file, true)),
            // restic keeps hard links only between regular files.
            11 if file != other_file && fs::symlink_metadata(&file)?.is_file() => {
                fs::remove_file(&other_file).and_then(|()| fs::hard_link(&file, &other_file))
            }
            12 => fs::remove_file(&file).and_then(|()| symlink(format!("missing/{}", self.below(10)), &file)),
            13 => fs::set_permissions(&file, Permissions::from_mode(self.below(0o1000) as u32)),
            14 => host::files::remove::remove_tree(&directory.join("c")),
            _ => fs::create_dir(&directory),
        }
    }
}
