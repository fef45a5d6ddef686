//! `skiff install`: installs this binary and a systemd unit that runs it with the given flags. Installing again
//! replaces both; a running Skiff is unaffected until it restarts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::options::refuse_url_credentials;
use api_machinery::clock::Clock;
use clap::Args;
use data_dir::layout::ADMIN_KUBECONFIG;
use offload::PathExt;
use settings::command_line::Origin;

use crate::service::{
    BINARY, ParseService, Service, UNIT_DIRECTORY, install_binary, is_packaged, is_systemd_running,
    systemctl, unit_name,
};
use crate::trial::Trial;
use crate::{environment, joining, secrets, units};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Flags of `skiff install`.
#[derive(Args, Clone, Debug)]
pub struct InstallFlags {
    /// Install below this directory, such as a machine image, without starting the service
    #[arg(long, default_value = "/")]
    pub root: PathBuf,
    /// Command for the unit to run: `server` or `agent`, with its flags
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, num_args = 1.., default_value = "server", value_name = "COMMAND")]
    pub command: Vec<String>,
}

/// Writes the files, and starts the unit where systemd runs.
pub async fn run(flags: InstallFlags, parse: ParseService) -> Result<()> {
    refuse_url_credentials(&flags.command)?;
    let mut origin = Origin { root: flags.root.clone(), ..Origin::of_this_process() };
    let Service { role, token, line, data_dir, installation, node, server } = parse(&flags.command, &origin)?;
    data_dir::ownership::refuse_foreign(&flags.root.join(data_dir.strip_prefix("/").unwrap_or(&data_dir)))?;
    secrets::refuse_s3_secrets(&line, installation.is_some_and(|installation| installation.uses_s3()))?;
    for warning in &line.warnings {
        tracing::warn!("{warning}");
    }
    // The service has another working directory, so it gets absolute paths.
    let typed = line.typed.iter().skip(1).map(|word| word.to_str().map(str::to_owned));
    let typed: Vec<String> =
        typed.collect::<Option<_>>().context("the working directory is not valid UTF-8")?;
    origin.environment.extend(line.variables);
    let variables = environment::service_variables(&origin.environment)?;
    let binary = flags.root.join(BINARY);
    let own = std::env::current_exe().context("cannot find the running executable")?;
    let packaged = flags.root == Path::new("/") && is_packaged(&own);
    if !packaged && binary.real_path().ok().as_ref() != Some(&own) {
        install_binary(&own, &binary)?;
        // After an interrupted upgrade, the next start would put an older binary back.
        Trial::below(&flags.root, role).commit()?;
    }
    let name = unit_name(role);
    let path = flags.root.join(UNIT_DIRECTORY).join(&name);
    secrets::migrate_unit(&flags.root).await?;
    let command = match token {
        Some(token) => secrets::move_token(&flags.root, role, &typed, &token)?,
        None => typed,
    };
    let program = if packaged { own } else { Path::new("/").join(BINARY) };
    let text = units::render(role, &program, &command);
    let directory = path.parent().context("the unit's path has no parent directory")?;
    offload::fs::create_dir_all(directory)
        .with_context(|| format!("cannot create {}", directory.display()))?;
    environment::write(&flags.root, role, &variables)?;
    units::Units { root: &flags.root, role, binary: &program, data_dir: &data_dir }.write(&text)?;
    if packaged {
        println!("wrote {}", path.display())
    } else {
        println!("wrote {} and {}", binary.display(), path.display())
    }
    if flags.root == Path::new("/") && is_systemd_running() {
        systemctl(&["daemon-reload"]).await?;
        systemctl(&["enable", &name]).await?;
        let started = Clock::system().now();
        if let Err(error) = systemctl(&["restart", &name]).await {
            return Err(with_log(error, &name).await);
        }
        println!("{name} is enabled and started");
        if role == "server" {
            wait_for_server(&data_dir, &name).await;
        } else if let Some((node, server)) = node.zip(server)
            && let Err(error) = joining::wait(&server, &node, &data_dir, started).await
        {
            return Err(with_log(error, &name).await);
        }
    } else {
        println!(
            "the service was not started; under systemd, run: systemctl daemon-reload && systemctl enable --now {name}"
        );
    }
    Ok(())
}

/// Adds the end of the unit's log to the error of a start.
async fn with_log(error: anyhow::Error, unit: &str) -> anyhow::Error {
    let own_lines = format!("_SYSTEMD_UNIT={unit}");
    let log = match host::process::run("journalctl", &[&own_lines, "--lines=5", "--output=cat"]).await {
        Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
        Err(error) => format!("cannot read the log: {error}"),
    };
    anyhow::anyhow!(
        "{error:#}\n{unit} stays installed and keeps trying. `journalctl -u {unit}` ends with:\n{log}"
    )
}

/// Waits for the API server, so that kubectl works next. A timeout is no failure: a server may be waiting for etcd.
async fn wait_for_server(data_dir: &Path, unit: &str) {
    let probe = async || -> Result<String> {
        let client = api_client::connect::from_kubeconfig(&data_dir.join(ADMIN_KUBECONFIG))?;
        Ok(client.request_text(http::Request::get("/readyz").body(Vec::new())?).await?)
    };
    let ready = async {
        while probe().await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    match tokio::time::timeout(READY_TIMEOUT, ready).await {
        Ok(()) => println!("the API server is ready"),
        Err(_) => eprintln!(
            "warning: the API server is not ready after {READY_TIMEOUT:?}; see `journalctl -u {unit}`"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(command: &[String], _: &Origin) -> Result<Service> {
        let role = if command[0] == "agent" { "agent" } else { "server" };
        let token = command.iter().skip_while(|word| *word != "--token").nth(1).cloned();
        let mut service = Service { role, token, ..Service::default() };
        service.line.typed = std::iter::once("skiff".into()).chain(command.iter().map(Into::into)).collect();
        Ok(service)
    }

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn the_unit_runs_the_command_as_it_was_given() {
        let mut command = words("server --data-dir /d --node-name");
        command.push("50% \"$x\" \\ y".to_owned());
        let text = units::render("server", Path::new("/usr/local/bin/skiff"), &command);
        for line in [
            r#"ExecStart="/usr/local/bin/skiff" "server" "--data-dir" "/d" "--node-name" "50%% \"$$x\" \\ y""#,
            "KillMode=process",
            "Delegate=yes",
            "Restart=always",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }

    #[tokio::test]
    async fn the_unit_holds_no_secret() {
        let root = tempfile::tempdir().expect("a directory");
        let install =
            |line: &str| run(InstallFlags { root: root.path().to_owned(), command: words(line) }, parse);
        install("agent --token id.secret --server https://a").await.expect("installed");
        let error = install("agent --server https://user:secret@a").await.expect_err("a password");
        assert!(!error.to_string().contains("secret"), "{error}");
        let read = |path: &str| std::fs::read_to_string(root.path().join(path)).expect("a file");
        let unit = read("etc/systemd/system/skiff-agent.service");
        assert!(!unit.contains("secret") && unit.contains("--token-file"), "{unit}");
        assert_eq!(read(secrets::TOKEN_FILE), "id.secret\n");
    }

    #[tokio::test]
    async fn installing_below_a_root_is_idempotent() {
        let root = tempfile::tempdir().expect("a directory");

        for port in ["7443", "8443"] {
            let command = words(&format!("server --https-listen-port {port}"));
            let flags = InstallFlags { root: root.path().to_owned(), command };
            run(flags, parse).await.expect("installed");
            let unit = std::fs::read_to_string(root.path().join(UNIT_DIRECTORY).join("skiff-server.service"))
                .expect("a unit");
            assert!(unit.contains(port), "{unit}");
        }
        let own = std::fs::metadata(std::env::current_exe().expect("a file")).expect("a file");
        let installed = std::fs::metadata(root.path().join(BINARY)).expect("a binary");
        assert_eq!(installed.len(), own.len());
    }
}
