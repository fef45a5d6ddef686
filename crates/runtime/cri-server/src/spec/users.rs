//! A container's user and groups, from its security context, its image's `USER`, and the image's account files.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use cri::messages::{LinuxContainerSecurityContext, LinuxContainerUser, SupplementalGroupsPolicy};
use host::files::descriptor_path;
use oci_spec::runtime::User;
use pathrs::error::ErrorKind;
use rustix::io::Errno;

/// A line of /etc/passwd or /etc/group.
struct Entry<'a> {
    name: &'a str,
    id: i64,
    /// A user's primary group, or a group's members.
    fourth_field: &'a str,
}

fn entries(text: &str) -> impl Iterator<Item = Entry<'_>> {
    text.lines().map(str::trim).filter(|line| !line.starts_with('#')).filter_map(|line| {
        let mut fields = line.split(':');
        Some(Entry {
            name: fields.next()?,
            id: fields.nth(1)?.parse().ok()?,
            fourth_field: fields.next().unwrap_or_default(),
        })
    })
}

/// A larger number could wrap around to root after the kubelet has checked `runAsNonRoot` (CVE-2024-40635).
pub fn id(number: i64) -> Result<u32> {
    ensure!((0..=i32::MAX.into()).contains(&number), "the user or group ID {number} is out of range");
    Ok(number as u32)
}

pub fn resolve(root: &Path, context: &LinuxContainerSecurityContext, image_user: &str) -> Result<User> {
    let root = pathrs::Root::open(root)?;
    let passwd = read_account_file(&root, "/etc/passwd")?;
    let groups = read_account_file(&root, "/etc/group")?;
    resolve_in(&passwd, &groups, context, image_user)
}

/// A file that the image lacks counts as empty.
fn read_account_file(root: &pathrs::Root, path: &str) -> Result<String> {
    let file = match root.resolve(path) {
        Err(error) if error.kind() == ErrorKind::OsError(Some(Errno::NOENT.raw_os_error())) => {
            return Ok(String::new());
        }
        file => file?,
    };

    let bytes = super::read_limited(&descriptor_path(&file))
        .with_context(|| format!("failed to read the image's {path}"))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn resolve_in(
    passwd: &str,
    groups: &str,
    context: &LinuxContainerSecurityContext,
    image_user: &str,
) -> Result<User> {
    let mut requested = match (context.run_as_username.as_str(), context.run_as_user) {
        ("", Some(user)) => user.value.to_string(),
        ("", None) if context.run_as_group.is_some() => bail!("a group is specified without a user"),
        ("", None) => image_user.to_owned(),
        (name, _) => name.to_owned(),
    };
    if let Some(group) = context.run_as_group {
        requested += &format!(":{}", group.value);
    }
    let (user, group) = requested.split_once(':').unwrap_or((&requested, ""));

    let number = if user.is_empty() { Some(0) } else { user.parse().ok() };
    let account = match number {
        Some(number) => entries(passwd).find(|entry| entry.id == number),
        None => entries(passwd).find(|entry| entry.name == user),
    };
    let Some(uid) = number.or(account.as_ref().map(|account| account.id)) else {
        bail!("no users found: the image's /etc/passwd has no {user:?}");
    };

    let gid = primary_group(groups, group, account.as_ref())
        .with_context(|| format!("no groups found for the user {requested:?}"))?;

    // The primary group is also a supplementary one, or a setgid program could shed it (CVE-2023-25173).
    let mut gids = BTreeSet::from([gid]);
    gids.extend(&context.supplemental_groups);
    let policy = SupplementalGroupsPolicy::try_from(context.supplemental_groups_policy)?;
    if policy == SupplementalGroupsPolicy::Merge
        && let Some(account) = account
    {
        for group in entries(groups) {
            let is_member = group.fourth_field.split(',').any(|member| member == account.name);
            // containerd leaves out the group with the user's own name.
            if is_member && group.name != account.name {
                gids.insert(group.id);
            }
        }
    }

    let mut resolved = User::default();
    resolved.set_uid(id(uid)?).set_gid(id(gid)?);
    resolved.set_additional_gids(Some(gids.into_iter().map(id).collect::<Result<_>>()?));
    Ok(resolved)
}

/// `requested` is a number or a name. If it is empty, the account decides, and a user without one is in root's group.
fn primary_group(groups: &str, requested: &str, account: Option<&Entry<'_>>) -> Option<i64> {
    if requested.is_empty() {
        let Some(account) = account else { return Some(0) };
        return account.fourth_field.parse().ok();
    }

    if let Ok(number) = requested.parse() {
        return Some(number);
    }
    entries(groups).find(|entry| entry.name == requested).map(|entry| entry.id)
}

pub fn to_cri(user: &User) -> LinuxContainerUser {
    let supplemental_groups = user.additional_gids().iter().flatten().map(|gid| i64::from(*gid)).collect();
    LinuxContainerUser { uid: user.uid().into(), gid: user.gid().into(), supplemental_groups }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_cannot_become_root_through_a_large_or_numeric_name() {
        let passwd = "4294967296:x:0:0::/:\n1000:x:0:0::/:\nlarge:x:4294967296:0::/:\n";
        let uid = |user| resolve_in(passwd, "", &Default::default(), user).map(|user| user.uid()).ok();
        assert_eq!(["4294967296", "-1", "large", "1000"].map(uid), [None, None, None, Some(1000)]);
    }
}
