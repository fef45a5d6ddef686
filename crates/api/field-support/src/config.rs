//! Checks a component's configuration file against the field table.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::flags::gates;
use crate::spelling;
use crate::table::{CONFIG, FieldEntry, Support, is_zero};
use crate::walk::{FieldPath, Finding, walk};

/// The kinds in which upstream skips an unknown field with a warning. It decodes the others strictly.
const LENIENT_KINDS: [&str; 2] = ["KubeletConfiguration", "KubeProxyConfiguration"];

/// The fields of those kinds that restrict access or confine pods. The last two are newer than the table.
const PROTECTIONS: [&str; 21] = [
    "address",
    "authentication",
    "authorization",
    "enableDebuggingHandlers",
    "enableServer",
    "enableSystemLogHandler",
    "healthzBindAddress",
    "imagePullCredentialsVerificationPolicy",
    "localhostNodePorts",
    "metricsBindAddress",
    "nodePortAddresses",
    "podPidsLimit",
    "protectKernelDefaults",
    "registerWithTaints",
    "seccompDefault",
    "tlsCertFile",
    "tlsCipherSuites",
    "tlsMinVersion",
    "tlsPrivateKeyFile",
    "defaultPodSysctls",
    "tlsCurvePreferences",
];

/// Why a configuration file is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The table has no such kind.
    #[error("{0} is not in the field table")]
    UnknownKind(String),
    /// One message for each refused field.
    #[error("{}", .0.join("; "))]
    RefusedFields(Vec<String>),
}

/// Returns the warnings to log, or an error that names every refused field. Values are never quoted: they may be secret.
pub fn check(kind: &str, document: &Value) -> Result<Vec<String>, ConfigError> {
    check_with_lines(kind, document, &|_| None)
}

/// Like [`check`]; an error also has the line that `line_of` returns for its field.
pub fn check_with_lines(
    kind: &str,
    document: &Value,
    line_of: &dyn Fn(&str) -> Option<usize>,
) -> Result<Vec<String>, ConfigError> {
    if !CONFIG.types.contains_key(kind) {
        return Err(ConfigError::UnknownKind(kind.to_owned()));
    }

    let is_lenient = LENIENT_KINDS.contains(&kind);
    let mut report = Report { line_of, is_lenient, warnings: Vec::new(), errors: Vec::new() };
    walk(&CONFIG, kind, &FieldPath::Root(""), document, &mut |path, value, finding| {
        if let Some(gates) = value.as_object()
            && path.to_string() == "featureGates"
        {
            for (name, enabled) in gates {
                report.check_feature_gate(&FieldPath::Field(path, name), name, enabled);
            }
        } else {
            report.add_finding(path, value, finding);
        }
    });

    if report.errors.is_empty() {
        Ok(report.warnings)
    } else {
        Err(ConfigError::RefusedFields(report.errors))
    }
}

fn find_intended_field(
    path: &FieldPath<'_>,
    known: &BTreeMap<&'static str, FieldEntry>,
) -> Option<&'static str> {
    let FieldPath::Field(_, name) = path else { return None };
    spelling::find_intended(name, &Vec::from_iter(known.keys().copied()))
}

/// Whether an unknown field may be a protection that is misspelled or misplaced.
fn may_be_protection(path: &FieldPath<'_>) -> bool {
    let FieldPath::Field(parent, name) = path else { return false };
    let section = parent.to_string();
    section.starts_with("authentication")
        || section.starts_with("authorization")
        || spelling::find_intended(name, &PROTECTIONS).is_some()
}

/// The messages about one file.
struct Report<'a> {
    line_of: &'a dyn Fn(&str) -> Option<usize>,
    is_lenient: bool,
    warnings: Vec<String>,
    errors: Vec<String>,
}

impl Report<'_> {
    fn check_feature_gate(&mut self, path: &FieldPath<'_>, name: &str, value: &Value) {
        let Some(enabled) = value.as_bool() else {
            self.refuse(path, "must be true or false");
            return;
        };

        match gates::check(name, enabled) {
            Ok(None) => {}
            Ok(Some(warning)) => self.warnings.push(format!("featureGates: {warning}")),
            Err(problem) => self.refuse(path, &problem.to_string()),
        }
    }

    fn add_finding(&mut self, path: &FieldPath<'_>, value: &Value, finding: Finding<'_>) {
        let (support, problem) = match finding {
            Finding::Unsupported(entry) => (entry.support, format!("not supported: {}", entry.explanation)),
            Finding::Unknown(siblings) => self.classify_unknown(path, siblings),
            Finding::NotAnObject => (Support::Refused, "must be an object".to_owned()),
        };

        if support == Support::Refused || (support == Support::WarnedIfZero && !is_zero(value)) {
            self.refuse(path, &problem);
        } else if let Some(fields) = value.as_object()
            && !fields.is_empty()
        {
            for name in fields.keys() {
                self.warn_ignored(&FieldPath::Field(path, name), &problem);
            }
        } else {
            self.warn_ignored(path, &problem);
        }
    }

    fn classify_unknown(
        &self,
        path: &FieldPath<'_>,
        siblings: &BTreeMap<&'static str, FieldEntry>,
    ) -> (Support, String) {
        // `false` and 0 are settings too, so a misspelled field is refused whatever its value.
        let (support, problem) = match find_intended_field(path, siblings) {
            Some(name) => (Support::Refused, format!("unknown field; did you mean {name}?")),
            None => (Support::WarnedIfZero, "unknown field".to_owned()),
        };
        if self.is_lenient && !may_be_protection(path) {
            (Support::Warned, problem)
        } else {
            (support, problem)
        }
    }

    fn warn_ignored(&mut self, path: &FieldPath<'_>, problem: &str) {
        self.warnings.push(format!("{path} is ignored: {problem}"));
    }

    fn refuse(&mut self, path: &FieldPath<'_>, problem: &str) {
        let path = path.to_string();
        let line = (self.line_of)(&path).map(|line| format!("line {line}: ")).unwrap_or_default();
        self.errors.push(format!("{line}{path}: {problem}"));
    }
}
