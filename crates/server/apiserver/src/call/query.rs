//! Query parameters, and the list, watch and write options parsed from them.
//!
//! As upstream, unknown parameters (including `pretty`) are ignored; known ones are validated.

use std::borrow::Cow;
use std::num::{IntErrorKind, ParseIntError};
use std::sync::LazyLock;

use api_machinery::field::{Errors, Path, is_printable};
use api_machinery::query::undecoded_pairs;
use api_machinery::status::{ApiError, Reason};
use api_machinery::structural::FieldValidation;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

/// `kubectl exec` sends its whole command in the query. The `http` crate ends a URI at 64 KiB.
const MAX_QUERY_BYTES: usize = 60 * 1024;
/// The limit on the name of a field manager.
pub const MAX_MANAGER_BYTES: usize = 128;
/// Go's limit. Each argument of `kubectl exec` is a parameter.
const MAX_PARAMETERS: usize = 10_000;
/// The parameters that authorization depends on.
const SCOPE_PARAMETERS: [&str; 3] = ["fieldSelector", "labelSelector", "watch"];

pub fn uri_too_long() -> ApiError {
    ApiError::new(Reason::Unknown, "the request URI is too long").with_code(414)
}

/// The decoded parameters in the order in which they were sent.
#[derive(Clone, Debug, Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Parses what follows the `?`.
    pub fn parse(raw: &str) -> Result<Query, ApiError> {
        if raw.len() > MAX_QUERY_BYTES {
            return Err(uri_too_long());
        }

        let mut pairs = Vec::new();
        for (key, value) in undecoded_pairs(raw) {
            let key = decode(key)?;
            if SCOPE_PARAMETERS.contains(&key.as_str()) && is_dropped_by_go(value) {
                return Err(ApiError::bad_request(format!("{key}: ';' and '%' must be escaped in a query")));
            }
            pairs.push((key, decode(value)?));
            if pairs.len() > MAX_PARAMETERS {
                return Err(ApiError::bad_request("too many query parameters"));
            }
        }
        Ok(Query(pairs))
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    pub fn all(&self, key: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    /// Parses a boolean as upstream does: any value other than `0` or `false` is true.
    pub fn flag(&self, key: &str) -> bool {
        self.optional_flag(key).unwrap_or(false)
    }

    /// The same, telling absent from false.
    pub fn optional_flag(&self, key: &str) -> Option<bool> {
        self.get(key).map(api_machinery::go_text::query_flag)
    }

    /// An integer parameter; empty counts as absent.
    pub fn integer(&self, key: &str) -> Result<Option<i64>, ApiError> {
        match self.get(key) {
            None | Some("") => Ok(None),
            Some(text) => parse_integer(key, text).map(Some),
        }
    }

    pub fn integers(&self, key: &str) -> Result<Vec<i64>, ApiError> {
        self.all(key).map(|text| parse_integer(key, text)).collect()
    }
}

fn parse_integer(key: &str, text: &str) -> Result<i64, ApiError> {
    text.parse().map_err(|error: ParseIntError| {
        let why = match error.kind() {
            IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
            _ => "invalid syntax",
        };
        ApiError::bad_request(format!("{key}: strconv.ParseInt: parsing {text:?}: {why}"))
    })
}

/// Whether Go's `url.ParseQuery` drops a parameter with this value. An aggregated API server would then serve a wider
/// request than the one that was authorized here.
fn is_dropped_by_go(raw: &str) -> bool {
    let starts_with_byte = |text: &str| text.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    raw.contains(';') || !raw.split('%').skip(1).all(starts_with_byte)
}

fn decode(raw: &str) -> Result<String, ApiError> {
    let plus = raw.replace('+', " ");
    let text = percent_decode_str(&plus)
        .decode_utf8()
        .map_err(|_| ApiError::bad_request("the query is not valid UTF-8"))?;
    if text.contains('\0') {
        return Err(ApiError::bad_request("the query may not contain NUL"));
    }
    Ok(text.into_owned())
}

/// `resourceVersionMatch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResourceVersionMatch {
    /// Unset: the default for the verb.
    Default,
    Exact,
    NotOlderThan,
}

/// `ListOptions`, checked.
#[derive(Clone, Debug)]
pub struct ListOptions {
    /// `None` when unset; `Some(0)` means any.
    pub resource_version: Option<u64>,
    pub version_match: ResourceVersionMatch,
    /// Page size; `None` for everything.
    pub limit: Option<usize>,
    /// The opaque token, not looked into here.
    pub continue_token: Option<String>,
    /// How long a watch may last.
    pub timeout_seconds: Option<u64>,
    pub bookmarks: bool,
    pub send_initial_events: Option<bool>,
}

impl ListOptions {
    pub fn for_list(query: &Query) -> Result<ListOptions, ApiError> {
        ListOptions::parse(query, false)
    }

    pub fn for_watch(query: &Query) -> Result<ListOptions, ApiError> {
        ListOptions::parse(query, true)
    }

    fn parse(query: &Query, is_watch: bool) -> Result<ListOptions, ApiError> {
        let version = query.get("resourceVersion").unwrap_or_default();
        let token = query.get("continue").unwrap_or_default();
        let options = ListOptions {
            resource_version: parse_resource_version(version)?,
            version_match: parse_version_match(query, version, token, is_watch)?,
            limit: page_size(query)?,
            continue_token: (!token.is_empty()).then(|| token.to_owned()),
            timeout_seconds: query.integer("timeoutSeconds")?.and_then(|seconds| u64::try_from(seconds).ok()),
            bookmarks: query.flag("allowWatchBookmarks"),
            send_initial_events: query.optional_flag("sendInitialEvents"),
        };

        // As upstream, a watch may carry the token of the list before it.
        if !is_watch
            && options.continue_token.is_some()
            && options.resource_version.is_some_and(|version| version != 0)
        {
            return Err(ApiError::bad_request(
                "specifying resource version is not allowed when using continue",
            ));
        }
        Ok(options)
    }
}

fn page_size(query: &Query) -> Result<Option<usize>, ApiError> {
    Ok(query.integer("limit")?.and_then(|limit| usize::try_from(limit).ok()).filter(|limit| *limit > 0))
}

/// Parses the `resourceVersion` parameter, which is empty or an unsigned number.
pub fn parse_resource_version(text: &str) -> Result<Option<u64>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    // `parse` alone would accept a leading `+`.
    if text.bytes().all(|byte| byte.is_ascii_digit())
        && let Ok(number) = text.parse()
    {
        return Ok(Some(number));
    }
    Err(ApiError::bad_request(format!(
        "invalid resource version: resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: invalid syntax"
    )))
}

/// Rejects combinations of parameters that have no defined meaning, like upstream's `ValidateListOptions`.
fn parse_version_match(
    query: &Query,
    version: &str,
    token: &str,
    is_watch: bool,
) -> Result<ResourceVersionMatch, ApiError> {
    let mut errors = Errors::new();
    let field = Path::new("resourceVersionMatch");
    let text = query.get("resourceVersionMatch").unwrap_or_default();
    let initial = query.optional_flag("sendInitialEvents");

    if !is_watch && initial.is_some() {
        errors.forbidden(&Path::new("sendInitialEvents"), "sendInitialEvents is forbidden for list");
    }
    if is_watch && initial.is_some() && text != "NotOlderThan" {
        errors.forbidden(&field, "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan");
    }
    if is_watch && initial.is_none() && !text.is_empty() {
        errors.forbidden(
            &field,
            "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
        );
    }

    if !is_watch && !text.is_empty() {
        if version.is_empty() {
            errors.forbidden(&field, "resourceVersionMatch is forbidden unless resourceVersion is provided");
        }
        if !token.is_empty() {
            errors.forbidden(&field, "resourceVersionMatch is forbidden when continue is provided");
        }
        if text == "Exact" && version == "0" {
            errors.forbidden(&field, "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"");
        }
    }

    let parsed = match text {
        "" => ResourceVersionMatch::Default,
        "Exact" => ResourceVersionMatch::Exact,
        "NotOlderThan" => ResourceVersionMatch::NotOlderThan,
        other => {
            errors.not_supported(&field, other, &["Exact", "NotOlderThan", ""]);
            ResourceVersionMatch::Default
        }
    };
    if errors.is_empty() {
        Ok(parsed)
    } else {
        Err(ApiError::invalid("meta.k8s.io", "ListOptions", "", errors))
    }
}

/// `CreateOptions`, `UpdateOptions` and `PatchOptions`: they differ in name only.
#[derive(Clone, Debug)]
pub struct WriteOptions {
    /// Runs admission and validation, but stores nothing.
    pub dry_run: bool,
    /// How to treat unknown and duplicate fields.
    pub field_validation: FieldValidation,
    /// `fieldValidation` as it was sent, or empty.
    requested_validation: String,
    /// `fieldManager`, or empty.
    pub manager: String,
    /// Whether an apply takes over what others own.
    pub force: Option<bool>,
}

impl WriteOptions {
    pub fn parse(query: &Query, kind: &str) -> Result<WriteOptions, ApiError> {
        WriteOptions::read(query, kind, None, Errors::new())
    }

    /// The `PatchOptions` of a server-side apply.
    pub fn parse_apply(query: &Query) -> Result<WriteOptions, ApiError> {
        let mut errors = Errors::new();
        if query.get("fieldManager").unwrap_or_default().is_empty() {
            errors.required(&Path::new("fieldManager"), "is required for apply patch");
        }
        WriteOptions::read(query, "PatchOptions", query.optional_flag("force"), errors)
    }

    /// The `PatchOptions` of any other patch.
    pub fn parse_patch(query: &Query) -> Result<WriteOptions, ApiError> {
        let mut errors = Errors::new();
        let force = query.optional_flag("force");
        if force.is_some() {
            errors.forbidden(&Path::new("force"), "may not be specified for non-apply patch");
        }
        WriteOptions::read(query, "PatchOptions", force, errors)
    }

    fn read(
        query: &Query,
        kind: &str,
        force: Option<bool>,
        mut errors: Errors,
    ) -> Result<WriteOptions, ApiError> {
        let manager = query.get("fieldManager").unwrap_or_default();
        validate_field_manager(manager, &mut errors);
        let dry_run = parse_dry_run(query.all("dryRun"), &mut errors);

        let requested = query.get("fieldValidation").unwrap_or_default();
        let field_validation = FieldValidation::parse(requested).unwrap_or_else(|| {
            let path = Path::new("fieldValidation");
            errors.not_supported(&path, requested, &["", "Ignore", "Strict", "Warn"]);
            FieldValidation::Warn
        });
        if !errors.is_empty() {
            return Err(ApiError::invalid("meta.k8s.io", kind, "", errors));
        }

        Ok(WriteOptions {
            dry_run,
            field_validation,
            requested_validation: requested.to_owned(),
            manager: manager.to_owned(),
            force,
        })
    }

    /// A patch is a create or an update to admission, which never sees `PatchOptions`.
    pub fn to_value(&self, kind: &str) -> Cow<'static, Value> {
        const KINDS: [&str; 2] = ["CreateOptions", "UpdateOptions"];
        static EMPTY: LazyLock<[Value; 2]> = LazyLock::new(|| KINDS.map(empty));
        fn empty(kind: &str) -> Value {
            json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"})
        }

        let is_empty = !self.dry_run && self.manager.is_empty() && self.requested_validation.is_empty();
        if is_empty && let Some(position) = KINDS.iter().position(|known| *known == kind) {
            return Cow::Borrowed(&EMPTY[position]);
        }

        let mut value = empty(kind);
        if self.dry_run {
            value["dryRun"] = json!(["All"]);
        }
        if !self.manager.is_empty() {
            value["fieldManager"] = self.manager.as_str().into();
        }
        if !self.requested_validation.is_empty() {
            value["fieldValidation"] = self.requested_validation.as_str().into();
        }
        Cow::Owned(value)
    }

    pub fn forced(&self) -> bool {
        self.force == Some(true)
    }
}

fn validate_field_manager(manager: &str, errors: &mut Errors) {
    let path = Path::new("fieldManager");
    if manager.len() > MAX_MANAGER_BYTES {
        errors.too_long(&path, MAX_MANAGER_BYTES);
    }
    for (position, character) in manager.char_indices().filter(|(_, character)| !is_printable(*character)) {
        let why = format!("invalid character U+{:04X} (at position {position})", u32::from(character));
        errors.invalid(&path, manager, why);
    }
}

/// Parses `dryRun`, whose only valid value is `All`.
pub fn parse_dry_run<'a>(values: impl Iterator<Item = &'a str>, errors: &mut Errors) -> bool {
    let mut dry = false;
    for value in values {
        if value == "All" {
            dry = true;
        } else {
            errors.not_supported(&Path::new("dryRun"), json!([value]), &["All"]);
        }
    }
    dry
}
