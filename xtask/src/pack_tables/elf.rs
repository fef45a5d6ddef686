//! Finds the unwinding tables in an ELF file, and writes the file with other bytes in their place. No address changes.

use std::ops::Range;

use anyhow::{Context as _, Result, bail, ensure};
use object::elf::{self, FileHeader64, ProgramHeader64, SectionHeader64};
use object::read::elf::{FileHeader as _, SectionTable};
use object::{LittleEndian as LE, pod};

pub const EH_FRAME: &str = ".eh_frame";
pub const LSDAS: &str = ".gcc_except_table";
const TABLE_SECTIONS: [&str; 3] = [LSDAS, EH_FRAME, ".eh_frame_hdr"];
/// It overwrites the name of the LSDAs' section, so it must not be longer.
const PACKED_SECTION: &[u8] = b".packed_unwind\0";
const PT_PACKED_TABLES: elf::ProgramType = elf::ProgramType(unwind_tables::SEGMENT_TYPE);

pub struct Binary<'a> {
    bytes: &'a [u8],
    header: &'a FileHeader64<LE>,
    segments: &'a [ProgramHeader64<LE>],
    sections: SectionTable<'a, FileHeader64<LE>>,
}

pub struct Section<'a> {
    pub address: u64,
    pub bytes: &'a [u8],
}

impl<'a> Binary<'a> {
    pub fn parse(bytes: &'a [u8]) -> Result<Self> {
        let header = FileHeader64::<LE>::parse(bytes).context("it is not a 64-bit ELF file")?;
        header.endian().context("it is not little-endian")?;
        let segments = header.program_headers(LE, bytes)?;

        for segment in segments {
            match segment.p_type.get(LE) {
                elf::PT_INTERP => bail!("it is not static, so it would unwind with the system's library"),
                PT_PACKED_TABLES => bail!("they are compressed already"),
                _ => {}
            }
        }
        Ok(Binary { bytes, header, segments, sections: header.sections(LE, bytes)? })
    }

    pub fn is_arm64(&self) -> bool {
        self.header.e_machine.get(LE) == elf::EM_AARCH64
    }

    /// The address of the ELF header.
    pub fn base(&self) -> Result<u64> {
        let first = self.segments.iter().find(|segment| segment.p_type.get(LE) == elf::PT_LOAD);
        let first = first.context("it has no segment")?;
        ensure!(first.p_offset.get(LE) == 0, "its ELF header is not mapped");
        Ok(first.p_vaddr.get(LE))
    }

    pub fn section(&self, name: &str) -> Result<Section<'a>> {
        let (_, section) = self.find_section(name)?;
        let bytes = self.bytes.get(file_range(section)).with_context(|| format!("{name} is truncated"))?;
        Ok(Section { address: section.sh_addr.get(LE), bytes })
    }

    fn find_section(&self, name: &str) -> Result<(usize, &'a SectionHeader64<LE>)> {
        let found = self.sections.section_by_name(LE, name.as_bytes());
        let (index, section) = found.with_context(|| format!("it has no section {name}"))?;
        Ok((index.0, section))
    }

    /// The part of the file that has the three sections and nothing else.
    fn tables_range(&self) -> Result<Range<usize>> {
        let mut indices = Vec::new();
        let mut range = self.bytes.len()..0;
        for name in TABLE_SECTIONS {
            let (index, section) = self.find_section(name)?;
            indices.push(index);
            range = range.start.min(file_range(section).start)..range.end.max(file_range(section).end);
        }

        for (index, section) in self.sections.iter().enumerate() {
            let has_bytes = section.sh_type.get(LE) != elf::SHT_NOBITS && section.sh_size.get(LE) > 0;
            if has_bytes && range.contains(&file_range(section).start) && !indices.contains(&index) {
                bail!("{} is among them", String::from_utf8_lossy(self.sections.section_name(LE, section)?));
            }
        }
        Ok(range)
    }

    /// The file with `tables` in place of the three sections. Their segment ends earlier, and the rest of the file moves up.
    pub fn replace_tables(&self, tables: &[u8]) -> Result<Vec<u8>> {
        let old = self.tables_range()?;
        let saved = old.len().checked_sub(tables.len()).context("they would be larger")?;

        // A segment's offset and address must stay equal modulo its alignment.
        let alignment = self.segments.iter().map(|segment| segment.p_align.get(LE)).max().unwrap_or(1);
        let shift = saved - saved % alignment as usize;
        let layout = Layout {
            tables: old.start as u64..(old.start + tables.len()) as u64,
            old_end: old.end as u64,
            shift: shift as u64,
        };

        let mut file = [&self.bytes[..old.start], tables].concat();
        file.resize(old.end - shift, 0);
        file.extend_from_slice(&self.bytes[old.end..]);

        let (segments, address) = self.moved_segments(&layout)?;
        let sections = self.moved_sections(&layout, address)?;
        let mut header = *self.header;
        header.e_shoff.set(LE, layout.moved(header.e_shoff.get(LE)));

        let names = sections[self.header.shstrndx(LE, self.bytes)? as usize].sh_offset.get(LE);
        let name = names + u64::from(self.find_section(LSDAS)?.1.sh_name.get(LE));
        for (offset, bytes) in [
            (0, pod::bytes_of(&header)),
            (header.e_phoff.get(LE), pod::bytes_of_slice(&segments)),
            (header.e_shoff.get(LE), pod::bytes_of_slice(&sections)),
            (name, PACKED_SECTION),
        ] {
            file[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        }
        Ok(file)
    }

    /// The new program headers, and the address of the tables.
    fn moved_segments(&self, layout: &Layout) -> Result<(Vec<ProgramHeader64<LE>>, u64)> {
        let mut segments = self.segments.to_vec();
        let holder = segments.iter_mut().find(|segment| {
            segment.p_type.get(LE) == elf::PT_LOAD
                && !segment.p_flags.get(LE).contains(elf::PF_W)
                && segment.p_offset.get(LE) <= layout.tables.start
                && segment.p_offset.get(LE) + segment.p_memsz.get(LE) == layout.old_end
        });
        let holder = holder.context("they are not at the end of a read-only segment")?;
        let address = holder.p_vaddr.get(LE) + layout.tables.start - holder.p_offset.get(LE);
        set_size(holder, layout.tables.end - holder.p_offset.get(LE));

        for segment in &mut segments {
            segment.p_offset.set(LE, layout.moved(segment.p_offset.get(LE)));
        }

        let locator = segments.iter_mut().find(|segment| segment.p_type.get(LE) == elf::PT_GNU_EH_FRAME);
        let locator = locator.context("it has no program header for them")?;
        locator.p_type.set(LE, PT_PACKED_TABLES);
        locator.p_offset.set(LE, layout.tables.start);
        locator.p_vaddr.set(LE, address);
        locator.p_paddr.set(LE, address);
        locator.p_align.set(LE, 1);
        set_size(locator, layout.tables.end - layout.tables.start);
        Ok((segments, address))
    }

    /// Only tools such as `strip` read these. One section describes the new tables, and two stay empty, so that no index changes.
    fn moved_sections(&self, layout: &Layout, address: u64) -> Result<Vec<SectionHeader64<LE>>> {
        let mut sections: Vec<_> = self.sections.iter().copied().collect();
        for section in &mut sections {
            section.sh_offset.set(LE, layout.moved(section.sh_offset.get(LE)));
        }

        for name in TABLE_SECTIONS {
            let section = &mut sections[self.find_section(name)?.0];
            section.sh_offset.set(LE, layout.tables.start);
            section.sh_addr.set(LE, address);
            section.sh_addralign.set(LE, 1);
            section.sh_size.set(LE, if name == LSDAS { layout.tables.end - layout.tables.start } else { 0 });
        }
        Ok(sections)
    }
}

/// Offsets in the file.
struct Layout {
    /// The new tables.
    tables: Range<u64>,
    /// The end of the old ones.
    old_end: u64,
    /// How far everything after those moves.
    shift: u64,
}

impl Layout {
    fn moved(&self, offset: u64) -> u64 {
        if offset >= self.old_end { offset - self.shift } else { offset }
    }
}

fn set_size(segment: &mut ProgramHeader64<LE>, size: u64) {
    segment.p_filesz.set(LE, size);
    segment.p_memsz.set(LE, size);
}

fn file_range(section: &SectionHeader64<LE>) -> Range<usize> {
    let start = section.sh_offset.get(LE) as usize;
    start..start + section.sh_size.get(LE) as usize
}
