//! The iptables chains of `makeIPTablesUtilChains`.

use std::time::Duration;

use host::process::ProcessError;

/// How often the iptables chains are checked. A firewall reload deletes them.
const CHAIN_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps upstream's utility chains in iptables. Never returns.
pub async fn sync_iptables_chains() {
    loop {
        if let Err(error) = create_missing_chains().await {
            tracing::warn!(%error, "makeIPTablesUtilChains: failed to create the chains; retrying");
        }
        tokio::time::sleep(CHAIN_CHECK_INTERVAL).await;
    }
}

async fn create_missing_chains() -> Result<(), ProcessError> {
    match missing_chains(&host::network::iptables::save().await?) {
        Some(script) => host::network::iptables::restore(&script, |_| {}).await,
        None => Ok(()),
    }
}

/// The script that adds what a listing lacks: the chain by which programs detect the host's iptables variant, and the one
/// that keeps other hosts from reaching loopback addresses when `route_localnet` is on.
fn missing_chains(saved: &str) -> Option<String> {
    let has = |start: &str| saved.lines().any(|line| line.starts_with(start));
    let mut script = String::new();
    if !has(":KUBE-IPTABLES-HINT ") {
        script += "*mangle\n:KUBE-IPTABLES-HINT - [0:0]\nCOMMIT\n";
    }

    let mut filter = String::new();
    if !has("-A KUBE-FIREWALL ") {
        filter += ":KUBE-FIREWALL - [0:0]\n\
                   -A KUBE-FIREWALL ! -s 127.0.0.0/8 -d 127.0.0.0/8 -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP\n";
    }
    for chain in ["INPUT", "OUTPUT"] {
        if !has(&format!("-A {chain} -j KUBE-FIREWALL")) {
            filter += &format!("-I {chain} -j KUBE-FIREWALL\n");
        }
    }
    if !filter.is_empty() {
        script += &format!("*filter\n{filter}COMMIT\n");
    }

    (!script.is_empty()).then_some(script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_chains_and_jumps_are_added() {
        let saved = missing_chains("").expect("all is missing").replace("-I ", "-A ");
        assert_eq!(missing_chains(&saved), None);
        let script = missing_chains(&saved.replace("-A INPUT -j KUBE-FIREWALL\n", ""));
        assert_eq!(script.as_deref(), Some("*filter\n-I INPUT -j KUBE-FIREWALL\nCOMMIT\n"));
    }
}
