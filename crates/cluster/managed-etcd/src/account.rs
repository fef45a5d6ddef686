//! The user as whom a member's etcd runs. It listens on the network, and needs nothing but its data and one certificate.
//!
//! Stored data: a member stays with the owner of its data, so one that root created keeps running as root. Root can use either's data, so a
//! server can go back to such a release.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use host::process::unprivileged::{User, give_tree};
use host::process::{Command, LinuxRunner, Runner as _};
use host::system::can_switch_user;
use offload::PathExt;
use offload::fs::{self, File};

use crate::files::MemberFiles;
use crate::program::{ARCHITECTURE_VARIABLE, Program};

/// etcd's user and group. Distributions and systemd allocate no ID from 65520 to 65533.
pub const USER_ID: u32 = 65523;
/// The directory with copies of the files that etcd reads, beside its data.
const COPIES: &str = "run";
const CONFIG: &str = "config.json";
const CERTIFICATES: [&str; 2] = ["member.pem", "ca.crt"];

/// The paths by which etcd reaches its files.
pub struct Paths {
    pub data: PathBuf,
    pub certificate: PathBuf,
    pub ca: PathBuf,
}

/// Who runs etcd.
pub enum Account {
    /// The user of the server.
    Own,
    Unprivileged(Unprivileged),
}

/// etcd's own user, and the paths of what is passed to it.
pub struct Unprivileged {
    pub user: User,
    pub program: PathBuf,
    data: PathBuf,
    copies: PathBuf,
}

impl Account {
    /// etcd's own user for a member that is new or has had it, if the program works with that.
    pub async fn choose(files: &MemberFiles, program: &Program) -> Account {
        let is_eligible =
            !files.has_data() || files.member_path("data").stat().is_ok_and(|data| data.uid() == USER_ID);
        if !is_eligible || !can_switch_user() {
            return Account::Own;
        }

        match Unprivileged::prepare(files, program).await {
            Ok(unprivileged) => Account::Unprivileged(unprivileged),
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "etcd cannot run as a user of its own, and runs as root"
                );
                Account::Own
            }
        }
    }

    pub fn paths(&self, files: &MemberFiles) -> Paths {
        let (data, [certificate, ca]) = match self {
            Account::Own => (files.member_path("data"), CERTIFICATES.map(|name| files.tls_path(name))),
            Account::Unprivileged(Unprivileged { data, copies, .. }) => {
                (data.clone(), CERTIFICATES.map(|name| copies.join(name)))
            }
        };
        Paths { data, certificate, ca }
    }
}

impl Unprivileged {
    async fn prepare(files: &MemberFiles, program: &Program) -> Result<Unprivileged> {
        let binary =
            program.path.real_path().with_context(|| format!("cannot find {}", program.path.display()))?;
        ensure!(!is_script(&binary)?, "{} is a script, which may need root", binary.display());
        let (directory, name) = binary.parent().zip(binary.file_name()).context("etcd has no directory")?;
        if program.is_own_copy() {
            host::files::set_mode(directory, 0o711)?;
            host::files::set_mode(&binary, 0o755)?;
        }

        let data = files.member_path("data");
        let copies = files.member_path(COPIES);
        if copies.is_present() && !copies.is_directory() {
            fs::remove_file(&copies).with_context(|| format!("cannot remove {}", copies.display()))?;
        }
        create_dir(&data, 0o700, None)?;
        create_dir(&copies, 0o750, Some(USER_ID))?;

        let mut user = User::new(USER_ID);
        let mut pass =
            |path: &Path| user.pass(path).with_context(|| format!("cannot open {}", path.display()));
        let (passed_data, copies, program) = (pass(&data)?, pass(&copies)?, pass(directory)?.join(name));

        let mut trial = Command::new(&program).args(["--version"]);
        trial.env.insert(ARCHITECTURE_VARIABLE.into(), "arm64".into());
        trial.user = Some(user.clone());
        LinuxRunner
            .run(&trial)
            .await
            .with_context(|| format!("the user {USER_ID} cannot run {}", binary.display()))?;

        // Last, because from here on the member counts as this user's.
        fs::chown(&data, Some(USER_ID), Some(USER_ID))
            .with_context(|| format!("cannot change the owner of {}", data.display()))?;
        Ok(Unprivileged { user, program, data: passed_data, copies })
    }

    /// Gives a stopped member its files, and returns the path by which it reads its configuration.
    pub fn hand_over(&self, files: &MemberFiles) -> Result<PathBuf> {
        // Someone's repair may have added files of root's.
        let data = files.member_path("data");
        give_tree(&data, USER_ID)
            .with_context(|| format!("cannot change the owner of {}", data.display()))?;

        copy_certificates(files)?;
        copy(&files.config_path(), &files.member_path(COPIES).join(CONFIG))?;
        Ok(self.copies.join(CONFIG))
    }
}

/// Brings the copies of the certificates up to date, if the member has them. etcd reads them for every new connection.
pub fn copy_certificates(files: &MemberFiles) -> Result<()> {
    let copies = files.member_path(COPIES);
    if copies.stat().is_ok_and(|copies| copies.is_dir() && copies.gid() == USER_ID) {
        for name in CERTIFICATES {
            copy(&files.tls_path(name), &copies.join(name))?;
        }
    }
    Ok(())
}

/// The copy's directory keeps out all but root and etcd.
fn copy(original: &Path, copy: &Path) -> Result<()> {
    let contents = fs::read(original).with_context(|| format!("cannot read {}", original.display()))?;
    if fs::read(copy).is_ok_and(|found| found == contents) {
        return Ok(());
    }

    let failed = || format!("cannot write {}", copy.display());
    if copy.is_directory() {
        host::files::remove::remove_tree(copy).with_context(failed)?;
    }
    // Through the directory's set-group-ID bit, the file has etcd's group from its beginning.
    host::files::write_atomic(copy, &contents, 0o640).with_context(failed)
}

/// With a `group`, new files in the directory get that too.
fn create_dir(path: &Path, mode: u32, group: Option<u32>) -> Result<()> {
    const SET_GROUP_ID: u32 = 0o2000;
    let failed = || format!("cannot create {}", path.display());

    host::files::create_dir_if_missing(path, mode).with_context(failed)?;
    if group.is_some() {
        fs::chown(path, None, group).with_context(failed)?;
        host::files::set_mode(path, mode | SET_GROUP_ID).with_context(failed)?;
    }
    Ok(())
}

fn is_script(program: &Path) -> Result<bool> {
    let mut start = [0; 2];
    let read = File::open(program).and_then(|mut file| std::io::Read::read_exact(&mut file, &mut start));
    read.with_context(|| format!("cannot read {}", program.display()))?;
    Ok(start == *b"#!")
}
