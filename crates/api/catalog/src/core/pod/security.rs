//! Validation of security contexts, of pods and of containers.

use std::collections::BTreeSet;

use api_machinery::field::Errors;
use serde_json::Value;

use crate::at::At;
use crate::check::table::{Rule, Table, validate_fields};

pub(super) const MAX_ID: i64 = i32::MAX as i64;
const MAX_PROFILE_NAME: usize = 4095;

const POD: &Table = &[
    ("fsGroup", Rule::Between(0, MAX_ID)),
    ("runAsUser", Rule::Between(0, MAX_ID)),
    ("runAsGroup", Rule::Between(0, MAX_ID)),
    ("fsGroupChangePolicy", Rule::OneOf(&["Always", "OnRootMismatch"])),
    ("supplementalGroupsPolicy", Rule::OneOf(&["Merge", "Strict"])),
    ("seLinuxChangePolicy", Rule::OneOf(&["MountOption", "Recursive"])),
    ("seccompProfile", Rule::Check(validate_seccomp)),
    ("windowsOptions", Rule::Check(validate_windows_options)),
    ("appArmorProfile", Rule::Check(validate_app_armor)),
];

const CONTAINER: &Table = &[
    ("runAsUser", Rule::Between(0, MAX_ID)),
    ("runAsGroup", Rule::Between(0, MAX_ID)),
    ("procMount", Rule::OneOf(&["Default", "Unmasked"])),
    ("seccompProfile", Rule::Check(validate_seccomp)),
    ("windowsOptions", Rule::Check(validate_windows_options)),
    ("appArmorProfile", Rule::Check(validate_app_armor)),
];

/// Follows upstream's `validatePodSpecSecurityContext`.
pub(crate) fn validate_pod(spec: &At, errors: &mut Errors) {
    let context = spec.get("securityContext");
    validate_fields(&context, POD, errors);
    validate_sysctls(&context.get("sysctls"), spec, errors);
    for group in context.get("supplementalGroups").items() {
        crate::check::between(&group, 0, MAX_ID, errors);
    }

    if spec.get("hostPID").flag() && spec.get("shareProcessNamespace").flag() {
        let shared =
            context.child_with_value("shareProcessNamespace", spec.get("shareProcessNamespace").value());
        shared.invalid(errors, "ShareProcessNamespace and HostPID cannot both be enabled");
    }
}

/// Follows upstream's `ValidateSecurityContext`.
pub(crate) fn validate_container(context: &At, spec: &At, errors: &mut Errors) {
    validate_fields(context, CONTAINER, errors);
    if context.get("procMount").text() == "Unmasked"
        && spec.get("hostUsers").value() != Some(&Value::Bool(false))
    {
        context.get("procMount").invalid(errors, "`hostUsers` must be false to use `Unmasked`");
    }

    // A privileged container cannot forbid privilege escalation.
    if context.get("allowPrivilegeEscalation").value() != Some(&Value::Bool(false)) {
        return;
    }
    if context.get("privileged").flag() {
        context.invalid(errors, "cannot set `allowPrivilegeEscalation` to false and `privileged` to true");
    }
    let capabilities = context.get("capabilities");
    if capabilities.get("add").texts().any(|c| c == "CAP_SYS_ADMIN") {
        context.invalid(
            errors,
            "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN",
        );
    }
}

fn validate_seccomp(profile: &At, errors: &mut Errors) {
    let kind = profile.get("type");
    let file = profile.get("localhostProfile");
    match kind.text() {
        "" => kind.required(errors, "type is required when seccompProfile is set"),
        _ => crate::check::one_of(&kind, &["Localhost", "RuntimeDefault", "Unconfined"], errors),
    }

    match (kind.text(), file.is_set()) {
        ("Localhost", false) => file.required(errors, "must be set when seccomp type is Localhost"),
        ("Localhost", true) => super::volumes::validate_descending_path(&file, errors),
        (_, true) => file.invalid_as(
            errors,
            profile.value().cloned(),
            "can only be set when seccomp type is Localhost",
        ),
        (_, false) => {}
    }
}

/// Follows upstream's `validateWindowsSecurityContextOptions`.
fn validate_windows_options(options: &At, errors: &mut Errors) {
    const MAX_CREDENTIAL_SPEC_KIB: usize = 64;
    crate::check::name_if_set(&options.get("gmsaCredentialSpecName"), crate::check::table::SUBDOMAIN, errors);

    let credentials = options.get("gmsaCredentialSpec");
    if credentials.is_set() && credentials.is_empty() {
        credentials.invalid(errors, "gmsaCredentialSpec cannot be an empty string");
    } else if credentials.text().len() > MAX_CREDENTIAL_SPEC_KIB << 10 {
        credentials
            .invalid(errors, format!("gmsaCredentialSpec size must be under {MAX_CREDENTIAL_SPEC_KIB} KiB"));
    }

    crate::check::name_if_set(&options.get("runAsUserName"), windows_user_name_errors, errors);
}

/// `user` or `DOMAIN\user`.
fn windows_user_name_errors(name: &str) -> Vec<String> {
    if name.is_empty() {
        return vec!["runAsUserName cannot be an empty string".to_owned()];
    }
    if name.contains(|c: char| c.is_ascii_control()) {
        return vec!["runAsUserName cannot contain control characters".to_owned()];
    }
    if name.matches('\\').count() > 1 {
        return vec!["runAsUserName cannot contain more than one backslash".to_owned()];
    }

    let mut problems = Vec::new();
    let mut user = name;
    if let Some((domain, rest)) = name.split_once('\\') {
        user = rest;
        if domain.len() >= 256 {
            problems.push("Domain length must be under 256 characters");
        }
        if !is_net_bios_domain(domain) && !is_dns_domain(domain) {
            problems.push("Domain doesn't match the NetBios nor the DNS format");
        }
    }

    if user.is_empty() {
        problems.push("User cannot be empty");
    }
    if user.len() > 104 {
        problems.push("User length must not be longer than 104 characters");
    }
    if !user.is_empty() && user.chars().all(|c| c == '.' || c == ' ') {
        problems.push("User cannot contain only periods or spaces");
    }
    if user.contains(|c| "\"/:;|=,+*?<>@[]".contains(c)) {
        problems.push(r#"User cannot contain the following characters: "/\:;|=,+*?<>@[]"#);
    }

    problems.iter().map(|problem| format!("runAsUserName's {problem}")).collect()
}

fn is_net_bios_domain(domain: &str) -> bool {
    (1..=15).contains(&domain.chars().count())
        && !domain.starts_with('.')
        && !domain.contains(|c| "/:*?\"<>|".contains(c))
}

fn is_dns_domain(domain: &str) -> bool {
    domain.split('.').all(|label| crate::check::table::LABEL(&label.to_lowercase()).is_empty())
}

/// Follows upstream's `ValidateAppArmorProfileField`.
fn validate_app_armor(profile: &At, errors: &mut Errors) {
    let kind = profile.get("type");
    let name = profile.get("localhostProfile");
    match kind.text() {
        "" => kind.required(errors, "type is required when appArmorProfile is set"),
        "Localhost" if name.is_empty() => {
            name.required(errors, "must be set when AppArmor type is Localhost")
        }
        "Localhost" if name.text().trim() != name.text() => {
            name.invalid(errors, "must not be padded with whitespace")
        }
        "Localhost" if name.text().len() > MAX_PROFILE_NAME => name.too_long(errors, MAX_PROFILE_NAME),
        "Localhost" => {}
        "RuntimeDefault" | "Unconfined" if name.is_set() => {
            name.invalid(errors, "can only be set when AppArmor type is Localhost");
        }
        "RuntimeDefault" | "Unconfined" => {}
        _ => kind.not_supported(errors, &["Localhost", "RuntimeDefault", "Unconfined"]),
    }
}

const SYSCTL_MAX: usize = 253;
const SYSCTL: &str = "([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?";

fn validate_sysctls(list: &At, spec: &At, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for sysctl in list.items() {
        let name = sysctl.get("name");
        if !name.must_be_set(errors) {
            continue;
        }

        if name.text().len() > SYSCTL_MAX || !name.text().split(['.', '/']).all(is_segment) {
            let detail = format!("must have at most {SYSCTL_MAX} characters and match regex ^{SYSCTL}$");
            name.invalid(errors, detail);
        } else if !seen.insert(name.text()) {
            name.duplicate(errors);
        }

        if let Some(shared) = host_namespace_field(name.text())
            && spec.get(shared).flag()
        {
            name.invalid(errors, format!("may not be specified when '{shared}' is true"));
        }
    }
}

/// The field of a pod's spec that would make this sysctl change the host.
fn host_namespace_field(sysctl: &str) -> Option<&'static str> {
    const IPC: [&str; 10] =
        ["sem", "shm", "msg", "shmall", "shmmax", "shmmni", "shm_rmid_forced", "msgmax", "msgmnb", "msgmni"];

    // Whichever of `.` and `/` comes first is the separator; the other is then part of a name.
    let separator = sysctl.chars().find(|c| matches!(c, '.' | '/')).unwrap_or('.');
    match sysctl.split(separator).collect::<Vec<_>>()[..] {
        ["net", _, ..] => Some("hostNetwork"),
        ["fs", "mqueue", _, ..] => Some("hostIPC"),
        ["kernel", name] if IPC.contains(&name) => Some("hostIPC"),
        _ => None,
    }
}

fn is_segment(segment: &str) -> bool {
    let plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    segment.bytes().all(|b| plain(b) || matches!(b, b'-' | b'_'))
        && segment.bytes().next().is_some_and(plain)
        && segment.bytes().last().is_some_and(plain)
}
