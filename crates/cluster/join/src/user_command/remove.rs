//! `skiff user remove` and `resume`.

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::terminal::escape;
use api_machinery::value_ext::ValueExt;
use pki::access::Report;

use super::{bindings, server};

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

    let unconfirmed: Vec<_> =
        removal.array_field("unconfirmed").iter().map(|server| escape(server.str_or_empty())).collect();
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

    println!("revoked all certificates of {user:?}, and closed their connections");
    eprintln!(
        "Replace the Secrets and service account tokens that {user:?} could read or create; they still work."
    );
    Ok(())
}

pub(super) async fn resume(client: &kube::Client, report: &Report, users: &[String]) -> Result<()> {
    ensure!(report.suspension.is_some(), "nobody is suspended; only a restore from a snapshot does that");
    let all_bindings = bindings::list_all(client).await?;
    for user in users {
        let record = report.users.get(user);
        if record.is_some_and(|record| record.removed.is_some() && record.certificates.is_empty()) {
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
    Ok(())
}
