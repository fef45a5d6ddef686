//! A container's seccomp profile. The default one allows what containerd's does.

use std::path::Path;

use anyhow::{Context, Result, bail};
use cri::messages::{LinuxContainerSecurityContext, ProfileType, SecurityProfile};
use oci_spec::runtime::{
    Arch, Capabilities, Capability, LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArgBuilder,
    LinuxSeccompOperator, LinuxSyscall,
};

/// The calls that every container may make, on any architecture. Names that an architecture lacks are skipped.
const ALWAYS_ALLOWED: &str = include_str!("allowed-syscalls.txt");

const ALLOWED_BY_CAPABILITY: [(Capability, &str); 14] = [
    (Capability::Bpf, "bpf"),
    (Capability::DacReadSearch, "open_by_handle_at"),
    (Capability::Perfmon, "perf_event_open"),
    (
        Capability::SysAdmin,
        "bpf clone clone3 fanotify_init fsconfig fsmount fsopen fspick lookup_dcookie mount mount_setattr move_mount \
         open_tree perf_event_open quotactl quotactl_fd setdomainname sethostname setns syslog umount umount2 unshare",
    ),
    (Capability::SysBoot, "reboot"),
    (Capability::SysChroot, "chroot"),
    (Capability::SysModule, "delete_module finit_module init_module"),
    (Capability::SysNice, "get_mempolicy mbind set_mempolicy set_mempolicy_home_node"),
    (Capability::SysPacct, "acct"),
    (Capability::SysPtrace, "kcmp pidfd_getfd process_madvise"),
    (Capability::SysRawio, "ioperm iopl"),
    (Capability::SysTime, "clock_settime clock_settime64 settimeofday stime"),
    (Capability::SysTtyConfig, "vhangup"),
    (Capability::Syslog, "syslog"),
];

const AF_ALG: u64 = 38;
const AF_NFC: u64 = 39;
const AF_VSOCK: u64 = 40;
/// Linux and its 32-bit variant, each with and without `UNAME26`, and the query.
const PERSONALITIES: [u64; 5] = [0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];
/// All `CLONE_NEW*` flags of `clone`.
const NAMESPACE_FLAGS: u64 = 0x7e02_0000;

/// A seccomp or AppArmor profile, from its field or else from the deprecated text.
pub fn requested_profile(field: Option<&SecurityProfile>, text: &str) -> Result<Option<SecurityProfile>> {
    if field.is_some() || text.is_empty() {
        return Ok(field.cloned());
    }

    let kind = match text {
        "runtime/default" | "docker/default" => ProfileType::RuntimeDefault,
        "unconfined" => ProfileType::Unconfined,
        _ if text.starts_with("localhost/") => ProfileType::Localhost,
        _ => bail!("invalid profile {text:?}"),
    };
    Ok(Some(SecurityProfile { profile_type: kind.into(), localhost_ref: text.to_owned() }))
}

pub fn of_container(
    context: &LinuxContainerSecurityContext,
    capabilities: &Capabilities,
) -> Result<Option<LinuxSeccomp>> {
    let Some(requested) = requested_profile(context.seccomp.as_ref(), &context.seccomp_profile_path)? else {
        return Ok(None);
    };

    match requested.profile_type() {
        ProfileType::Unconfined => Ok(None),
        ProfileType::RuntimeDefault => default_profile(capabilities).map(Some),
        ProfileType::Localhost => {
            let path = requested.localhost_ref.strip_prefix("localhost/").unwrap_or(&requested.localhost_ref);
            let profile =
                super::read_limited(Path::new(path)).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
            profile.map(Some).with_context(|| format!("cannot load seccomp profile {path:?}"))
        }
    }
}

pub fn default_profile(capabilities: &Capabilities) -> Result<LinuxSeccomp> {
    use LinuxSeccompOperator::{ScmpCmpEq, ScmpCmpGt, ScmpCmpLt, ScmpCmpMaskedEq};

    let granted = ALLOWED_BY_CAPABILITY.iter().filter(|(capability, _)| capabilities.contains(capability));
    let mut rules = vec![allow(ALWAYS_ALLOWED)];
    rules.extend(granted.map(|(_, names)| allow(names)));

    // Every family but the kernel's crypto API, and vsock, which no namespace contains.
    for (operator, family) in [(ScmpCmpLt, AF_ALG), (ScmpCmpEq, AF_NFC), (ScmpCmpGt, AF_VSOCK)] {
        rules.push(allow_if_first_argument("socket", operator, family)?);
    }
    for personality in PERSONALITIES {
        rules.push(allow_if_first_argument("personality", ScmpCmpEq, personality)?);
    }

    if !capabilities.contains(&Capability::SysAdmin) {
        rules.push(allow_if_first_argument("clone", ScmpCmpMaskedEq, NAMESPACE_FLAGS)?);
        // A filter cannot read the flags of `clone3`. ENOSYS makes programs fall back to `clone`.
        let mut clone3 = allow("clone3");
        let not_implemented = rustix::io::Errno::NOSYS.raw_os_error().cast_unsigned();
        clone3.set_action(LinuxSeccompAction::ScmpActErrno).set_errno_ret(Some(not_implemented));
        rules.push(clone3);
    }

    let architectures = match std::env::consts::ARCH {
        "x86_64" => vec![Arch::ScmpArchX86_64, Arch::ScmpArchX86, Arch::ScmpArchX32],
        _ => vec![Arch::ScmpArchAarch64, Arch::ScmpArchArm],
    };
    let mut profile = LinuxSeccomp::default();
    profile.set_default_action(LinuxSeccompAction::ScmpActErrno);
    profile.set_architectures(Some(architectures)).set_syscalls(Some(rules));
    Ok(profile)
}

fn allow(names: &str) -> LinuxSyscall {
    let mut rule = LinuxSyscall::default();
    rule.set_names(names.split_whitespace().map(str::to_owned).collect())
        .set_action(LinuxSeccompAction::ScmpActAllow);
    rule
}

fn allow_if_first_argument(name: &str, operator: LinuxSeccompOperator, value: u64) -> Result<LinuxSyscall> {
    let mut rule = allow(name);
    rule.set_args(Some(vec![
        LinuxSeccompArgBuilder::default().index(0_usize).op(operator).value(value).build()?,
    ]));
    Ok(rule)
}
