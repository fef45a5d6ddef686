//! The flags of k3s that Skiff does not have: which are honoured under another name, ask for what Skiff does anyway, have
//! no effect, or are refused. `k3s.txt` has the table.

use std::collections::BTreeMap;

use api_machinery::decode::yaml::Setting;
use api_machinery::go_text::parse_bool;

const TABLE: &str = include_str!("k3s.txt");
/// These ask for what Skiff does anyway if they repeat the server's one port.
const PORT_FLAGS: [&str; 2] = ["advertise-port", "supervisor-port"];
const DEFAULT_PORT: &str = "6443";

/// What becomes of a value that asks for something other than Skiff's own behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    Honoured,
    Already,
    Warned,
    Refused,
}

/// One flag of the table.
#[derive(Clone, Copy, Debug)]
pub(super) struct K3sFlag {
    pub name: &'static str,
    pub is_switch: bool,
    pub is_server_only: bool,
    class: Class,
    /// The value that asks for what Skiff does anyway.
    own_behaviour: Option<&'static str>,
    text: &'static str,
}

impl K3sFlag {
    /// Whether its values add up.
    pub fn is_list(&self) -> bool {
        self.name.ends_with("-arg")
    }
}

/// All flags of the table.
pub(super) fn flags() -> impl Iterator<Item = K3sFlag> {
    let rows = TABLE.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    rows.flat_map(parse_row)
}

/// Parses `CLASS ROLE FLAG… | TEXT`. Each flag is a name, then `?` for a switch, then optionally `=` and Skiff's own behaviour.
fn parse_row(row: &'static str) -> impl Iterator<Item = K3sFlag> {
    let (head, text) = row.split_once(" | ").expect("each row has a text");
    let mut words = head.split(' ');
    let class = match words.next() {
        Some("honoured") => Class::Honoured,
        Some("already") => Class::Already,
        Some("warned") => Class::Warned,
        _ => Class::Refused,
    };
    let is_server_only = words.next() == Some("server");

    words.map(move |word| {
        let (name, own_behaviour) = match word.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (word, None),
        };
        let is_switch = name.ends_with('?');
        K3sFlag { name: name.trim_end_matches('?'), is_switch, is_server_only, class, own_behaviour, text }
    })
}

pub(super) fn find(name: &str) -> Option<K3sFlag> {
    flags().find(|flag| flag.name == name)
}

struct GivenFlag {
    flag: K3sFlag,
    values: Vec<String>,
    /// Its file, line and key, or its name on the command line.
    location: String,
    /// How many of the values, at their end, are from the command line.
    typed: usize,
}

/// The k3s flags of a command line and its files. They are evaluated last, because a later value replaces an earlier one.
#[derive(Default)]
pub(super) struct K3sSettings(BTreeMap<&'static str, GivenFlag>);

/// What the k3s flags amount to. No message quotes a value, which may be a token.
#[derive(Default)]
pub(super) struct Evaluation {
    /// Skiff's flags with their values.
    pub flags: Vec<(String, String)>,
    pub warnings: Vec<Remark>,
    pub problems: Vec<Remark>,
}

/// What is wrong with one flag.
pub(super) struct Remark {
    location: String,
    pub reason: String,
}

impl std::fmt::Display for Remark {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}: {}", self.location, self.reason)
    }
}

impl K3sSettings {
    pub fn add_typed(&mut self, flag: K3sFlag, value: String) {
        let location = format!("--{}", flag.name);
        let given =
            self.0.entry(flag.name).or_insert(GivenFlag { flag, values: Vec::new(), location, typed: 0 });

        if flag.is_switch {
            given.values.clear();
        }
        given.values.push(value);
        given.typed = given.values.len();
    }

    pub fn add_from_file(&mut self, flag: K3sFlag, setting: &Setting, location: String) {
        let is_typed = self.0.get(flag.name).is_some_and(|given| given.typed > 0);
        if is_typed && !flag.is_list() {
            return;
        }

        let (mut values, typed) =
            self.0.remove(flag.name).map(|given| (given.values, given.typed)).unwrap_or_default();
        // The typed values stay last, where they take precedence.
        let typed_values = values.split_off(values.len() - typed);
        let is_cleared = setting.is_list && setting.values.is_empty();
        if !setting.key.ends_with('+') && (!flag.is_list() || is_cleared) {
            values.clear();
        }
        for value in setting.values.iter().filter(|value| !value.text.is_empty()) {
            values.push(match value.boolean {
                Some(switch) if flag.is_switch => switch.to_string(),
                _ => value.text.clone(),
            });
        }

        values.extend(typed_values);
        self.0.insert(flag.name, GivenFlag { flag, values, location, typed });
    }

    /// `listen_port` is the value of `https-listen-port`, if that is set.
    pub fn evaluate(self, listen_port: Option<&str>) -> Evaluation {
        let mut evaluation = Evaluation::default();
        for GivenFlag { flag, mut values, location, .. } in self.0.into_values() {
            if flag.is_switch && !values.is_empty() {
                if let [only] = values.as_slice()
                    && let Some(switch) = parse_bool(only)
                {
                    values = vec![switch.to_string()];
                } else {
                    evaluation.problems.push(Remark { location, reason: "must be true or false".to_owned() });
                    continue;
                }
            }

            values.retain(|value| !value.is_empty() && Some(value.as_str()) != flag.own_behaviour);
            if PORT_FLAGS.contains(&flag.name) {
                values.retain(|port| port != listen_port.unwrap_or(DEFAULT_PORT));
            }
            if values.is_empty() {
                continue;
            }

            match flag.class {
                Class::Already => {}
                Class::Warned => evaluation
                    .warnings
                    .push(Remark { location, reason: format!("has no effect: {}", flag.text) }),
                Class::Refused => evaluation
                    .problems
                    .push(Remark { location, reason: format!("not supported: {}", flag.text) }),
                Class::Honoured => {
                    let (name, template) = flag.text.split_once('=').expect("the row has NAME=VALUE");
                    for value in &values {
                        evaluation.flags.push((name.to_owned(), template.replace("{}", value)));
                    }
                }
            }
        }
        evaluation
    }
}
