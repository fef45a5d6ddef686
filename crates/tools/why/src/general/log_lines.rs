//! What one line of a log is: a message, the rest of one or a stack frame, and how well it says what went wrong.
//!
//! The words are those of the programs in `tests/it/captured.yaml`, and of other common ones.

/// Only so much of a line or a message is searched.
const MAX_SEARCHED_BYTES: usize = 4 << 10;

/// Words of a failed connection, in lower case.
const CONNECTION_ERRORS: [&str; 28] = [
    "refused",
    "timed out",
    "timeout",
    "timedout",
    "bad address",
    "no such host",
    " resolve",
    "unresolvedaddress",
    "<unresolved>",
    "connectexception",
    "getaddrinfo",
    "nxdomain",
    "enotfound",
    "eai_again",
    "unknownhost",
    "unknown host",
    "service not known",
    "name resolution",
    "host not found",
    "translate host",
    "unreachable",
    "no route",
    "t connect",
    "t reach",
    "to connect",
    "not reachable",
    "can't find",
    "no servers could",
];
/// Words that say what is wrong, and not only that something is.
const SPECIFIC: [&str; 30] = [
    "denied",
    "not permitted",
    "no such file",
    "not found",
    "read-only",
    "in use",
    "not set",
    "must be",
    "required",
    "missing",
    "invalid",
    "unknown",
    "unrecognized",
    "unexpected",
    "forbidden",
    "unauthorized",
    "authentication",
    "no space",
    "out of memory",
    "outofmemory",
    "a directory",
    "does not exist",
    "no module",
    "x509",
    "nosuchfile",
    "notfound",
    "readonly",
    "notpresent",
    "unbound variable",
    "wrongpass",
];
const FATAL: [&str; 6] = ["fatal", "panic:", "emerg", "critical", "caused by", "uncaught"];
const ERROR: [&str; 9] =
    ["error", "exception", "fail", "cannot ", "can't ", "could not", "couldn't", "unable to", "aborting"];
/// Words of lines that only announce the end.
const EPILOGUE: [&str; 7] =
    ["shutting down", "exiting", "exit code", "exit status", "npm err", "see above", "--help"];
const GIVING_UP: [&str; 3] = ["failed to start", "startup failed", "abort"];
/// How stack frames and the options in a usage text begin, after their indentation.
const FRAMES: [&str; 10] = ["at ", "file ", "from ", "raise ", "throw ", "/", "-", "...", "^", "~"];
/// Parts of the lines with which Node, Rust and PostgreSQL go on with a message.
const CONTINUATIONS: [&str; 5] = ["Emitted 'error' event", ">>> ", " HINT:  ", " DETAIL:  ", " CONTEXT:  "];
/// Parts of lines that only repeat what a client has sent, or what to run next.
const ECHOES: [&str; 2] = [" STATEMENT:  ", "`RUST_BACKTRACE="];
/// The fields in which nginx repeats a client's request.
const CLIENT_FIELDS: [&str; 3] = [", request: \"", ", host: \"", ", referrer: \""];
const LEVEL_FIELDS: [&str; 3] = [" level=", "\"level\":", "\"severity\":"];

/// What a line is to the message before it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Message,
    Continuation,
    /// It says where the program was, and its words are those of the source code.
    Frame,
}

/// The level that a program has given a line, from the least severe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Information,
    Warning,
    /// Or none at all.
    Error,
}

pub fn role(line: &str, previous: &str) -> Role {
    let is_indented = line.starts_with(char::is_whitespace);
    let start = line.trim_start().to_lowercase();

    // Python prints the source below each frame.
    let is_source = previous.starts_with("  File \"") && line.starts_with("    ");
    if is_source
        || (is_indented && FRAMES.iter().any(|frame| start.starts_with(frame)))
        || ECHOES.iter().any(|echo| line.contains(echo))
    {
        Role::Frame
    } else if is_indented || is_detail(line) {
        Role::Continuation
    } else {
        Role::Message
    }
}

/// Whether a line only adds to a message, as the `code: 'ENOENT',` below an error of Node does.
fn is_detail(line: &str) -> bool {
    let is_field = line.starts_with(' ')
        && line.trim_start().split_once(": ").is_some_and(|(name, value)| {
            name.chars().all(|letter| letter.is_ascii_lowercase())
                && (value.ends_with([',', '\'']) || value.parse::<i64>().is_ok())
        });
    is_field
        || matches!(line.trim(), "}" | "Caused by:")
        || CONTINUATIONS.iter().any(|part| line.contains(part))
}

pub fn level(line: &str) -> Level {
    // klog begins with a letter and the date.
    match line.as_bytes() {
        [b'I', b'0' | b'1', b'0'..=b'9', ..] => return Level::Information,
        [b'W', b'0' | b'1', b'0'..=b'9', ..] => return Level::Warning,
        _ => {}
    }

    // A structured line may have its level anywhere.
    let field = LEVEL_FIELDS.iter().find_map(|field| start_of(line).split_once(field));
    let (text, count) = field.map_or((line, 4), |(_, value)| (value, 1));
    let words = text.split(|letter: char| !letter.is_ascii_alphabetic()).filter(|word| word.len() > 1);
    for word in words.take(count) {
        match word.to_lowercase().as_str() {
            "info" | "debug" | "trace" | "notice" => return Level::Information,
            "warn" | "warning" => return Level::Warning,
            _ => {}
        }
    }
    Level::Error
}

/// The part of a line or a message that rules search.
pub fn start_of(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_SEARCHED_BYTES)]
}

/// Whether a text has one of these words, which are in lower case.
pub fn mentions(text: &str, words: &[&str]) -> bool {
    let text = start_of(text).to_lowercase();
    words.iter().any(|word| has_word(&text, word))
}

/// Settings and counts of zero, such as `timeout=30s` and `0 failed`, report no error.
fn has_word(text: &str, word: &str) -> bool {
    text.match_indices(word).any(|(start, _)| {
        let rest = text[start + word.len()..].trim_start_matches(char::is_alphabetic);
        let value = rest.strip_prefix(['=', ':']).map(str::trim_start).unwrap_or_default();
        let is_setting = word == "timeout" && value.starts_with(|letter: char| letter.is_ascii_digit());
        let is_zero = text[..start].ends_with(" 0 ")
            || text[..start].ends_with(" no ")
            || value.split([' ', ',']).next() == Some("0");
        let is_count = is_zero && ["error", "fail"].contains(&word);
        !is_setting && !is_count
    })
}

/// Whether a web server has written the line about one request.
pub fn is_about_request(line: &str) -> bool {
    line.contains(" HTTP/") && line.contains('"')
}

/// A line without what a client has chosen, which could imitate any error.
pub fn without_request(line: &str) -> String {
    if !is_about_request(line) {
        return line.to_owned();
    }

    let mut rest = line.to_owned();
    for field in CLIENT_FIELDS {
        if let Some((before, value)) = rest.split_once(field) {
            rest = [before, value.split_once('"').map_or("", |(_, after)| after)].concat();
        }
    }

    // An access log has the request and the headers in quotes, and nothing else of interest.
    let is_access_log =
        rest.split('"').skip(1).step_by(2).any(|quoted| quoted.contains(" HTTP/") && quoted.contains(" /"));
    if is_access_log && !mentions(rest.split('"').next().unwrap_or_default(), &ERROR) {
        String::new()
    } else {
        rest
    }
}

/// In lower case, and without paths: a file may have any name.
fn prose(line: &str) -> String {
    let line = without_request(line).to_lowercase();
    let words = line.split(' ').filter(|word| !word.trim_start_matches(['"', '\'']).starts_with('/'));
    Vec::from_iter(words).join(" ")
}

pub fn is_failed_connection(line: &str) -> bool {
    mentions(&prose(line), &CONNECTION_ERRORS)
}

/// Whether a line says what is wrong, and not only that something is.
pub fn is_specific(line: &str) -> bool {
    mentions(&prose(line), &SPECIFIC) || is_failed_connection(line)
}

/// Whether a line says that the program ends because of what it has said before.
pub fn is_epilogue(line: &str) -> bool {
    mentions(line, &EPILOGUE) || mentions(line, &GIVING_UP)
}

/// How well a line says what went wrong, from 0 for not at all.
pub fn score(line: &str) -> u8 {
    if is_detail(line) {
        return 0;
    }

    let prose = prose(line);
    let has = |words: &[&str]| words.iter().any(|word| has_word(&prose, word));
    let is_fatal = has(&FATAL);
    let is_error = is_fatal || has(&ERROR);
    let is_specific = has(&SPECIFIC) || has(&CONNECTION_ERRORS);
    if level(line) < Level::Error {
        return u8::from(is_error && is_specific);
    }

    let names_something = line.contains(['\'', '"', '/', '(']);
    match (is_error, is_specific) {
        (false, false) => 0,
        (true, false) if line.starts_with(char::is_whitespace) || has(&EPILOGUE) => 1,
        (true, false) if is_fatal && !has(&GIVING_UP) => 4,
        (true, true) if is_fatal => 5,
        (_, true) if names_something && (is_error || has(&CONNECTION_ERRORS)) => 4,
        (true, true) => 3,
        _ => 2,
    }
}

pub fn without_colours(line: &str) -> String {
    let mut parts = line.split("\u{1b}[");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == ';');
        plain.push_str(rest.strip_prefix('m').unwrap_or(part));
    }
    plain
}
