//! The variables of a container runtime. They stand for all that it takes from its node only at its start.

use std::collections::BTreeMap;
use std::ffi::OsString;

use api_client::options::log_variables;
use host::process::Identity;
use small_code::CollectBTree;
use supervisor::Environment;

const PROXY_VARIABLES: [&str; 8] = [
    "ALL_PROXY",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "all_proxy",
    "http_proxy",
    "https_proxy",
    "no_proxy",
];
const INHERITED_VARIABLES: [&str; 2] = ["PATH", "TMPDIR"];
/// No runtime reads this one. It only shows which CAs the system had when the runtime started.
const SYSTEM_CAS_VARIABLE: &str = "SKIFF_SYSTEM_CAS";

/// What the runtime should get; `None` for a variable that is not set.
pub(crate) fn desired_variables() -> BTreeMap<&'static str, Option<OsString>> {
    // As in k3s, `CONTAINERD_NAME` sets `NAME` for the runtime alone.
    let read_proxy = |name| std::env::var_os(format!("CONTAINERD_{name}")).or_else(|| std::env::var_os(name));

    let mut variables = Vec::from(PROXY_VARIABLES.map(|name| (name, read_proxy(name))));
    variables.extend(INHERITED_VARIABLES.map(|name| (name, std::env::var_os(name))));
    variables.extend(log_variables().map(|(name, value)| (name, Some(value.into()))));
    variables.push((SYSTEM_CAS_VARIABLE, Some(http_client::system_roots_version().into())));
    variables.into_iter().collect_btree()
}

/// Whether the process has the wanted variables; also true if its environment cannot be read.
pub(crate) fn is_current(process: Identity) -> bool {
    let Ok(environment) = Environment::of(process) else { return true };
    desired_variables().iter().all(|(name, value)| environment.get(name) == value.as_deref())
}
