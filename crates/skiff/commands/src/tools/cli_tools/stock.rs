//! `skiff kubectl`, `skiff ctr` and `skiff crictl`: the stock programs from `PATH`, pointed at this machine's cluster.

use std::env::var_os;
use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use api_machinery::terminal::escape;
use clap::Args;
use data_dir::layout::ADMIN_KUBECONFIG;
use kubelet::config::RuntimeKind;
use managed_runtime::choice::RuntimeChoice;
use managed_runtime::containerd::Layout;
use managed_runtime::lookup::daemon_of;
use offload::PathExt;
use offload::fs::{File, Metadata};

/// Flags of a command that runs a stock program.
#[derive(Args)]
#[command(disable_help_flag = true)]
pub struct StockFlags {
    /// Skiff's data directory, given before the program's arguments; defaults to the configured one
    #[arg(long, env = "SKIFF_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Arguments for the program
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Runs kubectl on this machine's server or else on a local cluster, unless `KUBECONFIG` or `--kubeconfig` selects another.
/// It never falls back to other contexts in `~/.kube/config`.
pub fn kubectl(flags: StockFlags, data_dir: fn() -> Result<PathBuf>) -> Result<()> {
    let program = match find_installed("kubectl")? {
        Some(installed) => installed,
        None => super::fetched_kubectl::obtain(&flags.data_dir.clone().map_or_else(data_dir, Ok)?)?,
    };

    let mut env = Vec::new();
    if !is_set("KUBECONFIG") && !names_kubeconfig(&flags.arguments) {
        let path = match flags.data_dir {
            Some(directory) => directory.join(ADMIN_KUBECONFIG),
            None => default_kubeconfig(data_dir)?,
        };
        // Not fatal: `kubectl help` and `kubectl version --client` need no cluster.
        if let Err(error) = File::open(&path) {
            let problem = escape(&format!("cannot read {}: {error}", path.display()));
            eprintln!("warning: {problem}; run this as root on a server, or set KUBECONFIG");
        }
        env.push(("KUBECONFIG", path.into()));
    }
    Err(host::process::exec(&program, &flags.arguments, &env).into())
}

fn default_kubeconfig(data_dir: fn() -> Result<PathBuf>) -> Result<PathBuf> {
    let of_server = data_dir().map(|directory| directory.join(ADMIN_KUBECONFIG));
    if of_server.as_ref().is_ok_and(|path| File::open(path).is_ok()) {
        return of_server;
    }
    local_cluster::selection::find_kubeconfig()?.map_or(of_server, Ok)
}

/// Runs ctr on Skiff's containerd, in the namespace of Kubernetes' containers, unless the user selects others.
pub fn ctr(flags: StockFlags, data_dir: fn() -> Result<PathBuf>) -> Result<()> {
    let directory = std::path::absolute(flags.data_dir.map_or_else(data_dir, Ok)?).context("--data-dir")?;
    // A user who may not read the record gets ctr's own error about the socket.
    let is_builtin = RuntimeChoice::read(&directory)
        .is_ok_and(|choice| choice.runtime == Some(RuntimeKind::Builtin) && choice.endpoint.is_none());
    anyhow::ensure!(
        !is_builtin,
        "this node runs the built-in runtime, not containerd; use `skiff images` or `skiff crictl`"
    );

    let program = find_program("ctr", "install containerd")?;
    let socket = Layout::under(&directory).socket;
    let mut env = vec![("CONTAINERD_ADDRESS", socket.into()), ("CONTAINERD_NAMESPACE", "k8s.io".into())];
    env.retain(|(name, _)| !is_set(name));
    Err(host::process::exec(&program, &flags.arguments, &env).into())
}

/// Runs crictl on the node's runtime, whichever that is, unless the user selects another.
pub fn crictl(flags: StockFlags, data_dir: fn() -> Result<PathBuf>) -> Result<()> {
    let program = find_program("crictl", "install it from cri-tools")?;
    let is_selected =
        is_set("CONTAINER_RUNTIME_ENDPOINT") || is_set("CRI_CONFIG_FILE") || names_runtime(&flags.arguments);

    let mut env = Vec::new();
    if !is_selected {
        let directory =
            std::path::absolute(flags.data_dir.map_or_else(data_dir, Ok)?).context("--data-dir")?;
        let mut endpoint = OsString::from("unix://");
        endpoint.push(cri_socket(&directory));

        // /etc/crictl.yaml may name another runtime for images.
        if !is_set("IMAGE_SERVICE_ENDPOINT") {
            env.push(("IMAGE_SERVICE_ENDPOINT", endpoint.clone()));
        }
        env.push(("CONTAINER_RUNTIME_ENDPOINT", endpoint));
    }
    Err(host::process::exec(&program, &flags.arguments, &env).into())
}

/// Not knowing the runtime is not fatal, since `crictl --help` needs none. There is always a socket, or else crictl would
/// go on to the runtimes of other programs.
fn cri_socket(data_dir: &Path) -> PathBuf {
    let problem = match RuntimeChoice::read(data_dir).map(|choice| choice.socket(data_dir)) {
        Ok(Some(socket)) => return socket,
        Ok(None) => format!("no node has run in {}", data_dir.display()),
        Err(error) => error.to_string(),
    };
    eprintln!("warning: {}; run this as root on a node, or pass --data-dir", escape(&problem));
    daemon_of(RuntimeKind::Builtin, data_dir).socket
}

/// Whether crictl's global flags select a runtime. They end at the command, after which `-r` and `-c` mean other things.
fn names_runtime(arguments: &[OsString]) -> bool {
    for word in arguments {
        let word = word.to_string_lossy();
        let name = word.split('=').next().unwrap_or_default();
        if matches!(name, "-r" | "--runtime-endpoint" | "-c" | "--config") {
            return true;
        }
        // The values of other global flags are durations, numbers, paths and addresses.
        if word.bytes().all(|byte| byte.is_ascii_lowercase()) {
            break;
        }
    }
    false
}

fn is_set(variable: &str) -> bool {
    var_os(variable).is_some_and(|value| !value.is_empty())
}

fn names_kubeconfig(arguments: &[OsString]) -> bool {
    let mut own = arguments.iter().take_while(|word| *word != "--");
    own.any(|word| word == "--kubeconfig" || word.as_encoded_bytes().starts_with(b"--kubeconfig="))
}

fn find_program(name: &str, remedy: &str) -> Result<PathBuf> {
    find_installed(name)?.with_context(|| format!("{name} was not found in PATH; {remedy}"))
}

fn find_installed(name: &str) -> Result<Option<PathBuf>> {
    let own = offload::fs::metadata("/proc/self/exe").context("cannot find the running executable")?;
    Ok(search_path(name, &var_os("PATH").unwrap_or_default(), &own))
}

/// Skips this executable: users of k3s link `kubectl` to it.
fn search_path(name: &str, path: &OsStr, own: &Metadata) -> Option<PathBuf> {
    let directories = std::env::split_paths(path).filter(|directory| !directory.as_os_str().is_empty());
    directories.map(|directory| directory.join(name)).find(|file| is_other_program(file, own))
}

fn is_other_program(file: &Path, own: &Metadata) -> bool {
    let Ok(found) = file.stat() else { return false };
    let is_executable = found.is_file() && found.mode() & 0o111 != 0;
    is_executable && (found.dev(), found.ino()) != (own.dev(), own.ino())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_skips_links_to_skiff_and_files_that_cannot_run() {
        let root = tempfile::tempdir().expect("a directory");
        let [link, text, real] = ["link", "text", "real"].map(|name| root.path().join(name));
        for (directory, name, mode) in
            [(&link, "skiff", 0o755), (&text, "kubectl", 0o644), (&real, "kubectl", 0o755)]
        {
            std::fs::create_dir(directory).expect("a directory");
            host::files::write_atomic(&directory.join(name), b"", mode).expect("a file");
        }
        std::os::unix::fs::symlink("skiff", link.join("kubectl")).expect("a link");
        let own = link.join("skiff").stat().expect("a file");
        let path = std::env::join_paths([&link, &text, &real]).expect("a path");
        assert_eq!(search_path("kubectl", &path, &own), Some(real.join("kubectl")));
        assert_eq!(search_path("ctr", &path, &own), None);
    }

    #[test]
    fn only_kubectls_own_flag_selects_a_kubeconfig() {
        let names = |line: &str| names_kubeconfig(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        assert!(names("get pods --kubeconfig f") && names("--kubeconfig=f get pods"));
        assert!(!names("exec p -- kubectl --kubeconfig f"));
    }

    #[test]
    fn only_crictls_global_flags_select_a_runtime() {
        let names = |line: &str| names_runtime(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        assert!(names("-t 5s -r unix:///a ps") && names("--config=f ps"));
        assert!(!names("-D exec 1f sh -c true") && !names("logs -r 1f"));
    }
}
