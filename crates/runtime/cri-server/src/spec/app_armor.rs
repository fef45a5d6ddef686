//! A container's AppArmor profile.

use anyhow::{Context, Result, ensure};
use cri::messages::{LinuxContainerSecurityContext, ProfileType};
use host::process::{Command, LinuxRunner, Runner};
use offload::PathExt;

use crate::node::Node;

const DEFAULT_NAME: &str = "skiff-default";
const DEFAULT_PROFILE: &str = include_str!("default.apparmor");

/// The name of the profile to apply. The default one is loaded when it is first needed.
pub async fn prepare(node: &Node, context: &LinuxContainerSecurityContext) -> Result<Option<String>> {
    let requested = super::seccomp::requested_profile(context.apparmor.as_ref(), &context.apparmor_profile)?;
    match requested.as_ref().map(|profile| (profile.profile_type(), profile.localhost_ref.as_str())) {
        Some((ProfileType::Unconfined, _)) => Ok(None),
        Some((ProfileType::Localhost, name)) => {
            ensure!(node.has_app_armor, "apparmor is not supported");
            let name = name.strip_prefix("localhost/").unwrap_or(name);
            let loaded = tokio::fs::read("/sys/kernel/security/apparmor/profiles").await?;
            let loaded = String::from_utf8_lossy(&loaded);
            let is_loaded =
                loaded.lines().any(|line| line.rsplit_once(" (").is_some_and(|(known, _)| known == name));
            ensure!(is_loaded, "apparmor profile not found {name:?}");
            Ok(Some(name.to_owned()))
        }
        _ if context.privileged => Ok(None),
        _ => {
            let can_load = node.has_app_armor && !node.is_in_user_namespace;
            let parsers = ["apparmor_parser", "/sbin/apparmor_parser"].into_iter();
            let Some(parser) = parsers.filter(|_| can_load).find_map(host::access::find_program) else {
                // As on containerd, only a pod that asks for the profile depends on it.
                ensure!(
                    requested.is_none(),
                    "apparmor is not supported: it needs the kernel's module and apparmor_parser"
                );
                return Ok(None);
            };
            let command = Command::new(parser).args(["--skip-cache", "--replace"]).stdin(default_profile());
            let loaded = node
                .default_app_armor_profile
                .get_or_try_init(async || LinuxRunner.run(&command).await.map(drop));
            loaded.await.context("failed to load the default AppArmor profile")?;
            Ok(Some(DEFAULT_NAME.to_owned()))
        }
    }
}

fn default_profile() -> String {
    // Under later ABIs, `network` no longer covers Unix sockets.
    let has_abi = std::path::Path::new("/etc/apparmor.d/abi/3.0").is_present();
    format!("{}{DEFAULT_PROFILE}", if has_abi { "abi <abi/3.0>,\n" } else { "" })
}
