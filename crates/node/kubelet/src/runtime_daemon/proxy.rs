//! The proxy variables of a container runtime, which it reads only at its start.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

use host::process::Identity;
use small_code::CollectBTree;
use supervisor::Environment;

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
pub(crate) fn is_current(process: Identity) -> bool {
    let Ok(environment) = Environment::of(process) else { return true };
    collect_variables(|name| environment.get(name).map(OsStr::to_owned)) == desired_variables()
}

fn collect_variables(value: impl Fn(&str) -> Option<OsString>) -> Variables {
    VARIABLES.into_iter().filter_map(|name| Some((name, value(name)?))).collect_btree()
}
