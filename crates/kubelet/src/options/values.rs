//! Parsers and helpers that the flags and the configuration file share.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use api_machinery::quantity::Quantity;

/// Overwrites the field if there is a value.
pub(super) fn set<T: Clone>(field: &mut T, told: &Option<T>) {
    if let Some(told) = told {
        field.clone_from(told);
    }
}

pub(super) fn size(text: &str) -> Result<u64, String> {
    let bytes = Quantity::parse(text).map(Quantity::units).map_err(|error| error.to_string())?;
    u64::try_from(bytes)
        .ok()
        .filter(|bytes| *bytes > 0)
        .ok_or_else(|| format!("{text:?} is not a positive size"))
}

/// A socket as upstream writes it, `unix:///run/x.sock`, or just its path.
pub(super) fn socket(text: &str) -> Result<PathBuf> {
    let path = text.strip_prefix("unix://").unwrap_or(text);
    if !path.starts_with('/') {
        bail!("{text:?} is not a socket such as unix:///run/containerd/containerd.sock");
    }
    Ok(path.into())
}

/// `--hostname-override` or the hostname, in lower case as upstream.
pub fn node_name(given: Option<&str>) -> Result<String> {
    match given {
        Some(name) => Ok(name.to_lowercase()),
        None => Ok(host::system::machine().context("cannot read the hostname")?.hostname.to_lowercase()),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn sockets_are_written_as_upstream_writes_them() {
        assert_eq!(socket("unix:///run/x.sock").expect("a socket"), Path::new("/run/x.sock"));
        assert_eq!(socket("/run/x.sock").expect("a socket"), Path::new("/run/x.sock"));
        assert!(socket("tcp://1.2.3.4:5").is_err());
    }
}
