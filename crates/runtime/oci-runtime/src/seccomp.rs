//! Loads a seccomp profile so that it means what it does in runc.

use anyhow::{Context, Result, ensure};
use libseccomp::ScmpSyscall;
use oci_spec::runtime::{
    LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompArgBuilder, LinuxSeccompFilterFlag,
    LinuxSeccompOperator,
};

pub fn load(profile: &LinuxSeccomp) -> Result<()> {
    ensure!(
        !libcontainer::seccomp::is_notify(profile),
        "the seccomp action SCMP_ACT_NOTIFY needs a RuntimeClass with runc or crun"
    );
    let mut profile = profile.clone();
    let mut rules = profile.syscalls().clone().unwrap_or_default();
    for rule in &mut rules {
        let arguments = rule.args().iter().flatten().map(with_mask_as_second_value).collect::<Result<_>>()?;
        rule.set_args(Some(arguments));
    }
    let names = rules.iter().flat_map(|rule| rule.names());
    let last_known = names.filter_map(|name| ScmpSyscall::from_name(name).ok()).map(i32::from).max();
    profile.set_syscalls(Some(rules));
    if profile.flags().is_none() {
        // Otherwise older kernels turn on a costly mitigation for every filtered process.
        profile.set_flags(Some(vec![LinuxSeccompFilterFlag::SeccompFilterFlagSpecAllow]));
    }
    libcontainer::seccomp::initialize_seccomp(&profile).context("failed to load the seccomp profile")?;

    // C libraries fall back from a new system call only on ENOSYS, so EPERM would break images newer than the profile.
    if profile.default_action() == LinuxSeccompAction::ScmpActErrno && allows_further_filters(&profile) {
        host::containers::setup::hide_newer_syscalls(last_known.unwrap_or(0).max(0).cast_unsigned())?;
    }
    Ok(())
}

fn allows_further_filters(profile: &LinuxSeccomp) -> bool {
    profile.syscalls().iter().flatten().any(|rule| {
        let is_unconditional = rule.args().as_ref().is_none_or(Vec::is_empty);
        let has_seccomp = rule.names().iter().any(|name| name == "seccomp");
        has_seccomp && is_unconditional && rule.action() == LinuxSeccompAction::ScmpActAllow
    })
}

/// In profiles the mask is `value`, but libcontainer takes it from `valueTwo`. The default profile would then let `clone`
/// create namespaces. The test `the_default_seccomp_profile_filters_as_in_runc` fails if libcontainer changes this.
fn with_mask_as_second_value(argument: &LinuxSeccompArg) -> Result<LinuxSeccompArg> {
    if argument.op() != LinuxSeccompOperator::ScmpCmpMaskedEq {
        return Ok(*argument);
    }
    let builder = LinuxSeccompArgBuilder::default().index(argument.index()).op(argument.op());
    Ok(builder.value(argument.value_two().unwrap_or(0)).value_two(argument.value()).build()?)
}
