//! Flags and configuration file of kube-proxy, standalone and in `--kube-proxy-arg`. As upstream, the file overrides the
//! flags, except `--hostname-override`.

mod config_file;
mod flags;
mod settings;
#[cfg(test)]
mod tests;

pub use config_file::KubeProxyConfiguration;
pub use flags::{KubeProxyArgs, KubeProxyFlags, PROGRAM};
pub use settings::ProxySettings;
