//! The configured chain of authorizers, and those of its links that need no API objects: ABAC and webhooks.

mod abac;
mod attributes;
mod config;
#[cfg(test)]
mod tests;
mod webhook;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use instrumentation::{API_SERVER, Counter, CounterSeries};

pub use self::abac::AbacPolicy;
pub use self::attributes::Attributes;
pub(crate) use self::config::parse;
pub(crate) use self::webhook::WebhookSettings;
pub use self::webhook::{WebhookAuthorizer, WebhookDecision};
use crate::file::Reloading;

/// The values of `--authorization-mode`, and the types of an AuthorizationConfiguration.
pub(crate) const MODES: [&str; 6] = ["ABAC", "AlwaysAllow", "AlwaysDeny", "Node", "RBAC", "Webhook"];
pub(crate) const DEFAULT_AUTHORIZED_TTL: Duration = Duration::from_secs(300);
pub(crate) const DEFAULT_UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);

static DECISIONS: Counter<3> = Counter::new(
    &API_SERVER,
    "apiserver_authorization_decisions_total",
    "[ALPHA] Terminal decisions of an authorizer, by its type and name.",
    &["type", "name", "decision"],
);

/// One authorizer.
pub enum Mode {
    /// Allows nodes what their pods need.
    Node,
    /// Roles and bindings.
    Rbac,
    /// Allows everything.
    AlwaysAllow,
    /// Allows nothing. As upstream, it leaves the decision to later authorizers.
    AlwaysDeny,
    /// A policy file.
    Abac(Arc<AbacPolicy>),
    /// A remote service.
    Webhook(Box<WebhookAuthorizer>),
}

/// An authorizer in a chain.
pub struct Link {
    /// The authorizer.
    pub mode: Mode,
    /// Counts the requests that it allows.
    pub allowed: CounterSeries,
    kind: &'static str,
    name: String,
}

impl Link {
    pub(crate) fn new(mode: Mode) -> Link {
        let kind = match mode {
            Mode::Node => "Node",
            Mode::Rbac => "RBAC",
            Mode::AlwaysAllow => "AlwaysAllow",
            Mode::AlwaysDeny => "AlwaysDeny",
            Mode::Abac(_) => "ABAC",
            Mode::Webhook(_) => "Webhook",
        };
        let name = match &mode {
            Mode::Webhook(webhook) => webhook.name().to_owned(),
            _ => kind.to_lowercase(),
        };

        Link { mode, allowed: DECISIONS.with([kind, &name, "allowed"]), kind, name }
    }

    /// The link of a type other than Webhook.
    pub(crate) fn of_type(kind: &str, abac: Option<&Arc<AbacPolicy>>) -> Result<Link> {
        Ok(Link::new(match kind {
            "Node" => Mode::Node,
            "RBAC" => Mode::Rbac,
            "AlwaysAllow" => Mode::AlwaysAllow,
            "AlwaysDeny" => Mode::AlwaysDeny,
            "ABAC" => Mode::Abac(
                abac.context("authorization-mode ABAC's authorization policy file not passed")?.clone(),
            ),
            _ => bail!("authorization-mode {kind:?} is not a valid mode"),
        }))
    }

    /// Counts a request that it denies.
    pub fn count_denial(&self) {
        DECISIONS.with([self.kind, &self.name, "denied"]).inc();
    }
}

/// The authorizers in order. The default is Node, then RBAC.
pub struct Authorizers(pub(crate) Chain);

pub(crate) enum Chain {
    Fixed(Vec<Link>),
    File(Box<Reloading<Vec<Link>>>),
}

/// The links for one decision.
pub enum Links<'a> {
    /// From flags; using them takes no lock.
    Fixed(&'a [Link]),
    /// From a file that may be reloaded meanwhile.
    Loaded(Arc<Vec<Link>>),
}

impl std::ops::Deref for Links<'_> {
    type Target = [Link];

    #[inline]
    fn deref(&self) -> &[Link] {
        match self {
            Links::Fixed(links) => links,
            Links::Loaded(links) => links,
        }
    }
}

impl Default for Authorizers {
    fn default() -> Authorizers {
        Authorizers(Chain::Fixed(vec![Link::new(Mode::Node), Link::new(Mode::Rbac)]))
    }
}

impl Authorizers {
    /// The current links.
    pub fn links(&self) -> Links<'_> {
        match &self.0 {
            Chain::Fixed(links) => Links::Fixed(links),
            Chain::File(file) => Links::Loaded(file.get()),
        }
    }

    /// Whether there is an authorizer of this type, such as `RBAC`.
    pub fn has(&self, kind: &str) -> bool {
        self.links().iter().any(|link| link.kind == kind)
    }
}
