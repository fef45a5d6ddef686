//! The capabilities that a container adds and drops, as runtimes expect their names.
//!
//! Runtimes put `CAP_` before each name and skip what is then unknown. That is safe for `add`, but not for `drop`.

use cri::messages::Capability;
use k8s_openapi::api::core::v1::{Capabilities, Container};

use super::ConfigError;

/// `ALL`, and the names in Linux's `capability.h`.
const NAMES: &str = "ALL AUDIT_CONTROL AUDIT_READ AUDIT_WRITE BLOCK_SUSPEND BPF CHECKPOINT_RESTORE CHOWN DAC_OVERRIDE \
    DAC_READ_SEARCH FOWNER FSETID IPC_LOCK IPC_OWNER KILL LEASE LINUX_IMMUTABLE MAC_ADMIN MAC_OVERRIDE MKNOD NET_ADMIN \
    NET_BIND_SERVICE NET_BROADCAST NET_RAW PERFMON SETFCAP SETGID SETPCAP SETUID SYSLOG SYS_ADMIN SYS_BOOT SYS_CHROOT \
    SYS_MODULE SYS_NICE SYS_PACCT SYS_PTRACE SYS_RAWIO SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG WAKE_ALARM";

fn requested(container: &Container) -> Capabilities {
    container.security_context.as_ref().and_then(|context| context.capabilities.clone()).unwrap_or_default()
}

fn canonical_name(name: &str) -> String {
    let name = name.to_ascii_uppercase();
    name.strip_prefix("CAP_").unwrap_or(&name).to_owned()
}

fn is_known(name: &str) -> bool {
    NAMES.split(' ').any(|known| known == name)
}

/// `add` stays as it is written: admission has evaluated that spelling, and `CAP_SYS_ADMIN` must not begin to grant anything.
pub(super) fn of_container(container: &Container) -> Capability {
    let Capabilities { add, drop } = requested(container);
    let dropped = drop.iter().flatten().map(|name| canonical_name(name));
    Capability {
        add_capabilities: add.unwrap_or_default(),
        drop_capabilities: dropped.filter(|name| is_known(name)).collect(),
        add_ambient_capabilities: Vec::new(),
    }
}

/// Refuses a container that drops an unknown name, because it would keep the capability that was meant.
pub fn verify_dropped_capabilities(container: &Container) -> Result<(), ConfigError> {
    let dropped = requested(container).drop.unwrap_or_default();
    // Then it has only what it adds by name.
    if dropped.iter().any(|written| canonical_name(written) == "ALL") {
        return Ok(());
    }

    for written in dropped {
        if !is_known(&canonical_name(&written)) {
            return Err(ConfigError::new(format!(
                "container {} has the unknown capability {written:?} in securityContext.capabilities.drop; \
                 use ALL or a name from capabilities(7), such as NET_RAW",
                container.name
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::SecurityContext;

    use super::*;

    /// A container that both adds and drops these.
    fn container(names: &[&str]) -> Container {
        let names = Some(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
        let capabilities = Some(Capabilities { add: names.clone(), drop: names });
        let security_context = Some(SecurityContext { capabilities, ..SecurityContext::default() });
        Container { security_context, ..Container::default() }
    }

    #[test]
    fn a_drop_counts_in_any_spelling_and_an_add_is_left_alone() {
        let written = ["CAP_NET_RAW", "cap_chown", "kill", "all", "SYSLOG"];
        let found = of_container(&container(&written));
        assert_eq!(found.drop_capabilities, ["NET_RAW", "CHOWN", "KILL", "ALL", "SYSLOG"]);
        assert_eq!(found.add_capabilities, written);
        assert_eq!(verify_dropped_capabilities(&container(&written)), Ok(()));
    }

    #[test]
    fn an_unknown_drop_beside_all_is_ignored() {
        let container = container(&["NET_RAWW", "all"]);
        assert_eq!(verify_dropped_capabilities(&container), Ok(()));
        assert_eq!(of_container(&container).drop_capabilities, ["ALL"]);
    }

    #[test]
    fn an_unknown_drop_is_refused() {
        for name in ["NET_RAWW", "CAP_CAP_NET_RAW", "NET_RAW,CHOWN", "NET_RAW CHOWN", ""] {
            let error = verify_dropped_capabilities(&container(&["KILL", name])).expect_err(name);
            assert!(error.0.contains(&format!("{name:?}")), "{error}");
        }
    }
}
