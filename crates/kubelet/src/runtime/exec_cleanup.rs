//! Commands that have ended, and whose clients wait nevertheless. containerd hands on what a client writes even when nobody is
//! left to read it: as soon as the pipes are full it waits for ever, and does not tell how the command ended. Its own API can
//! remove the process with its pipes, and then it does.
//!
//! Whether it is that what containerd waits for, the other pipes show: it has read the outputs to their end. While a process
//! that the command left behind still has them, clients are to see what it writes.

use std::path::Path;
use std::time::Duration;

use cri::Error;
use cri::messages::{ProcessRequest, SubscribeRequest, TaskExit};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use retry::Backoff;

/// How long containerd has for the end of a command. Nothing tells when an output ends, so each further look is twice as late.
const CHECK_INITIAL: Duration = Duration::from_secs(1);
/// The longest pause between two looks.
const CHECK_MAX: Duration = Duration::from_secs(30);

/// Follows the commands in a container for as long as this is polled, or until the runtime has nothing more to tell.
pub(crate) async fn release(client: &cri::Client, container: &str) -> Result<(), Error> {
    let filters = vec!["topic==\"/tasks/exit\",namespace==k8s.io".to_owned()];
    let mut events = client.subscribe_containerd(SubscribeRequest { filters }).await?;
    let mut ended = FuturesUnordered::new();
    loop {
        tokio::select! {
            event = events.next() => {
                let Some(event) = event? else { return Ok(()) };
                let is_command = |exit: &TaskExit| exit.container_id == container && exit.id != container;
                ended.extend(event.exit().filter(is_command).map(|exit| remove(client, exit)));
            }
            Some(removed) = ended.next() => match removed {
                Err(error) if !error.is_not_found() => return Err(error),
                // Mostly it was over before anybody looked.
                _ => {}
            },
        }
    }
}

/// Removes a command that has ended, once its outputs have.
async fn remove(client: &cri::Client, exit: TaskExit) -> Result<(), Error> {
    let request = ProcessRequest { container_id: exit.container_id, exec_id: exit.id };
    let mut backoff = Backoff::new(CHECK_INITIAL, CHECK_MAX);
    loop {
        backoff.wait().await;
        let process = client.process(request.clone()).await?.process.unwrap_or_default();
        if process.stdin.is_empty() {
            return Ok(());
        }
        let mut outputs = [process.stdout, process.stderr].into_iter().filter(|pipe| !pipe.is_empty());
        if !outputs.any(|pipe| host::files::is_read(Path::new(&pipe))) {
            return client.remove_process(request).await.map(drop);
        }
    }
}
