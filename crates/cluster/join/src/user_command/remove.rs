//! `skiff user remove` and `resume`.

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::terminal::escape;
use api_machinery::value_ext::ValueExt;
use pki::access::{AccessRecord, Report};

use super::{bindings, server};

/// Whether the name has got no certificate since its removal.
pub(super) fn is_removed(record: &AccessRecord) -> bool {
    record.removed.is_some() && record.certificates.is_empty()
}

pub(super) async fn remove(client: &kube::Client, report: &Report, user: &str) -> Result<()> {
    // First, and even for a name that nothing is known of: a certificate that was never used is in no record.
    let removal =
        server::call(client, "remove", user).await.with_context(|| format!("cannot remove {user:?}"))?;

    let mut own_bindings = bindings::list_all(client).await.context("the certificates are revoked")?;
    own_bindings.retain(|binding| binding.names_user(user));
    for binding in &own_bindings {
        if binding.was_added_for(user) {
            binding.delete(client).await.context("the certificates are revoked")?;
            println!("deleted {binding}");
        } else {
            eprintln!(
                "warning: {binding} still gives its role to whoever authenticates as {user:?}, such as through OIDC"
            );
        }
    }

    let [confirmed, unconfirmed] = ["confirmed", "unconfirmed"].map(|field| -> Vec<String> {
        removal.array_field(field).iter().map(|server| escape(server.str_or_empty())).collect()
    });
    ensure!(
        unconfirmed.is_empty(),
        "the removal is stored, but these servers have not confirmed it, and may still accept {user:?}: {}. See their logs, \
         upgrade any that runs 0.5, and repeat the command",
        unconfirmed.join(", ")
    );
    ensure!(
        report.users.contains_key(user) || !own_bindings.is_empty(),
        "no certificate or role of {user:?} is known; check the name in `skiff user list`. Any certificate that exists for \
         it is revoked all the same"
    );

    if !confirmed.is_empty() {
        eprintln!(
            "Confirmed by {}. Any other server is off or cut off, and keeps their connections open until it is back or stopped.",
            confirmed.join(", ")
        );
    }
    // A mistyped name has a record too, from its first attempt.
    if own_bindings.is_empty() && report.users.get(user).is_some_and(is_removed) {
        println!(
            "{user:?} was removed before, and has no certificate or role; `skiff user list` shows who has"
        );
        return Ok(());
    }

    println!("revoked all certificates of {user:?}, and closed their connections");
    eprintln!(
        "Replace the Secrets and service account tokens that {user:?} could read or create; they still work."
    );
    Ok(())
}

pub(super) async fn resume(client: &kube::Client, report: &Report, users: &[String]) -> Result<()> {
    ensure!(
        report.suspension.is_some(),
        "nobody is suspended; only a restore or `skiff etcd reset` does that"
    );
    let all_bindings = bindings::list_all(client).await?;
    for user in users {
        let record = report.users.get(user);
        if record.is_some_and(is_removed) {
            bail!("{user:?} was removed; use `skiff user add` to give access again. Nothing was changed");
        }
        if record.is_none() && !all_bindings.iter().any(|binding| binding.names_user(user)) {
            eprintln!("warning: no certificate or role of {user:?} is known; check the name");
        }
    }

    for user in users {
        server::call(client, "resume", user).await.with_context(|| format!("cannot resume {user:?}"))?;
        println!("the certificates of {user:?} are no longer suspended");
    }
    eprintln!(
        "This includes certificates whose revocation the cluster has lost. If you had removed one of these people and added \
         them again, repeat that."
    );
    Ok(())
}
