//! The shells and port forwards of a context. They outlive the page that started them, but not the console.

use std::sync::Arc;

use anyhow::{Result, ensure};
use api_machinery::entropy::Entropy;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::activity::Activity;
use super::background::Background;
use super::discovery::ObjectRef;

const MAX_SESSIONS: usize = 16;

pub struct Session {
    /// Random, so that input for a shell of another context or run finds none.
    pub id: String,
    pub target: ObjectRef,
    pub activity: Activity,
    task: AbortOnDropHandle<()>,
}

#[derive(Default)]
pub struct Sessions(Mutex<Vec<Arc<Session>>>);

impl Sessions {
    /// Runs `task` until the session is stopped, and returns the session's ID.
    pub fn start(
        &self,
        background: &Background,
        target: &ObjectRef,
        activity: Activity,
        task: BoxFuture<'static, ()>,
    ) -> Result<String> {
        let mut sessions = self.0.lock();
        sessions.retain(|session| !session.task.is_finished());
        ensure!(
            sessions.len() < MAX_SESSIONS,
            "{MAX_SESSIONS} shells and port forwards are open; stop one under Sessions"
        );

        let id = Entropy::from_os().uuid();
        let task = AbortOnDropHandle::new(background.spawn(task));
        sessions.push(Arc::new(Session { id: id.clone(), target: target.clone(), activity, task }));
        Ok(id)
    }

    pub fn list(&self) -> Vec<Arc<Session>> {
        self.0.lock().clone()
    }

    pub fn find(&self, id: &str) -> Option<Arc<Session>> {
        self.0.lock().iter().find(|session| session.id == id).cloned()
    }

    pub fn stop(&self, id: &str) {
        self.0.lock().retain(|session| session.id != id);
    }
}
