//! The requests to one node, which are repeated while it cannot be reached.

use std::cell::Cell;
use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::tunnel::MAX_REQUEST_BYTES;
use api_machinery::entropy::Entropy;
use api_machinery::terminal::escape;
use kubelet::image_push::protocol::{Operation, Progress, Task, encode_body};
use serde_json::Value;
use tokio::time::Instant;

use crate::machines::client::{CallError, Client, POLL_INTERVAL};
use crate::machines::plan::Machine;

/// How often a node's progress is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);

pub struct Link<'a> {
    client: &'a Client,
    machine: Machine,
    timeout: Duration,
    /// When the first of the latest run of requests failed.
    failing_since: Cell<Option<Instant>>,
    reported_at: Cell<Instant>,
    /// Apart from the progress, which a link that keeps dropping would otherwise hide.
    retry_reported_at: Cell<Instant>,
    /// The bodies that have reached the node.
    sent_bytes: Cell<u64>,
}

impl fmt::Display for Link<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&escape(&self.machine.name))
    }
}

impl<'a> Link<'a> {
    pub fn new(client: &'a Client, machine: Machine, timeout: Duration) -> Self {
        Link {
            client,
            machine,
            timeout,
            failing_since: Cell::new(None),
            reported_at: Cell::new(Instant::now()),
            retry_reported_at: Cell::new(Instant::now()),
            sent_bytes: Cell::new(0),
        }
    }

    pub fn count_as_sent(&self, bytes: usize) {
        self.sent_bytes.update(|sent| sent + bytes as u64);
    }

    /// The bytes that were sent since the last call.
    pub fn take_sent_bytes(&self) -> u64 {
        self.sent_bytes.take()
    }

    /// Prints a line, unless one was printed lately.
    pub fn report(&self, line: fmt::Arguments<'_>) {
        self.print_if_due(&self.reported_at, line);
    }

    fn print_if_due(&self, printed_at: &Cell<Instant>, line: fmt::Arguments<'_>) {
        if printed_at.get().elapsed() >= REPORT_INTERVAL {
            printed_at.set(Instant::now());
            eprintln!("{self}: {line}");
        }
    }

    /// Sends one request. `None` means that it should be tried again.
    pub async fn try_call(&self, operation: &Operation, body: &[u8]) -> Result<Option<Value>> {
        let message = match self.client.call(&self.machine.path(operation), body).await {
            Ok(response) => {
                self.failing_since.set(None);
                self.count_as_sent(body.len());
                return Ok(Some(response));
            }
            Err(CallError::Unavailable(message)) => message,
            Err(CallError::Forbidden(message)) => return Err(super::forbidden(&message)),
            // For 0.5: it takes the request for an invalid operation of an upgrade.
            Err(CallError::Refused(message)) if *operation == Operation::Architecture => bail!(
                "{message}; it runs {}, and a push needs Skiff 0.6 or later on it and on the servers",
                self.machine.version
            ),
            Err(error) => return Err(error.into()),
        };

        let since = self.failing_since.get().unwrap_or_else(Instant::now);
        self.failing_since.set(Some(since));
        ensure!(since.elapsed() < self.timeout, "it could not be reached for {:?}: {message}", self.timeout);
        self.print_if_due(&self.retry_reported_at, format_args!("retrying: {message}"));
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(None)
    }

    async fn call(&self, operation: &Operation, body: &[u8]) -> Result<Value> {
        loop {
            if let Some(response) = self.try_call(operation, body).await? {
                return Ok(response);
            }
        }
    }

    pub async fn read_architecture(&self) -> Result<String> {
        let response = self.call(&Operation::Architecture, &[]).await?;
        Ok(response.as_str().context("invalid response")?.to_owned())
    }

    /// Runs a task on the node, and waits for its end.
    pub async fn run(&self, task: &Task) -> Result<Progress> {
        let body = encode_body(&serde_json::to_vec(task)?, false)?;
        ensure!(
            body.len() <= MAX_REQUEST_BYTES,
            "the image's configuration is larger than 1 MiB when compressed"
        );

        let operation = Operation::Run { id: Entropy::from_os().u64() };
        loop {
            match serde_json::from_value(self.call(&operation, &body).await?).context("invalid response")? {
                Progress::Running => self.report(format_args!("waiting for its container runtime")),
                finished => return Ok(finished),
            }
        }
    }
}
