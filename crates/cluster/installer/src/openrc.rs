//! The service on a machine with OpenRC, such as Alpine, Gentoo or Devuan.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::shell::quote_for_script;
use host::process::{Command, LinuxRunner, Runner};
use offload::PathExt;

use crate::service::is_systemd_running;

/// Exists if OpenRC has booted the machine.
const MARKER: &str = "/run/openrc/softlevel";
/// Tells Skiff's script from one that an administrator wrote.
const HEADER: &str = "#!/sbin/openrc-run\n# Written by `skiff install`.";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// Whether OpenRC runs this machine's services.
pub fn is_running() -> bool {
    Path::new(MARKER).is_present() && !is_systemd_running()
}

/// Whether the system below `root`, which may be an image, boots with OpenRC.
pub(crate) fn manages(root: &Path) -> bool {
    (root == Path::new("/") && is_running())
        || (root.join("sbin/openrc-run").is_present() && !root.join("lib/systemd/systemd").is_present())
}

pub(crate) fn service_name(role: &str) -> String {
    format!("skiff-{role}")
}

/// Relative to the root directory.
pub(crate) fn script_file(role: &str) -> PathBuf {
    Path::new("etc/init.d").join(service_name(role))
}

/// Relative to the root directory.
pub(crate) fn environment_file(role: &str) -> PathBuf {
    format!("etc/skiff-{role}.env").into()
}

/// The service's log, which the service itself rotates.
pub fn log_file(role: &str) -> PathBuf {
    format!("/var/log/skiff-{role}.log").into()
}

/// Whether `skiff install` has written the script of `role`.
pub fn has_script(root: &Path, role: &str) -> bool {
    offload::fs::read_to_string(root.join(script_file(role))).is_ok_and(|text| text.starts_with(HEADER))
}

/// The files that uninstalling removes, relative to the root directory.
pub(crate) fn files(role: &str) -> [PathBuf; 5] {
    let log: PathBuf = log_file(role).components().skip(1).collect();
    let enabled = Path::new("etc/runlevels/default").join(service_name(role));
    [enabled, environment_file(role), log.with_added_extension("1"), log, script_file(role)]
}

pub(crate) fn render(role: &str, binary: &Path, arguments: &[String], data_dir: &Path) -> String {
    // OpenRC splits `command_args` and then evaluates it, so it only refers to the arguments.
    let mut assignments = String::new();
    let mut references = String::new();
    for (index, argument) in arguments.iter().enumerate() {
        assignments += &format!("argument{index}={}\n", quote_for_script(argument));
        references += &format!(" \"$argument{index}\"");
    }

    let binary = quote_for_script(&binary.to_string_lossy());
    let data_dir = quote_for_script(&data_dir.to_string_lossy());
    let environment = environment_file(role).display().to_string();
    let log = log_file(role).display().to_string();
    format!(
        r#"{HEADER} Put your own settings into /etc/conf.d/skiff-{role}.
description="Skiff {role}"
supervisor=supervise-daemon
command={binary}
{assignments}command_args='{references}'
output_log={log}
error_log={log}
respawn_delay=1
respawn_max=0
retry=TERM/90/KILL/5
# Containers outlive Skiff.
rc_cgroup_cleanup=NO

depend() {{
    want cgroups
    use net dns
    after localmount netmount firewall ntp-client
}}

start_pre() {{
    checkpath --quiet --file --mode 0600 "$output_log"
    # As systemd does. Volumes with mountPropagation depend on it.
    mount --make-rshared /
    set -a
    [ ! -f /{environment} ] || . /{environment}
    set +a
}}

stop_post() {{
    ! yesno "$RC_GOINGDOWN" || "$command" service shutdown {data_dir}
}}
"#
    )
}

/// The arguments that [`render`] has written into a script.
pub(crate) fn read_arguments(script: &str) -> Vec<String> {
    let mut arguments = Vec::new();
    let mut rest = script;
    while let Some((_, assigned)) = rest.split_once(&format!("\nargument{}=", arguments.len())) {
        let (argument, after) = crate::environment::read_word(assigned);
        arguments.push(argument);
        rest = after;
    }
    arguments
}

/// Runs `rc-service` with a verb such as `restart`.
pub(crate) async fn control(role: &str, verb: &str) -> Result<()> {
    let name = service_name(role);
    let command = Command::new("rc-service").args([&name, verb]).timeout(COMMAND_TIMEOUT);
    LinuxRunner.run(&command).await.with_context(|| format!("rc-service {name} {verb}"))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn arguments_survive_the_evaluation_of_openrc() {
        let arguments = ["server", "a  b", "*", "it's $(false) \"so\"\n"].map(String::from);
        let script = render("server", Path::new("/skiff"), &arguments, Path::new("/data"))
            + "eval printf %s, $command_args";
        let output = host::process::run("sh", &["-c", &script]).await.expect("a valid script");
        assert_eq!(String::from_utf8_lossy(&output.stdout), arguments.join(",") + ",");
        assert_eq!(read_arguments(&script), arguments);
    }
}
