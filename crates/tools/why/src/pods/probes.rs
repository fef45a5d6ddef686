//! Why a probe fails: the probe's own settings, or the application.

use api_machinery::quantity::Quantity;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::connections::service_ports;
use crate::connections::sockets::{self, Port};
use crate::explanation::Cause;
use crate::explanation::advice::advice;
use crate::explanation::remedy::Effect;
use crate::explanation::similar;
use crate::general::log_lines::mentions;
use crate::general::subject::{ContainerSubject, START_SECONDS};
use crate::text::Text;

const KINDS: [&str; 3] = ["Startup", "Liveness", "Readiness"];
/// With so little CPU, a slow response is no surprise.
const LOW_CPU_LIMIT: &str = "100m";

/// One of a container's probes.
pub struct Probe<'a> {
    container: &'a ContainerSubject<'a>,
    /// As in events: `Liveness`.
    kind: &'static str,
}

impl<'a> Probe<'a> {
    /// The probe that a running container must pass to become ready.
    pub fn awaited(container: &'a ContainerSubject<'a>) -> Probe<'a> {
        Probe { container, kind: if container.status["started"] == false { "Startup" } else { "Readiness" } }
    }

    /// The probe for which the kubelet has stopped the container's last run, or is stopping this one.
    pub fn fatal(container: &'a ContainerSubject<'a>) -> Option<Probe<'a>> {
        let snapshot = container.pod.snapshot;
        let last_run = container.termination().unwrap_or(&container.status["state"]["running"]);
        ["Liveness", "Startup"].into_iter().map(|kind| Probe { container, kind }).find(|probe| {
            let Some(kill) = container.event(&format!("failed {} probe", probe.name())) else { return false };
            // Repeated events are dropped after a while, so an old one counts if a signal ended the run.
            snapshot.event_age(kill) <= snapshot.seconds_since(&last_run["startedAt"])
                || matches!(last_run["exitCode"].as_i64(), Some(137 | 143))
        })
    }

    pub fn name(&self) -> String {
        self.kind.to_lowercase()
    }

    fn field(&self) -> String {
        format!("{}Probe", self.name())
    }

    fn spec(&self) -> &'a Value {
        &self.container.spec[self.field()]
    }

    fn number(&self, field: &str) -> i64 {
        self.spec()[field].as_i64().unwrap_or(0)
    }

    /// The field with its request, and that request, unless it runs a command.
    fn request(&self) -> Option<(&'static str, &'a Value)> {
        ["httpGet", "tcpSocket", "grpc"].into_iter().find_map(|field| Some((field, self.spec().get(field)?)))
    }

    /// `readiness probe (GET /healthz on port 80)`
    pub fn describe(&self) -> Text {
        let action = match self.request() {
            Some(("httpGet", request)) => {
                text!(" (GET {} on port {})", request.str_field("path"), request["port"])
            }
            Some((_, request)) => text!(" (port {})", request["port"]),
            None => {
                self.spec()["exec"].get("command").map(|command| text!(" ({})", command)).unwrap_or_default()
            }
        };
        text!("{} probe{}", self.name(), action)
    }

    /// The message of its latest failure.
    pub fn failure(&self) -> Option<&'a str> {
        let message = self.container.event(&format!("{} probe ", self.kind))?.message.as_deref()?;
        Some(message.split_once(':').map_or(message, |(_, detail)| detail).trim())
    }

    /// For how long after the container's start it may fail.
    pub fn allowed_seconds(&self) -> i64 {
        let period = self.number("periodSeconds");
        let attempts = if self.kind == "Readiness" {
            START_SECONDS.max(period)
        } else {
            period.saturating_mul(self.number("failureThreshold"))
        };
        self.number("initialDelaySeconds").saturating_add(attempts)
    }

    /// A setting with which it can never succeed.
    pub fn mistake(&self) -> Option<Cause> {
        if let Some(cause) = self.unknown_port_name() {
            return Some(cause);
        }

        let failure = self.failure()?;
        let Some((field, request)) = self.request() else {
            if !mentions(failure, &["executable file not found", ": not found"]) {
                return None;
            }
            let cause = Cause::new("the image lacks the probe's program")
                .fix("Use an httpGet or tcpSocket probe, or a program that the image has.");
            return Some(cause);
        };

        let path = request.str_field("path");
        let cause = if matches!(request.str_field("host"), "localhost" | "127.0.0.1")
            && self.container.pod.spec()["hostNetwork"] != true
        {
            let cause = Cause::new(text!(
                "the probe's host {} is the node, from where the kubelet connects",
                request["host"]
            ));
            self.with_patch(cause.fix("Remove host."), Effect::MayFix, &json!({field: {"host": null}}))
        } else if failure.contains("statuscode: 404") {
            Cause::new(text!("the application has no path {}", path))
                .fix("Set the probe's path to one that it serves.")
        } else if mentions(failure, &["statuscode: 401", "statuscode: 403"]) {
            Cause::new(text!("the application denies access to {}", path))
                .fix("Probe a path that needs no authentication.")
        } else if request["scheme"] == "HTTPS"
            && mentions(failure, &["http response to https", "tls", "corrupt message"])
        {
            let cause = Cause::new("the probe's scheme is HTTPS, but the port serves plain HTTP");
            self.with_patch(
                cause.fix("Set scheme to HTTP."),
                Effect::MayFix,
                &json!({field: {"scheme": "HTTP"}}),
            )
        } else if mentions(failure, &["refused"]) {
            self.wrong_port()?
        } else {
            return None;
        };
        Some(cause)
    }

    fn unknown_port_name(&self) -> Option<Cause> {
        let (_, request) = self.request()?;
        let name = request["port"].as_str()?;
        let ports = self.container.spec.array_field("ports");
        let names: Vec<&str> = ports.iter().filter_map(|port| port["name"].as_str()).collect();
        if names.contains(&name) {
            return None;
        }

        let cause = Cause::new(text!("the container has no port named {}", name))
            .listing(text!("its named ports are: {}", similar::list(&names)));
        Some(cause.fix("Use the name or number of one of its ports in the probe."))
    }

    fn port(&self) -> Option<Port> {
        let (_, request) = self.request()?;
        let named =
            self.container.spec.array_field("ports").iter().find(|port| port["name"] == request["port"]);
        Port::of(request, "port").or_else(|| Port::of(named?, "containerPort"))
    }

    fn wrong_port(&self) -> Option<Cause> {
        let pod = self.container.pod;
        let port = self.port()?;
        // Between its runs a container listens nowhere.
        let closed = match sockets::check(pod, &port)? {
            closed if closed.is_silent => sockets::check_declared(pod, &port)?,
            closed => closed,
        };

        // The open ports may be a sidecar's, while this container is still starting.
        let is_alone = pod.containers().iter().filter(|container| !container.runs_once()).count() == 1;
        let is_declared = sockets::declared(pod).iter().any(|(_, declared)| *declared == port);
        match closed.alternatives.as_slice() {
            [] => Some(closed.cause),
            _ if is_declared && !is_alone => None,
            // Probing that one would send traffic to a pod that does not serve it.
            [only] if sockets::has_other_purpose(pod, &port, only) => None,
            // The pod would become ready, and take the place of one that still serves.
            [only] if service_ports::leads_to(pod, &port) => Some(closed.cause.fix(advice!(
                "Make it listen on port {}, or move both its probes and its Service's targetPort to {}.",
                &port,
                only
            ))),
            [only] if is_alone => {
                let effect = if closed.cause.is_guess { Effect::MayFix } else { Effect::Fixes };
                let cause = closed.cause.fix(advice!("Probe port {}.", only));
                Some(self.container.with_patch(cause, effect, self.port_patch(&port, only)))
            }
            _ => Some(closed.cause.fix("Probe the port on which the application listens.")),
        }
    }

    /// A patch of the container that moves all its probes from one port to another.
    fn port_patch(&self, from: &Port, to: &Port) -> Value {
        let mut patch = json!({});
        for kind in KINDS {
            let probe = Probe { kind, ..*self };
            if probe.port().as_ref() == Some(from)
                && let Some((action, _)) = probe.request()
            {
                patch[probe.field()] = json!({action: {"port": to.number}});
            }
        }
        patch
    }

    /// Why it fails, if that is not a [`Probe::mistake`] and the log does not say.
    pub fn slowness(&self) -> Option<Cause> {
        let failure = self.failure()?;
        let limit = self.container.spec.str_at("/resources/limits/cpu");
        let is_throttled = Quantity::parse(limit)
            .is_ok_and(|limit| Quantity::parse(LOW_CPU_LIMIT).is_ok_and(|low| limit <= low));
        let mut throttling = Vec::new();
        if is_throttled {
            throttling.push(Cause::new(text!("its CPU limit of {} throttles it", limit)).guess());
        }

        if mentions(failure, &["deadline exceeded", "timeout", "timed out"]) {
            let cause = Cause::new(text!(
                "it responds more slowly than the probe's timeoutSeconds of {}",
                self.number("timeoutSeconds")
            ));
            return Some(
                cause.because(throttling).fix("Raise timeoutSeconds, or probe something that is quicker."),
            );
        }
        if self.kind == "Readiness" {
            return Some(sockets::check(self.container.pod, &self.port()?)?.cause);
        }
        if !mentions(failure, &["refused"]) {
            return None;
        }

        let allowed = self.allowed_seconds();
        let fix = if self.kind == "Startup" {
            "Raise the startupProbe's failureThreshold."
        } else {
            "Add a startupProbe, or raise initialDelaySeconds."
        };
        let cause = Cause::new(text!(
            "it is slower to start than the {} s that the probe allows, or listens on another port",
            allowed
        ));
        Some(cause.guess().because(throttling).fix(fix))
    }

    fn with_patch(&self, cause: Cause, effect: Effect, fields: &Value) -> Cause {
        self.container.with_patch(cause, effect, json!({self.field(): fields}))
    }
}
