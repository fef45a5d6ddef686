//! A container's AppArmor profile.

use std::path::{Path, PathBuf};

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
            ensure!(is_loaded(name).await?, "apparmor profile not found {name:?}");
            Ok(Some(name.to_owned()))
        }
        _ if context.privileged => Ok(None),
        _ => {
            let Some(parser) = find_parser(node) else {
                // As on containerd, only a pod that asks for the profile depends on it.
                ensure!(
                    requested.is_none(),
                    "apparmor is not supported: it needs the kernel's module and apparmor_parser"
                );
                return Ok(None);
            };

            load_default(node, parser).await.context("failed to load the default AppArmor profile")?;
            Ok(Some(DEFAULT_NAME.to_owned()))
        }
    }
}

/// `None` if this node cannot load profiles.
fn find_parser(node: &Node) -> Option<PathBuf> {
    if !node.has_app_armor || node.is_in_user_namespace {
        return None;
    }
    ["apparmor_parser", "/sbin/apparmor_parser"].into_iter().find_map(host::system::access::find_program)
}

async fn is_loaded(name: &str) -> Result<bool> {
    let profiles = tokio::fs::read("/sys/kernel/security/apparmor/profiles").await?;
    Ok(String::from_utf8_lossy(&profiles)
        .lines()
        .any(|line| line.rsplit_once(" (").is_some_and(|(known, _)| known == name)))
}

/// Loads the profile on first use, since the kernel may have an earlier version's, and again if `aa-remove-unknown` has removed it.
async fn load_default(node: &Node, parser: PathBuf) -> Result<()> {
    let mut has_loaded = node.has_loaded_app_armor_profile.lock().await;
    if !*has_loaded || !is_loaded(DEFAULT_NAME).await? {
        LinuxRunner
            .run(&Command::new(parser).args(["--skip-cache", "--replace"]).stdin(default_profile()))
            .await?;
        *has_loaded = true;
    }
    Ok(())
}

fn default_profile() -> String {
    // Under later ABIs, `network` no longer covers Unix sockets.
    let has_abi = Path::new("/etc/apparmor.d/abi/3.0").is_present();
    format!("{}{DEFAULT_PROFILE}", if has_abi { "abi <abi/3.0>,\n" } else { "" })
}
