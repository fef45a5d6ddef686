//! File systems, sample trees, and a comparison by other people's programs.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use file_tree::{Pass, Receiver, Sender};
use nix::sched::{CloneFlags, unshare};
use tempfile::TempDir;

#[expect(clippy::disallowed_methods, reason = "tests compare with the system's programs")]
fn command(program: &str) -> Command {
    Command::new(program)
}

/// Runs a script that must succeed, and returns its output.
pub fn shell(directory: &Path, script: &str) -> String {
    let mut bash = command("bash");
    bash.args(["-euo", "pipefail", "-c", script]).env("LC_ALL", "C").current_dir(directory);
    let output = bash.output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout.split(|byte| *byte == b'\n').map(|line| format!("{}\n", line.escape_ascii())).collect()
}

/// A new file system that only this thread and its children see.
pub struct Disk(TempDir);

impl Disk {
    pub fn new(kind: &str) -> Disk {
        unshare(CloneFlags::CLONE_NEWNS).expect("this test needs root, to create a mount namespace");
        let disk = Disk(tempfile::tempdir().unwrap());
        let mount = match kind {
            "tmpfs" => "mount -t tmpfs tmpfs mount".to_owned(),
            _ => format!("truncate -s 320M image; mkfs.{kind} -q image; mount -o loop image mount"),
        };
        shell(disk.0.path(), &format!("mount --make-rprivate /; mkdir mount; {mount}"));
        disk
    }

    /// Creates an empty directory.
    pub fn directory(&self, name: &str) -> PathBuf {
        let path = self.0.path().join("mount").join(name);
        std::fs::create_dir(&path).unwrap();
        path
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        shell(self.0.path(), "umount --lazy mount");
    }
}

/// Fills a directory with one of everything.
pub fn populate(root: &Path) {
    let script = r#"
        mkdir -p a/b empty shared
        echo text > a/b/text; touch nothing $'not-utf-8-\xff\n'
        head -c 1000000 /dev/urandom > large; head -c 300000 /dev/zero > zeros
        truncate -s 20M sparse; echo island | dd of=sparse bs=1 seek=5000000 conv=notrunc
        ln large a/large; ln large shared/large
        ln -s /etc/passwd absolute; ln -s ../missing a/dangling; ln -P absolute a/absolute
        mkfifo fifo; mknod character c 240 1; mknod block b 240 300; ln fifo a/fifo
        python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind("socket")'
        cp large program; chown -h 1234:5678 program absolute fifo shared .
        chmod 6755 program; setcap cap_net_raw+ep program; chmod 3775 shared; chmod 0 nothing; chmod 710 .
        setfattr -n user.z -v last a/b/text . ; setfattr -n user.empty a/b/text
        setfattr -h -n trusted.note -v 0x00ff absolute fifo a
        setfacl -m u:42:rx large character; setfacl -d -m g:43:rwx shared
        touch -h -d '2001-02-03 04:05:06.123456789' absolute program a fifo .; touch -d 1960-01-01 nothing
    "#;
    shell(root, script);
}

/// Everything that a copy must preserve, but holes.
pub fn describe(root: &Path) -> String {
    let script = r"
        find . -printf '%p %y %m %U %G %T@ %l\n' | sort
        find . -type f -print0 | sort -z | xargs -0r cksum
        find . \( -type b -o -type c \) -print0 | sort -z | xargs -0r stat -c '%n %t %T'
        find . -print0 | sort -z | xargs -0 getfattr -h -d -e hex -m - | sed '/^trusted.SGI_ACL/d'
        find . ! -type d -links +1 -printf '%p %i\0' | sort -z | tr '\n\0' '?\n' |
            awk '{ if (!($NF in group)) group[$NF] = NR; $NF = group[$NF]; print }'
    ";
    shell(root, script)
}

#[track_caller]
pub fn assert_same(source: &Path, target: &Path) {
    let (source, target) = (describe(source), describe(target));
    let difference = source.lines().zip(target.lines()).find(|(left, right)| left != right);
    assert!(source == target, "{difference:?}");
}

pub fn number(directory: &Path, script: &str) -> u64 {
    shell(directory, script).split(|c: char| !c.is_ascii_digit()).next().unwrap().parse().unwrap()
}

pub struct Move {
    pub sender: Sender,
    pub receiver: Receiver,
}

impl Move {
    pub fn new(source: &Path, target: &Path) -> Move {
        Move { sender: Sender::new(source).unwrap(), receiver: Receiver::new(target).unwrap() }
    }

    /// Returns the receiver's digest too.
    pub fn live_pass(&mut self) -> (Pass, String) {
        let mut stream = Vec::new();
        let pass = self.sender.send_pass(&mut stream).unwrap();
        assert_eq!(pass.sent_bytes, stream.len() as u64);

        stream.extend(b"next");
        let mut input = &stream[..];
        let digest = self.receiver.receive_pass(&mut input).unwrap();
        assert_eq!(input, b"next");
        (pass, digest)
    }

    #[track_caller]
    pub fn quiet_pass(&mut self) -> Pass {
        let (pass, digest) = self.live_pass();
        assert_eq!(pass.digest, digest);
        pass
    }
}

/// A Python process that runs statements as it is told, and keeps its files open between them.
pub struct Python(Child);

impl Python {
    pub fn start(directory: &Path) -> Python {
        let script = "import fcntl, mmap, signal, sys\nfor line in sys.stdin: exec(line); print(flush=True)";
        let mut python = command("python3");
        python.args(["-c", script]).current_dir(directory).stdin(Stdio::piped()).stdout(Stdio::piped());
        Python(python.spawn().unwrap())
    }

    /// Maps the file `mapped` as `m`, and dirties its first page.
    pub fn with_mapping(directory: &Path) -> Python {
        shell(directory, "head -c 50000 /dev/urandom > mapped");
        let mut python = Python::start(directory);
        python.run("f = open('mapped', 'r+b'); m = mmap.mmap(f.fileno(), 0); m[0:5] = b'first'");
        python
    }

    pub fn run(&mut self, statement: &str) {
        writeln!(self.0.stdin.as_mut().unwrap(), "{statement}").unwrap();
        let response = BufReader::new(self.0.stdout.as_mut().unwrap()).lines().next();
        assert!(response.is_some(), "{statement} failed");
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        // This closes its input first.
        self.0.wait().unwrap();
    }
}
