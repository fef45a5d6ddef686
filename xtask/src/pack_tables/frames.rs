//! Reads the functions of `.eh_frame` and `.gcc_except_table`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use gimli::{
    BaseAddresses, CieOrFde, EhFrame, EndianSlice, LittleEndian, Pointer, Reader as _, UnwindSection,
};
use unwind_tables::{FrameRules, Function, Personality};

use super::elf::{self, Binary, Section};

pub type Bytes<'a> = EndianSlice<'a, LittleEndian>;
pub type Fde<'a> = gimli::FrameDescriptionEntry<Bytes<'a>>;

/// A binary's uncompressed tables.
pub struct Frames<'a> {
    /// The address of the ELF header.
    pub base: u64,
    pub vendor: gimli::Vendor,
    pub eh_frame: Section<'a>,
    /// In the order of their addresses.
    pub fdes: Vec<Fde<'a>>,
    lsdas: Section<'a>,
    /// An LSDA does not state its length, so it counts as reaching to the next one.
    lsda_starts: BTreeSet<u64>,
}

impl<'a> Frames<'a> {
    pub fn of(binary: &Binary<'a>) -> Result<Self> {
        let eh_frame = binary.section(elf::EH_FRAME)?;
        let section = EhFrame::new(eh_frame.bytes, LittleEndian);
        let bases = BaseAddresses::default().set_eh_frame(eh_frame.address);

        let mut fdes = Vec::new();
        let mut entries = section.entries(&bases);
        while let Some(entry) = entries.next().context("invalid entry in .eh_frame")? {
            if let CieOrFde::Fde(partial) = entry {
                fdes.push(partial.parse(EhFrame::cie_from_offset).context("invalid FDE")?);
            }
        }
        fdes.retain(|fde| fde.len() > 0);
        fdes.sort_by_key(Fde::initial_address);

        let lsda_starts = fdes.iter().filter_map(|fde| Some(fde.lsda()?.pointer())).collect();
        let vendor = if binary.is_arm64() { gimli::Vendor::AArch64 } else { gimli::Vendor::Default };
        Ok(Frames {
            base: binary.base()?,
            vendor,
            eh_frame,
            fdes,
            lsdas: binary.section(elf::LSDAS)?,
            lsda_starts,
        })
    }

    pub fn functions(&self) -> Result<Vec<Function<'a>>> {
        let describe = |fde: &Fde<'a>| {
            self.function(fde).with_context(|| format!("the function at {:#x}", fde.initial_address()))
        };
        self.fdes.iter().map(describe).collect()
    }

    fn function(&self, fde: &Fde<'a>) -> Result<Function<'a>> {
        // gimli does not give instructions as bytes. They follow the CIE's offset, the code range and the augmentation's data.
        let address_size = match fde.cie().fde_address_encoding().map(gimli::DwEhPe::format) {
            None | Some(gimli::DW_EH_PE_absptr | gimli::DW_EH_PE_udata8 | gimli::DW_EH_PE_sdata8) => 8,
            Some(gimli::DW_EH_PE_udata4 | gimli::DW_EH_PE_sdata4) => 4,
            Some(other) => bail!("its addresses have the unknown form {other}"),
        };
        let mut rest = self.record(fde.offset(), fde.entry_len());
        rest.skip(4 + 2 * address_size)?;
        skip_augmentation_data(fde.cie(), &mut rest)?;

        Ok(Function {
            code: fde.initial_address() - self.base..fde.end_address() - self.base,
            rules: self.rules(fde.cie())?,
            instructions: rest.slice(),
            lsda: self.lsda(fde)?,
        })
    }

    fn rules(&self, cie: &gimli::CommonInformationEntry<Bytes<'a>>) -> Result<FrameRules<'a>> {
        ensure!(cie.version() == 1, "its CIE has version {}", cie.version());
        // The ID, the version and the augmentation's letters.
        let mut rest = self.record(cie.offset(), cie.entry_len());
        rest.skip(5)?;
        rest.read_null_terminated_slice()?;

        let start = rest.slice();
        rest.skip_leb128()?;
        rest.skip_leb128()?;
        rest.skip(1)?;
        let factors = &start[..start.len() - rest.len()];
        skip_augmentation_data(cie, &mut rest)?;

        let personality = match cie.personality() {
            None => Personality::None,
            Some(Pointer::Direct(address)) => Personality::Direct(address - self.base),
            Some(Pointer::Indirect(address)) => Personality::Indirect(address - self.base),
        };
        Ok(FrameRules {
            factors,
            personality,
            is_signal_frame: cie.is_signal_trampoline(),
            instructions: rest.slice(),
        })
    }

    /// A CIE or an FDE, after its length.
    fn record(&self, offset: usize, length: usize) -> Bytes<'a> {
        Bytes::new(&self.eh_frame.bytes[offset + 4..][..length], LittleEndian)
    }

    /// It is copied to another address, so it must have no pointer that is read. The table of types may have some, but the
    /// personality routines of Rust and C do not look at that.
    pub fn lsda(&self, fde: &Fde<'a>) -> Result<&'a [u8]> {
        let Some(pointer) = fde.lsda() else { return Ok(&[]) };
        let address = pointer.direct()?;

        let offset = |address: u64| address.wrapping_sub(self.lsdas.address) as usize;
        let end =
            self.lsda_starts.range(address + 1..).next().map_or(self.lsdas.bytes.len(), |next| offset(*next));
        let lsda = self.lsdas.bytes.get(offset(address)..end).context("its LSDA is in another section")?;

        ensure!(lsda.first() == Some(&gimli::DW_EH_PE_omit.0), "its landing pads count from another address");
        Ok(lsda)
    }
}

fn skip_augmentation_data(
    cie: &gimli::CommonInformationEntry<Bytes<'_>>,
    rest: &mut Bytes<'_>,
) -> Result<()> {
    if cie.augmentation().is_some() {
        let length = rest.read_uleb128()?;
        rest.skip(length as usize)?;
    }
    Ok(())
}
