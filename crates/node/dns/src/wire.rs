//! Operations on encoded DNS messages (RFC 1035, 4.1) that leave the data of their records as it is. Pure.

use crate::message::record_type;

const HEADER_BYTES: usize = 12;
/// Offsets of the counts in the header.
const QUESTION_COUNT: usize = 4;
const ANSWER_COUNT: usize = 6;
const AUTHORITY_COUNT: usize = 8;
const ADDITIONAL_COUNT: usize = 10;
/// Flags in the third byte of the header.
const RESPONSE: u8 = 0x80;
const TRUNCATED: u8 = 0x02;
const FORMAT_ERROR: u8 = 1;
/// SERVFAIL, NOTIMP and REFUSED.
const SERVER_ERRORS: [u8; 3] = [2, 4, 5];

/// Cuts a response after the last whole answer record that fits `limit`, and sets the TC flag. `option` is an encoded
/// OPT record to end it with, or empty. `None` if the response is malformed, or if not even its question fits.
pub fn truncate(response: &[u8], limit: usize, option: &[u8]) -> Option<Vec<u8>> {
    let limit = limit.checked_sub(option.len())?;
    let mut end = HEADER_BYTES;
    for _ in 0..read_u16(response, QUESTION_COUNT)? {
        end = skip_name(response, end)? + 4;
    }

    let mut kept: u16 = 0;
    for _ in 0..read_u16(response, ANSWER_COUNT)? {
        // The name is followed by type, class, TTL and the length of the data.
        let length_at = skip_name(response, end)? + 8;
        let next = length_at + 2 + usize::from(read_u16(response, length_at)?);
        if next > limit {
            break;
        }
        end = next;
        kept += 1;
    }
    if end > limit {
        return None;
    }

    // Compression pointers point backwards, so a prefix of the message stays valid.
    let mut cut = response.get(..end)?.to_vec();
    cut[2] |= TRUNCATED;
    cut[ANSWER_COUNT..AUTHORITY_COUNT].copy_from_slice(&kept.to_be_bytes());
    // No authority records, and no additional one but the OPT record.
    cut[AUTHORITY_COUNT..HEADER_BYTES].copy_from_slice(&[0, 0, 0, u8::from(!option.is_empty())]);
    cut.extend_from_slice(option);
    Some(cut)
}

/// Whether a message is a response with the ID and the question of `query`.
pub fn is_response_to(message: &[u8], query: &[u8]) -> bool {
    if message.len() < HEADER_BYTES || message[..2] != query[..2] || message[2] & RESPONSE == 0 {
        return false;
    }

    // Some servers omit the question when they reject a query or truncate the response. That says nothing about a name.
    if message[QUESTION_COUNT..ADDITIONAL_COUNT] == [0; 6] {
        return response_code(message) == Some(FORMAT_ERROR)
            || is_server_error(message)
            || is_truncated(message);
    }
    has_question_of(message, query)
}

/// Whether the TC flag is set.
pub fn is_truncated(response: &[u8]) -> bool {
    response.get(2).is_some_and(|flags| flags & TRUNCATED != 0)
}

/// The only question of a message.
fn question(message: &[u8]) -> Option<&[u8]> {
    if read_u16(message, QUESTION_COUNT)? != 1 {
        return None;
    }
    message.get(HEADER_BYTES..skip_name(message, HEADER_BYTES)? + 4)
}

/// Whether a response repeats the question of `query`, in any case.
pub fn has_question_of(response: &[u8], query: &[u8]) -> bool {
    match (question(response), question(query)) {
        (Some(repeated), Some(original)) => repeated.eq_ignore_ascii_case(original),
        _ => false,
    }
}

/// Gives a response the ID of `query` and its spelling of the name. Some clients vary the case, and check it.
pub fn copy_id_and_question(response: &mut [u8], query: &[u8]) {
    response[..2].copy_from_slice(&query[..2]);
    if has_question_of(response, query)
        && let Some(asked) = question(query)
    {
        response[HEADER_BYTES..][..asked.len()].copy_from_slice(asked);
    }
}

/// Calls `visit` with the four bytes of each record's TTL. `None` if the response is malformed.
pub fn visit_ttls(response: &mut [u8], mut visit: impl FnMut(&mut [u8; 4])) -> Option<()> {
    let mut at = HEADER_BYTES + question(response)?.len();
    for count_at in [ANSWER_COUNT, AUTHORITY_COUNT, ADDITIONAL_COUNT] {
        for _ in 0..read_u16(response, count_at)? {
            let type_at = skip_name(response, at)?;
            // An OPT record has flags in that place.
            if read_u16(response, type_at)? != record_type::OPT {
                visit(response.get_mut(type_at + 4..)?.first_chunk_mut()?);
            }
            at = type_at + 10 + usize::from(read_u16(response, type_at + 8)?);
        }
    }
    (at <= response.len()).then_some(())
}

/// Whether a response is truncated and has no answer record.
pub fn is_truncated_and_empty(response: &[u8]) -> bool {
    is_truncated(response) && read_u16(response, ANSWER_COUNT) == Some(0)
}

/// Whether a response reports a server failure, so that another server should be tried.
pub fn is_server_error(response: &[u8]) -> bool {
    response_code(response).is_some_and(|code| SERVER_ERRORS.contains(&code))
}

/// The RCODE in the header.
pub fn response_code(response: &[u8]) -> Option<u8> {
    Some(response.get(3)? & 0x0f)
}

/// The type that a message's only question asks for.
pub fn question_type(message: &[u8]) -> Option<u16> {
    let question = question(message)?;
    read_u16(question, question.len() - 4)
}

/// A query for the name servers of the root zone.
pub fn root_query([high, low]: [u8; 2]) -> [u8; 17] {
    [high, low, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1]
}

/// The number at an offset of a message.
pub fn read_u16(message: &[u8], at: usize) -> Option<u16> {
    message.get(at..)?.first_chunk().copied().map(u16::from_be_bytes)
}

/// The offset after the name that starts at `at`.
fn skip_name(message: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match *message.get(at)? {
            0 => return Some(at + 1),
            length @ 1..64 => at += 1 + usize::from(length),
            0xc0.. => return Some(at + 2),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use simple_dns::rdata::{A, RData};
    use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, ResourceRecord, TYPE};

    use super::*;

    fn response(records: u32) -> Vec<u8> {
        let mut packet = Packet::new_reply(7);
        let name = Name::new_unchecked("example.org");
        packet.questions.push(Question::new(name.clone(), TYPE::A.into(), CLASS::IN.into(), false));
        let record = |address| ResourceRecord::new(name.clone(), CLASS::IN, 5, RData::A(A { address }));
        packet.answers.extend((0..records).map(record));
        packet.build_bytes_vec_compressed().unwrap()
    }

    #[test]
    fn a_truncated_response_keeps_the_records_that_fit_and_its_option() {
        for (option, kept) in [(&[][..], 30), (&[0, 0, 41, 4, 208, 0, 0, 0, 0, 0, 0][..], 29)] {
            let cut = truncate(&response(100), 512, option).unwrap();
            let packet = Packet::parse(&cut).unwrap();
            assert!(cut.len() <= 512 && packet.has_flags(PacketFlag::TRUNCATION));
            assert_eq!((packet.answers.len(), packet.opt().is_some()), (kept, !option.is_empty()));
        }
    }

    #[test]
    fn an_incomplete_response_is_rejected() {
        let whole = response(3);
        for length in 0..whole.len() {
            assert_eq!(truncate(&whole[..length], 512, &[]), None, "{length}");
        }
    }

    #[test]
    fn the_root_query_is_valid() {
        let query = root_query([0, 7]);
        let packet = Packet::parse(&query).unwrap();
        assert_eq!((packet.id(), packet.questions[0].qtype), (7, TYPE::NS.into()));
    }
}
