//! Serves the requests of a push. The API server has checked that they come from a cluster administrator.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::status::ApiError;
use bytes::Bytes;
use image_store::parts::decompress_bytes;
use offload::Mutex;
use serde_json::{Value, json};
use small_code::{SpawnBoxed, spawn_blocking};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::node_images::NodeImages;
use super::protocol::{MAX_PIECE_BYTES, Operation, Progress, Task};
use super::uploads::Uploads;
use crate::images::archives::pushed::PushedImages;

/// How long a request waits for its task.
const RESPONSE_TIME: Duration = Duration::from_secs(10);
const MAX_TASK_BYTES: u64 = 4 << 20;
const MAX_RUNNING_TASKS: usize = 16;
/// Outcomes are kept for requests that are repeated because the response was lost.
const MAX_OUTCOMES: usize = 64;
/// Errors quote the output of programs, and must fit into a response.
const MAX_MESSAGE_CHARS: usize = 2000;

type Outcome = watch::Receiver<Option<Result<Progress, Failure>>>;

#[derive(Clone, Debug)]
struct Failure {
    message: String,
    /// The runtime is restarting.
    is_temporary: bool,
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        let is_temporary = error.downcast_ref().is_some_and(cri::Error::is_unavailable);
        Self { message: format!("{error:#}").chars().take(MAX_MESSAGE_CHARS).collect(), is_temporary }
    }
}

/// Takes pushed images for the node of a data directory.
pub struct ImageReceiver {
    data_dir: PathBuf,
    tasks: TaskTracker,
    /// By the request's ID, the oldest first.
    outcomes: Mutex<VecDeque<(u64, Outcome)>>,
}

impl std::fmt::Debug for ImageReceiver {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("ImageReceiver")
    }
}

impl ImageReceiver {
    /// It does nothing until a request comes.
    pub fn new(data_dir: &Path) -> Self {
        Self { data_dir: data_dir.to_owned(), tasks: TaskTracker::new(), outcomes: Mutex::default() }
    }

    /// Serves one request.
    pub async fn handle(&self, operation: Operation, body: Bytes) -> Result<Value, ApiError> {
        self.perform(operation, body).await.map_err(|Failure { message, is_temporary }| {
            if is_temporary { ApiError::service_unavailable(message) } else { ApiError::bad_request(message) }
        })
    }

    async fn perform(&self, operation: Operation, body: Bytes) -> Result<Value, Failure> {
        match operation {
            Operation::Architecture => Ok(host::system::architecture(std::env::consts::ARCH).into()),
            Operation::Write { digest, offset } => {
                let uploads = Uploads::of(&PushedImages::of(&self.data_dir));
                let writing = spawn_blocking(move || {
                    uploads.write(&digest, offset, &decompress_bytes(&body, MAX_PIECE_BYTES)?)
                });
                Ok(writing.await.context("failed to write a layer")??.into())
            }
            Operation::Run { id } => Ok(json!(self.wait_for_task(id, body).await?)),
        }
    }

    async fn wait_for_task(&self, id: u64, body: Bytes) -> Result<Progress, Failure> {
        let mut outcome = self.start_once(id, body)?;
        let Ok(finished) = tokio::time::timeout(RESPONSE_TIME, outcome.wait_for(Option::is_some)).await
        else {
            return Ok(Progress::Running);
        };

        let finished = finished.context("the task has panicked; see the node's log")?.clone();
        let result = finished.unwrap_or(Ok(Progress::Running));
        if result.as_ref().is_err_and(|failure| failure.is_temporary) {
            self.outcomes.lock().retain(|(known, _)| *known != id);
        }
        result
    }

    fn start_once(&self, id: u64, body: Bytes) -> Result<Outcome, Failure> {
        let mut outcomes = self.outcomes.lock();
        if let Some((_, outcome)) = outcomes.iter().find(|(known, _)| *known == id) {
            return Ok(outcome.clone());
        }
        if self.tasks.len() >= MAX_RUNNING_TASKS {
            return Err(Failure {
                message: "too many pushes are waiting on it".to_owned(),
                is_temporary: true,
            });
        }

        let (sender, outcome) = watch::channel(None);
        let data_dir = self.data_dir.clone();
        self.tasks.spawn_isolated(async move {
            sender.send_replace(Some(run_task(&data_dir, &body).await.map_err(Failure::from)));
        });

        if outcomes.len() >= MAX_OUTCOMES {
            outcomes.pop_front();
        }
        outcomes.push_back((id, outcome.clone()));
        Ok(outcome)
    }
}

async fn run_task(data_dir: &Path, body: &[u8]) -> Result<Progress> {
    let task = serde_json::from_slice(&decompress_bytes(body, MAX_TASK_BYTES)?).context("invalid request")?;
    let mut images = NodeImages::lock(data_dir).await?;
    match task {
        Task::Import(image) => images.import(image).await,
        Task::Remove(names) => images.remove(&names).await,
    }
}
