//! Writes log records with control characters escaped. Text from objects can then neither drive a terminal nor forge a
//! record, whichever component logs it.

use std::io::{self, Write};

use why::terminal::escape;

/// Standard error for `tracing_subscriber`, which writes each record with one call.
pub struct EscapedStderr;

impl Write for EscapedStderr {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(record);
        let line = escape(text.strip_suffix('\n').unwrap_or(&text)) + "\n";
        io::stderr().write_all(line.as_bytes())?;
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Logs the error that terminates the process. Further lines, such as a YAML excerpt, are indented below the record.
pub fn fatal(error: &anyhow::Error) {
    let text = format!("{error:#}");
    let mut lines = text.lines();
    tracing::error!(target: "skiff", "{}", lines.next().unwrap_or_default());
    lines.for_each(|line| eprintln!("    {}", escape(line)));
}
