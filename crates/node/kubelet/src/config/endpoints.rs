//! Which endpoints of the kubelet's server the configuration leaves enabled.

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
}

impl EnabledEndpoints {
    /// Upstream's message for a disabled endpoint. `path` is the decoded path that requests are routed by.
    pub(crate) fn disabled_message(self, path: &[&str]) -> Option<&'static str> {
        let first = path.first()?;
        if !self.debugging && DEBUGGING.contains(first) {
            return Some("Debug endpoints are disabled.");
        }
        (!self.system_logs && *first == "logs").then_some("logs endpoint is disabled.")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_switch_closes_only_its_endpoints() {
        let open = |debugging, system_logs| {
            let enabled = EnabledEndpoints { server: true, debugging, system_logs };
            ["exec", "logs", "metrics"].map(|path| enabled.disabled_message(&[path]).is_none())
        };
        assert_eq!(open(true, true), [true, true, true]);
        assert_eq!(open(true, false), [true, false, true]);
        assert_eq!(open(false, true), [false, false, true]);
    }
}
