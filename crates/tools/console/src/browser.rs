//! Opens the user's browser without putting the key on a command line, which every local user can read.

use std::io::Write;

use anyhow::{Context as _, Result, ensure};
use host::process::{Daemon, session_variables};
use maud::{DOCTYPE, html};
use tempfile::NamedTempFile;

/// Opens a file that only this user can read, and that redirects to `link`. Dropping the result deletes the file.
pub fn open(link: &str) -> Result<NamedTempFile> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let program = variable("BROWSER");
    let has_desktop = variable("DISPLAY").or(variable("WAYLAND_DISPLAY")).is_some();
    ensure!(program.is_some() || has_desktop, "there is no graphical session");

    let file = tempfile::Builder::new().prefix("skiff-console-").suffix(".html").tempfile();
    let mut file = file.context("failed to create a temporary file")?;
    let page = html! { (DOCTYPE) meta http-equiv="refresh" content={ "0;url=" (link) }; };
    file.write_all(page.0.as_bytes()).context("failed to write a temporary file")?;

    // Detached, so that Ctrl-C does not close the browser; but unlike a daemon it needs the desktop.
    let mut browser =
        Daemon::new(program.unwrap_or_else(|| "xdg-open".into()), "/dev/null").args([file.path()]);
    for name in session_variables() {
        browser = browser.env(&name, variable(&name).unwrap_or_default());
    }
    browser.spawn()?;
    Ok(file)
}
