//! `skiff install`: installs this binary and a service of systemd or OpenRC that runs it with the given flags. Installing again
//! replaces the binary, and adds to the service's flags and variables; a running Skiff is unaffected until it restarts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::options::refuse_url_credentials;
use api_machinery::clock::Clock;
use clap::Args;
use data_dir::layout::ADMIN_KUBECONFIG;
use offload::PathExt;
use settings::command_line::Origin;
use settings::command_line::reinstall::{self, Merged};

use crate::environment::EnvironmentFile;
use crate::installed::Installed;
use crate::joining::StartOutcome;
use crate::service::{
    BINARY, ParseService, ROLES, Service, UNIT_DIRECTORY, install_binary, is_packaged, is_systemd_running,
    systemctl, unit_name,
};
use crate::trial::Trial;
use crate::{environment, joining, node_check, openrc, secrets, units, versions};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const RESET_FLAGS: &str = "--reset-flags";

/// Flags of `skiff install`.
#[derive(Args, Clone, Debug)]
pub struct InstallFlags {
    /// Install below this directory, such as a machine image, without starting the service
    #[arg(long, default_value = "/")]
    pub root: PathBuf,
    /// Drop the installed service's flags and SKIFF_ variables, which are otherwise kept unless you replace them
    #[arg(long)]
    pub reset_flags: bool,
    /// Command for the unit to run: `server` or `agent`, with its flags
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, num_args = 1.., default_value = "server", value_name = "COMMAND")]
    pub command: Vec<String>,
}

/// Writes the files, and on a running machine starts the service and waits for its self-test. `program` defines the flags.
pub async fn run(flags: InstallFlags, program: clap::Command, parse: ParseService) -> Result<()> {
    secrets::refuse_secret_urls(&flags.command)?;
    refuse_url_credentials(&flags.command)?;
    let mut origin = Origin { root: flags.root.clone(), ..Origin::of_this_process() };
    let (service, mut environment) = parse_with_earlier_flags(&flags, &program, &origin, parse)?;
    let Service { role, token, line, data_dir, installation, node, server } = service;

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
    for (name, value) in environment::service_variables(&origin.environment)? {
        environment.set(&name, &value);
    }

    if flags.root == Path::new("/") {
        versions::check_replacement(parse, versions::ServiceFlags::Replaced)
            .await
            .context("nothing was installed")?;
    }

    let binary = flags.root.join(BINARY);
    let own = std::env::current_exe().context("cannot find the running executable")?;
    let packaged = flags.root == Path::new("/") && is_packaged(&own);
    if !packaged && binary.real_path().ok().as_ref() != Some(&own) {
        install_binary(&own, &binary)?;
        // After an interrupted upgrade, the next start would put an older binary back.
        Trial::below(&flags.root, role).commit()?;
    }

    let command = match token {
        Some(token) => secrets::move_token(&flags.root, role, &typed, &token)?,
        None => typed,
    };
    let program = if packaged { own } else { Path::new("/").join(BINARY) };
    let service = NewService {
        root: &flags.root,
        role,
        program,
        command,
        data_dir,
        uses_openrc: openrc::manages(&flags.root),
    };

    let path = service.write(&environment).map_err(explain_read_only)?;
    if packaged {
        println!("wrote {}", path.display())
    } else {
        println!("wrote {} and {}", binary.display(), path.display())
    }

    if flags.root == Path::new("/") && is_hidden_from_sudo(&origin, &service.program) {
        println!(
            "sudo does not search that directory here; run `sudo {}` in place of `sudo skiff`",
            service.program.display()
        );
    }

    if flags.root != Path::new("/") || !is_service_manager_running() {
        println!("the service was not started; {}", service.start_hint());
        return Ok(());
    }

    match service.start(node.as_deref().zip(server.as_deref())).await {
        Ok(StartOutcome::Started) if node.is_some() => {
            node_check::report(&service.data_dir, &service.program, &service.command).await
        }
        Ok(_) => Ok(()),
        Err(error) => Err(service.with_log(error).await),
    }
}

/// Parses the new command line together with what it keeps of the installed service. Also returns the variables that stay.
fn parse_with_earlier_flags(
    flags: &InstallFlags,
    program: &clap::Command,
    origin: &Origin,
    parse: ParseService,
) -> Result<(Service, EnvironmentFile)> {
    // It may also follow the role, as all flags of install.sh do.
    let mut command = flags.command.clone();
    command.retain(|word| word != RESET_FLAGS);
    let resets = flags.reset_flags || command.len() < flags.command.len();

    let role = command.iter().find_map(|word| ROLES.into_iter().find(|role| *role == word.as_str()));
    let mut installed = Installed::read(&flags.root, role.unwrap_or("server"))?;
    let Merged { command, kept, replaced_variables } = match &installed.command {
        Some(earlier) if !resets => reinstall::merge(program, earlier, &command, origin),
        _ => Merged { command, ..Merged::default() },
    };

    installed.environment.remove(|name| {
        let is_emptied =
            origin.environment.get(std::ffi::OsStr::new(name)).is_some_and(|value| value.is_empty());
        is_emptied
            || (resets && name.starts_with("SKIFF_"))
            || replaced_variables.iter().any(|replaced| replaced == name)
    });
    let mut origin = origin.clone();
    let has_new_token = origin.variable("SKIFF_TOKEN").is_some();
    installed.environment.remove(|name| has_new_token && name == "SKIFF_TOKEN");
    installed.add_variables_to(&mut origin);

    if kept.is_empty() {
        return Ok((parse(&command, &origin)?, installed.environment));
    }
    let kept = api_machinery::terminal::escape(&kept.join(", "));
    let service = parse(&command, &origin)
        .with_context(|| format!("with the service's earlier {kept}, which {RESET_FLAGS} drops"))?;
    println!("keeping the service's {kept}; {RESET_FLAGS} drops earlier flags");
    Ok((service, installed.environment))
}

/// Whether systemd or OpenRC is running, so that a service can be started.
pub fn is_service_manager_running() -> bool {
    is_systemd_running() || openrc::is_running()
}

/// On RHEL, sudo's `secure_path` lacks /usr/local/bin.
fn is_hidden_from_sudo(origin: &Origin, program: &Path) -> bool {
    let mut searched = std::env::split_paths(origin.variable("PATH").unwrap_or_default());
    origin.variable("SUDO_USER").is_some()
        && !searched.any(|directory| Some(directory.as_path()) == program.parent())
}

/// NixOS generates its units, into a directory that is read-only.
fn explain_read_only(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<std::io::Error>() {
        Some(cause) if cause.kind() == std::io::ErrorKind::ReadOnlyFilesystem => error.context(
            "this system takes no service files; write them elsewhere with `skiff install --root DIRECTORY`, and add them to its configuration",
        ),
        _ => error,
    }
}

struct NewService<'a> {
    root: &'a Path,
    role: &'static str,
    program: PathBuf,
    command: Vec<String>,
    data_dir: PathBuf,
    uses_openrc: bool,
}

impl NewService<'_> {
    fn name(&self) -> String {
        if self.uses_openrc { openrc::service_name(self.role) } else { unit_name(self.role) }
    }

    /// Returns the path of the unit or script.
    fn write(&self, environment: &EnvironmentFile) -> Result<PathBuf> {
        let Self { root, role, program, command, data_dir, .. } = self;
        let path = root.join(if self.uses_openrc {
            openrc::script_file(role)
        } else {
            Path::new(UNIT_DIRECTORY).join(self.name())
        });
        let directory = path.parent().context("the service's path has no parent directory")?;
        offload::fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;

        environment.write()?;
        if self.uses_openrc {
            let script = openrc::render(role, program, command, data_dir);
            host::files::write_atomic(&path, script.as_bytes(), 0o755)
                .with_context(|| format!("cannot write {}", path.display()))?;
        } else {
            let unit = units::render(role, program, command);
            units::Units { root, role, binary: program, data_dir }.write(&unit)?;
        }
        Ok(path)
    }

    fn start_hint(&self) -> String {
        let name = self.name();
        if self.uses_openrc {
            format!("under OpenRC, run: rc-update add {name} default && rc-service {name} start")
        } else {
            format!("under systemd, run: systemctl daemon-reload && systemctl enable --now {name}")
        }
    }

    /// `join` is an agent's node name and server.
    async fn start(&self, join: Option<(&str, &str)>) -> Result<StartOutcome> {
        let name = self.name();
        if self.uses_openrc {
            host::process::run("rc-update", &["add", &name, "default"]).await?;
        } else {
            systemctl(&["daemon-reload"]).await?;
            systemctl(&["enable", &name]).await?;
        }

        let started = Clock::system().now();
        if self.uses_openrc {
            openrc::control(self.role, "restart").await?;
        } else {
            systemctl(&["restart", &name]).await?;
        }
        println!("{name} is enabled and started");

        if self.role == "server" {
            wait_for_server(&self.data_dir, &self.log_name()).await;
            return Ok(StartOutcome::Started);
        }
        match join {
            Some((node, server)) => joining::wait(server, node, &self.data_dir, started).await,
            None => Ok(StartOutcome::WaitingForServer),
        }
    }

    fn log_name(&self) -> String {
        if self.uses_openrc {
            openrc::log_file(self.role).display().to_string()
        } else {
            format!("`journalctl -u {}`", self.name())
        }
    }

    /// Adds the end of the service's log to the error of a start.
    async fn with_log(&self, error: anyhow::Error) -> anyhow::Error {
        let name = self.name();
        let read = if self.uses_openrc {
            host::process::run("tail", &["-n", "5", &self.log_name()]).await
        } else {
            host::process::run("journalctl", &[&format!("_SYSTEMD_UNIT={name}"), "--lines=5", "--output=cat"])
                .await
        };

        let log = match read {
            Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
            Err(error) => format!("cannot read the log: {error}"),
        };
        anyhow::anyhow!("{error:#}\n{name} stays installed. {} ends with:\n{log}", self.log_name())
    }
}

/// Waits for the API server, so that kubectl works next. A timeout is no failure: a server may be waiting for etcd.
async fn wait_for_server(data_dir: &Path, log: &str) {
    let probe = async || -> Result<String> {
        let client = api_client::connect::from_kubeconfig(&data_dir.join(ADMIN_KUBECONFIG))?;
        Ok(client.request_text(http::Request::get("/readyz").body(Vec::new())?).await?)
    };
    let ready = async {
        while probe().await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };

    if tokio::time::timeout(READY_TIMEOUT, ready).await.is_ok() {
        println!("the API server is ready");
    } else {
        eprintln!("warning: the API server is not ready after {READY_TIMEOUT:?}; see {log}");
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

    fn program() -> clap::Command {
        let flags =
            ["https-listen-port", "data-dir", "token", "server"].map(|name| clap::Arg::new(name).long(name));
        clap::Command::new("skiff")
            .subcommands(ROLES.map(|role| clap::Command::new(role).args(flags.clone())))
    }

    async fn install(root: &Path, line: &str) -> Result<()> {
        run(
            InstallFlags { root: root.to_owned(), reset_flags: false, command: words(line) },
            program(),
            parse,
        )
        .await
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
        install(root.path(), "agent --token id.secret --server https://a").await.expect("installed");
        let error =
            install(root.path(), "agent --server https://user:secret@a").await.expect_err("a password");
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
            install(root.path(), &format!("server --https-listen-port {port}")).await.expect("installed");
            let unit = std::fs::read_to_string(root.path().join(UNIT_DIRECTORY).join("skiff-server.service"))
                .expect("a unit");
            assert!(unit.contains(port), "{unit}");
        }
        let own = std::fs::metadata(std::env::current_exe().expect("a file")).expect("a file");
        let installed = std::fs::metadata(root.path().join(BINARY)).expect("a binary");
        assert_eq!(installed.len(), own.len());
    }
}
