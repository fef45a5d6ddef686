//! Maps the claims of a verified token to a user, and applies the validation rules. Pure.

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cel::value::Value as CelValue;
use serde_json::{Value, json};

use crate::expression::Expression;
use crate::user::User;

const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
const NOT_STRINGS: &str = "expression must return a string or a list of strings";

/// Where an attribute of the user comes from.
#[derive(Default)]
pub enum Source {
    #[default]
    None,
    Claim {
        name: String,
        prefix: String,
    },
    Expression(Box<Expression>),
}

/// A condition, and the message if it is false.
pub struct Rule {
    pub condition: Expression,
    pub message: String,
}

/// The compiled mappings and rules of one issuer.
#[derive(Default)]
pub struct ClaimMapper {
    /// Claims and their required values.
    pub required: Vec<(String, String)>,
    pub claim_rules: Vec<Rule>,
    pub username: Source,
    pub groups: Source,
    pub uid: Source,
    pub extra: Vec<(String, Expression)>,
    pub user_rules: Vec<Rule>,
}

impl ClaimMapper {
    pub fn map_user(&self, claims: &Value) -> Result<User> {
        let uses_escapes = self.expressions().any(|expression| expression.source.contains("__"));
        let input = to_expression_input(claims, uses_escapes);
        let mut user = User {
            name: self.username(claims, &input)?,
            groups: self.groups(claims, &input)?,
            uid: self.uid(claims, &input)?,
            ..User::default()
        };

        if let Some(id) = claims["jti"].as_str()
            && !id.is_empty()
        {
            user.extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
        }
        for (key, expression) in &self.extra {
            let values = evaluate_strings(expression, &input).with_context(|| {
                format!("oidc: error evaluating extra claim expression: {}", expression.source)
            })?;
            if !values.is_empty() {
                user.extra.insert(key.clone(), values);
            }
        }

        self.check_required(claims)?;
        check_rules(&self.claim_rules, &input)
            .context("oidc: error evaluating claim validation expression")?;
        let info =
            json!({"username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
        check_rules(&self.user_rules, &info).context("oidc: error evaluating user info validation rule")?;
        Ok(user.with_authenticated_group())
    }

    fn expressions(&self) -> impl Iterator<Item = &Expression> {
        let sources =
            [&self.username, &self.groups, &self.uid].into_iter().filter_map(|source| match source {
                Source::Expression(expression) => Some(&**expression),
                _ => None,
            });
        let rules = self.claim_rules.iter().map(|rule| &rule.condition);
        sources.chain(rules).chain(self.extra.iter().map(|(_, value)| value))
    }

    fn username(&self, claims: &Value, input: &Value) -> Result<String> {
        let (name, prefix) = match &self.username {
            Source::Claim { name, prefix } => (name, prefix),
            Source::Expression(expression) => {
                let username = evaluate_string(expression, "username", input)?;
                ensure!(!username.is_empty(), "oidc: empty username via CEL expression is not allowed");
                return Ok(username);
            }
            Source::None => bail!("oidc: no username mapping"),
        };

        let describe_failure = || format!("oidc: parse username claims {name:?}");
        let username = string_claim(claims, name).with_context(describe_failure)?;
        if username.is_empty() {
            return Err(anyhow!("the claim is empty").context(describe_failure()));
        }

        // As in upstream's `getUsername`, an address is accepted unless the token says that it is unverified.
        if name == "email" {
            match claims.get("email_verified") {
                None | Some(Value::Bool(true)) => {}
                Some(Value::Bool(false) | Value::Null) => bail!("oidc: email not verified"),
                Some(_) => bail!("oidc: parse 'email_verified' claim: not a boolean"),
            }
        }
        Ok(format!("{prefix}{username}"))
    }

    fn groups(&self, claims: &Value, input: &Value) -> Result<Vec<String>> {
        match &self.groups {
            Source::None => Ok(Vec::new()),
            Source::Claim { name, prefix } => {
                let Some(groups) = string_list_claim(&claims[name]) else {
                    bail!("oidc: parse groups claim {name:?}: not a string or a list of strings");
                };
                Ok(groups.into_iter().map(|group| format!("{prefix}{group}")).collect())
            }
            Source::Expression(groups) => {
                evaluate_strings(groups, input).context("oidc: error evaluating group claim expression")
            }
        }
    }

    fn uid(&self, claims: &Value, input: &Value) -> Result<String> {
        match &self.uid {
            Source::None => Ok(String::new()),
            Source::Claim { name, .. } => {
                let uid =
                    string_claim(claims, name).with_context(|| format!("oidc: parse uid claim {name:?}"))?;
                Ok(uid.to_owned())
            }
            Source::Expression(uid) => evaluate_string(uid, "uid", input),
        }
    }

    fn check_required(&self, claims: &Value) -> Result<()> {
        for (name, wanted) in &self.required {
            if claims.get(name).is_none() {
                bail!("oidc: required claim {name} not present in ID token");
            }
            let found = string_claim(claims, name).with_context(|| format!("oidc: parse claim {name}"))?;
            if found != wanted {
                bail!("oidc: required claim {name} value does not match. Got = {found}, want = {wanted}");
            }
        }
        Ok(())
    }
}

fn string_claim<'a>(claims: &'a Value, name: &str) -> Result<&'a str> {
    claims.get(name).context("claim not present")?.as_str().context("not a string")
}

/// A claim that is a string, a list of strings, or absent.
pub fn string_list_claim(claim: &Value) -> Option<Vec<&str>> {
    match claim {
        Value::Null => Some(Vec::new()),
        Value::Array(items) => items.iter().map(Value::as_str).collect(),
        other => other.as_str().map(|text| vec![text]),
    }
}

/// The claims as upstream's expressions see them: numbers are doubles, and with `escapes` a name such as `a.b` is also
/// found as `a__dot__b`. The JSON parser has bounded the depth.
fn to_expression_input(value: &Value, escapes: bool) -> Value {
    match value {
        Value::Number(number) => number.as_f64().into(),
        Value::Array(items) => items.iter().map(|item| to_expression_input(item, escapes)).collect(),
        Value::Object(fields) => {
            let mut converted = serde_json::Map::new();
            for (name, field) in fields {
                if escapes
                    && let Some(escaped) = cel::types::escape(name)
                    && escaped != *name
                {
                    // Only the copy under the escaped name has escapes inside, or the size would double at each level.
                    converted.insert(name.clone(), to_expression_input(field, false));
                    converted.insert(escaped, to_expression_input(field, true));
                } else {
                    converted.insert(name.clone(), to_expression_input(field, escapes));
                }
            }
            converted.into()
        }
        other => other.clone(),
    }
}

fn evaluate_string(expression: &Expression, what: &str, input: &Value) -> Result<String> {
    let text = expression.evaluate(input).and_then(|value| match value {
        CelValue::String(text) => Ok(text.as_str().to_owned()),
        _ => bail!("{what} claim expression must return a string"),
    });
    text.with_context(|| format!("oidc: error evaluating {what} claim expression"))
}

/// Empty strings and null count as no value.
fn evaluate_strings(expression: &Expression, input: &Value) -> Result<Vec<String>> {
    let values: Vec<CelValue<'_>> = match expression.evaluate(input)? {
        CelValue::Null => Vec::new(),
        CelValue::List(list) => list.iter().collect(),
        other => vec![other],
    };

    let mut texts = Vec::new();
    for value in values {
        let CelValue::String(text) = value else { bail!(NOT_STRINGS) };
        if !text.as_str().is_empty() {
            texts.push(text.as_str().to_owned());
        }
    }
    Ok(texts)
}

fn check_rules(rules: &[Rule], input: &Value) -> Result<()> {
    for Rule { condition, message } in rules {
        if !condition.is_true(input)? {
            bail!("validation expression '{}' failed: {message}", condition.source);
        }
    }
    Ok(())
}
