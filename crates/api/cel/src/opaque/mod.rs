//! The value types of Kubernetes' CEL libraries. Expressions can only pass them to library functions.

pub(crate) mod authorization;
mod semver;
mod url;

use std::net::IpAddr;

use ipnet::IpNet;
pub use semver::Semver;
pub use url::Url;
pub(crate) use url::percent_decode;

use crate::types::Type;

/// A value of a library's type.
#[derive(Debug)]
#[expect(missing_docs, reason = "each is named after its type")]
pub enum Opaque<'a> {
    Quantity(api_machinery::quantity::Quantity),
    Url(Url),
    Ip(IpAddr),
    Cidr(IpNet),
    Semver(Semver),
    Format(&'static NamedFormat),
    Authorization(authorization::Stage<'a>),
}

pub(crate) const QUANTITY: &str = "kubernetes.Quantity";
pub(crate) const URL: &str = "kubernetes.URL";
pub(crate) const IP: &str = "net.IP";
pub(crate) const CIDR: &str = "net.CIDR";
pub(crate) const SEMVER: &str = "kubernetes.Semver";
pub(crate) const FORMAT: &str = "kubernetes.NamedFormat";

impl Opaque<'_> {
    /// Its type.
    pub fn ty(&self) -> Type {
        Type::Opaque(match self {
            Opaque::Quantity(_) => QUANTITY,
            Opaque::Url(_) => URL,
            Opaque::Ip(_) => IP,
            Opaque::Cidr(_) => CIDR,
            Opaque::Semver(_) => SEMVER,
            Opaque::Format(_) => FORMAT,
            Opaque::Authorization(stage) => stage.type_name(),
        })
    }

    /// Its size in cost formulas.
    pub fn size(&self) -> u64 {
        match self {
            Opaque::Ip(IpAddr::V4(_)) => 4,
            Opaque::Ip(_) => 16,
            Opaque::Cidr(cidr) => cidr.prefix_len().div_ceil(8).into(),
            _ => 1,
        }
    }
}

/// A named string format and its validation.
#[derive(Debug)]
pub struct NamedFormat {
    /// The argument of `format.named` that selects it.
    pub name: &'static str,
    pub(crate) check: fn(&str) -> Vec<String>,
}
