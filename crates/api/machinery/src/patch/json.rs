//! JSON patch (RFC 6902), with upstream's limits: 10,000 operations, and copies that total at most the body size limit.
//!
//! Upstream's library, whose messages these are, is more lenient than the RFC, and users and webhooks rely on that: negative
//! indices count from the end, an absent field of an existing object reads as null and can be replaced, and an operation
//! without a `value` has the value null.

use std::sync::LazyLock;

use serde_json::{Map, Value};

use crate::decode::{self, MAX_BYTES, MAX_DEPTH};
use crate::field::go_quote;
use crate::json::untrusted_json;
use crate::schema::{Arena, Field, Kind, Node, SchemaRef};
use crate::status::{ApiError, Cause, Reason};

/// The limit on operations in one patch.
pub const MAX_OPERATIONS: usize = 10_000;

/// A JSON patch that cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// A path does not exist in the document.
    #[error("{operation} operation does not apply: doc is missing {what}: {}: missing value", go_quote(.path))]
    Missing {
        /// Which operation.
        operation: &'static str,
        /// `path`, `key` or `from path`.
        what: &'static str,
        /// The path.
        path: String,
    },
    /// An `op` that RFC 6902 does not define.
    #[error("Unexpected kind: {0}")]
    UnknownOperation(String),
    /// A `test` operation found a different value.
    #[error("testing value {0} failed: test failed")]
    TestFailed(String),
    /// A list index is malformed or out of range.
    #[error("Unable to access invalid index: {0}: invalid index referenced")]
    BadIndex(String),
    /// Copies would make the document much larger.
    #[error("Unable to copy, the accumulated size increase of copy is {0}, exceeding the limit {MAX_BYTES}")]
    CopyTooLarge(usize),
    /// The result would be nested too deeply.
    #[error("exceeded max depth")]
    TooDeep,
}

impl From<PatchError> for ApiError {
    fn from(error: PatchError) -> ApiError {
        // Upstream sends only this message; the cause is added to help the user.
        let message = "the server rejected our request due to an error in our request";
        let cause = Cause {
            reason: "UnexpectedServerResponse".to_owned(),
            message: error.to_string(),
            ..Cause::default()
        };
        ApiError::new(Reason::Invalid, message).with_cause(cause)
    }
}

static OPERATIONS: LazyLock<SchemaRef> = LazyLock::new(|| {
    let mut arena = Arena::new();
    let text = arena.add(Node::of(Kind::String));
    let value = arena.add(Node { nullable: true, ..Node::of(Kind::Any) });
    let fields = [("from", text), ("op", text), ("path", text), ("value", value)];
    let fields = fields.map(|(name, node)| Field { name: name.to_owned(), node, required: false });
    let operation = arena.add(Node::of(Kind::Object(fields.into())));
    let root = arena.add(Node::of(Kind::Array(operation)));
    SchemaRef { arena: arena.into(), root }
});

/// A list of operations.
#[derive(Clone, Debug, PartialEq)]
pub struct Patch(Vec<Operation>);

#[derive(Clone, Debug, PartialEq)]
enum Operation {
    Add(Pointer, Value),
    Remove(Pointer),
    Replace(Pointer, Value),
    Move { from: Pointer, to: Pointer },
    Copy { from: Pointer, to: Pointer },
    Test(Pointer, Value),
}

/// A JSON pointer (RFC 6901): its text and its unescaped steps.
#[derive(Clone, Debug, PartialEq)]
struct Pointer {
    text: String,
    steps: Vec<String>,
}

impl Pointer {
    fn parse(text: &str) -> Option<Pointer> {
        // Upstream ignores whatever precedes the first slash.
        let steps = match text.split_once('/') {
            Some((_, rest)) => {
                rest.split('/').map(|step| step.replace("~1", "/").replace("~0", "~")).collect()
            }
            None if text.is_empty() => Vec::new(),
            None => return None,
        };
        Some(Pointer { text: text.to_owned(), steps })
    }

    fn is_inside(&self, other: &Pointer) -> bool {
        self.steps.len() > other.steps.len() && self.steps.starts_with(&other.steps)
    }
}

impl Patch {
    /// Parses a patch. The error is a 400 if it is malformed, and a 413 if it has too many operations.
    pub fn parse(bytes: impl AsRef<[u8]>) -> Result<Patch, ApiError> {
        Patch::parse_with_findings(bytes).map(|(patch, _)| patch)
    }

    /// Also returns the operations' unknown and duplicate fields.
    pub fn parse_with_findings(bytes: impl AsRef<[u8]>) -> Result<(Patch, Vec<String>), ApiError> {
        let decoded = decode::json(bytes.as_ref(), Some(OPERATIONS.view()))?;
        let operations = match decoded.value {
            Value::Array(operations) => operations,
            other => {
                let why = crate::unmarshal::not_an_object(&other, "[]handlers.jsonPatchOp");
                return Err(decoding_error(&why));
            }
        };
        if operations.len() > MAX_OPERATIONS {
            return Err(ApiError::too_large(format_args!(
                "The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {}",
                operations.len()
            )));
        }

        let operations: Vec<Operation> =
            operations.into_iter().map(Operation::parse).collect::<Result<_, _>>()?;
        for key in operations.iter().filter_map(Operation::written_key) {
            untrusted_json::check_key(key).map_err(decode::DecodeError::from)?;
        }

        let findings = decoded.findings.iter().map(|finding| format!("json patch {finding}"));
        Ok((Patch(operations), findings.collect()))
    }

    /// How many operations there are.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether an operation reads or changes the value that these field names lead to.
    pub fn touches(&self, path: &[&str]) -> bool {
        let overlaps = |pointer: &Pointer| pointer.steps.iter().zip(path).all(|(step, name)| step == name);
        self.0.iter().any(|operation| match operation {
            Operation::Add(at, _)
            | Operation::Remove(at)
            | Operation::Replace(at, _)
            | Operation::Test(at, _) => overlaps(at),
            Operation::Move { from, to } | Operation::Copy { from, to } => overlaps(from) || overlaps(to),
        })
    }

    /// The value after all operations, or why one of them does not apply.
    pub fn apply(&self, value: &Value) -> Result<Value, ApiError> {
        self.try_apply(value).map_err(ApiError::from)
    }

    /// Like [`Patch::apply`], with a typed error.
    pub fn try_apply(&self, value: &Value) -> Result<Value, PatchError> {
        let mut document = Document { root: value.clone(), copied: 0 };
        for operation in &self.0 {
            document.apply_operation(operation)?;
        }
        Ok(document.root)
    }
}

impl Operation {
    fn written_key(&self) -> Option<&String> {
        match self {
            Self::Add(to, _) | Self::Replace(to, _) | Self::Move { to, .. } | Self::Copy { to, .. } => {
                to.steps.last()
            }
            Self::Remove(_) | Self::Test(..) => None,
        }
    }

    fn parse(operation: Value) -> Result<Operation, ApiError> {
        let Value::Object(mut fields) = operation else {
            return Err(decoding_error("an operation is an object"));
        };
        let path = pointer_field(&fields, "path")?;
        let value = fields.remove("value").unwrap_or_default();

        Ok(match fields.get("op").and_then(Value::as_str).unwrap_or("") {
            "add" => Operation::Add(path, value),
            "remove" => Operation::Remove(path),
            "replace" => Operation::Replace(path, value),
            "move" => Operation::Move { from: pointer_field(&fields, "from")?, to: path },
            "copy" => Operation::Copy { from: pointer_field(&fields, "from")?, to: path },
            "test" => Operation::Test(path, value),
            unknown => return Err(PatchError::UnknownOperation(unknown.to_owned()).into()),
        })
    }
}

fn pointer_field(fields: &Map<String, Value>, name: &str) -> Result<Pointer, ApiError> {
    let pointer = fields.get(name).and_then(Value::as_str).and_then(Pointer::parse);
    pointer.ok_or_else(|| decoding_error(&format!("operation needs a JSON pointer as {name:?}")))
}

fn decoding_error(why: &str) -> ApiError {
    ApiError::bad_request(format!("error decoding patch: {why}"))
}

struct Document {
    root: Value,
    /// Bytes that copies have added so far.
    copied: usize,
}

impl Document {
    fn apply_operation(&mut self, operation: &Operation) -> Result<(), PatchError> {
        match operation {
            Operation::Add(path, value) => self.add("add", path, value.clone()),
            Operation::Remove(path) => self.remove("remove", path, "path").map(drop),
            Operation::Replace(path, value) => self.replace(path, value),
            Operation::Test(path, value) => {
                let found = value_or_null_at(&self.root, path)?
                    .ok_or_else(|| missing_path_error("test", "path", path))?;
                if is_json_equal(found, value) {
                    Ok(())
                } else {
                    Err(PatchError::TestFailed(path.text.clone()))
                }
            }
            Operation::Copy { from, to } => {
                let found = value_or_null_at(&self.root, from)?
                    .ok_or_else(|| missing_path_error("copy", "from path", from))?;
                charge_copy(&mut self.copied, found)?;
                self.add("copy", to, found.clone())
            }
            Operation::Move { from, to } => self.move_value(from, to),
        }
    }

    fn move_value(&mut self, from: &Pointer, to: &Pointer) -> Result<(), PatchError> {
        if from == to {
            get(&self.root, &from.steps)?.ok_or_else(|| missing_path_error("move", "from path", from))?;
            return Ok(());
        }
        if to.is_inside(from) {
            return Err(missing_path_error("move", "path", to));
        }

        let value = self.remove("move", from, "from path")?;
        // Moving a value deeper needs a depth check of all of it, which is charged like a copy.
        if to.steps.len() > from.steps.len() {
            charge_copy(&mut self.copied, &value)?;
        }
        self.add("move", to, value)
    }

    fn add(&mut self, operation: &'static str, path: &Pointer, value: Value) -> Result<(), PatchError> {
        if path.steps.len() + nesting_depth(&value) > MAX_DEPTH {
            return Err(PatchError::TooDeep);
        }
        let Some((last, parents)) = path.steps.split_last() else {
            self.root = value;
            return Ok(());
        };

        match get_mut(&mut self.root, parents)? {
            Some(Value::Object(fields)) => {
                fields.insert(last.clone(), value);
                Ok(())
            }
            Some(Value::Array(items)) => {
                let at = if last == "-" { items.len() } else { parse_index(last, items.len() + 1)? };
                items.insert(at, value);
                Ok(())
            }
            _ => Err(missing_path_error(operation, "path", path)),
        }
    }

    fn replace(&mut self, path: &Pointer, value: &Value) -> Result<(), PatchError> {
        if path.steps.len() + nesting_depth(value) > MAX_DEPTH {
            return Err(PatchError::TooDeep);
        }

        if let Some((last, parents)) = path.steps.split_last() {
            let parent = get_mut(&mut self.root, parents)?
                .ok_or_else(|| missing_path_error("replace", "path", path))?;
            if let Value::Object(fields) = parent {
                fields.insert(last.clone(), value.clone());
                return Ok(());
            }
        }

        let found = get_mut(&mut self.root, &path.steps)?
            .ok_or_else(|| missing_path_error("replace", "key", path))?;
        *found = value.clone();
        Ok(())
    }

    fn remove(
        &mut self,
        operation: &'static str,
        path: &Pointer,
        what: &'static str,
    ) -> Result<Value, PatchError> {
        let absent = || missing_path_error(operation, what, path);
        let (last, parents) = path.steps.split_last().ok_or_else(absent)?;
        match get_mut(&mut self.root, parents)? {
            Some(Value::Object(fields)) => fields.remove(last).ok_or_else(absent),
            Some(Value::Array(items)) => {
                let at = parse_index(last, items.len())?;
                Ok(items.remove(at))
            }
            _ => Err(absent()),
        }
    }
}

fn missing_path_error(operation: &'static str, what: &'static str, path: &Pointer) -> PatchError {
    PatchError::Missing { operation, what, path: path.text.clone() }
}

fn charge_copy(copied: &mut usize, value: &Value) -> Result<(), PatchError> {
    *copied = copied.saturating_add(estimated_size(value));
    if *copied > MAX_BYTES { Err(PatchError::CopyTooLarge(*copied)) } else { Ok(()) }
}

/// An index below `len`; negative ones count from the end.
fn parse_index(step: &str, len: usize) -> Result<usize, PatchError> {
    let bad_index = || PatchError::BadIndex(step.to_owned());
    let mut index: i64 = step.parse().map_err(|_| bad_index())?;
    if index < 0 {
        index += i64::try_from(len).map_err(|_| bad_index())?;
    }

    match usize::try_from(index) {
        Ok(index) if index < len => Ok(index),
        _ => Err(bad_index()),
    }
}

/// The value at a pointer: null for an absent field, and `None` if its parent is missing too.
fn value_or_null_at<'a>(root: &'a Value, pointer: &Pointer) -> Result<Option<&'a Value>, PatchError> {
    if let Some((last, parents)) = pointer.steps.split_last()
        && let Some(Value::Object(fields)) = get(root, parents)?
    {
        return Ok(Some(fields.get(last).unwrap_or(&Value::Null)));
    }
    get(root, &pointer.steps)
}

fn get<'a>(root: &'a Value, steps: &[String]) -> Result<Option<&'a Value>, PatchError> {
    let mut at = root;
    for step in steps {
        let next = match at {
            Value::Object(fields) => fields.get(step),
            Value::Array(items) => items.get(parse_index(step, items.len())?),
            _ => None,
        };
        let Some(next) = next else { return Ok(None) };
        at = next;
    }
    Ok(Some(at))
}

fn get_mut<'a>(root: &'a mut Value, steps: &[String]) -> Result<Option<&'a mut Value>, PatchError> {
    let mut at = root;
    for step in steps {
        let next = match at {
            Value::Object(fields) => fields.get_mut(step),
            Value::Array(items) => {
                let index = parse_index(step, items.len())?;
                items.get_mut(index)
            }
            _ => None,
        };
        let Some(next) = next else { return Ok(None) };
        at = next;
    }
    Ok(Some(at))
}

fn nesting_depth(value: &Value) -> usize {
    match value {
        Value::Object(fields) => 1 + fields.values().map(nesting_depth).max().unwrap_or(0),
        Value::Array(items) => 1 + items.iter().map(nesting_depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Roughly the size of a value's JSON, with a surcharge for objects, which take much more in memory.
fn estimated_size(value: &Value) -> usize {
    match value {
        Value::Object(fields) => {
            32 + fields.iter().map(|(key, value)| key.len() + 4 + estimated_size(value)).sum::<usize>()
        }
        Value::Array(items) => 2 + items.iter().map(|item| 1 + estimated_size(item)).sum::<usize>(),
        Value::String(text) => 2 + text.len(),
        _ => 5,
    }
}

/// Equality as the RFC has it: 1 and 1.0 are the same number.
fn is_json_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => a == b || a.as_f64().is_some_and(|a| Some(a) == b.as_f64()),
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_json_equal(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            let same =
                |(key, value): (&String, &Value)| b.get(key).is_some_and(|other| is_json_equal(value, other));
            a.len() == b.len() && a.iter().all(same)
        }
        _ => a == b,
    }
}

#[cfg(test)]
mod tests;
