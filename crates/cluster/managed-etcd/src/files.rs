//! The files of a server's member: its record and data in `DATA_DIR/server/etcd`, and its certificates in
//! `DATA_DIR/server/tls/etcd`.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use api_client::options::BaseContext;
use data_dir::kinds;
use datastore::{DatastoreFlags, Origin};
use host::files::damage::{self, FileError, Format, spare};
use pki::EtcdPki;
use serde::{Deserialize, Serialize};
use store::EtcdTls;

use crate::plan::Phase;
use crate::protocol::{ETCD_CA, client_url};
use crate::settings::Settings;

const FORMAT: u32 = 1;

/// A server's record of its etcd member, in `member.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    pub format: u32,
    pub phase: Phase,
    /// The member's ID; 0 while it has none.
    pub id: u64,
    /// The address that it listens on.
    pub address: IpAddr,
    /// etcd's `initial-cluster`, which matters only until the member has data.
    pub initial_cluster: String,
    /// etcd's `initial-cluster-token`; empty for a member that joined.
    pub cluster_token: String,
    /// The client URLs of the voting members when it joined.
    pub voters: Vec<String>,
    /// The cluster's settings when it joined, which are the defaults of its flags.
    pub learned: Settings,
    /// Whether etcd drops all other members at its start.
    #[serde(skip)]
    pub force_new_cluster: bool,
}

impl MemberRecord {
    pub fn new(phase: Phase, address: IpAddr) -> MemberRecord {
        MemberRecord {
            format: FORMAT,
            phase,
            id: 0,
            address,
            initial_cluster: String::new(),
            cluster_token: String::new(),
            voters: Vec::new(),
            learned: Settings::new(),
            force_new_cluster: false,
        }
    }
}

/// The paths below one data directory.
#[derive(Clone, Debug)]
pub struct MemberFiles {
    pub data_dir: PathBuf,
}

impl MemberFiles {
    pub fn new(data_dir: &Path) -> MemberFiles {
        MemberFiles { data_dir: data_dir.to_owned() }
    }

    /// A file of the member.
    pub fn member_path(&self, name: &str) -> PathBuf {
        self.data_dir.join("server/etcd").join(name)
    }

    /// The configuration of etcd's last start.
    pub fn config_path(&self) -> PathBuf {
        self.member_path("config.json")
    }

    pub fn log_path(&self) -> PathBuf {
        self.member_path("etcd.log")
    }

    /// A file among etcd's certificates.
    pub fn tls_path(&self, name: &str) -> PathBuf {
        self.data_dir.join(ETCD_CA).with_file_name(name)
    }

    /// Exists from `skiff etcd reset` until the server has made its clients list again.
    pub fn reset_marker(&self) -> PathBuf {
        self.member_path("was-reset")
    }

    /// The server token.
    pub fn token_path(&self) -> PathBuf {
        self.data_dir.join("server/token")
    }

    /// Whether etcd has a WAL. Without one it would start a new, empty cluster.
    pub fn has_data(&self) -> bool {
        let Ok(entries) = offload::fs::read_dir(self.member_path("data/member/wal")) else { return false };
        entries.flatten().any(|entry| entry.path().extension().is_some_and(|kind| kind == "wal"))
    }

    pub fn read_record(&self) -> Result<Option<MemberRecord>> {
        let path = self.member_path("member.json");
        let decode =
            |path: &Path, bytes: &[u8]| damage::decode_json(path, bytes, Some(Format("format", FORMAT)));
        let remedy = kinds::MEMBER_REMEDY;
        match spare::read(&path, &decode) {
            Ok(None) if self.has_data() => {
                bail!("{} is missing beside etcd's data. {remedy}", path.display())
            }
            Err(error @ FileError::Damaged { .. }) => bail!("{error}. {remedy}"),
            read => Ok(read?),
        }
    }

    /// The record, if the member has finished joining and was not removed.
    pub fn read_voter_record(&self) -> Result<Option<MemberRecord>> {
        Ok(self.read_record()?.filter(|record| record.phase == Phase::Member))
    }

    pub fn save_record(&self, record: &MemberRecord) -> Result<()> {
        let text = format!("{:#}\n", serde_json::to_value(record)?);
        let path = self.member_path("member.json");
        pki::write_if_changed(&path, &text)?;
        spare::update(&path, text.as_bytes());
        Ok(())
    }

    /// Removes the data of a stopped member that never served or voted.
    pub fn discard_data(&self) -> Result<()> {
        let path = self.member_path("data");
        host::files::remove::remove_tree(&path).with_context(|| format!("cannot remove {}", path.display()))
    }

    /// Removes the data and the record of such a member.
    pub fn discard(&self) -> Result<()> {
        self.discard_data()?;
        let path = self.member_path("member.json");
        spare::remove(&path)
            .and_then(|()| offload::fs::remove_file(&path))
            .with_context(|| format!("cannot remove {}", path.display()))
    }

    /// Issues the certificates that are missing or due. etcd and its clients read them for every new connection.
    pub fn issue_certificates(
        &self,
        address: IpAddr,
        may_create_ca: bool,
        base: &BaseContext,
    ) -> Result<EtcdPki> {
        if !may_create_ca {
            data_dir::checks::require_keys(&self.data_dir, &[ETCD_CA], "this server has an etcd member")?;
        }

        let pki = EtcdPki::load_or_create(&self.tls_path(""), &base.clock, &base.entropy)?;
        pki::write_if_changed(&self.tls_path("ca.crt"), pki.ca_certificate())?;
        pki.member("member", address)?;
        pki.client()?;
        Ok(pki)
    }

    /// The settings with which the API server reaches the member at this address.
    pub fn datastore(&self, address: IpAddr) -> DatastoreFlags {
        let client = self.tls_path("kube-apiserver-etcd-client.pem");
        DatastoreFlags {
            datastore_endpoint: vec![client_url(address)],
            datastore_cafile: Some(self.tls_path("ca.crt")),
            datastore_certfile: Some(client.clone()),
            datastore_keyfile: Some(client),
            origin: Origin::Managed,
            ..DatastoreFlags::default()
        }
    }

    /// The TLS settings for connections to any member.
    pub fn client_tls(&self, address: IpAddr) -> Result<EtcdTls> {
        self.datastore(address).tls()?.context("etcd has no CA")
    }
}

/// The contents of a file, if it exists.
pub fn read_if_exists(path: &Path) -> Result<Option<String>> {
    match offload::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_format_1_is_read_and_damage_is_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let files = MemberFiles::new(directory.path());
        assert_eq!(files.read_record().expect("none"), None);
        pki::write_private(&files.member_path("data/member/wal/0.wal"), b"").expect("written");
        assert!(files.read_record().expect_err("data without a record").to_string().contains("is missing"));
        let fixture = include_str!("../tests/fixtures/member-1.json");
        let record = |text: &str| {
            pki::write_private(&files.member_path("member.json"), text.as_bytes()).expect("written");
            files.read_record().map_err(|error| error.to_string())
        };
        let found = record(fixture).expect("valid").expect("a record");
        assert_eq!((found.phase, found.id), (Phase::Member, u64::MAX - 1));
        assert_eq!(found.learned["service-cidr"], "10.43.0.0/16");
        files.save_record(&found).expect("saved");
        assert_eq!(record(&fixture[..40]), Ok(Some(found)), "its spare copy is intact");
        spare::remove(&files.member_path("member.json")).expect("removed");
        assert!(record(&fixture[..40]).is_err_and(|error| error.contains("is damaged")));
        assert!(record(r#"{"format": 2}"#).is_err_and(|error| error.contains("newer version")));
    }
}
