//! `--acme-email`: certificates for the Ingresses of the packaged Traefik, from Traefik's own ACME client.
//!
//! Traefik keeps them in a file, tries a new name only when its configuration changes, and reports a failure only in its log. So
//! `workload` has its pod start from a Secret. One server runs the `controller`, which requests the `hosts` of the `ingresses`, copies the file's
//! `certificates` into that Secret, and reports on the Ingresses.

mod certificates;
mod controller;
mod hosts;
mod ingresses;
pub(crate) mod workload;

use sha2::{Digest as _, Sha256};

pub use controller::{NAME, run};

/// Its name in `kube-system`. The IngressRoute that requests certificates has it too.
const SECRET: &str = "traefik-acme";
const SECRET_KEY: &str = "acme.json";
/// Where Traefik has them.
const FILE: &str = "/acme/acme.json";
/// The pod's volume for that file, by which the controller recognises it.
const VOLUME: &str = "skiff-acme";

/// The ACME settings of a server.
#[derive(Clone, Debug)]
pub struct Config {
    /// The account's address.
    pub email: String,
    /// The directory of the CA.
    pub server: http::Uri,
}

impl Config {
    /// Traefik keeps certificates by resolver, so those of a staging CA do not stand in for real ones. Some CAs have
    /// several directories on one host.
    fn resolver(&self) -> String {
        let host = self.server.host().unwrap_or_default().to_ascii_lowercase();
        let host = host.replace(|character: char| !character.is_ascii_alphanumeric(), "-");
        format!("{host}-{}", hex::encode(&Sha256::digest(self.server.to_string())[..4]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_directory_has_its_own_resolver() {
        let [test, real] = ["https://ca.example/test", "https://ca.example/real"]
            .map(|url| Config { email: String::new(), server: http::Uri::from_static(url) }.resolver());
        assert_ne!(test, real);
        // With another name, all certificates of existing clusters would be issued again.
        assert_eq!(real, "ca-example-52b45c45");
    }
}
