//! The proxy variables of a container runtime, which it reads only at its start.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use small_code::CollectBTree;

const VARIABLES: [&str; 6] =
    ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy"];

type Variables = BTreeMap<&'static str, OsString>;

/// What the runtime should get. As in k3s, `CONTAINERD_NAME` sets `NAME` for the runtime alone.
pub(crate) fn desired_variables() -> Variables {
    collect_variables(|name| {
        std::env::var_os(format!("CONTAINERD_{name}")).or_else(|| std::env::var_os(name))
    })
}

/// Whether the process has the wanted variables; also true if its environment cannot be read.
pub(crate) fn is_current(pid: i32) -> bool {
    let environment = offload::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    environment.is_empty() || parse_environ(&environment) == desired_variables()
}

fn parse_environ(environment: &[u8]) -> Variables {
    collect_variables(|name| {
        let mut entries = environment.split(|byte| *byte == 0);
        let value = entries.find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
        Some(OsStr::from_bytes(value).to_owned())
    })
}

fn collect_variables(value: impl Fn(&str) -> Option<OsString>) -> Variables {
    VARIABLES.into_iter().filter_map(|name| Some((name, value(name)?))).collect_btree()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_proxy_variables_are_compared() {
        let found = parse_environ(b"PATH=/bin\0HTTP_PROXY_X=a\0HTTP_PROXY=http://p:1/?a=b\0no_proxy=\0");
        assert_eq!(found, [("HTTP_PROXY", "http://p:1/?a=b".into()), ("no_proxy", "".into())].into());
    }
}
