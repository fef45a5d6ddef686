//! The format of a pass in a stream.
//!
//! A pass starts with the format number (`u32`) and the number of passes that it builds on (`u64`). Frames follow, each
//! a length (`u32`) and whole changes, until the root is left. So a receiver needs few reads, and none beyond its pass.
//! A change is a tag and its fields. Numbers are little-endian, and byte strings start with their length (`u32`).

use std::io::{self, Read, Write};

use crate::change::{Change, Sink};
use crate::error::{Error, Limit, Result};
use crate::metadata::{Metadata, is_preserved};

const FORMAT: u32 = 1;
const FULL_FRAME: usize = 64 << 10;
/// Entries and blocks after which a frame is sent even if it is empty, to find out whether the stream has failed.
const KEEPALIVE_STEPS: u32 = 1024;
/// The kernel's limit of 64 KiB on the list of names allows no more.
const MOST_ATTRIBUTES: u32 = 10_000;

const ENTER: u8 = 1;
const RETAIN: u8 = 2;
const LEAVE: u8 = 3;
const REMOVE: u8 = 4;
const LINK: u8 = 5;
const SPECIAL: u8 = 6;
const CREATE: u8 = 7;
const PATCH: u8 = 8;
const WRITE: u8 = 9;
const CLEAR: u8 = 10;
const CLOSE: u8 = 11;

pub(crate) struct Encoder<'a> {
    out: &'a mut dyn Write,
    frame: Vec<u8>,
    steps: u32,
    sent_bytes: u64,
}

impl Encoder<'_> {
    pub fn start(out: &mut dyn Write, earlier_passes: u64) -> Result<Encoder<'_>> {
        let header = [&FORMAT.to_le_bytes()[..], &earlier_passes.to_le_bytes()].concat();
        out.write_all(&header).map_err(Error::Stream)?;
        Ok(Encoder { out, frame: Vec::new(), steps: 0, sent_bytes: header.len() as u64 })
    }

    /// Returns the length of the pass.
    pub fn finish(mut self) -> Result<u64> {
        self.send_frame()?;
        self.out.flush().map_err(Error::Stream)?;
        Ok(self.sent_bytes)
    }

    fn send_frame(&mut self) -> Result<()> {
        let length = (self.frame.len() as u32).to_le_bytes();
        self.out.write_all(&length).and_then(|()| self.out.write_all(&self.frame)).map_err(Error::Stream)?;
        self.sent_bytes += (length.len() + self.frame.len()) as u64;
        self.frame.clear();
        self.steps = 0;
        Ok(())
    }

    fn put(&mut self, tag: u8, number: Option<u64>, strings: &[&[u8]], metadata: Option<&Metadata>) {
        self.frame.push(tag);
        if let Some(number) = number {
            self.frame.extend_from_slice(&number.to_le_bytes());
        }
        for string in strings {
            put_bytes(&mut self.frame, string);
        }
        if let Some(metadata) = metadata {
            self.frame.extend_from_slice(&encode_metadata(metadata));
        }
    }
}

impl Sink for Encoder<'_> {
    fn push(&mut self, change: Change) -> Result<()> {
        // Sending before adding keeps the last frame from being empty, which the receiver would leave unread.
        if self.frame.len() >= FULL_FRAME {
            self.send_frame()?;
        }

        match change {
            Change::Enter { name } => self.put(ENTER, None, &[name], None),
            Change::Retain { listing } => self.put(RETAIN, None, &[listing], None),
            Change::Leave(metadata) => self.put(LEAVE, None, &[], Some(&metadata)),
            Change::Remove { name } => self.put(REMOVE, None, &[name], None),
            Change::Link { name, original } => self.put(LINK, None, &[name, original], None),
            Change::Special { name, target, metadata } => {
                self.put(SPECIAL, None, &[name, target], Some(&metadata));
            }
            Change::Open { name, size, is_patch } => {
                self.put(if is_patch { PATCH } else { CREATE }, Some(size), &[name], None);
            }
            Change::Write { offset, bytes } => self.put(WRITE, Some(offset), &[bytes], None),
            Change::Clear { offset } => self.put(CLEAR, Some(offset), &[], None),
            Change::Close(metadata) => self.put(CLOSE, None, &[], Some(&metadata)),
            Change::Reflink(_) => return Err(Error::invalid("a reflink cannot be sent")),
        }
        Ok(())
    }

    fn check_alive(&mut self) -> Result<()> {
        self.steps += 1;
        if self.steps < KEEPALIVE_STEPS {
            return Ok(());
        }
        self.send_frame()?;
        self.out.flush().map_err(Error::Stream)
    }
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

pub(crate) fn encode_metadata(metadata: &Metadata) -> Vec<u8> {
    let Metadata { mode, owner, group, device, mtime, attributes } = metadata;
    let mut out = Vec::with_capacity(64);
    out.extend_from_slice([*mode, *owner, *group, mtime.1].map(u32::to_le_bytes).as_flattened());
    out.extend_from_slice([mtime.0.to_le_bytes(), device.to_le_bytes()].as_flattened());
    out.extend_from_slice(&(attributes.len() as u32).to_le_bytes());
    for (name, value) in attributes {
        put_bytes(&mut out, name);
        put_bytes(&mut out, value);
    }
    out
}

/// Returns the number of passes that this one builds on.
pub(crate) fn read_header(input: &mut dyn Read) -> Result<u64> {
    match u32::from_le_bytes(read_array(input)?) {
        FORMAT => Ok(u64::from_le_bytes(read_array(input)?)),
        format => Err(Error::UnknownFormat(format)),
    }
}

pub(crate) fn read_frame<'a>(input: &mut dyn Read, buffer: &'a mut Vec<u8>) -> Result<Frame<'a>> {
    let length = u32::from_le_bytes(read_array(input)?) as usize;
    Limit::Frame.check(length)?;

    buffer.clear();
    buffer.reserve_exact(length);
    input.take(length as u64).read_to_end(buffer).map_err(read_error)?;
    if buffer.len() < length { Err(Error::Truncated) } else { Ok(Frame(buffer)) }
}

fn read_array<const N: usize>(input: &mut dyn Read) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map_err(read_error)?;
    Ok(bytes)
}

fn read_error(error: io::Error) -> Error {
    if error.kind() == io::ErrorKind::UnexpectedEof { Error::Truncated } else { Error::Stream(error) }
}

/// The rest of a frame.
pub(crate) struct Frame<'a>(&'a [u8]);

impl<'a> Frame<'a> {
    pub fn next_change(&mut self) -> Result<Option<Change<'a>>> {
        let Some(&tag) = self.0.split_off_first() else { return Ok(None) };
        Ok(Some(match tag {
            ENTER => Change::Enter { name: self.bytes()? },
            RETAIN => Change::Retain { listing: self.bytes()? },
            LEAVE => Change::Leave(self.metadata()?),
            REMOVE => Change::Remove { name: self.bytes()? },
            LINK => Change::Link { name: self.bytes()?, original: self.bytes()? },
            SPECIAL => {
                Change::Special { name: self.bytes()?, target: self.bytes()?, metadata: self.metadata()? }
            }
            CREATE | PATCH => Change::Open { size: self.u64()?, name: self.bytes()?, is_patch: tag == PATCH },
            WRITE => Change::Write { offset: self.u64()?, bytes: self.bytes()? },
            CLEAR => Change::Clear { offset: self.u64()? },
            CLOSE => Change::Close(self.metadata()?),
            _ => return Err(Error::invalid("a change has an unknown type")),
        }))
    }

    fn metadata(&mut self) -> Result<Metadata> {
        let (mode, owner, group, nanoseconds) = (self.u32()?, self.u32()?, self.u32()?, self.u32()?);
        let (seconds, device, count) = (self.u64()? as i64, self.u64()?, self.u32()?);
        // The kernel takes such owners and times as "leave unchanged" or "now".
        if owner == u32::MAX || group == u32::MAX || nanoseconds >= 1_000_000_000 {
            return Err(Error::invalid("an owner or a time is out of range"));
        }
        if mode > u16::MAX.into() || device > u32::MAX.into() || count > MOST_ATTRIBUTES {
            return Err(Error::invalid("a mode, a device or a number of attributes is out of range"));
        }

        let mut attributes = Vec::new();
        let mut total = 0;
        for _ in 0..count {
            let (name, value) = (self.bytes()?, self.bytes()?);
            if !is_preserved(name) {
                return Err(Error::invalid("an extended attribute is of a kind that is not copied"));
            }
            total += name.len() + value.len();
            Limit::Attributes.check(total)?;
            attributes.push((name.to_vec(), value.to_vec()));
        }
        Ok(Metadata { mode, owner, group, device, mtime: (seconds, nanoseconds), attributes })
    }

    fn bytes(&mut self) -> Result<&'a [u8]> {
        let length = self.u32()? as usize;
        self.take(length)
    }

    fn u32(&mut self) -> Result<u32> {
        Ok(u32::from_le_bytes(read_array(&mut self.take(4)?)?))
    }

    fn u64(&mut self) -> Result<u64> {
        Ok(u64::from_le_bytes(read_array(&mut self.take(8)?)?))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        self.0.split_off(..length).ok_or_else(|| Error::invalid("a change is longer than its frame"))
    }
}
