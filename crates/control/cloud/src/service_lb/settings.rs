//! Whether `servicelb` is on, and the ports that it must leave alone.

use k8s_openapi::api::core::v1::Namespace;

/// The annotation of the Namespace `kube-system` that turns `servicelb` on. `skiff server` sets it only when it creates
/// the Namespace, so an upgrade does not change an existing cluster.
pub const ENABLED_ANNOTATION: (&str, &str) = ("skiff.dev/servicelb", "enabled");

/// The server's `servicelb` settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// On if `kube-system` has [`ENABLED_ANNOTATION`].
    Default,
    /// Off, because of this flag.
    Off(&'static str),
}

/// A port of the nodes that Skiff itself needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReservedPort {
    /// `TCP` or `UDP`.
    pub protocol: &'static str,
    /// The port number.
    pub port: u16,
    /// What uses it, for messages.
    pub user: &'static str,
}

/// The controller's settings.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Whether Services get node addresses.
    pub mode: Mode,
    /// The ports that no Service gets.
    pub reserved: Vec<ReservedPort>,
}

impl Settings {
    /// The settings of a server whose API listens on `api_port`.
    pub fn new(mode: Mode, api_port: u16) -> Self {
        let reserved = [
            ("TCP", api_port, "the API server"),
            ("TCP", 2379, "etcd"),
            ("TCP", 2380, "etcd"),
            ("UDP", 8472, "the pod network"),
            ("TCP", 10249, "kube-proxy"),
            ("TCP", 10250, "the kubelet"),
            ("TCP", 10256, "kube-proxy"),
        ];
        Self {
            mode,
            reserved: reserved.map(|(protocol, port, user)| ReservedPort { protocol, port, user }).into(),
        }
    }

    /// Why `servicelb` is off; `None` if it is on.
    pub(super) fn why_off(&self, kube_system: Option<&Namespace>) -> Option<String> {
        let (key, value) = ENABLED_ANNOTATION;
        let found = kube_system.and_then(|namespace| namespace.metadata.annotations.as_ref()?.get(key));
        match self.mode {
            Mode::Off(flag) => Some(format!("servicelb is off because the server has {flag}")),
            Mode::Default if found.is_some_and(|found| found == value) => None,
            Mode::Default => Some(format!(
                "servicelb is off; to use the nodes' addresses, run: kubectl annotate namespace kube-system {key}={value}"
            )),
        }
    }
}
