//! Version skew, using copies of the binary under test that report an older or newer version. They behave the same, so
//! this tests the skew rules and that nothing assumes the peer's version; it does not test a real older release.

use std::path::Path;

use api_machinery::VERSION;

use crate::harness::machine::{Cluster, binary};

/// The version so many minor versions from the one under test.
pub fn version(minors: i32) -> String {
    let mut parts: Vec<String> = VERSION.splitn(3, '.').map(str::to_owned).collect();
    let minor: i32 = parts[1].parse().expect("a minor version");
    parts[1] = (minor + minors).to_string();
    parts.join(".")
}

/// Copies the binary to `to` with its minor version shifted, and returns the version that it reports.
pub fn other_binary(cluster: &Cluster, to: &Path, minors: i32) -> String {
    let other = version(minors);
    assert_eq!(other.len(), VERSION.len(), "nothing in the file may move");
    let from = binary().display().to_string();
    let to = to.display();
    // Only the first eight bytes: an optimiser splits the string into constants of that size.
    let old_prefix = &VERSION[..8];
    let new_prefix = &other[..8];
    cluster.inside(&format!(
        "LC_ALL=C sed 's/{}/{new_prefix}/g' {from} >{to} && chmod 755 {to} && [ \"$({to} --version)\" = 'skiff {other}' ] && \
         [ $(stat -c %s {from}) = $(stat -c %s {to}) ]",
        old_prefix.replace('.', "\\.")
    ));
    other
}
