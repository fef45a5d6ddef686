//! What the unwinder needs to know about one function, and the entries of `.eh_frame` that tell it.
//!
//! The Linux Standard Base describes those entries in "Exception Frames".

use std::ops::Range;

// DWARF's `DW_EH_PE_*`, which say how a pointer is written.
const ABSOLUTE: u8 = 0x00;
const RELATIVE_32_BITS: u8 = 0x1b;
const INDIRECT: u8 = 0x80;

/// A function's FDE, with its CIE and LSDA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function<'a> {
    /// Its machine code.
    pub code: Range<u64>,
    /// Its CIE.
    pub rules: FrameRules<'a>,
    /// The call frame instructions that follow those of the CIE.
    pub instructions: &'a [u8],
    /// Its landing pads, from `.gcc_except_table`. Empty if it has none.
    pub lsda: &'a [u8],
}

/// The contents of a CIE, which many functions share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameRules<'a> {
    /// The code and data alignment factors and the return address register, as the CIE has them.
    pub factors: &'a [u8],
    /// The routine that reads the LSDA.
    pub personality: Personality,
    /// Whether signal handlers return to the function.
    pub is_signal_frame: bool,
    /// The initial call frame instructions.
    pub instructions: &'a [u8],
}

/// Where a personality routine is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Personality {
    /// There is none.
    None,
    /// The routine's address.
    Direct(u64),
    /// The address of a pointer to it.
    Indirect(u64),
}

/// A CIE, an FDE and an LSDA in a row. They refer to each other by distance, so they are valid at any address.
#[derive(Debug)]
pub struct FrameEntry {
    /// All three.
    pub bytes: Vec<u8>,
    /// Where the FDE starts.
    pub fde_offset: usize,
}

impl Function<'_> {
    /// Its entries, for a binary whose ELF header is at the address `base`.
    pub fn to_frame_entry(&self, base: u64) -> FrameEntry {
        let mut bytes = Vec::new();
        write_record(&mut bytes, &self.rules.to_cie(base));
        let fde_offset = bytes.len();

        // The distance back to the CIE counts from its own field, which follows the length.
        let mut fde = (fde_offset as u32 + 4).to_le_bytes().to_vec();
        fde.extend(base.wrapping_add(self.code.start).to_le_bytes());
        fde.extend(self.code.end.wrapping_sub(self.code.start).to_le_bytes());

        // The LSDA follows the FDE. A distance of zero means that there is none.
        let rest = 4 + self.instructions.len();
        let distance = if self.lsda.is_empty() { 0 } else { rest + padding(fde.len() + 1 + rest) };
        fde.push(4);
        fde.extend((distance as u32).to_le_bytes());
        fde.extend_from_slice(self.instructions);

        write_record(&mut bytes, &fde);
        bytes.extend_from_slice(self.lsda);
        FrameEntry { bytes, fde_offset }
    }
}

impl FrameRules<'_> {
    /// The body of a CIE. Without the augmentation `R`, its FDE has absolute addresses.
    fn to_cie(self, base: u64) -> Vec<u8> {
        // The ID of all CIEs, and the version.
        let mut cie = vec![0, 0, 0, 0, 1];
        cie.extend_from_slice(if self.is_signal_frame { b"zPLS\0" } else { b"zPL\0" });
        cie.extend_from_slice(self.factors);

        let (encoding, address) = match self.personality {
            Personality::None => (ABSOLUTE, 0),
            Personality::Direct(offset) => (ABSOLUTE, base.wrapping_add(offset)),
            Personality::Indirect(offset) => (ABSOLUTE | INDIRECT, base.wrapping_add(offset)),
        };
        // The length of the data of `P` and `L`, and that data.
        cie.extend([10, encoding]);
        cie.extend(address.to_le_bytes());
        cie.push(RELATIVE_32_BITS);

        cie.extend_from_slice(self.instructions);
        cie
    }
}

/// Appends a CIE or an FDE after its length. A zero is the instruction `DW_CFA_nop`.
fn write_record(out: &mut Vec<u8>, body: &[u8]) {
    let padding = padding(body.len());
    out.extend(((body.len() + padding) as u32).to_le_bytes());
    out.extend_from_slice(body);
    out.resize(out.len() + padding, 0);
}

/// What a body lacks for its record to be a multiple of a pointer's size.
fn padding(body_length: usize) -> usize {
    let length = 4 + body_length;
    length.next_multiple_of(8) - length
}
