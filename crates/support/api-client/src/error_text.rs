//! Makes the text of kube's errors readable.
//!
//! `kube::Error` displays a response of the API server as `ApiError: MESSAGE (Status { … })`, with a debug dump of the whole
//! Status. That error is passed on in hundreds of places, so the dump is removed where text leaves the process.

const PREFIX: &str = "ApiError: ";
const DUMP_START: &str = " (Status { status: ";
/// Users' text may imitate any number of them.
const MAX_DUMPS: usize = 16;

/// Leaves only the message of each such error in a text.
pub fn remove_status_dumps(mut text: String) -> String {
    for _ in 0..MAX_DUMPS {
        let Some(shorter) = remove_first_dump(&text) else { break };
        text = shorter;
    }
    text
}

fn remove_first_dump(text: &str) -> Option<String> {
    let (before, error) = text.split_once(PREFIX)?;
    let (message, dump) = error.split_once(DUMP_START)?;
    let after = skip_dump(dump)?;

    // The Status is also the error's source, so a chain of errors repeats the message.
    let after = after.strip_prefix(": ").and_then(|chain| chain.strip_prefix(message)).unwrap_or(after);
    Some([before, message, after].concat())
}

/// The text after the dump, whose end is found by its last fields. Its quotes cannot be parsed: in a quoted value of a log
/// record they are escaped once more.
fn skip_dump(dump: &str) -> Option<&str> {
    let (_, details) = dump.split_once(", details: ")?;
    if let Some(rest) = details.strip_prefix("None })") {
        return Some(rest);
    }

    let (_, last_field) = details.split_once(", retry_after_seconds: ")?;
    let (_, rest) = last_field.split_once(" }) })")?;
    Some(rest)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_message_of_a_response_remains() {
        let details =
            json!({"name": "web", "causes": [{"reason": "a", "message": "f({ b })", "field": "c"}]});
        for details in [json!(null), details] {
            let status = json!({"status": "Failure", "code": 404, "reason": "NotFound", "message": "no \"web\"", "metadata": {}, "details": details});
            let error = kube::Error::Api(serde_json::from_value(status).expect("a Status"));
            let source = std::error::Error::source(&error).expect("the Status");

            let chain = format!("cannot read: {error}: {source}; and {error}");
            let expected = "cannot read: no \"web\": NotFound; and no \"web\": NotFound";
            assert_eq!(remove_status_dumps(format!("{chain:?}")), format!("{expected:?}"));
            assert_eq!(remove_status_dumps(chain), expected);
        }
    }
}
