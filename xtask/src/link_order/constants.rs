//! Finds the constants that functions use, by following an object file's relocations.
//!
//! lld orders sections by the names of their symbols, and most constants have only a section symbol, which has no name. So those get
//! the name of their section.

use std::collections::{HashMap, HashSet};

use anyhow::{Result, ensure};
use object::elf::{self, FileHeader64, Rela64};
use object::read::elf::{
    FileHeader as _, Rela as _, SectionHeader as _, SectionTable, Sym as _, SymbolTable,
};
use object::{LittleEndian as LE, SectionIndex, SymbolIndex};

/// A larger constant fills pages of its own, and would only spread the others.
const MAX_CONSTANT_BYTES: u64 = 16 << 10;

type Header = FileHeader64<LE>;

/// The symbols of the constants that `functions` use, in that order. It names those in `object` that had no name.
pub fn used_by(object: &mut [u8], functions: &[String]) -> Result<Vec<String>> {
    let file = Object::parse(object)?;
    let defined = file.functions()?;

    let mut constants = Vec::new();
    let mut visited = HashSet::new();
    for &section in functions.iter().filter_map(|name| defined.get(name.as_bytes())) {
        file.collect_constants(section, &mut visited, &mut constants)?;
    }

    let mut names = Vec::new();
    let mut renamed = Vec::new();
    let table_offset = file.sections.section(file.symbols.section()).map_or(0, |table| table.sh_offset(LE));
    for (index, section) in constants {
        let mut name = file.symbols.symbol(index)?.st_name(LE);
        if name == 0 {
            ensure!(file.has_one_string_table, "its sections and symbols have separate string tables");
            name = file.sections.section(section)?.sh_name(LE);
            renamed.push((table_offset as usize + index.0 * size_of::<elf::Sym64<LE>>(), name));
        }
        names.push(str::from_utf8(file.symbols.strings().get(name).unwrap_or_default())?.to_owned());
    }

    // A symbol starts with its name.
    for (offset, name) in renamed {
        object[offset..][..size_of::<u32>()].copy_from_slice(&name.to_le_bytes());
    }
    Ok(names)
}

struct Object<'a> {
    sections: SectionTable<'a, Header>,
    symbols: SymbolTable<'a, Header>,
    /// By the section that they apply to.
    relocations: HashMap<SectionIndex, &'a [Rela64<LE>]>,
    /// As LLVM writes it.
    has_one_string_table: bool,
}

impl<'a> Object<'a> {
    fn parse(bytes: &'a [u8]) -> Result<Self> {
        let header = Header::parse(bytes)?;
        let sections = header.sections(LE, bytes)?;
        let symbols = sections.symbols(LE, bytes, elf::SHT_SYMTAB)?;
        let has_one_string_table = symbols.string_section().0 == header.shstrndx(LE, bytes)? as usize;

        let mut relocations = HashMap::new();
        for section in sections.iter() {
            if let Some((entries, _)) = section.rela(LE, bytes)? {
                relocations.insert(section.info_link(LE), entries);
            }
        }
        Ok(Object { sections, symbols, relocations, has_one_string_table })
    }

    /// The section of each function.
    fn functions(&self) -> Result<HashMap<&'a [u8], SectionIndex>> {
        let mut functions = HashMap::new();
        for (index, symbol) in self.symbols.enumerate() {
            if symbol.st_type() == elf::STT_FUNC
                && let Some(section) = self.symbols.symbol_section(LE, symbol, index)?
            {
                functions.insert(self.symbols.symbol_name(LE, symbol)?, section);
            }
        }
        Ok(functions)
    }

    /// Adds the constants that `user` points to, also through tables of pointers.
    fn collect_constants(
        &self,
        user: SectionIndex,
        visited: &mut HashSet<SectionIndex>,
        constants: &mut Vec<(SymbolIndex, SectionIndex)>,
    ) -> Result<()> {
        let relocations = self.relocations.get(&user).copied().unwrap_or_default();
        for index in relocations.iter().filter_map(|relocation| relocation.symbol(LE, false)) {
            let Some(target) = self.symbols.symbol_section(LE, self.symbols.symbol(index)?, index)? else {
                continue;
            };

            // The linker pools the contents of mergeable sections, so they have no place of their own.
            let section = self.sections.section(target)?;
            let flags = section.sh_flags(LE);
            if flags.contains(elf::SHF_EXECINSTR) || flags.contains(elf::SHF_MERGE) || !visited.insert(target)
            {
                continue;
            }

            if section.sh_size(LE) <= MAX_CONSTANT_BYTES {
                constants.push((index, target));
            }
            self.collect_constants(target, visited, constants)?;
        }
        Ok(())
    }
}
