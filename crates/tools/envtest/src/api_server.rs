//! How `skiff kube-apiserver --envtest` differs from an ordinary API server.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Result;
use apiserver::options::KubeApiserverFlags;
use field_support::flags::gates::{self, GateError};
use field_support::flags::parse_bool;
use tokio_util::sync::CancellationToken;

use crate::etcd::DataDir;
use crate::suite::{self, Suite};

/// Removes the feature gates that Skiff lacks from the command line, and returns a warning for each.
///
/// Suites often enable one for a few of their tests, or for older versions of Kubernetes. Refusing to start would fail
/// all tests with envtest's "timeout waiting for process". This way, only those that use the feature fail.
pub fn remove_absent_features(words: &mut [OsString]) -> Vec<String> {
    let mut warnings = Vec::new();
    if words.get(1..3).is_none_or(|start| start != ["kube-apiserver", "--envtest"]) {
        return warnings;
    }

    for word in words {
        let Some((flag @ "--feature-gates", list)) = word.to_str().and_then(|word| word.split_once('='))
        else {
            continue;
        };

        let mut kept = Vec::new();
        for entry in list.split(',') {
            let (name, value) = entry.split_once('=').unwrap_or((entry, "true"));
            if matches!(parse_bool(value.trim()), Ok(true)) && is_absent_gate(name.trim()) {
                warnings.push(format!("{flag}: {name:?} is not implemented; tests that use it will fail"));
            } else {
                kept.push(entry);
            }
        }
        *word = format!("{flag}={}", kept.join(",")).into();
    }
    warnings
}

fn is_absent_gate(name: &str) -> bool {
    matches!(gates::check(name, true), Err(GateError::Unsupported { .. }))
}

/// What envtest has set up for an API server.
pub struct Environment {
    suite: Suite,
    cert_dir: Option<PathBuf>,
    _data_dir: Option<DataDir>,
}

impl Environment {
    /// Adapts the flags: the stand-in for etcd becomes the embedded store, and admission gets upstream's defaults.
    pub async fn prepare(flags: &mut KubeApiserverFlags) -> Result<Environment> {
        let suite = Suite::find();

        let data_dir = match flags.etcd_servers.first() {
            Some(url) => DataDir::request(url).await?,
            None => None,
        };
        if let Some(data_dir) = &data_dir {
            flags.etcd_servers.clear();
            flags.data_dir = Some(data_dir.path().join("skiff"));
            if flags.settings.etcd_prefix.take().is_some() {
                tracing::warn!("--etcd-prefix has no effect without a real etcd");
            }
        }

        // Skiff runs this plugin by default, and upstream only on request.
        let node_restriction = "NodeRestriction".to_owned();
        if !flags.settings.enable_admission_plugins.contains(&node_restriction) {
            flags.settings.disable_admission_plugins.push(node_restriction);
        }

        Ok(Environment { suite, cert_dir: flags.settings.cert_dir.clone(), _data_dir: data_dir })
    }

    /// Runs `server` to its end. If the suite exits first, shuts the server down and removes its certificates.
    pub async fn run(
        self,
        server: impl Future<Output = Result<()>>,
        shutdown: &CancellationToken,
    ) -> Result<()> {
        let mut server = std::pin::pin!(server);
        let outcome = tokio::select! {
            outcome = &mut server => outcome,
            () = self.suite.exited() => {
                shutdown.cancel();
                server.await
            }
        };

        if let Some(directory) = &self.cert_dir
            && self.suite.has_abandoned(directory)
        {
            suite::remove(directory)?;
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_envtest_may_enable_absent_features() {
        let flags = "--feature-gates=CBORServingAndStorage=true,Misspelled=true,WatchList=false";
        let words_of =
            |start: &str| Vec::from_iter(format!("{start} {flags}").split(' ').map(OsString::from));

        let mut words = words_of("skiff kube-apiserver --envtest");
        assert_eq!(remove_absent_features(&mut words).len(), 1);
        assert_eq!(words[3..], ["--feature-gates=Misspelled=true,WatchList=false"]);

        let mut words = words_of("skiff kube-apiserver");
        assert!(remove_absent_features(&mut words).is_empty());
        assert_eq!(words, words_of("skiff kube-apiserver"));
    }
}
