//! What a forecast is doing, for whoever waits for it.

use std::convert::Infallible;
use std::io::IsTerminal as _;
use std::time::Duration;

use api_machinery::terminal::escape;
use tokio::sync::watch;

const CLEAR_LINE: &str = "\r\x1b[K";

/// The current step. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Progress(watch::Sender<String>);

impl Progress {
    /// The step as a line of text.
    pub fn current(&self) -> String {
        self.0.borrow().clone()
    }

    pub(crate) fn set(&self, step: String) {
        self.0.send_replace(step);
    }

    /// Shows the steps on standard error: in place on a terminal, and otherwise as an occasional line.
    pub(crate) async fn show(&self) -> Infallible {
        let is_terminal = std::io::stderr().is_terminal();
        loop {
            if is_terminal {
                tokio::time::sleep(Duration::from_millis(250)).await;
                eprint!("{CLEAR_LINE}{:.78}", escape(&self.current()));
            } else {
                tokio::time::sleep(Duration::from_secs(2)).await;
                eprintln!("{}", escape(&self.current()));
            }
        }
    }

    /// Removes what [`Progress::show`] has left on a terminal.
    pub(crate) fn clear() {
        if std::io::stderr().is_terminal() {
            eprint!("{CLEAR_LINE}");
        }
    }
}
