//! Makes the paths in flag values absolute, since the agent, containerd and systemd have other working directories.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::Arg;
use clap::builder::ValueParser;

/// The endings of component flags that name a file or directory, as in `--kubelet-arg config=FILE`.
const PATH_KEYS: [&str; 5] = ["config", "-conf", "-dir", "-file", "-path"];

/// The value with its path, if it has one, resolved against `base`.
pub(super) fn absolute(flag: &Arg, value: &OsStr, base: &Path) -> OsString {
    if flag.get_long().is_some_and(|name| name.ends_with("-arg")) {
        return match value.to_str().and_then(|value| value.split_once('=')) {
            Some((key, path)) if PATH_KEYS.iter().any(|ending| key.ends_with(ending)) => {
                [key.into(), resolve(path.as_ref(), base)].join(OsStr::new("="))
            }
            _ => value.to_owned(),
        };
    }

    if flag.get_value_parser().type_id() != ValueParser::path_buf().type_id() {
        return value.to_owned();
    }

    match flag.get_value_delimiter().zip(value.to_str()) {
        Some((delimiter, list)) => {
            let paths: Vec<OsString> =
                list.split(delimiter).map(|path| resolve(path.as_ref(), base)).collect();
            paths.join(OsStr::new(&delimiter.to_string()))
        }
        None => resolve(value, base),
    }
}

/// An empty value, `-` for a standard stream and a URL are not paths.
fn resolve(path: &OsStr, base: &Path) -> OsString {
    if path.is_empty()
        || path == "-"
        || Path::new(path).is_absolute()
        || path.to_string_lossy().contains(":/")
    {
        return path.to_owned();
    }

    let mut resolved = base.to_owned();
    let mut parts = Path::new(path).components().peekable();
    // A working directory has no symlinks, so its parent is known.
    while let Some(part) = parts.next_if(|part| part.as_os_str() == "." || part.as_os_str() == "..") {
        if part.as_os_str() == ".." {
            resolved.pop();
        }
    }
    resolved.extend(parts);
    resolved.into()
}
