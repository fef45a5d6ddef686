//! Makes the paths in flag values absolute, since the agent, containerd and systemd have other working directories.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::builder::ValueParser;
use clap::{Arg, Command, ValueHint};

use super::names::{component_of, find_flag, split_argument};

/// The endings of etcd's flags that name a file or directory. Those of the other components are known by their types.
const ETCD_PATH_ENDINGS: [&str; 3] = ["-dir", "-file", "-path"];

/// Resolves the paths in the flags of `program` against `base`.
#[derive(Clone, Copy)]
pub(super) struct Resolver<'a> {
    pub program: &'a Command,
    pub base: &'a Path,
}

impl Resolver<'_> {
    /// The value with its path, if it has one, resolved.
    pub fn absolute(self, flag: &Arg, value: &OsStr) -> OsString {
        if let Some(component) = flag.get_long().and_then(component_of) {
            let resolved = value.to_str().and_then(|argument| self.component_argument(component, argument));
            return resolved.unwrap_or_else(|| value.to_owned());
        }

        let is_path = flag.get_value_parser().type_id() == ValueParser::path_buf().type_id()
            || flag.get_value_hint() == ValueHint::FilePath;
        if !is_path {
            return value.to_owned();
        }

        match flag.get_value_delimiter().zip(value.to_str()) {
            Some((delimiter, list)) => {
                let paths: Vec<OsString> =
                    list.split(delimiter).map(|path| resolve(path.as_ref(), self.base)).collect();
                paths.join(OsStr::new(&delimiter.to_string()))
            }
            None => resolve(value, self.base),
        }
    }

    /// Resolves `NAME=VALUE` as the component's own command would. `None` if that has no such flag.
    fn component_argument(self, component: &str, argument: &str) -> Option<OsString> {
        let (name, value) = split_argument(argument)?;
        let resolved = if component == "etcd" && ETCD_PATH_ENDINGS.iter().any(|ending| name.ends_with(ending))
        {
            resolve(value.as_ref(), self.base)
        } else {
            self.absolute(find_flag(self.program.find_subcommand(component)?, &name)?, value.as_ref())
        };

        let mut word = OsString::from(argument.strip_suffix(value)?);
        word.push(resolved);
        Some(word)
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
