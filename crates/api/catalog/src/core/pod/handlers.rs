//! Validation of probes and lifecycle hooks.

use api_machinery::field::Errors;
use small_code::StableSort;

use crate::at::At;
use crate::check;
use crate::check::table::{Rule, Table, validate_fields};

const PROBE: &Table = &[
    ("initialDelaySeconds", Rule::NotNegative),
    ("timeoutSeconds", Rule::NotNegative),
    ("periodSeconds", Rule::NotNegative),
    ("successThreshold", Rule::NotNegative),
    ("failureThreshold", Rule::NotNegative),
];

pub(super) fn validate_all(container: &At, spec: &At, errors: &mut Errors) {
    let grace_period = spec.get("terminationGracePeriodSeconds").int().unwrap_or(30);
    let hooks = container.get("lifecycle");
    validate_lifecycle(&hooks, grace_period, errors);
    validate_stop_signal(&hooks.get("stopSignal"), &spec.get("os"), errors);
    validate_probes(container, grace_period, errors);
}

const SIGNALS: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR QUIT RTMAX RTMIN SEGV STKFLT \
                       STOP SYS TERM TRAP TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ";

/// Follows upstream's `validateStopSignal`.
fn validate_stop_signal(signal: &At, os: &At, errors: &mut Errors) {
    if !signal.is_set() {
        return;
    }
    if !os.is_set() {
        return signal.forbidden(errors, "may not be set for containers with empty `spec.os.name`");
    }

    match os.get("name").text() {
        "windows" => check::one_of(signal, &["SIGKILL", "SIGTERM"], errors),
        "linux" => {
            let mut known: Vec<String> = SIGNALS.split(' ').map(|name| format!("SIG{name}")).collect();
            known.extend((1..=15).map(|offset| format!("SIGRTMIN+{offset}")));
            known.extend((1..=14).map(|offset| format!("SIGRTMAX-{offset}")));
            known.stable_sort();
            check::one_of(signal, &known.iter().map(String::as_str).collect::<Vec<_>>(), errors);
        }
        _ => {}
    }
}

fn validate_probes(container: &At, grace_period: i64, errors: &mut Errors) {
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let probe = container.get(name);
        if !probe.is_set() {
            continue;
        }

        validate_handler(&probe, &["exec", "httpGet", "tcpSocket", "grpc"], grace_period, errors);
        validate_fields(&probe, PROBE, errors);

        let probe_grace = probe.get("terminationGracePeriodSeconds");
        if probe_grace.int().is_some_and(|seconds| seconds <= 0) {
            probe_grace.invalid(errors, "must be greater than 0");
        }
        if name == "readinessProbe" {
            if probe_grace.is_set() {
                probe_grace.invalid(errors, "must not be set for readinessProbes");
            }
        } else if probe.get("successThreshold").int().is_some_and(|n| n != 1) {
            probe.get("successThreshold").invalid(errors, "must be 1");
        }
    }
}

fn validate_lifecycle(lifecycle: &At, grace_period: i64, errors: &mut Errors) {
    for hook in ["postStart", "preStop"] {
        let at = lifecycle.get(hook);
        if at.is_set() {
            validate_handler(&at, &["exec", "httpGet", "tcpSocket", "sleep"], grace_period, errors);
        }
    }
}

/// Follows upstream's `validateHandler`.
fn validate_handler(at: &At, handler_types: &[&str], grace_period: i64, errors: &mut Errors) {
    let mut handler_count = 0;
    for handler_type in handler_types {
        let action = at.get(handler_type);
        if !action.is_set() {
            continue;
        }
        handler_count += 1;
        if handler_count > 1 {
            action.forbidden(errors, "may not specify more than 1 handler type");
            continue;
        }

        match *handler_type {
            "exec" => {
                action.get("command").must_be_set(errors);
            }
            "httpGet" => validate_http_get(&action, errors),
            "sleep" => validate_sleep(&action, grace_period, errors),
            "grpc" => check::port_number(&action.get("port"), errors),
            _ => check::port(&action.get("port"), errors),
        }
    }

    if handler_count == 0 {
        at.required(errors, "must specify a handler type");
    }
}

fn validate_http_get(action: &At, errors: &mut Errors) {
    action.get("path").must_be_set(errors);
    check::port(&action.get("port"), errors);
    check::supported(&action.get("scheme"), &["HTTP", "HTTPS"], errors);

    let headers = action.get("httpHeaders");
    for header in headers.items() {
        let name = header.get("name");
        let is_valid =
            !name.is_empty() && name.text().bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
        if !is_valid {
            // Upstream's `validateHTTPGetAction` reports the error at the list, without an index.
            headers.invalid_as(errors, name.text(), "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')");
        }
    }
}

fn validate_sleep(action: &At, grace_period: i64, errors: &mut Errors) {
    let seconds = action.get("seconds").int().unwrap_or(0);
    if seconds < 0 || seconds > grace_period {
        let detail =
            format!("must be non-negative and less than terminationGracePeriodSeconds ({grace_period})");
        action.invalid_as(errors, seconds, detail);
    }
}
