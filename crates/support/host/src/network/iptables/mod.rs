//! Runs `iptables-save` and `iptables-restore`. Rules are opaque text here.

mod backend;
mod mixed_table;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::process::Stdio;

use small_code::CollectBTree;
use tokio::io::AsyncWriteExt;

pub use self::backend::{Backend, Iptables, TableMonitor};
use crate::process::{Command, LinuxRunner, ProcessError, Runner, child_command};

/// Name prefix of the chains that let cluster traffic through a host firewall.
pub const ALLOW_CHAIN_PREFIX: &str = "SKIFF-ALLOW-";
/// Limit on a listing: a few million rules.
const MAX_LISTING_BYTES: usize = 256 << 20;

/// All tables, as `iptables-save` prints them.
pub async fn save() -> Result<String, ProcessError> {
    let command = Command { output_limit: MAX_LISTING_BYTES, ..Command::new("iptables-save") };
    let output = LinuxRunner.run(&command).await?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Applies an `iptables-restore` script, one transaction per table. Chains that it does not name are kept. `started`
/// gets the PID before the process can change anything.
pub async fn restore(script: &str, started: impl FnOnce(u32)) -> Result<(), ProcessError> {
    const PROGRAM: &str = "iptables-restore";
    let fail = |source| ProcessError::Io { program: PROGRAM.to_owned(), source };

    // `--wait`: another program may hold the lock of iptables-legacy.
    let mut command = child_command(PROGRAM.as_ref());
    command
        .args(["--wait", "5", "--noflush"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let mut child = offload::in_place(|| command.spawn()).map_err(fail)?;
    if let Some(process) = child.id() {
        started(process);
    }

    let mut stdin = child.stdin.take().expect("stdin is piped");
    let feed = async move { stdin.write_all(script.as_bytes()).await };
    let (fed, output) = tokio::join!(feed, child.wait_with_output());

    let output = output.map_err(fail)?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().chars().take(2000).collect();
        let status = output.status.code().unwrap_or(-1);
        return Err(ProcessError::Failed { program: PROGRAM.to_owned(), status, stderr });
    }
    fed.map_err(fail)
}

/// The script that deletes the selected chains of a listing and every jump to them; `None` if there are none.
pub fn removal_script(saved: &str, is_selected: impl Fn(&str) -> bool) -> Option<String> {
    let mut script = String::new();
    for table in saved.split_inclusive("COMMIT\n") {
        let Some(name) = table.lines().find(|line| line.starts_with('*')) else { continue };
        let chains: BTreeSet<&str> = table
            .lines()
            .filter_map(|line| line.strip_prefix(':')?.split(' ').next())
            .filter(|chain| is_selected(chain))
            .collect_btree();
        if chains.is_empty() {
            continue;
        }

        let mut line = |text: &str| writeln!(script, "{text}").expect("writing to a string");
        line(name);
        for rule in table.lines().filter_map(|line| line.strip_prefix("-A ")) {
            let mut words = rule.split(' ');
            let is_in_other_chain = words.next().is_some_and(|chain| !is_selected(chain));
            let jumps_to_selected = words.any(|word| chains.contains(word));
            if is_in_other_chain && jumps_to_selected {
                line(&format!("-D {rule}"));
            }
        }

        // Flushed first, since they refer to each other.
        for chain in &chains {
            line(&format!("-F {chain}"));
        }
        for chain in &chains {
            line(&format!("-X {chain}"));
        }
        line("COMMIT");
    }
    if script.is_empty() { None } else { Some(script) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_deletes_only_selected_chains_and_their_jumps() {
        let is_selected = |chain: &str| chain.starts_with("CNI-HOSTPORT-");
        let saved = "*filter\n:INPUT ACCEPT [0:0]\n-A INPUT -j ACCEPT\nCOMMIT\n*nat\n:PREROUTING ACCEPT [0:0]\n\
                     :CNI-HOSTPORT-DNAT - [0:0]\n:CNI-HOSTPORT-MASQ - [0:0]\n:MINE - [0:0]\n\
                     -A PREROUTING -m addrtype --dst-type LOCAL -j CNI-HOSTPORT-DNAT\n-A PREROUTING -j MINE\n\
                     -A CNI-HOSTPORT-DNAT -j CNI-HOSTPORT-MASQ\n-A MINE -j RETURN\nCOMMIT\n";
        assert_eq!(
            removal_script(saved, is_selected).as_deref(),
            Some(
                "*nat\n-D PREROUTING -m addrtype --dst-type LOCAL -j CNI-HOSTPORT-DNAT\n-F CNI-HOSTPORT-DNAT\n\
                 -F CNI-HOSTPORT-MASQ\n-X CNI-HOSTPORT-DNAT\n-X CNI-HOSTPORT-MASQ\nCOMMIT\n"
            )
        );
        assert_eq!(removal_script("*filter\n:INPUT ACCEPT [0:0]\nCOMMIT\n", is_selected), None);
    }
}
