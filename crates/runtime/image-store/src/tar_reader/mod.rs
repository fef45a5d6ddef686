//! Reads the entries of a tar stream in bounded memory.
//!
//! The `tar` crate decodes the header blocks. Its own reader is not used: it reads long names without a limit, knows no PAX
//! sparse files, and splits PAX records at newlines, which file capabilities can contain.

mod pax;
mod sparse;

use std::ffi::{OsStr, OsString};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use offload::fs::File;
use rustix::fs::Timespec;
use tar::{EntryType, Header};

use self::pax::Records;
use self::sparse::SparseMap;
use crate::compression::BUFFER_BYTES;
use crate::error::invalid_data;

const BLOCK_BYTES: u64 = 512;
const MAX_EXTENSION_BYTES: u64 = 1 << 20;
const MAX_PATH_BYTES: usize = 4096;
const MAX_ENTRIES: u64 = 1 << 22;

pub struct Entry {
    /// Relative, and without `.` or `..`. Empty for the root.
    pub path: PathBuf,
    pub kind: Kind,
    pub attributes: Attributes,
}

#[derive(PartialEq)]
pub enum Kind {
    File,
    Directory,
    Symlink(PathBuf),
    /// The target is in the same form as [`Entry::path`].
    HardLink(PathBuf),
    CharacterDevice(u64),
    BlockDevice(u64),
    Fifo,
}

#[derive(Default)]
pub struct Attributes {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    pub modified: Timespec,
    pub xattrs: Vec<Xattr>,
}

pub struct Xattr {
    pub name: OsString,
    pub value: Vec<u8>,
}

/// What precedes a header and overrides its fields.
#[derive(Default)]
struct Extensions {
    pax: Records,
    long_name: Option<Vec<u8>>,
    long_link: Option<Vec<u8>>,
}

pub struct TarReader<'a> {
    /// Limited to the rest of the current entry.
    content: io::Take<&'a mut dyn Read>,
    padding_bytes: u64,
    sparse: Option<SparseMap>,
    entry_count: u64,
    buffer: Vec<u8>,
}

impl<'a> TarReader<'a> {
    pub fn new(input: &'a mut dyn Read) -> Self {
        TarReader {
            content: input.take(0),
            padding_bytes: 0,
            sparse: None,
            entry_count: 0,
            buffer: vec![0; BUFFER_BYTES],
        }
    }

    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        self.entry_count += 1;
        if self.entry_count > MAX_ENTRIES {
            return Err(invalid_data(&format!("there are more than {MAX_ENTRIES} entries")));
        }

        let mut extensions = Extensions::default();
        while let Some(header) = self.next_header()? {
            match header.entry_type() {
                EntryType::XHeader => extensions.pax = Records::parse(&self.read_extension(&header)?)?,
                EntryType::GNULongName => extensions.long_name = Some(self.read_extension(&header)?),
                EntryType::GNULongLink => extensions.long_link = Some(self.read_extension(&header)?),
                // Other runtimes do not apply global records either.
                EntryType::XGlobalHeader => self.start_content(header.entry_size()?),
                _ => return self.start_entry(&header, &extensions).map(Some),
            }
        }
        Ok(None)
    }

    /// Writes the current file's content at the position of `output`, which must be its end. Holes stay holes.
    pub fn append_content_to(&mut self, mut output: &File) -> io::Result<()> {
        let Some(sparse) = self.sparse.take() else {
            return self.copy_content(self.content.limit(), &mut output);
        };

        let start = output.stream_position()?;
        for extent in sparse.extents {
            output.seek(SeekFrom::Start(start + extent.start))?;
            self.copy_content(extent.end - extent.start, &mut output)?;
        }
        let end = output.seek(SeekFrom::Start(start + sparse.file_bytes))?;
        output.set_len(end)
    }

    fn copy_content(&mut self, mut remaining: u64, output: &mut dyn Write) -> io::Result<()> {
        while remaining > 0 {
            let wanted = remaining.min(BUFFER_BYTES as u64) as usize;
            let count = self.content.read(&mut self.buffer[..wanted])?;
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            output.write_all(&self.buffer[..count])?;
            remaining -= count as u64;
        }
        Ok(())
    }

    fn start_content(&mut self, size: u64) {
        self.content.set_limit(size);
        self.padding_bytes = size.wrapping_neg() % BLOCK_BYTES;
    }

    fn next_header(&mut self) -> io::Result<Option<Header>> {
        self.copy_content(self.content.limit(), &mut io::sink())?;
        // Some builders end a layer right after the last file, without padding or an end marker.
        self.content.set_limit(self.padding_bytes);
        io::copy(&mut self.content, &mut io::sink())?;

        self.start_content(BLOCK_BYTES);
        let mut block = Vec::with_capacity(BLOCK_BYTES as usize);
        self.content.read_to_end(&mut block)?;
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        if self.content.limit() > 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let mut header = Header::from_byte_slice(&block).clone();
        let stored_checksum = header.cksum().ok();
        header.set_cksum();
        if stored_checksum != Some(header.cksum()?) {
            return Err(invalid_data("invalid tar header"));
        }
        Ok(Some(header))
    }

    fn read_extension(&mut self, header: &Header) -> io::Result<Vec<u8>> {
        let size = header.entry_size()?;
        if size > MAX_EXTENSION_BYTES {
            return Err(invalid_data("an extended header is larger than 1 MiB"));
        }

        self.start_content(size);
        let mut bytes = Vec::new();
        self.copy_content(size, &mut bytes)?;
        Ok(bytes)
    }

    fn start_entry(&mut self, header: &Header, extensions: &Extensions) -> io::Result<Entry> {
        let pax = &extensions.pax;
        let short_name = header.path_bytes();
        let full_name = extensions.long_name.as_deref().or(pax.get("path")).unwrap_or(&short_name);
        let name = decode_path(pax.get("GNU.sparse.name").unwrap_or(full_name))?;
        let kind = decode_kind(header, extensions, name)?;

        // As in Go, other kinds have no content, whatever their size says.
        if kind == Kind::File {
            let size = match pax.number("size") {
                Some(size) => size?,
                None => zero_if_blank(&header.as_old().size, header.entry_size())?,
            };
            self.start_content(size);
            self.sparse = SparseMap::read(header, pax, &mut self.content)?;
        }
        Ok(Entry { path: clean_path(name), kind, attributes: decode_attributes(header, pax)? })
    }
}

fn decode_kind(header: &Header, extensions: &Extensions, name: &Path) -> io::Result<Kind> {
    let short_link = header.link_name_bytes().unwrap_or_default();
    let link = extensions.long_link.as_deref().or(extensions.pax.get("linkpath")).unwrap_or(&short_link);
    let device = || -> io::Result<u64> {
        Ok(rustix::fs::makedev(header.device_major()?.unwrap_or(0), header.device_minor()?.unwrap_or(0)))
    };
    // The oldest format has no type for directories.
    let is_old_directory = header.as_old().linkflag == [0] && name.as_os_str().as_bytes().ends_with(b"/");

    Ok(match header.entry_type() {
        EntryType::Regular if is_old_directory => Kind::Directory,
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => Kind::File,
        EntryType::Directory => Kind::Directory,
        EntryType::Symlink => Kind::Symlink(decode_path(link)?.to_owned()),
        EntryType::Link => Kind::HardLink(clean_path(decode_path(link)?)),
        EntryType::Char => Kind::CharacterDevice(device()?),
        EntryType::Block => Kind::BlockDevice(device()?),
        EntryType::Fifo => Kind::Fifo,
        other => return Err(invalid_data(&format!("{name:?} has the unknown type {}", other.as_byte()))),
    })
}

fn decode_attributes(header: &Header, pax: &Records) -> io::Result<Attributes> {
    let fields = header.as_old();
    let modified = match pax.get("mtime") {
        Some(time) => pax::parse_time(time)?,
        // A time before 1970 becomes 1970, as in containerd.
        None => Timespec {
            tv_sec: zero_if_blank(&fields.mtime, header.mtime())?.try_into().unwrap_or(0),
            tv_nsec: 0,
        },
    };
    let xattrs = pax
        .with_prefix("SCHILY.xattr.")
        .map(|(name, value)| Xattr { name: OsStr::from_bytes(name).to_owned(), value: value.to_vec() });

    Ok(Attributes {
        uid: decode_owner(pax, "uid", zero_if_blank(&fields.uid, header.uid()))?,
        gid: decode_owner(pax, "gid", zero_if_blank(&fields.gid, header.gid()))?,
        mode: zero_if_blank(&fields.mode, header.mode())? & 0o7777,
        modified,
        xattrs: xattrs.collect(),
    })
}

/// A PAX record overrides the header's field, even an invalid one.
fn decode_owner(pax: &Records, key: &str, in_header: io::Result<u64>) -> io::Result<u32> {
    match u32::try_from(pax.number(key).unwrap_or(in_header)?) {
        // To chown, the highest ID means "unchanged".
        Ok(u32::MAX) | Err(_) => Err(invalid_data("an owner's ID is too large")),
        Ok(id) => Ok(id),
    }
}

fn zero_if_blank<T: Default>(field: &[u8], decoded: io::Result<T>) -> io::Result<T> {
    if field.iter().all(|byte| matches!(byte, 0 | b' ')) { Ok(T::default()) } else { decoded }
}

fn decode_path(bytes: &[u8]) -> io::Result<&Path> {
    let bytes = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
    if bytes.len() > MAX_PATH_BYTES {
        return Err(invalid_data("a path is longer than 4096 bytes"));
    }
    Ok(Path::new(OsStr::from_bytes(bytes)))
}

/// The path relative to the archive's root, whose parent is the root itself.
pub fn clean_path(path: &Path) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => {
                cleaned.pop();
            }
            _ => {}
        }
    }
    cleaned
}
