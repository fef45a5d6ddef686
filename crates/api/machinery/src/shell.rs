//! Commands that a message suggests to its reader, who may paste them into a POSIX shell.
//!
//! Whoever names an object is often not the one who runs the command, so a name must stay one operand.

use std::fmt;

use crate::terminal;

/// A command that is built from words. It prints as one line, with each word quoted as needed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct ShellCommand {
    line: String,
    /// The operands that must follow `--`, because the first of them looks like a flag.
    last_operands: Vec<String>,
}

impl ShellCommand {
    /// Starts with fixed words, such as `kubectl rollout resume`.
    pub fn new(program: &'static str) -> Self {
        Self { line: program.to_owned(), last_operands: Vec::new() }
    }

    /// Adds a word that the program must not take for a flag, such as an object's name.
    pub fn operand(mut self, word: &str) -> Self {
        if word.starts_with('-') || !self.last_operands.is_empty() {
            self.last_operands.push(quote(word));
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

    /// Adds kubectl's `-n`, unless the object has no namespace or is in `default`.
    pub fn in_namespace(self, namespace: &str) -> Self {
        if matches!(namespace, "" | "default") { self } else { self.option("-n", namespace) }
    }

    fn push(mut self, word: &str) -> Self {
        self.line.push(' ');
        self.line.push_str(&quote(word));
        self
    }
}

impl fmt::Display for ShellCommand {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.line)?;
        if !self.last_operands.is_empty() {
            write!(out, " -- {}", self.last_operands.join(" "))?;
        }
        Ok(())
    }
}

/// Text as one word of a shell.
pub fn quote(word: &str) -> String {
    let is_plain = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./=:@".contains(letter));
    // zsh replaces `=name` with the path of that program.
    if is_plain && !word.is_empty() && !word.starts_with('=') {
        return word.to_owned();
    }
    if !word.chars().any(terminal::is_unsafe) {
        return format!("'{}'", word.replace('\'', r"'\''"));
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
