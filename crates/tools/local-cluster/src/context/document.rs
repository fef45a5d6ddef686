//! Edits a kubeconfig line by line, so that its comments, order and unknown fields stay. Every edit is also applied to
//! the parsed value, and the lines count only if they parse to that value.

use std::ops::Range;

use anyhow::{Result, ensure};
use api_machinery::decode::yaml;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

pub const LISTS: [&str; 3] = ["clusters", "contexts", "users"];
const EMPTY: &str = "apiVersion: v1\nkind: Config\n";

pub struct Document {
    lines: Vec<String>,
    line_ending: &'static str,
    value: Value,
}

impl Document {
    pub fn parse(text: &str) -> Result<Self> {
        let mut text = text.to_owned();
        if yaml::from_str::<Value>(&text)?.is_null() {
            text.insert_str(0, EMPTY);
        }

        let value = api_machinery::decode::yaml(text.as_bytes(), None)?.value;
        let has_lists = LISTS.iter().all(|list| value[list].is_array() || value[list].is_null());
        ensure!(value.is_object() && has_lists, "it is not a kubeconfig");

        let line_ending = if text.contains("\r\n") { "\r\n" } else { "\n" };
        Ok(Self { lines: text.lines().map(str::to_owned).collect(), line_ending, value })
    }

    pub fn entries(&self, list: &str) -> &[Value] {
        self.value[list].array_or_empty()
    }

    pub fn current_context(&self) -> &str {
        self.value["current-context"].as_str().unwrap_or_default()
    }

    pub fn set_current_context(&mut self, name: &str) {
        self.value["current-context"] = name.into();

        let is_plain = yaml::from_str::<Value>(name).is_ok_and(|parsed| parsed == name);
        let scalar = if is_plain { name.to_owned() } else { json!(name).to_string() };
        self.set_inline_value("current-context", &scalar);
    }

    /// Adds an entry at the start of a list.
    pub fn insert(&mut self, list: &str, entry: Value) {
        if self.entries(list).is_empty() {
            self.value[list] = json!([]);
            self.set_inline_value(list, "");
        }

        let indent = self.item_lines(list).first().map_or(0, |item| indentation(&self.lines[item.start]));
        if let Some(header) = self.key_line(list) {
            self.lines.insert(header + 1, format!("{:indent$}- {entry}", ""));
        }
        if let Some(entries) = self.value[list].as_array_mut() {
            entries.insert(0, entry);
        }
    }

    pub fn remove(&mut self, list: &str, matches: impl Fn(&Value) -> bool) {
        while let Some(index) = self.entries(list).iter().position(&matches) {
            if let Some(item) = self.item_lines(list).into_iter().nth(index) {
                self.lines.drain(item);
            }
            if let Some(entries) = self.value[list].as_array_mut() {
                entries.remove(index);
            }
            if self.entries(list).is_empty() {
                self.set_inline_value(list, "[]");
            }
        }
    }

    /// The edited text; `None` if the file's style could not be kept.
    pub fn to_text(&self) -> Option<String> {
        let text = self.lines.join(self.line_ending) + self.line_ending;
        Self::parse(&text).is_ok_and(|parsed| parsed.value == self.value).then_some(text)
    }

    pub fn to_json(&self) -> String {
        format!("{:#}\n", self.value)
    }

    fn key_line(&self, key: &str) -> Option<usize> {
        self.lines.iter().position(|line| line.strip_prefix(key).is_some_and(|rest| rest.starts_with(':')))
    }

    fn set_inline_value(&mut self, key: &str, value: &str) {
        let line = format!("{key}: {value}").trim_end().to_owned();
        let Some(index) = self.key_line(key) else { return self.lines.push(line) };
        let comment = self.lines[index].find(" #").map_or("", |start| &self.lines[index][start..]);
        self.lines[index] = line + comment;
    }

    /// The lines of each item of a block list, without the comments between items.
    fn item_lines(&self, list: &str) -> Vec<Range<usize>> {
        let mut items: Vec<Range<usize>> = Vec::new();
        let Some(header) = self.key_line(list) else { return items };

        for (index, line) in self.lines.iter().enumerate().skip(header + 1) {
            let content = line.trim();
            if content.is_empty() || content.starts_with('#') {
                continue;
            }

            match items.last_mut() {
                Some(item) if indentation(line) > indentation(&self.lines[item.start]) => {
                    item.end = index + 1
                }
                _ if content == "-" || content.starts_with("- ") => items.push(index..index + 1),
                _ => break,
            }
        }
        items
    }
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# mine\nclusters:\n  # work\n  - name: a\n    cluster:\n      extensions:\n      - name: x\n\n  \
                        # home\n  - name: b\nusers: [] # none\ncurrent-context: a # careful\nunknown: null\n";

    #[test]
    fn adding_and_removing_restores_the_text() {
        for original in [FILE.to_owned(), FILE.replace('\n', "\r\n")] {
            let mut document = Document::parse(&original).expect("valid");
            document.insert("clusters", json!({"name": "new"}));
            document.insert("users", json!({"name": "new"}));
            document.set_current_context("123");
            let mut document = Document::parse(&document.to_text().expect("edited")).expect("valid");
            assert_eq!(document.entries("clusters").len(), 3);
            assert_eq!(document.current_context(), "123");
            LISTS.iter().for_each(|list| document.remove(list, |entry| entry["name"] == "new"));
            document.set_current_context("a");
            assert_eq!(document.to_text(), Some(original));
        }
    }

    #[test]
    fn a_block_entry_is_removed_without_its_neighbours_comment() {
        let mut document = Document::parse(FILE).expect("valid");
        document.remove("clusters", |entry| entry["name"] == "a");
        assert!(document.to_text().expect("edited").contains("# work\n\n  # home\n  - name: b\n"));
    }

    #[test]
    fn other_styles_keep_their_data_and_other_files_are_refused() {
        for text in [r#"{"users": [{"name": "a"}]}"#, "users: [{name: a}]"] {
            let mut document = Document::parse(text).expect("valid");
            document.insert("users", json!({"name": "new"}));
            assert_eq!(document.to_text(), None);
            assert_eq!(Document::parse(&document.to_json()).expect("valid").entries("users").len(), 2);
        }
        for bad in ["text", "users: 1", "a: [", "a: 1\n---\nb: 2", "users: []\nusers: []"] {
            assert!(Document::parse(bad).is_err(), "{bad}");
        }
    }
}
