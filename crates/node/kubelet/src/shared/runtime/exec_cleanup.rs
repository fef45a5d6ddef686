//! Unblocks exec sessions whose process has exited. containerd keeps forwarding stdin after the exit; once the pipe is
//! full it blocks forever and never reports the exit code. Deleting the process through its task API releases it.
//!
//! A process is deleted only after containerd has read its output pipes to the end, so that clients still see what a
//! background child writes.

use std::path::Path;
use std::time::Duration;

use cri::Error;
use cri::messages::{ProcessRequest, SubscribeRequest, TaskExit};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use transport::retry::Backoff;

/// The delay before the first check. Nothing signals that a pipe was closed, so it doubles after each check.
const CHECK_INITIAL: Duration = Duration::from_secs(1);
const CHECK_MAX: Duration = Duration::from_secs(30);

/// Watches the exec processes of a container, until it is dropped or the event stream closes.
pub(crate) async fn release_exited_processes(client: &cri::Client, container: &str) -> Result<(), Error> {
    let filters = vec!["topic==\"/tasks/exit\",namespace==k8s.io".to_owned()];
    let mut events = client.subscribe_containerd(SubscribeRequest { filters }).await?;

    let mut ended = FuturesUnordered::new();
    loop {
        tokio::select! {
            event = events.next() => {
                let Some(event) = event? else { return Ok(()) };
                // The container's own process has the container's ID.
                if let Some(exit) = event.exit() && exit.container_id == container && exit.id != container {
                    ended.push(remove_when_drained(client, exit));
                }
            }
            Some(removed) = ended.next() => match removed {
                Err(error) if !error.is_not_found() => return Err(error),
                // Usually containerd has removed the process itself.
                _ => {}
            },
        }
    }
}

/// Deletes an exited process once its output pipes are closed.
async fn remove_when_drained(client: &cri::Client, exit: TaskExit) -> Result<(), Error> {
    let request = ProcessRequest { container_id: exit.container_id, exec_id: exit.id };
    let mut backoff = Backoff::new(CHECK_INITIAL, CHECK_MAX);
    loop {
        backoff.wait().await;
        let process = client.process(request.clone()).await?.process.unwrap_or_default();
        if process.stdin.is_empty() {
            return Ok(());
        }

        let mut outputs = [process.stdout, process.stderr].into_iter().filter(|pipe| !pipe.is_empty());
        if !outputs.any(|pipe| host::files::pipe_has_reader(Path::new(&pipe))) {
            return client.remove_process(request).await.map(drop);
        }
    }
}
