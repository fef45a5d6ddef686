//! Links the binary so that the functions which a machine runs are side by side, and so are their constants (ADR 56).

mod constants;
mod list;

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use object::LittleEndian as LE;
use object::elf::{self, FileHeader64};
use object::read::elf::{FileHeader as _, Sym as _};

use crate::system;
use list::List;

#[derive(clap::Args)]
pub struct Options {
    /// The list of functions
    #[arg(long)]
    list: PathBuf,
    /// A file of symbols that follow those of the list
    #[arg(long)]
    then: Option<PathBuf>,
    /// The C compiler, and the arguments with which it runs lld
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// Links twice: once to learn the symbols, and then in order.
pub fn link(options: &Options) -> Result<()> {
    let list = List::parse(&read_text(&options.list)?)
        .with_context(|| format!("cannot parse {}", options.list.display()))?;
    let (compiler, arguments) = options.command.split_first().context("there is no command")?;
    let mut arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let output =
        *arguments.iter().skip_while(|&&word| word != "-o").nth(1).context("the command has no -o")?;

    system::run(compiler, &arguments, Path::new("."))?;
    let mut functions = list.select(functions_of(&read(output)?)?);
    if let Some(file) = &options.then {
        functions.extend(read_text(file)?.lines().map(str::to_owned));
    }

    // Link-time optimisation leaves all Rust code in one object.
    let objects = arguments.iter().filter(|word| Path::new(word).extension().is_some_and(|end| end == "o"));
    let mut symbols = functions.clone();
    for path in objects {
        let mut object = read(path)?;
        let used =
            constants::used_by(&mut object, &functions).with_context(|| format!("cannot read {path}"))?;
        if !used.is_empty() {
            std::fs::write(path, object).with_context(|| format!("cannot write {path}"))?;
            symbols.extend(used);
        }
    }

    let order = format!("{output}.order");
    std::fs::write(&order, symbols.join("\n")).with_context(|| format!("cannot write {order}"))?;
    let flag = format!("-Wl,--symbol-ordering-file={order},--no-warn-symbol-ordering");
    arguments.push(&flag);
    system::run(compiler, &arguments, Path::new("."))?;
    Ok(())
}

/// Writes the list for a `trace`, each line of which has a group, a tab and a symbol.
pub fn write_list(trace: &Path, list: &Path) -> Result<()> {
    let trace = read_text(trace)?;
    let entries: Option<Vec<_>> = trace.lines().map(|line| line.split_once('\t')).collect();
    let entries = entries.context("a line of the trace has no tab")?;
    ensure!(!entries.is_empty(), "the trace is empty");

    std::fs::write(list, list::format(&entries)).with_context(|| format!("cannot write {}", list.display()))
}

/// The names of a binary's functions, by address. Neighbours often call each other, so a group keeps that order.
fn functions_of(binary: &[u8]) -> Result<Vec<String>> {
    let table =
        FileHeader64::<LE>::parse(binary)?.sections(LE, binary)?.symbols(LE, binary, elf::SHT_SYMTAB)?;
    let mut functions = Vec::new();
    for symbol in table.iter().filter(|symbol| symbol.st_type() == elf::STT_FUNC) {
        functions.push((symbol.st_value(LE), str::from_utf8(table.symbol_name(LE, symbol)?)?));
    }
    ensure!(!functions.is_empty(), "the binary has no symbols");
    functions.sort_unstable();

    let mut seen = HashSet::new();
    Ok(functions
        .into_iter()
        .filter(|(_, name)| seen.insert(*name))
        .map(|(_, name)| name.to_owned())
        .collect())
}

fn read(path: &str) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("cannot read {path}"))
}

fn read_text(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROGRAM: &str = r#"
        #![no_std]
        #[unsafe(no_mangle)] pub extern "C" fn never() -> &'static u8 { &b"the text of a function that never ran, and is in no list"[0] }
        #[unsafe(no_mangle)] pub extern "C" fn start() -> &'static u8 { &b"the text of a function that runs once, at the very start"[0] }
        #[unsafe(no_mangle)] pub extern "C" fn idle() -> &'static &'static [u8; 54] { &b"the text behind a pointer of a function that stays hot" }
    "#;

    #[test]
    fn functions_and_their_constants_follow_a_list_that_is_partly_stale() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let text = |name: &str| path(name).to_str().unwrap().to_owned();
        let rustc = |arguments: &[&str]| {
            String::from_utf8(system::run("rustc", arguments, &system::repository()).unwrap()).unwrap()
        };

        std::fs::write(path("program.rs"), PROGRAM).unwrap();
        rustc(&["-O", "--crate-type=lib", "--emit=obj", &text("program.rs"), "-o", &text("program.o")]);
        std::fs::write(path("trace"), "idle\tidle\nidle\tremoved\nstart\tstart\n").unwrap();
        write_list(&path("trace"), &path("list")).unwrap();

        let lld = format!("-B{}/../bin/gcc-ld", rustc(&["--print=target-libdir"]).trim());
        let command =
            ["cc", "-nostdlib", "-shared", &lld, "-fuse-ld=lld", &text("program.o"), "-o", &text("program")];
        link(&Options { list: path("list"), then: None, command: command.map(str::to_owned).into() })
            .unwrap();

        let binary = read(&text("program")).unwrap();
        assert_eq!(functions_of(&binary).unwrap(), ["idle", "start", "never"]);
        let position =
            |text: &str| binary.windows(text.len()).position(|bytes| bytes == text.as_bytes()).unwrap();
        assert!(["stays hot", "runs once", "never ran"].map(position).is_sorted());
    }
}
