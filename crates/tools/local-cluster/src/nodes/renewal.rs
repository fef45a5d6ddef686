//! Renews the credentials that a cluster has outside its servers: this machine's kubeconfig and etcd's certificates.
//! Runs in the switch, the only process that sees the files of all nodes.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result};
use data_dir::admin_kubeconfig;
use offload::PathExt;

use crate::layout::Layout;
use crate::nodes::etcd;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub async fn run(layout: &Layout, servers: &[String]) -> Infallible {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        for result in [refresh_kubeconfig(layout, servers), etcd::renew(layout, servers)] {
            if let Err(error) = result {
                tracing::error!(error = format!("{error:#}"), "failed to renew the cluster's credentials");
            }
        }
    }
}

/// Takes the admin credentials of the server that renewed last, since the others may be stopped.
fn refresh_kubeconfig(layout: &Layout, servers: &[String]) -> Result<()> {
    // `skiff cluster create` writes the credential files and then this one. A second writer would remove its temporary files.
    if !layout.kubeconfig().exists() {
        return Ok(());
    }

    let files = servers.iter().map(|server| layout.data_dir(server).join(data_dir::layout::ADMIN_KUBECONFIG));
    let newest = files.filter_map(|file| Some((file.stat().ok()?.modified().ok()?, file))).max();
    let Some((_, file)) = newest else { return Ok(()) };

    let current =
        std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    crate::network::kubeconfig::write_credential_files(layout, &current)?;
    admin_kubeconfig::refresh(&layout.kubeconfig(), &current).map(drop)
}

#[cfg(test)]
mod tests {
    use api_machinery::clock::Clock;
    use api_machinery::entropy::Entropy;
    use pki::{Client, EtcdPki, Names, Pki, write_if_changed};

    use super::*;

    #[test]
    fn the_kubeconfig_and_etcd_certificates_are_renewed() {
        let root = tempfile::tempdir().expect("a directory");
        let layout = Layout::new(root.path(), "test").expect("a layout");
        let servers = ["node-1".to_owned()];
        let entropy = Entropy::from_os();
        let past = Clock::simulated(Clock::system().now() - Duration::from_hours(300 * 24));
        let data = layout.data_dir("node-1");
        let mut pki = Pki::load_or_create(&data, &Names::default(), &past, &entropy).expect("certificates");
        pki.write_kubeconfigs("https://server").expect("written");
        refresh_kubeconfig(&layout, &servers).expect("nothing to refresh");
        assert!(
            !layout.directory.join(crate::network::kubeconfig::KEY_FILE).exists(),
            "the cluster is still being created"
        );

        write_if_changed(&layout.kubeconfig(), &pki.kubeconfig(Client::Admin, "https://switch"))
            .expect("written");
        let file = |name: &str| layout.directory.join(name);
        write_if_changed(&file("admin.pem"), "of an earlier release").expect("written");
        assert!(pki.renew(&Clock::system(), &entropy).expect("renewed"));
        pki.write_kubeconfigs("https://server").expect("written");
        refresh_kubeconfig(&layout, &servers).expect("refreshed");
        let read = |path: &std::path::Path| std::fs::read_to_string(path).expect("a file");
        assert_eq!(read(&layout.kubeconfig()), pki.kubeconfig(Client::Admin, "https://switch"));
        let admin = pki.client(Client::Admin);
        assert_eq!(read(&file("admin.crt")), admin.certificate_pem());
        assert_eq!(read(&file("admin.key")), admin.key_pem());
        assert_eq!(read(&file("admin.pem")), read(&file("admin.crt")) + &admin.key_pem());

        let description = include_str!("../../fixtures/format-2/cluster.json");
        std::fs::write(layout.description_file(), description).expect("written");
        let ca = EtcdPki::load_or_create(&layout.directory.join("etcd-ca"), &past, &entropy).expect("a CA");
        let client = data.join("etcd/client.pem");
        let old = ca.client().expect("issued");
        write_if_changed(&client, &old).expect("written");
        etcd::renew(&layout, &servers).expect("renewed");
        assert_ne!(read(&client), old);
        std::fs::remove_file(layout.directory.join("etcd-ca/ca.pem")).expect("removed");
        let error = etcd::renew(&layout, &servers).expect_err("the CA is lost");
        assert!(error.to_string().contains("ca.pem is missing"), "{error}");
    }
}
