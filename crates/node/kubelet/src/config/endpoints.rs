//! Which endpoints of the kubelet's server the configuration leaves enabled.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// First path segments that `enableDebuggingHandlers: false` closes.
const DEBUGGING: [&str; 10] = [
    "attach",
    "checkpoint",
    "configz",
    "containerLogs",
    "debug",
    "exec",
    "logs",
    "portForward",
    "run",
    "runningpods",
];

/// The KubeletConfiguration switches for the kubelet's server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EnabledEndpoints {
    /// `enableServer`: whether the kubelet listens at all.
    pub server: bool,
    /// `enableDebuggingHandlers`: exec, attach, port forwarding, logs and `/configz`.
    pub debugging: bool,
    /// `enableSystemLogHandler`: the node's own logs.
    pub system_logs: bool,
    /// `enableSystemLogQuery`: the logs of the node's services.
    pub log_query: bool,
}

impl Default for EnabledEndpoints {
    fn default() -> Self {
        Self { server: true, debugging: true, system_logs: true, log_query: false }
    }
}

impl EnabledEndpoints {
    /// Upstream's message for a disabled endpoint. `path` is the decoded path that requests are routed by.
    pub(crate) fn disabled_message(self, path: &[&str]) -> Option<&'static str> {
        let first = path.first()?;
        if !self.debugging && DEBUGGING.contains(first) {
            return Some("Debug endpoints are disabled.");
        }
        if !self.system_logs && *first == "logs" {
            return Some("logs endpoint is disabled.");
        }
        None
    }
}

/// The listeners for programs on the node itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LocalListeners {
    /// Whether the kubelet's server also listens on loopback.
    pub server: bool,
    /// Where `/healthz` is served without TLS and authentication.
    pub healthz: Option<SocketAddr>,
}

impl LocalListeners {
    /// The address for `healthzBindAddress` and `healthzPort`, with upstream's defaults. Port 0 disables it.
    pub(crate) fn healthz_address(address: Option<IpAddr>, port: Option<u16>) -> Option<SocketAddr> {
        match port.unwrap_or(10248) {
            0 => None,
            port => Some(SocketAddr::new(address.unwrap_or(Ipv4Addr::LOCALHOST.into()), port)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_switch_closes_only_its_endpoints() {
        let open = |debugging, system_logs| {
            let enabled = EnabledEndpoints { server: true, debugging, system_logs, log_query: false };
            ["exec", "logs", "metrics"].map(|path| enabled.disabled_message(&[path]).is_none())
        };
        assert_eq!(open(true, true), [true, true, true]);
        assert_eq!(open(true, false), [true, false, true]);
        assert_eq!(open(false, true), [false, false, true]);
    }
}
