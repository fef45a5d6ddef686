//! Container probes. This module runs one exec, HTTP, TCP or gRPC probe; `prober` schedules them, and `manager` owns
//! the probers.

mod grpc;
mod http;
mod manager;
mod metrics;
mod prober;
mod tls;
mod write_first;

use std::time::Duration;

use anyhow::anyhow;
use api_machinery::go_text::join_host_port;
use cri::messages::ExecSyncRequest;
use k8s_openapi::api::core::v1::{Container, Probe as ProbeSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::net::TcpStream;

pub(crate) use http::{HttpTarget, probe_http, send_hook_request};
pub(crate) use manager::{PodProbers, ProbeManager};
pub(crate) use metrics::{ProbeCounts, ProbeLabels};
pub(crate) use prober::{Prober, Verdict};

use crate::shared::runtime::Runtime;

/// How much of a failed command's output goes into the event.
const MAX_OUTPUT_BYTES: usize = 10 << 10;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Success,
    /// A success with a warning event.
    Warning(String),
    /// With the message for the event.
    Failure(String),
    /// The probe could not be run, which says nothing about the container.
    Unknown(String),
}

#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub container_id: String,
    pub pod_ip: String,
}

pub(crate) async fn run_probe(
    runtime: &dyn Runtime,
    container: &Container,
    spec: &ProbeSpec,
    target: &Target,
) -> Outcome {
    let seconds = u64::try_from(spec.timeout_seconds.unwrap_or(1).max(1)).unwrap_or(1);
    let timeout = Duration::from_secs(seconds);

    if let Some(exec) = &spec.exec {
        // As in upstream's `ExpandContainerCommandOnlyStatic`, only variables with a literal value are expanded.
        let lookup = |name: &str| {
            let variable = container.env.iter().flatten().rfind(|variable| variable.name == name)?;
            Some(variable.value.clone().unwrap_or_default())
        };
        return match crate::rules::podspec::expand_all(exec.command.as_deref(), &lookup) {
            Ok(command) => probe_exec(runtime, target, command, seconds).await,
            Err(error) => Outcome::Unknown(error.0),
        };
    }

    if let Some(get) = &spec.http_get {
        return match port_number(container, &get.port) {
            Ok(port) => probe_http(&HttpTarget::of(get, &target.pod_ip, port, "kube-probe"), timeout).await,
            Err(error) => Outcome::Unknown(error.to_string()),
        };
    }

    if let Some(socket) = &spec.tcp_socket {
        let host = socket.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&target.pod_ip);
        return match port_number(container, &socket.port) {
            Ok(port) => probe_tcp(host, port, timeout).await,
            Err(error) => Outcome::Unknown(error.to_string()),
        };
    }

    if let Some(action) = &spec.grpc {
        let service = action.service.as_deref().unwrap_or_default();
        return match port_number(container, &IntOrString::Int(action.port)) {
            Ok(port) => {
                crate::containers::probes::grpc::check_health(&target.pod_ip, port, service, timeout).await
            }
            Err(error) => Outcome::Unknown(error.to_string()),
        };
    }

    Outcome::Failure("missing probe handler".to_owned())
}

async fn probe_exec(runtime: &dyn Runtime, target: &Target, cmd: Vec<String>, seconds: u64) -> Outcome {
    let timeout = i64::try_from(seconds).unwrap_or(1);
    let request = ExecSyncRequest { container_id: target.container_id.clone(), cmd: cmd.clone(), timeout };

    match runtime.exec(request).await {
        Ok(response) if response.exit_code == 0 => Outcome::Success,
        Ok(response) => {
            let mut output = response.stdout.to_vec();
            output.extend_from_slice(&response.stderr);
            output.truncate(MAX_OUTPUT_BYTES);
            Outcome::Failure(String::from_utf8_lossy(&output).into_owned())
        }
        Err(cri::Error::Deadline(_)) => {
            Outcome::Failure(format!("command timed out: \"{}\" timed out after {seconds}s", cmd.join(" ")))
        }
        Err(error) => Outcome::Unknown(error.to_string()),
    }
}

async fn probe_tcp(host: &str, port: u16, timeout: Duration) -> Outcome {
    let address = join_host_port(host, port);
    match tokio::time::timeout(timeout, TcpStream::connect(&address)).await {
        Ok(Ok(_)) => Outcome::Success,
        Ok(Err(error)) => {
            Outcome::Failure(format!("dial tcp {address}: connect: {}", describe_io_error(&error)))
        }
        Err(_) => Outcome::Failure(format!("dial tcp {address}: i/o timeout")),
    }
}

/// An I/O error as Go prints it.
pub(crate) fn describe_io_error(error: &std::io::Error) -> String {
    let text = error.to_string().to_lowercase();
    text.split(" (os error").next().unwrap_or_default().to_owned()
}

/// A port given by number or by its name in the container's spec.
pub(crate) fn port_number(container: &Container, port: &IntOrString) -> anyhow::Result<u16> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let named = container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name));
            match named {
                Some(port) => port.container_port,
                None => name.parse().map_err(|_| anyhow!("port {name:?} not found"))?,
            }
        }
    };

    match u16::try_from(number) {
        Ok(port @ 1..) => Ok(port),
        _ => Err(anyhow!("invalid port number: {number}")),
    }
}
