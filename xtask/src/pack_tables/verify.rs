//! Checks with gimli's parser that the compressed tables tell the unwinder the same about every function as the original ones.

use anyhow::{Context as _, Result, ensure};
use gimli::{
    BaseAddresses, CallFrameInstruction, EhFrame, EhFrameOffset, LittleEndian, Pointer, UnwindSection,
};
use unwind_tables::{Block, FrameEntry, Tables};

use super::frames::{Fde, Frames};

pub fn check_tables(frames: &Frames<'_>, tables: Tables<'_>) -> Result<()> {
    let mut fdes = frames.fdes.iter().peekable();
    while let Some(first) = fdes.peek() {
        let address = first.initial_address();
        let block = tables.block_for(address - frames.base).unwrap_or_default();
        ensure!(starts_at(&block, address - frames.base), "no block starts at {address:#x}");

        for (function, fde) in block.functions().zip(&mut fdes) {
            check_entry(frames, fde, &function.to_frame_entry(frames.base))
                .with_context(|| format!("the function at {:#x} has changed", fde.initial_address()))?;
        }
    }
    Ok(())
}

fn starts_at(block: &Block, offset: u64) -> bool {
    block.functions().next().is_some_and(|function| function.code.start == offset)
}

fn check_entry<'a>(frames: &Frames<'a>, original: &Fde<'a>, entry: &FrameEntry) -> Result<()> {
    // At address zero, a pointer into the entry is an offset.
    let bases = BaseAddresses::default().set_eh_frame(0);
    let section = EhFrame::new(&entry.bytes, LittleEndian);
    let rebuilt =
        section.fde_from_offset(&bases, EhFrameOffset(entry.fde_offset), EhFrame::cie_from_offset)?;

    let before = Meaning::of(original, frames.eh_frame.bytes, frames.vendor)?;
    let after = Meaning::of(&rebuilt, &entry.bytes, frames.vendor)?;
    ensure!(before == after, "from {before:x?} to {after:x?}");

    // A pointer to itself is a distance of zero, which libgcc takes for no LSDA.
    let target = rebuilt.lsda().context("it has no field for an LSDA")?.direct()? as usize;
    let is_inside_fde = target < entry.fde_offset + 4 + rebuilt.entry_len();
    let lsda = if is_inside_fde { &[] } else { &entry.bytes[target..] };
    ensure!(lsda == frames.lsda(original)?, "its LSDA differs");
    Ok(())
}

/// What an FDE and its CIE say, without how they write it.
#[derive(Debug, PartialEq)]
struct Meaning<'a> {
    code: std::ops::Range<u64>,
    factors: (u64, i64, gimli::Register),
    personality: Option<Pointer>,
    is_signal_frame: bool,
    /// Those of the CIE and those of the FDE, each with the bytes of its expression.
    instructions: [Vec<(CallFrameInstruction<usize>, &'a [u8])>; 2],
}

impl<'a> Meaning<'a> {
    fn of(fde: &Fde<'a>, eh_frame: &'a [u8], vendor: gimli::Vendor) -> Result<Self> {
        let mut section = EhFrame::new(eh_frame, LittleEndian);
        section.set_vendor(vendor);
        let bases = BaseAddresses::default();
        let cie = fde.cie();

        let mut instructions = [Vec::new(), Vec::new()];
        let sources = [cie.instructions(&section, &bases), fde.instructions(&section, &bases)];
        for (list, mut source) in instructions.iter_mut().zip(sources) {
            while let Some(mut instruction) = source.next()? {
                let expression = take_expression(&mut instruction, eh_frame);
                if instruction != CallFrameInstruction::Nop {
                    list.push((instruction, expression));
                }
            }
        }

        Ok(Meaning {
            code: fde.initial_address()..fde.end_address(),
            factors: (
                cie.code_alignment_factor(),
                cie.data_alignment_factor(),
                cie.return_address_register(),
            ),
            personality: cie.personality().filter(|pointer| pointer.pointer() != 0),
            is_signal_frame: cie.is_signal_trampoline(),
            instructions,
        })
    }
}

/// Returns the instruction's expression, and clears its place in the section, which differs.
fn take_expression<'a>(instruction: &mut CallFrameInstruction<usize>, eh_frame: &'a [u8]) -> &'a [u8] {
    match instruction {
        CallFrameInstruction::DefCfaExpression { expression }
        | CallFrameInstruction::Expression { expression, .. }
        | CallFrameInstruction::ValExpression { expression, .. } => {
            &eh_frame[std::mem::take(&mut expression.offset)..][..expression.length]
        }
        _ => &[],
    }
}
