//! Validates and compiles the parts of an AuthenticationConfiguration, with the messages of upstream's
//! `ValidateAuthenticationConfiguration`.

use api_machinery::field::{Errors, Path};
use api_machinery::names::is_dns1123_subdomain;
use serde_json::{Value, json};

use super::Anonymous;
use super::config::{
    AnonymousConfig, ClaimRule, ExtraMapping, IssuerConfig, JwtAuthenticator, Mapping, UserRule,
};
use super::mapping::{ClaimMapper, Rule, Source};
use crate::expression::{Expression, Variable};

const BOTH: &str = "claim and expression can't both be set";
const EITHER: &str = "claim or expression is required";
const NOT_WITH_EXPRESSION: &str = "may not be specified when expression is set";
const EMAIL_UNVERIFIED: &str = "claims.email_verified must be used in claimMappings.username.expression or \
    claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is used in \
    claimMappings.username.expression";

pub fn compile_anonymous(config: &AnonymousConfig, errors: &mut Errors) -> Anonymous {
    let paths: Vec<String> = config.conditions.iter().map(|condition| condition.path.clone()).collect();
    let at = Path::new("anonymous.conditions");
    if !config.enabled && !paths.is_empty() {
        let shown = Value::from_iter(paths.iter().map(|path| json!({"Path": path})));
        errors.invalid(&at, shown, "enabled should be set to true when conditions are defined");
    }

    if !config.enabled {
        Anonymous::Disabled
    } else if paths.is_empty() {
        Anonymous::Everywhere
    } else {
        Anonymous::Paths(paths)
    }
}

/// `disallowed` are the issuers of service account tokens.
pub fn validate_issuer(issuer: &IssuerConfig, disallowed: &[String], at: &Path<'_>, errors: &mut Errors) {
    if disallowed.contains(&issuer.url) {
        let why = format!("URL must not overlap with disallowed issuers: [{}]", disallowed.join(" "));
        errors.invalid(&at.child("url"), issuer.url.as_str(), why);
    }
    if issuer.url.is_empty() {
        errors.required(&at.child("url"), "");
    } else {
        validate_url(&issuer.url, &at.child("url"), errors);
    }

    if !issuer.discovery_url.is_empty() {
        let at = at.child("discoveryURL");
        let discovery = issuer.discovery_url.as_str();
        if issuer.url.trim_end_matches('/') == discovery.trim_end_matches('/') {
            errors.invalid(&at, discovery, "discoveryURL must be different from URL");
        }
        validate_url(discovery, &at, errors);
    }

    validate_audiences(issuer, at, errors);
    if let Err(why) = http_client::Client::new(issuer.certificate_authority.as_bytes()) {
        let why = format!("data does not contain any valid RSA or ECDSA certificates: {why}");
        errors.invalid(&at.child("certificateAuthority"), "<omitted>", why);
    }
    if !issuer.egress_selector_type.is_empty() {
        let why =
            "egress selectors are not supported: the provider is reached directly, or through HTTPS_PROXY";
        errors.invalid(&at.child("egressSelectorType"), issuer.egress_selector_type.as_str(), why);
    }
}

fn validate_url(text: &str, at: &Path<'_>, errors: &mut Errors) {
    let authority =
        text.split("//").nth(1).and_then(|rest| rest.split(['/', '?', '#']).next()).unwrap_or_default();
    let is_https = text.starts_with("https://");
    let is_valid = text.parse::<http::Uri>().is_ok_and(|url| url.host().is_some_and(|host| !host.is_empty()));

    if !is_https {
        errors.invalid(at, text, "URL scheme must be https");
    } else if !is_valid {
        errors.invalid(at, text, "must be a valid URL");
    }
    if authority.contains('@') {
        errors.invalid(at, text, "URL must not contain a username or password");
    }
    if text.contains('?') {
        errors.invalid(at, text, "URL must not contain a query");
    }
    if text.contains('#') {
        errors.invalid(at, text, "URL must not contain a fragment");
    }
}

fn validate_audiences(issuer: &IssuerConfig, at: &Path<'_>, errors: &mut Errors) {
    let list = at.child("audiences");
    let audiences = &issuer.audiences;
    for (index, audience) in audiences.iter().enumerate() {
        if audience.is_empty() {
            errors.required(&list.index(index), "");
        }
        if audiences[..index].contains(audience) {
            errors.duplicate(&list.index(index), audience.as_str());
        }
    }

    let at = at.child("audienceMatchPolicy");
    let policy = issuer.audience_match_policy.as_str();
    match (audiences.len(), policy) {
        (0, _) => errors.required(&list, format!("at least one {list} is required")),
        (_, "MatchAny") | (1, "") => {}
        (1, _) => {
            errors.invalid(&at, policy, "audienceMatchPolicy must be empty or MatchAny for single audience")
        }
        _ => errors.invalid(&at, policy, "audienceMatchPolicy must be MatchAny for multiple audiences"),
    }
}

/// Compiles the mappings and rules. The result is incomplete if errors were added.
pub fn compile_mapper(config: &JwtAuthenticator, at: &Path<'_>, errors: &mut Errors) -> ClaimMapper {
    let mappings = &config.claim_mappings;
    let path = at.child("claimMappings");
    let mut mapper = ClaimMapper::default();
    compile_claim_rules(
        &mut mapper,
        &config.claim_validation_rules,
        &at.child("claimValidationRules"),
        errors,
    );

    let username = path.child("username");
    if mappings.username.claim.is_empty() && mappings.username.expression.is_empty() {
        errors.required(&username, EITHER);
    }
    mapper.username = compile_mapping(&mappings.username, true, &username, errors);
    mapper.groups = compile_mapping(&mappings.groups, true, &path.child("groups"), errors);
    mapper.uid = compile_mapping(&mappings.uid, false, &path.child("uid"), errors);
    mapper.extra = compile_extra(&mappings.extra, &path.child("extra"), errors);

    // Only `claim: email` checks `email_verified` by itself, so upstream's `validateClaimMappings` makes expressions do it.
    if let Source::Expression(name) = &mapper.username {
        let rules = mapper.claim_rules.iter().map(|rule| &rule.condition);
        let mut all = rules.chain(mapper.extra.iter().map(|(_, value)| value)).chain([&**name]);
        if name.selects("email") && !all.any(|expression| expression.selects("email_verified")) {
            errors.invalid(&username.child("expression"), name.source.as_str(), EMAIL_UNVERIFIED);
        }
    }

    mapper.user_rules =
        compile_user_rules(&config.user_validation_rules, &at.child("userValidationRules"), errors);
    mapper
}

fn compile_claim_rules(mapper: &mut ClaimMapper, rules: &[ClaimRule], list: &Path<'_>, errors: &mut Errors) {
    for (index, ClaimRule { claim, required_value, expression, message }) in rules.iter().enumerate() {
        let at = list.index(index);
        let earlier = &rules[..index];
        match (claim.as_str(), expression.as_str()) {
            ("", "") => errors.required(&at, EITHER),
            (claim, "") => {
                if !message.is_empty() {
                    errors.invalid(
                        &at.child("message"),
                        message.as_str(),
                        "may not be specified when claim is set",
                    );
                }
                if earlier.iter().any(|rule| rule.claim == claim) {
                    errors.duplicate(&at.child("claim"), claim);
                }
                mapper.required.push((claim.to_owned(), required_value.clone()));
            }
            ("", expression) => {
                if !required_value.is_empty() {
                    errors.invalid(&at.child("requiredValue"), required_value.as_str(), NOT_WITH_EXPRESSION);
                }
                if earlier.iter().any(|rule| rule.expression == expression) {
                    errors.duplicate(&at.child("expression"), expression);
                }

                let compiled =
                    Variable::claims().compile_condition(expression, &at.child("expression"), errors);
                if let Some(condition) = compiled {
                    mapper.claim_rules.push(Rule { condition, message: message.clone() });
                }
            }
            (claim, _) => errors.invalid(&at, claim, BOTH),
        }
    }
}

fn compile_mapping(mapping: &Mapping, has_prefix: bool, at: &Path<'_>, errors: &mut Errors) -> Source {
    let prefix = at.child("prefix");
    if !has_prefix && mapping.prefix.is_some() {
        errors.forbidden(&prefix, "unknown field");
    }

    match (mapping.claim.as_str(), mapping.expression.as_str()) {
        ("", "") => Source::None,
        (claim, "") => {
            if has_prefix && mapping.prefix.is_none() {
                let why = "prefix is required when claim is set. It can be set to an empty string to disable prefixing";
                errors.required(&prefix, why);
            }
            Source::Claim { name: claim.to_owned(), prefix: mapping.prefix.clone().unwrap_or_default() }
        }
        ("", expression) => {
            if let Some(value) = &mapping.prefix {
                errors.invalid(&prefix, value.as_str(), NOT_WITH_EXPRESSION);
            }
            match Variable::claims().compile(expression, &at.child("expression"), errors) {
                Some(compiled) => Source::Expression(Box::new(compiled)),
                None => Source::None,
            }
        }
        _ => {
            errors.invalid(at, "", BOTH);
            Source::None
        }
    }
}

fn compile_extra(
    mappings: &[ExtraMapping],
    list: &Path<'_>,
    errors: &mut Errors,
) -> Vec<(String, Expression)> {
    let mut compiled = Vec::new();
    for (index, ExtraMapping { key, value_expression }) in mappings.iter().enumerate() {
        let item = list.index(index);
        let at = item.child("valueExpression");
        validate_extra_key(key, &item.child("key"), errors);
        if mappings[..index].iter().any(|earlier| earlier.key == *key) {
            errors.duplicate(&item.child("key"), key.as_str());
        } else if value_expression.is_empty() {
            errors.required(&at, "");
        } else if let Some(value) = Variable::claims().compile(value_expression, &at, errors) {
            compiled.push((key.clone(), value));
        }
    }
    compiled
}

fn validate_extra_key(key: &str, at: &Path<'_>, errors: &mut Errors) {
    if key.is_empty() {
        return errors.required(at, "");
    }
    let (domain, path) = key.split_once('/').unwrap_or_default();
    if domain.is_empty() || path.is_empty() {
        return errors.invalid(at, key, "must be a domain-prefixed path (such as \"acme.io/foo\")");
    }

    for why in is_dns1123_subdomain(domain) {
        errors.invalid(at, domain, why);
    }
    if !path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&byte)) {
        errors.invalid(
            at,
            path,
            r"Invalid path (regex used for validation is '[A-Za-z0-9/\-._~%!$&'()*+,;=:]+')",
        );
    }

    if key != key.to_lowercase() {
        errors.invalid(at, key, "must be lowercase");
    }
    if [".k8s.io", ".kubernetes.io"].iter().any(|reserved| format!(".{domain}").ends_with(reserved)) {
        errors.invalid(at, key, "k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use");
    }
}

fn compile_user_rules(rules: &[UserRule], list: &Path<'_>, errors: &mut Errors) -> Vec<Rule> {
    let user = Variable::with_user("user", "kubernetes.UserInfo", "username", json!({}));
    let mut compiled = Vec::new();
    for (index, UserRule { expression, message }) in rules.iter().enumerate() {
        let item = list.index(index);
        let at = item.child("expression");
        if expression.is_empty() {
            errors.required(&at, "");
        } else if rules[..index].iter().any(|earlier| earlier.expression == *expression) {
            errors.duplicate(&at, expression.as_str());
        } else if let Some(condition) = user.compile_condition(expression, &at, errors) {
            compiled.push(Rule { condition, message: message.clone() });
        }
    }
    compiled
}
