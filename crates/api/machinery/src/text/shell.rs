//! Commands that a message suggests to its reader, who may paste them into a POSIX shell.
//!
//! Whoever names an object is often not the one who runs the command, so a name must stay one operand.

use std::fmt;

use crate::text::terminal;

/// A command that is built from words. It prints as one line, with each word quoted as needed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct ShellCommand {
    words: Vec<String>,
    /// The operands that must follow `--`, because the first of them looks like a flag.
    last_operands: Vec<String>,
}

impl ShellCommand {
    /// Starts with fixed words, such as `kubectl rollout resume`.
    pub fn new(program: &'static str) -> Self {
        Self { words: program.split(' ').map(str::to_owned).collect(), last_operands: Vec::new() }
    }

    /// Adds a word that the program must not take for a flag, such as an object's name.
    pub fn operand(mut self, word: &str) -> Self {
        if word.starts_with('-') || !self.last_operands.is_empty() {
            self.last_operands.push(word.to_owned());
            return self;
        }
        self.push(word)
    }

    /// Adds a flag of one word, such as `--force` or `--replicas=1`.
    pub fn flag(self, flag: &str) -> Self {
        self.push(flag)
    }

    /// Adds a flag and its value.
    pub fn option(self, flag: &'static str, value: &str) -> Self {
        self.push(flag).push(value)
    }

    /// Adds kubectl's `-n`, unless the object has no namespace. `default` is named too: the context may have another.
    pub fn in_namespace(self, namespace: &str) -> Self {
        if namespace.is_empty() { self } else { self.option("-n", namespace) }
    }

    /// The program and its arguments, without quotes.
    pub fn arguments(&self) -> Vec<&str> {
        let mut arguments: Vec<&str> = self.words.iter().map(String::as_str).collect();
        if !self.last_operands.is_empty() {
            arguments.push("--");
            arguments.extend(self.last_operands.iter().map(String::as_str));
        }
        arguments
    }

    fn push(mut self, word: &str) -> Self {
        self.words.push(word.to_owned());
        self
    }
}

impl fmt::Display for ShellCommand {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted: Vec<String> = self.arguments().into_iter().map(quote).collect();
        out.write_str(&quoted.join(" "))
    }
}

/// Text as one word of a script for any POSIX shell. Control characters stay as they are, so it is not for terminals.
pub fn quote_for_script(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Text as one word of a shell.
pub fn quote(word: &str) -> String {
    let is_plain = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./=:@".contains(letter));
    // zsh replaces `=name` with the path of that program.
    if is_plain && !word.is_empty() && !word.starts_with('=') {
        return word.to_owned();
    }
    if !word.chars().any(terminal::is_unsafe) {
        return quote_for_script(word);
    }

    // A terminal would act on control characters. Quotes are spelled in octal too, so that a shell without `$'...'`
    // still reads one inert word.
    let mut quoted = String::from("$'");
    for byte in word.bytes() {
        if matches!(byte, b' '..=b'~') && !matches!(byte, b'\'' | b'\\') {
            quoted.push(char::from(byte));
        } else {
            quoted.push_str(&format!("\\{byte:03o}"));
        }
    }
    quoted + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_is_one_word() {
        for (word, expected) in [
            ("roles/system:view", "roles/system:view"),
            ("", "''"),
            ("=ls", "'=ls'"),
            ("~", "'~'"),
            (r#"a'; $(b) "\n""#, r#"'a'\''; $(b) "\n"'"#),
            ("a\n1'\\\u{202e}", r"$'a\0121\047\134\342\200\256'"),
        ] {
            assert_eq!(quote(word), expected);
        }
    }

    #[test]
    fn an_operand_is_never_a_flag_and_operands_keep_their_order() {
        let command = ShellCommand::new("kubectl delete").operand("role").operand("--all").operand("b c");
        assert_eq!(command.in_namespace("team").to_string(), "kubectl delete role -n team -- --all 'b c'");
    }
}
