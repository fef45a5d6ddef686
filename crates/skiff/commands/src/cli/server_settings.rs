//! The settings that a server runs with, which its snapshots carry to a new machine.

use std::ffi::OsString;

use backup::{FlagValues, ServerService};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, CommandFactory as _};

use crate::cli::Flags;

/// What `skiff snapshot` must know of the installer and of the server's flags.
pub const SERVICE: ServerService = ServerService {
    data_dir: installer::installed::installed_data_dir,
    add_variables: installer::installed::add_server_variables,
    flag_names,
};

/// With the global ones.
fn server_flags(program: &clap::Command) -> impl Iterator<Item = &Arg> {
    let own = program.find_subcommand("server").into_iter().flat_map(clap::Command::get_arguments);
    own.chain(program.get_arguments().filter(|flag| flag.is_global_set()))
}

fn flag_names() -> Vec<String> {
    server_flags(&Flags::command()).filter_map(Arg::get_long).map(str::to_owned).collect()
}

/// The flags that the completed command line of a server sets, with those of its variables.
pub fn given_flags(words: &[OsString]) -> Result<FlagValues, clap::Error> {
    let mut program = Flags::command();
    let matches = program.try_get_matches_from_mut(words)?;
    let mut given = FlagValues::new();
    let Some(matches) = matches.subcommand_matches("server") else { return Ok(given) };

    for flag in server_flags(&program) {
        let (id, Some(name)) = (flag.get_id().as_str(), flag.get_long()) else { continue };
        // `--help` has no value at all.
        let is_given = matches.ids().any(|other| other == id)
            && matches.value_source(id) != Some(ValueSource::DefaultValue);
        if !is_given {
            continue;
        }

        let values = match flag.get_action() {
            ArgAction::SetTrue => vec![matches.get_flag(id).to_string()],
            _ => matches
                .get_raw(id)
                .into_iter()
                .flatten()
                .map(|value| value.to_string_lossy().into_owned())
                .collect(),
        };
        given.insert(name.to_owned(), values);
    }
    Ok(given)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_flag_is_noted_by_its_long_name_and_no_default_is() {
        let line = "skiff --log-level debug server -d /d --disable-agent --etcd-s3 --disable a,b --kubelet-arg x=1,2 --kubelet-arg y=3";
        let given = given_flags(&Vec::from_iter(line.split(' ').map(OsString::from))).expect("valid");

        let expected = [
            ("data-dir", "/d"),
            ("disable", "a b"),
            ("disable-agent", "true"),
            ("etcd-s3", "true"),
            ("kubelet-arg", "x=1,2 y=3"),
            ("log-level", "debug"),
        ];
        for (name, values) in expected {
            assert_eq!(given[name].join(" "), values);
            assert!(flag_names().iter().any(|known| known == name), "{name}");
        }
        assert!(!given.contains_key("cluster-domain") && !given.contains_key("cluster-init"));
    }
}
