//! Replaces a static binary's unwinding tables with their compressed form (ADR 50).

mod elf;
mod frames;
mod verify;

use std::path::Path;

use anyhow::{Context as _, Result};

/// Writes `binary` with compressed tables to `output`, and only if each function reads back as it was.
pub fn run(binary: &Path, output: &Path) -> Result<()> {
    let original = std::fs::read(binary).with_context(|| format!("cannot read {}", binary.display()))?;
    let packed =
        pack(&original).with_context(|| format!("cannot compress the tables of {}", binary.display()))?;

    let write = || {
        std::fs::write(output, &packed)?;
        std::fs::set_permissions(output, std::fs::metadata(binary)?.permissions())
    };
    write().with_context(|| format!("cannot write {}", output.display()))
}

fn pack(original: &[u8]) -> Result<Vec<u8>> {
    let binary = elf::Binary::parse(original)?;
    let frames = frames::Frames::of(&binary)?;

    let tables = unwind_tables::pack(&frames.functions()?)?;
    verify::check_tables(&frames, unwind_tables::Tables(&tables))?;
    binary.replace_tables(&tables)
}
