//! Why etcd has exited. It is not Skiff's child, so only its log says so.

use std::io::{Read as _, Seek as _, SeekFrom};

use data_dir::kinds::MEMBER_REMEDY;
use offload::fs::File;
use supervisor::{Failure, FailureKind};

use crate::files::MemberFiles;
use crate::version::Requirement;

const LOG_TAIL_BYTES: u64 = 64 << 10;
/// How 3.4 ends at a kind of entry that it does not know.
const UNKNOWN_ENTRY_PANIC: &str = "panic: not implemented";
/// Parts of the last messages of an etcd that cannot read its WAL or its database.
const SIGNS_OF_DAMAGE: [&str; 15] = [
    "cannot use none as id",
    "crc mismatch",
    "checksum error",
    "illegal tag",
    "illegal wireType",
    "wrong wireType",
    "invalid database",
    "failed to open database",
    "failed to recover v3 backend",
    "failed to read WAL",
    "snapshot not found",
    "max entry size limit exceeded",
    "freepages: failed",
    "invalid freelist page",
    "Was the raft log corrupted",
];

fn log_tail(files: &MemberFiles) -> std::io::Result<String> {
    let mut log = File::open(files.log_path())?;
    let mut tail = Vec::new();
    log.seek(SeekFrom::Start(log.metadata()?.len().saturating_sub(LOG_TAIL_BYTES)))?;
    log.take(LOG_TAIL_BYTES).read_to_end(&mut tail)?;
    Ok(String::from_utf8_lossy(&tail).into_owned())
}

/// Whether etcd exited because its member was removed.
pub fn was_removed(files: &MemberFiles) -> bool {
    log_tail(files).is_ok_and(|log| log.contains("the member has been permanently removed from the cluster"))
}

/// Whether etcd has panicked at an entry of a later version. The entry is committed, so it does again at each start.
pub fn met_unknown_entry(files: &MemberFiles) -> bool {
    log_tail(files).is_ok_and(|log| log.lines().any(|line| line == UNKNOWN_ENTRY_PANIC))
}

/// The last message of an etcd that has exited.
pub fn explanation(files: &MemberFiles) -> String {
    let log = log_tail(files).unwrap_or_else(|error| error.to_string());
    let message = last_message(&log);

    if message == UNKNOWN_ENTRY_PANIC {
        return format!("{message}; {}. A start of the server takes that", Requirement::UnknownEntry);
    }
    damage(files).unwrap_or(message)
}

/// The damage with its remedy, if etcd's last message is about its files.
pub fn damage(files: &MemberFiles) -> Option<String> {
    let message = last_message(&log_tail(files).ok()?);
    if !SIGNS_OF_DAMAGE.iter().any(|sign| message.contains(sign)) {
        return None;
    }
    Some(format!("{} is damaged: {message}. {MEMBER_REMEDY}", files.member_path("data").display()))
}

/// The error for an etcd that has exited.
pub fn error(files: &MemberFiles) -> anyhow::Error {
    let kind = FailureKind::Exited { log: files.log_path(), explanation: explanation(files) };
    Failure { name: "etcd", kind }.into()
}

/// Go's runtime reports a crash outside etcd's JSON, and follows it with a stack.
fn last_message(log: &str) -> String {
    let is_message =
        |line: &&str| ["{", "panic: ", "fatal error: "].iter().any(|start| line.starts_with(start));
    let last = log.lines().rfind(is_message).or(log.lines().next_back()).unwrap_or_default();

    let entry: serde_json::Value = serde_json::from_str(last).unwrap_or_default();
    let parts: Vec<&str> = ["msg", "error"].iter().filter_map(|field| entry[*field].as_str()).collect();
    if parts.is_empty() { last.to_owned() } else { parts.join(": ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_outranks_the_warnings_before_it() {
        let warning = r#"{"level":"warn","msg":"simple token is not cryptographically signed"}"#;
        let crash = "panic: runtime error: index out of range\n\ngoroutine 1 [running]:\nmain.main()\n";
        let refusal = r#"{"level":"fatal","msg":"discovery failed","error":"no space left"}"#;

        assert_eq!(last_message(&format!("{warning}\n{crash}")), "panic: runtime error: index out of range");
        assert_eq!(last_message(&format!("{crash}{refusal}\n")), "discovery failed: no space left");
        assert_eq!(last_message("disk on fire\n"), "disk on fire");
    }
}
