//! The flags that select an etcd's key prefix and user, and the store's options that follow from all flags.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use store::{EtcdOptions, EtcdTls, EtcdUser, etcd_key};

use crate::{DatastoreFlags, ETCD_STARTUP_TIMEOUT, Origin};

const DEFAULT_PREFIX: &str = "/registry";
/// The managed etcd takes up to 10 s to replace its leader, and itself gives up on a request after this time.
const MANAGED_CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// A prefix without redundant slashes.
fn normalize_prefix(prefix: &str) -> Result<String> {
    Ok(etcd_key(prefix, "/registry/key")?)
}

impl DatastoreFlags {
    /// The prefix of the keys in etcd.
    pub fn prefix(&self) -> &str {
        self.datastore_prefix.as_deref().unwrap_or(DEFAULT_PREFIX)
    }

    /// Applies the prefix of `--kube-apiserver-arg`, if there is one.
    pub fn set_prefix(&mut self, prefix: Option<&str>) -> Result<()> {
        let Some(prefix) = prefix else { return Ok(()) };
        let flag = "--kube-apiserver-arg etcd-prefix";

        let previous = self.datastore_prefix.replace(prefix.to_owned());
        let expected = normalize_prefix(previous.as_deref().unwrap_or(prefix))?;
        let normalized = normalize_prefix(prefix).context(flag)?;
        ensure!(normalized == expected, "{flag} and --datastore-prefix differ; use one of them");

        self.validate_prefix(flag)
    }

    /// Checks the prefix and the user, without contacting etcd.
    pub fn validate(&self) -> Result<()> {
        let [prefix, name, password] = match self.origin {
            Origin::KubeApiserver => ["--etcd-prefix", "--etcd-username", "--etcd-password-file"],
            _ => ["--datastore-prefix", "--datastore-username", "--datastore-password-file"],
        };
        self.validate_prefix(prefix)?;

        let Some(user) = self.user() else { return Ok(()) };
        ensure!(self.is_external(), "{name} requires {}", self.endpoints_flag());
        ensure!(!user.name.is_empty(), "{name} is empty");
        // etcdctl's --user takes NAME:PASSWORD. The value is not quoted, since it may contain the password.
        ensure!(!user.name.contains(':'), "{name} takes only the name; the password belongs in {password}");
        user.check().context(password)
    }

    fn validate_prefix(&self, flag: &'static str) -> Result<()> {
        let is_default = normalize_prefix(self.prefix()).context(flag)? == normalize_prefix(DEFAULT_PREFIX)?;
        ensure!(is_default || self.is_external(), "{flag} requires {}", self.endpoints_flag());
        Ok(())
    }

    fn is_external(&self) -> bool {
        !self.datastore_endpoint.is_empty() && self.origin != Origin::Managed
    }

    fn endpoints_flag(&self) -> &'static str {
        let origin = if self.origin == Origin::Managed { Origin::Datastore } else { self.origin };
        origin.flag_names().endpoints
    }

    fn user(&self) -> Option<EtcdUser> {
        Some(EtcdUser {
            name: self.datastore_username.clone()?,
            password_file: self.datastore_password_file.clone()?,
        })
    }

    /// The options for connecting to etcd, without the cluster's identity and encryption keys.
    pub fn etcd_options(&self) -> Result<EtcdOptions> {
        self.validate()?;
        Ok(self.options_with(self.tls()?))
    }

    pub(crate) fn options_with(&self, tls: Option<EtcdTls>) -> EtcdOptions {
        let defaults = EtcdOptions::new(self.datastore_endpoint.clone(), "");
        let call_timeout =
            if self.origin == Origin::Managed { MANAGED_CALL_TIMEOUT } else { defaults.call_timeout };

        EtcdOptions {
            tls,
            user: self.user(),
            prefix: self.prefix().to_owned(),
            timeout: ETCD_STARTUP_TIMEOUT,
            call_timeout,
            ..defaults
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_and_a_user_need_an_external_etcd() {
        let embedded = DatastoreFlags::default();
        let external =
            DatastoreFlags { datastore_endpoint: vec!["http://etcd".to_owned()], ..embedded.clone() };
        let managed = DatastoreFlags { origin: Origin::Managed, ..external.clone() };
        let error = |result: Result<()>| format!("{:#}", result.expect_err("refused"));
        for flags in [embedded, managed] {
            flags.clone().set_prefix(Some("/registry/")).expect("the default");
            assert!(error(flags.clone().set_prefix(Some("/one"))).contains("requires --datastore-endpoint"));
        }
        let mut flags = DatastoreFlags { datastore_prefix: Some("one".to_owned()), ..external };
        flags.set_prefix(Some("/one/")).expect("the same");
        assert!(error(flags.clone().set_prefix(Some("/two"))).contains("differ"));
        for (name, expected) in
            [("root:hunter2", "takes only the name"), ("root", "--datastore-password-file: etcd")]
        {
            let datastore_username = Some(name.to_owned());
            let datastore_password_file = Some("/missing".into());
            let error = error(
                DatastoreFlags { datastore_username, datastore_password_file, ..flags.clone() }.validate(),
            );
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
