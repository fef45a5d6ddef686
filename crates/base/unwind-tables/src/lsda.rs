//! Splits LSDAs into columns that compress better than they do, and joins those again.
//!
//! Most of an LSDA is its table of call sites, whose offsets count from the function's start. As distances from the previous call
//! site, they are small and repeat. The Itanium C++ ABI describes the layout in "Exception Handling Tables".

use crate::encoding::{Reader, write_bytes, write_number};

/// DWARF's `DW_EH_PE_*`, which say how a field is written.
const OMITTED: u8 = 0xff;
const LEB128: u8 = 0x01;

/// What surrounds each table; the call sites' gaps and actions; their lengths; their landing pads.
pub(crate) type Columns = [Vec<u8>; 4];

struct CallSite {
    start: u64,
    length: u64,
    /// 0 if it has none.
    landing_pad: u64,
    action: u64,
}

impl CallSite {
    fn read(table: &mut Reader<'_>) -> Option<Self> {
        Some(CallSite {
            start: table.number()?,
            length: table.number()?,
            landing_pad: table.number()?,
            action: table.number()?,
        })
    }

    fn write(&self, table: &mut Vec<u8>) {
        for number in [self.start, self.length, self.landing_pad, self.action] {
            write_number(table, number);
        }
    }
}

/// Appends an LSDA to the columns. One of another form stays whole.
pub(crate) fn split(lsda: &[u8], columns: &mut Columns) {
    let [frames, gaps, lengths, pads] = columns;
    let (head, sites, tail) = parse(lsda).unwrap_or((lsda, Vec::new(), &[]));
    write_bytes(frames, head);
    write_number(frames, sites.len() as u64);
    write_bytes(frames, tail);

    let (mut end, mut last_pad) = (0, 0);
    for site in sites {
        write_number(gaps, site.start.wrapping_sub(end));
        write_number(gaps, site.action);
        write_number(lengths, site.length);
        end = site.start.wrapping_add(site.length);

        if site.landing_pad == 0 {
            write_number(pads, 0);
        } else {
            // The lowest bit is the sign.
            let distance = site.landing_pad.abs_diff(last_pad) << 1 | u64::from(site.landing_pad < last_pad);
            write_number(pads, distance + 1);
            last_pad = site.landing_pad;
        }
    }
}

/// The bytes before the call sites, those, and the bytes after them. `None` unless [`join`] would write the same table.
fn parse(lsda: &[u8]) -> Option<(&[u8], Vec<CallSite>, &[u8])> {
    let &[OMITTED, type_encoding, ref rest @ ..] = lsda else { return None };
    let mut rest = Reader(rest);
    if type_encoding != OMITTED {
        rest.number()?;
    }
    rest.0 = rest.0.strip_prefix(&[LEB128])?;
    let table = rest.bytes()?;

    let mut sites = Vec::new();
    let mut unread = Reader(table);
    while !unread.0.is_empty() {
        sites.push(CallSite::read(&mut unread).filter(|site| u32::try_from(site.landing_pad).is_ok())?);
    }

    // A number can be padded.
    let mut rewritten = Vec::new();
    sites.iter().for_each(|site| site.write(&mut rewritten));
    (rewritten == table).then_some((&lsda[..lsda.len() - rest.0.len() - table.len()], sites, rest.0))
}

/// All LSDAs of the columns, each after its length. `None` if the columns are damaged.
pub(crate) fn join(columns: &Columns) -> Option<Vec<u8>> {
    let [mut frames, mut gaps, mut lengths, mut pads] = columns.each_ref().map(|column| Reader(column));
    let mut all = Vec::new();
    let mut lsda = Vec::new();
    while !frames.0.is_empty() {
        lsda.clear();
        lsda.extend_from_slice(frames.bytes()?);

        let (mut end, mut last_pad) = (0_u64, 0_u64);
        for _ in 0..frames.number()? {
            let start = end.wrapping_add(gaps.number()?);
            let length = lengths.number()?;
            end = start.wrapping_add(length);

            let mut landing_pad = 0;
            if let Some(distance) = pads.number()?.checked_sub(1) {
                let is_earlier = distance & 1 == 1;
                last_pad = if is_earlier {
                    last_pad.checked_sub(distance >> 1)?
                } else {
                    last_pad.checked_add(distance >> 1)?
                };
                landing_pad = last_pad;
            }
            CallSite { start, length, landing_pad, action: gaps.number()? }.write(&mut lsda);
        }

        lsda.extend_from_slice(frames.bytes()?);
        write_bytes(&mut all, &lsda);
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_is_joined_as_it_was() {
        // The landing pads go forward, are absent, and go back. The last call site starts before the one above it.
        let sites = [0, 5, 0xc8, 1, 0, 5, 9, 0, 0, 14, 2, 90, 1, 3, 1, 90, 0];
        let plain = [&[OMITTED, OMITTED, LEB128, 17][..], &sites, &[0, 0]].concat();
        let with_types = [&[OMITTED, 0x9b, 0x99, 0, LEB128, 17][..], &sites, &[1, 0, 7]].concat();
        let padded_number = [OMITTED, OMITTED, LEB128, 5, 0x80, 0, 5, 0, 0];
        let fixed_size = [OMITTED, OMITTED, 0x03, 4, 1, 2, 3, 4];
        assert!(
            [&plain, &with_types]
                .iter()
                .all(|lsda| parse(lsda).is_some_and(|(_, sites, _)| sites.len() == 4))
        );

        let mut columns = Columns::default();
        let mut expected = Vec::new();
        for lsda in [&plain[..], &[], &with_types, &padded_number, &fixed_size, &plain[..9]] {
            split(lsda, &mut columns);
            write_bytes(&mut expected, lsda);
        }
        assert_eq!(join(&columns), Some(expected));

        columns[3].pop();
        assert_eq!(join(&columns), None);
    }
}
