//! Creating and entering namespaces from a process with many threads.

use std::io;
use std::os::fd::AsFd;

use offload::fs::File;
use rustix::thread::{UnshareFlags, move_into_link_name_space};

/// A thread that ends with its work, so that no other work runs in the namespaces that it enters.
pub struct OwnThread(());

/// Runs `work` on a new thread, and waits for it.
pub fn on_own_thread<T: Send>(work: impl FnOnce(&OwnThread) -> T + Send) -> io::Result<T> {
    let mut work = Some(work);
    let mut result = None;
    run_on_own_thread(&mut |thread| result = work.take().map(|work| work(thread)))?;
    Ok(result.expect("the work has run"))
}

/// Not generic, so that it is compiled once.
fn run_on_own_thread(work: &mut (dyn FnMut(&OwnThread) + Send)) -> io::Result<()> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || work(&OwnThread(())))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok(())
    })
}

impl OwnThread {
    /// Moves into new namespaces.
    #[expect(unsafe_code, reason = "rustix marks unshare unsafe for one of its flags")]
    pub fn unshare(&self, kinds: UnshareFlags) -> io::Result<()> {
        // SAFETY: the table of file descriptors stays shared.
        Ok(unsafe { rustix::thread::unshare_unsafe(kinds - UnshareFlags::FILES) }?)
    }

    /// Enters a network, UTS or IPC namespace.
    pub fn enter(&self, namespace: &File) -> io::Result<()> {
        Ok(move_into_link_name_space(namespace.as_fd(), None)?)
    }
}
