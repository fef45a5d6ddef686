//! Tells what becomes of a setting of k3s in Skiff's `config.yaml`, for `skiff import`.

use api_machinery::decode::yaml::SettingValue;
use api_machinery::go_text::parse_bool;
use clap::{ArgAction, Command};

use super::file_flags;
use super::k3s::{self, K3sSettings};
use super::names::find_flag;

/// What Skiff does with a flag of k3s.
#[derive(Debug, PartialEq, Eq)]
pub enum Translation {
    /// It is a key of `config.yaml`.
    Key {
        /// The flag's long name.
        name: String,
        /// Whether a further value is added, and does not replace the earlier one.
        is_list: bool,
    },
    /// Skiff behaves so anyway.
    Implied,
    /// It is refused or has no effect.
    Unsupported {
        /// The flag's long name.
        name: String,
        /// Why, in words for the user.
        reason: String,
    },
}

/// `role` is the command `server` or `agent`. A switch has the value `true` or `false`.
pub fn translate(role: &Command, name: &str, value: &str) -> Translation {
    let Some(flag) = find_flag(role, name) else { return translate_foreign(name, value) };
    let name = flag.get_long().unwrap_or(name);

    let value = SettingValue { text: value.to_owned(), line: 0, boolean: parse_bool(value) };
    if let Err(error) = file_flags::validate(&mut role.clone().no_binary_name(true), flag, name, &value) {
        return Translation::Unsupported { name: name.to_owned(), reason: error.to_string() };
    }

    let is_list = matches!(flag.get_action(), ArgAction::Append) || flag.get_value_delimiter().is_some();
    Translation::Key { name: name.to_owned(), is_list }
}

fn translate_foreign(name: &str, value: &str) -> Translation {
    let Some(flag) = k3s::find(name) else {
        return Translation::Unsupported {
            name: name.to_owned(),
            reason: "Skiff has no such flag".to_owned(),
        };
    };
    let mut settings = K3sSettings::default();
    settings.add_typed(flag, value.to_owned());

    let mut evaluation = settings.evaluate(None);
    match evaluation.problems.pop().or(evaluation.warnings.pop()) {
        Some(remark) => Translation::Unsupported { name: name.to_owned(), reason: remark.reason },
        None if evaluation.flags.is_empty() => Translation::Implied,
        None => Translation::Key { name: name.to_owned(), is_list: name.ends_with("-arg") },
    }
}
