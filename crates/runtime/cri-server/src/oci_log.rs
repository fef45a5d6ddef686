//! The log in which an external OCI runtime reports why it could not start a container or an exec.
//!
//! NVIDIA's runtime writes its errors nowhere else. Without the file, runc's warnings would end up in the container's log, or
//! in the output of an exec.

use std::ffi::OsString;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use offload::fs::File;
use serde::Deserialize;

const FILE: &str = "log.json";
/// Only the end of the log is searched.
const MAX_SEARCHED_BYTES: u64 = 64 << 10;
const MAX_MESSAGE_CHARACTERS: usize = 2048;

#[derive(Deserialize)]
struct Entry {
    level: String,
    msg: String,
}

/// The global flags that make a runtime log into the directory of its process.
pub fn flags(directory: &Path) -> [OsString; 4] {
    ["--log".into(), directory.join(FILE).into(), "--log-format".into(), "json".into()]
}

/// `None` if the runtime has logged no error. What it wrote to standard error is then all that is known.
pub fn last_error(directory: &Path) -> Option<String> {
    let log = read_end(&directory.join(FILE)).ok()?;
    let lines = log.rsplit(|byte| *byte == b'\n');
    let mut entries = lines.filter_map(|line| serde_json::from_slice::<Entry>(line).ok());
    let entry = entries.find(|entry| matches!(entry.level.as_str(), "error" | "fatal"))?;

    let message = entry.msg.trim();
    if message.is_empty() { None } else { Some(message.chars().take(MAX_MESSAGE_CHARACTERS).collect()) }
}

fn read_end(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let length = file.seek(SeekFrom::End(0))?;
    file.seek(SeekFrom::Start(length.saturating_sub(MAX_SEARCHED_BYTES)))?;

    let mut bytes = Vec::new();
    file.take(MAX_SEARCHED_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}
