//! The static token file: CSV records of `token,user,uid` and optionally `"group1,group2"`. No message quotes the file.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};

use crate::cache::{Digest, digest};
use crate::user::User;

/// The users of a token file.
pub struct TokenFile(BTreeMap<Digest, Arc<User>>);

impl TokenFile {
    pub fn parse(text: &str) -> Result<TokenFile> {
        let mut users = BTreeMap::new();
        for (line, record) in (1..).zip(text.lines()).filter(|(_, record)| !record.trim().is_empty()) {
            // Upstream has no comments, and would accept `#secret` as the token of a line that was meant to be disabled.
            if record.trim_start().starts_with('#') {
                continue;
            }

            let fields = split_csv_record(record).map_err(|why| anyhow!("line {line}: {why}"))?;
            let [token, name, uid, rest @ ..] = &fields[..] else {
                let found = fields.len();
                bail!(
                    "line {line}: must have at least 3 columns (token, user name, user uid), found {found}"
                );
            };

            if token.trim().eq_ignore_ascii_case("token") {
                tracing::warn!(
                    line,
                    "skipped a line of the token file: it is a header, since its token is the word \"token\""
                );
                continue;
            }
            if token.is_empty() || name.is_empty() {
                tracing::warn!(line, "skipped a line of the token file: its token or user name is empty");
                continue;
            }

            if rest.iter().skip(1).any(|field| !field.is_empty()) {
                tracing::warn!(
                    line,
                    "the token file's columns after the fourth are ignored: put several groups in double quotes"
                );
            }
            if fields.iter().any(|field| field.trim() != field || field.contains(", ")) {
                tracing::warn!(line, "spaces around commas in the token file are part of the values");
            }

            let listed = rest.first().map_or("", String::as_str);
            let groups = listed.split(',').filter(|group| !group.is_empty()).map(str::to_owned).collect();
            let user = User { name: name.clone(), uid: uid.clone(), groups, ..User::default() };
            if users.insert(digest(token.as_bytes()), Arc::new(user.with_authenticated_group())).is_some() {
                tracing::warn!(line, "duplicate token in the token file; the last one counts");
            }
        }
        Ok(TokenFile(users))
    }

    pub fn user(&self, token: &Digest) -> Option<Arc<User>> {
        self.0.get(token).cloned()
    }
}

/// The fields of a CSV record on one line.
fn split_csv_record(mut rest: &str) -> Result<Vec<String>, &'static str> {
    const QUOTE: &str = "extraneous or missing \" in quoted-field";
    if rest.contains('\r') {
        return Err("lines must end with LF or CRLF");
    }

    let mut fields = Vec::new();
    loop {
        let mut field = String::new();
        if rest.starts_with('"') {
            // Two adjacent quoted parts have a literal quote between them.
            while let Some(quoted) = rest.strip_prefix('"') {
                let (part, after) = quoted.split_once('"').ok_or(QUOTE)?;
                field.push_str(part);
                if after.starts_with('"') {
                    field.push('"');
                }
                rest = after;
            }
        } else {
            let (part, after) = rest.split_at(rest.find(',').unwrap_or(rest.len()));
            if part.contains('"') {
                return Err("bare \" in non-quoted-field");
            }
            field = part.to_owned();
            rest = after;
        }

        fields.push(field);
        if rest.is_empty() {
            return Ok(fields);
        }
        rest = rest.strip_prefix(',').ok_or(QUOTE)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records() {
        let file =
            TokenFile::parse("token,user,uid\na,ann,1,\"x,y\"\r\n\n#c,cy,3\n,nobody,4\nb,\"b\"\"o\",\n")
                .expect("valid");
        let user = |token: &str| {
            file.user(&digest(token.as_bytes()))
                .map(|user| format!("{} {}", user.name, user.groups.join("+")))
        };
        assert_eq!(user("a").as_deref(), Some("ann x+y+system:authenticated"));
        assert_eq!(user("b").as_deref(), Some("b\"o system:authenticated"));
        assert_eq!([user("#c"), user("token"), user("")], [None, None, None]);
        for (text, message) in [
            (
                "a,b,c\nsecret,ann",
                "line 2: must have at least 3 columns (token, user name, user uid), found 2",
            ),
            ("secret,ann,1\rother,bo,2", "line 1: lines must end with LF or CRLF"),
            ("secret,ann,1,\"x", "line 1: extraneous or missing \" in quoted-field"),
            ("secret,ann,1,\"x\"y", "line 1: extraneous or missing \" in quoted-field"),
            ("secret,ann,1, \"x\"", "line 1: bare \" in non-quoted-field"),
        ] {
            assert_eq!(
                TokenFile::parse(text).err().map(|error| format!("{error:#}")).as_deref(),
                Some(message)
            );
        }
    }
}
