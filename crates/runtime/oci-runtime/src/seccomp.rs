//! Compiles a seccomp profile so that it means what it does in runc.
//!
//! Compiling costs more than all the rest of a start, so the bundle comes with the program.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use host::containers::plan::Filter;
use host::containers::seccomp;
use libseccomp::{ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};
use oci_spec::runtime::{
    LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompFilterFlag, LinuxSeccompOperator,
    LinuxSyscall, Spec,
};
use rustix::fs::MemfdFlags;
use rustix::io::Errno;

use crate::SECCOMP_FILE;

pub fn profile_of(spec: &Spec) -> Option<&LinuxSeccomp> {
    spec.linux().as_ref()?.seccomp().as_ref()
}

/// The filters of the container that has this spec and bundle, in the order in which they are loaded.
pub fn filters_of(spec: &Spec, bundle: &Path) -> Result<Vec<Filter>> {
    let Some(profile) = profile_of(spec) else { return Ok(Vec::new()) };

    // Without this default, older kernels turn on a costly mitigation for every filtered process.
    let flags = profile.flags().as_deref().unwrap_or(&[LinuxSeccompFilterFlag::SeccompFilterFlagSpecAllow]);
    let flags = flags.iter().fold(0, |all, flag| all | kernel_flag(*flag));
    let mut filters = vec![seccomp::from_exported(&program_of(profile, bundle)?, flags)?];

    // C libraries fall back from a new system call only on ENOSYS, so EPERM would break images newer than the profile.
    if profile.default_action() == LinuxSeccompAction::ScmpActErrno && allows_further_filters(profile) {
        let numbers = profile.syscalls().iter().flatten().flat_map(known_syscalls).map(i32::from);
        filters.push(seccomp::hide_newer_syscalls(numbers.max().unwrap_or(0).max(0).cast_unsigned()));
    }
    Ok(filters)
}

fn program_of(profile: &LinuxSeccomp, bundle: &Path) -> Result<Vec<u8>> {
    match std::fs::read(bundle.join(SECCOMP_FILE)) {
        // Stored data: an earlier release has created the container.
        Err(error) if error.kind() == io::ErrorKind::NotFound => compile(profile),
        read => read.context("failed to read the container's seccomp program"),
    }
}

fn kernel_flag(flag: LinuxSeccompFilterFlag) -> u32 {
    match flag {
        LinuxSeccompFilterFlag::SeccompFilterFlagTsync => seccomp::FLAG_TSYNC,
        LinuxSeccompFilterFlag::SeccompFilterFlagLog => seccomp::FLAG_LOG,
        LinuxSeccompFilterFlag::SeccompFilterFlagSpecAllow => seccomp::FLAG_SPEC_ALLOW,
        LinuxSeccompFilterFlag::SeccompFilterFlagWaitKillableRecv => seccomp::FLAG_WAIT_KILLABLE_RECV,
    }
}

fn allows_further_filters(profile: &LinuxSeccomp) -> bool {
    profile.syscalls().iter().flatten().any(|rule| {
        let is_unconditional = rule.args().as_ref().is_none_or(Vec::is_empty);
        let has_seccomp = rule.names().iter().any(|name| name == "seccomp");
        has_seccomp && is_unconditional && rule.action() == LinuxSeccompAction::ScmpActAllow
    })
}

/// As in runc, a name that libseccomp does not know is skipped: profiles list the calls of all kernels.
fn known_syscalls(rule: &LinuxSyscall) -> impl Iterator<Item = ScmpSyscall> {
    rule.names().iter().filter_map(|name| ScmpSyscall::from_name(name).ok())
}

/// The contents of [`SECCOMP_FILE`] for a profile.
pub fn compile(profile: &LinuxSeccomp) -> Result<Vec<u8>> {
    export(&add_rules(profile).context("invalid seccomp profile")?)
}

fn add_rules(profile: &LinuxSeccomp) -> Result<ScmpFilterContext> {
    let default_action = action(profile.default_action(), profile.default_errno_ret())?;
    let mut context = ScmpFilterContext::new(default_action)?;
    for architecture in profile.architectures().iter().flatten() {
        context.add_arch(architecture.to_string().parse()?)?;
    }

    for rule in profile.syscalls().iter().flatten() {
        let action = action(rule.action(), rule.errno_ret())?;
        // libseccomp refuses a rule that changes nothing.
        if action != default_action {
            add_rule(&mut context, action, rule)
                .with_context(|| format!("the rule for {:?}", rule.names().join(", ")))?;
        }
    }
    Ok(context)
}

fn export(context: &ScmpFilterContext) -> Result<Vec<u8>> {
    // libseccomp before 2.6 exports only to a file.
    let mut file = File::from(rustix::fs::memfd_create("seccomp", MemfdFlags::CLOEXEC)?);
    context.export_bpf(&file)?;
    file.rewind()?;
    let mut program = Vec::new();
    file.read_to_end(&mut program)?;
    Ok(program)
}

fn action(action: LinuxSeccompAction, errno: Option<u32>) -> Result<ScmpAction> {
    ensure!(
        action != LinuxSeccompAction::ScmpActNotify,
        "the seccomp action SCMP_ACT_NOTIFY needs a RuntimeClass with runc or crun"
    );

    // As in runc, other actions may have a number too: Docker's profile keeps its own when it is changed to log.
    let errno = errno.map_or(Errno::PERM.raw_os_error(), u32::cast_signed);
    Ok(ScmpAction::from_str(&action.to_string(), Some(errno))?)
}

fn add_rule(context: &mut ScmpFilterContext, action: ScmpAction, rule: &LinuxSyscall) -> Result<()> {
    let arguments = rule.args().as_deref().unwrap_or_default();
    let comparisons = arguments.iter().map(comparison).collect::<Result<Vec<_>>>()?;

    // libseccomp can compare an argument only once in a rule. runc then makes each comparison a rule, of which any may match.
    let compares_twice = arguments.iter().enumerate().any(|(position, argument)| {
        arguments[..position].iter().any(|earlier| earlier.index() == argument.index())
    });
    let alternatives: Vec<&[ScmpArgCompare]> =
        if compares_twice { comparisons.chunks(1).collect() } else { vec![&comparisons] };

    for syscall in known_syscalls(rule) {
        for conditions in &alternatives {
            context.add_rule_conditional(action, syscall, conditions)?;
        }
    }
    Ok(())
}

fn comparison(argument: &LinuxSeccompArg) -> Result<ScmpArgCompare> {
    let value = argument.value();
    let (operator, value) = match argument.op() {
        LinuxSeccompOperator::ScmpCmpNe => (ScmpCompareOp::NotEqual, value),
        LinuxSeccompOperator::ScmpCmpLt => (ScmpCompareOp::Less, value),
        LinuxSeccompOperator::ScmpCmpLe => (ScmpCompareOp::LessOrEqual, value),
        LinuxSeccompOperator::ScmpCmpEq => (ScmpCompareOp::Equal, value),
        LinuxSeccompOperator::ScmpCmpGe => (ScmpCompareOp::GreaterEqual, value),
        LinuxSeccompOperator::ScmpCmpGt => (ScmpCompareOp::Greater, value),
        // The mask is `value`. Taken from `valueTwo`, it would let `clone` create namespaces.
        LinuxSeccompOperator::ScmpCmpMaskedEq => {
            (ScmpCompareOp::MaskedEqual(value), argument.value_two().unwrap_or(0))
        }
    };
    Ok(ScmpArgCompare::new(argument.index().try_into()?, operator, value))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn profile(rules: Value) -> LinuxSeccomp {
        serde_json::from_value(json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": rules})).unwrap()
    }

    fn deny_personality(values: &[u64]) -> Value {
        let arguments = values.iter().map(|value| json!({"index": 0, "op": "SCMP_CMP_EQ", "value": value}));
        json!({"names": ["personality"], "action": "SCMP_ACT_ERRNO", "args": Value::from_iter(arguments)})
    }

    #[test]
    fn an_exec_gets_its_containers_program_with_or_without_the_file() {
        let profile = profile(json!([deny_personality(&[8])]));
        let bundle = tempfile::tempdir().unwrap();

        let compiled = program_of(&profile, bundle.path()).unwrap();
        assert_eq!(compile(&profile).unwrap(), compiled);

        // With the file, the profile is not compiled again.
        std::fs::write(bundle.path().join(SECCOMP_FILE), &compiled).unwrap();
        assert_eq!(program_of(&self::profile(json!([])), bundle.path()).unwrap(), compiled);
    }

    #[test]
    fn two_comparisons_of_one_argument_are_alternatives() {
        let together = compile(&profile(json!([deny_personality(&[8, 9])]))).unwrap();
        let apart = compile(&profile(json!([deny_personality(&[8]), deny_personality(&[9])]))).unwrap();

        assert_eq!(together, apart);
        assert_ne!(together, compile(&profile(json!([deny_personality(&[8])]))).unwrap());
    }

    #[test]
    fn unknown_calls_and_rules_with_the_default_action_change_nothing() {
        let rules = json!([
            {"names": ["no_such_call"], "action": "SCMP_ACT_KILL"},
            {"names": ["read"], "action": "SCMP_ACT_ALLOW"},
        ]);

        assert_eq!(compile(&profile(rules)).unwrap(), compile(&profile(json!([]))).unwrap());
    }

    #[test]
    fn the_architectures_of_common_profiles_are_known() {
        let names = ["X86_64", "X86", "X32", "AARCH64", "ARM", "MIPSEL64N32", "PPC64LE", "RISCV64"];
        let names = names.map(|name| format!("SCMP_ARCH_{name}"));
        let profile = json!({"defaultAction": "SCMP_ACT_KILL_PROCESS", "architectures": names});

        assert!(!compile(&serde_json::from_value(profile).unwrap()).unwrap().is_empty());
    }

    #[test]
    fn an_action_without_an_error_number_tolerates_one() {
        let program = |profile| compile(&serde_json::from_value(profile).unwrap()).unwrap();

        assert_eq!(
            program(json!({"defaultAction": "SCMP_ACT_LOG", "defaultErrnoRet": 1})),
            program(json!({"defaultAction": "SCMP_ACT_LOG"}))
        );
    }

    #[test]
    fn notifications_are_refused() {
        let error =
            compile(&profile(json!([{"names": ["mount"], "action": "SCMP_ACT_NOTIFY"}]))).unwrap_err();

        assert!(format!("{error:#}").contains("needs a RuntimeClass"), "{error:#}");
    }
}
