//! A machine's side of a cluster upgrade: it receives the binary, and starts the upgrade in a process that outlives the service.

use std::io::ErrorKind;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use api_client::tunnel::RequestHandler;
use api_machinery::status::ApiError;
use bytes::Bytes;
use host::process::Daemon;
use kubelet::image_push::{self, ImageReceiver};
use offload::PathExt;
use offload::fs::{File, Permissions};
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use crate::binary::{check_digest, read_digest};
use crate::machines::protocol::{MAX_BINARY_BYTES, Operation, Status};
use crate::service::{has_unit, is_installed_binary, is_systemd_running, runs_packaged_binary};
use crate::trial::{Trial, remove_if_exists};
use crate::versions::version_of;

/// What must stay free beside the new binary. The store and the units may be on the same disk.
const SPARE_BYTES: u64 = 32 << 20;
/// Errors quote the output of programs, and must fit into a response.
const MAX_MESSAGE_CHARS: usize = 2000;

/// The machine of this server or agent.
#[derive(Debug)]
pub struct LocalMachine {
    role: &'static str,
    has_opted_in: bool,
    running_digest: OnceCell<String>,
    images: ImageReceiver,
}

impl LocalMachine {
    /// `role` is `server` or `agent`. A machine that has not opted in only reports its status and takes images.
    pub fn new(role: &'static str, has_opted_in: bool, data_dir: &Path) -> LocalMachine {
        LocalMachine {
            role,
            has_opted_in,
            running_digest: OnceCell::new(),
            images: ImageReceiver::new(data_dir),
        }
    }

    /// Serves the requests that arrive through an agent's tunnels.
    pub fn into_tunnel_handler(self) -> RequestHandler {
        let machine = Arc::new(self);
        Arc::new(move |path, body| {
            let machine = machine.clone();
            Box::pin(async move { machine.handle(path.trim_start_matches('/'), body).await })
        })
    }

    pub(super) async fn handle(&self, path: &str, body: Bytes) -> Result<Value, ApiError> {
        if let Some(operation) = image_push::protocol::Operation::parse(path) {
            return self.images.handle(operation, body).await;
        }

        let operation = Operation::parse(path).ok_or_else(|| ApiError::bad_request("invalid operation"))?;
        self.perform(operation, body).await.map_err(into_api_error)
    }

    async fn perform(&self, operation: Operation, body: Bytes) -> Result<Value> {
        let trial = Trial::of(self.role);
        match operation {
            Operation::Status => return Ok(json!(self.read_status(&trial).await?)),
            Operation::Verify { digest } => {
                let _lock = self.lock_for_change(&trial)?;
                return Ok(verify_staged(&trial, &digest).await?.into());
            }
            Operation::Write { offset, size } => {
                let lock = self.lock_for_change(&trial)?;
                let writing = small_code::spawn_blocking(move || {
                    let _lock = lock;
                    write_staged(&trial, offset, size, &body)
                });
                writing.await??;
            }
            Operation::Discard => {
                let _lock = self.lock_for_change(&trial)?;
                remove_if_exists(&trial.staged)?;
            }
            Operation::Start { digest, timeout } => {
                self.start_upgrade(&trial, self.lock_for_change(&trial)?, &digest, timeout)?;
            }
        }
        Ok(Value::Null)
    }

    fn find_obstacle(&self) -> Result<Option<&'static str>> {
        let is_installed = has_unit(self.role);
        Ok(if is_installed && runs_packaged_binary(self.role)? {
            Some("it was installed from a package; upgrade it with apt-get or dnf")
        } else if !self.has_opted_in {
            Some("it has not opted in with --allow-cluster-upgrade")
        } else if !(is_installed && is_installed_binary() && is_systemd_running()) {
            Some("it does not run as the systemd service of `skiff install`")
        } else {
            None
        })
    }

    fn lock_for_change(&self, trial: &Trial) -> Result<File> {
        if let Some(obstacle) = self.find_obstacle()? {
            return Err(ApiError::bad_request(obstacle).into());
        }

        match trial.try_lock()? {
            Some(lock) => Ok(lock),
            None => Err(ApiError::service_unavailable("another upgrade is running on it").into()),
        }
    }

    async fn read_status(&self, trial: &Trial) -> Result<Status> {
        let digest = self.running_digest.get_or_try_init(|| read_digest(Path::new("/proc/self/exe"))).await?;
        let mut status = Status {
            version: api_machinery::VERSION.to_owned(),
            architecture: host::system::architecture(std::env::consts::ARCH).to_owned(),
            digest: Some(digest.clone()),
            obstacle: self.find_obstacle()?.map(str::to_owned),
            ..Status::default()
        };
        if status.obstacle.is_some() {
            return Ok(status);
        }

        let lock = trial.try_lock()?;
        status.is_upgrading = lock.is_none();
        // The kernel appends "(deleted)" to the path of a binary that has been replaced.
        if trial.is_open() || !std::env::current_exe()?.is_present() {
            status.digest = None;
        }
        status.failure = match offload::fs::read_to_string(&trial.failure) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            read => Some(truncate_message(&read.context("cannot read the outcome of the last upgrade")?)),
        };
        Ok(status)
    }

    /// The process gets the lock as its standard input, so the kernel holds it from now until that process exits.
    fn start_upgrade(&self, trial: &Trial, lock: File, digest: &str, timeout: u64) -> Result<()> {
        // Every upgrade uses up the staged binary, so this request is a repetition.
        if !trial.staged.is_present() {
            return Ok(());
        }

        trial.roll_back()?;
        remove_if_exists(&trial.log)?;

        let arguments = ["service", "upgrade", self.role, digest, &timeout.to_string()];
        Daemon::new(&trial.installed, &trial.log).args(arguments).stdin(lock).spawn()?;
        tracing::info!(digest, log = %trial.log.display(), "started an upgrade for a cluster administrator");
        Ok(())
    }
}

fn into_api_error(error: anyhow::Error) -> ApiError {
    match error.downcast() {
        Ok(api_error) => api_error,
        Err(other) => ApiError::bad_request(truncate_message(&format!("{other:#}"))),
    }
}

fn truncate_message(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}

fn write_staged(trial: &Trial, offset: u64, size: u64, bytes: &[u8]) -> Result<()> {
    let end = offset.saturating_add(bytes.len() as u64);
    ensure!(size <= MAX_BINARY_BYTES, "the binary is larger than {} MiB", MAX_BINARY_BYTES >> 20);
    ensure!(end <= size, "the data ends beyond the size of the binary");

    let failed = || format!("cannot write {}", trial.staged.display());
    if offset == 0 {
        remove_if_exists(&trial.failure)?;
        remove_if_exists(&trial.staged)?;
        let directory = trial.staged.parent().with_context(failed)?;
        let available = host::system::disk(directory).with_context(failed)?.available;
        ensure!(
            available >= size + SPARE_BYTES,
            "{} has {} MiB free, and the upgrade needs {} MiB",
            directory.display(),
            available >> 20,
            (size + SPARE_BYTES).div_ceil(1 << 20)
        );
    }

    let file = File::options().write(true).create_new(offset == 0).mode(0o600).open(&trial.staged);
    file.and_then(|file| file.write_all_at(bytes, offset)).with_context(failed)
}

/// Returns the version of the staged binary, which is not executable until its digest has matched.
async fn verify_staged(trial: &Trial, digest: &str) -> Result<String> {
    check_digest(&trial.staged, digest).await?;
    offload::fs::set_permissions(&trial.staged, Permissions::from_mode(0o755))
        .context("cannot make the binary executable")?;
    version_of(&trial.staged).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trial::tests::machine_with_staged;

    #[tokio::test]
    async fn a_binary_runs_only_once_it_is_whole() {
        let (_root, trial) = machine_with_staged("the longer remains of an earlier transfer");
        let program = b"#!/bin/sh\necho skiff v2";
        let digest = join::token::sha256(program);
        let size = program.len() as u64;

        write_staged(&trial, 0, size, &program[..10]).expect("written");
        let error = verify_staged(&trial, &digest).await.expect_err("a part is missing");
        assert!(error.to_string().contains("has the SHA-256"), "{error}");
        assert_eq!(trial.staged.stat().expect("a file").permissions().mode() & 0o777, 0o600);

        for _attempt in 0..2 {
            write_staged(&trial, 10, size, &program[10..]).expect("written");
        }
        assert_eq!(verify_staged(&trial, &digest).await.expect("it runs"), "v2");
    }

    #[test]
    fn the_size_of_a_binary_is_limited() {
        let (_root, trial) = machine_with_staged("");
        for (offset, size, expected) in
            [(0, MAX_BINARY_BYTES + 1, "larger than 512 MiB"), (9, 9, "beyond"), (u64::MAX, 9, "beyond")]
        {
            let error = write_staged(&trial, offset, size, b"x").expect_err(expected);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
