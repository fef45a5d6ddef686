//! The compressed headers with which a SPDY client says what a stream is for.

use bytes::{Buf, BufMut};
use flate2::{Decompress, FlushDecompress};
use streaming::FrameError;

/// The limit on an inflated header block. Those of Kubernetes have less than a hundred bytes.
const MAX_BLOCK_BYTES: usize = 16 << 10;

/// The zlib dictionary that SPDY/3 prescribes is these words, each after its length, and then the text.
const DICTIONARY_WORDS: &str = "\
    options,head,post,put,delete,trace,accept,accept-charset,accept-encoding,accept-language,\
    accept-ranges,age,allow,authorization,cache-control,connection,content-base,content-encoding,\
    content-language,content-length,content-location,content-md5,content-range,content-type,date,etag,\
    expect,expires,from,host,if-match,if-modified-since,if-none-match,if-range,if-unmodified-since,\
    last-modified,location,max-forwards,pragma,proxy-authenticate,proxy-authorization,range,referer,\
    retry-after,server,te,trailer,transfer-encoding,upgrade,user-agent,vary,via,warning,www-authenticate,\
    method,get,status,200 OK,version,HTTP/1.1,url,public,set-cookie,keep-alive,origin";
const DICTIONARY_TEXT: &str = "\
    100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505203 Non-Au\
    thoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidd\
    en404 Not Found500 Internal Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr Ma\
    y Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,imag\
    e/png,image/jpg,image/gif,application/xml,application/xhtml+xml,text/plain,text/javascript,publicpri\
    vatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0.";

/// The headers that Kubernetes uses. Missing ones are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamHeaders {
    /// `stdin`, `stdout`, `stderr`, `error`, `resize` or `data`.
    pub stream_type: String,
    /// The port to forward to.
    pub port: String,
    /// What pairs the two streams of a forwarded connection.
    pub request_id: String,
}

/// Reads the header blocks of one connection, which form one zlib stream.
#[derive(Debug)]
pub struct HeaderDecoder(Decompress);

impl Default for HeaderDecoder {
    fn default() -> Self {
        Self(Decompress::new(true))
    }
}

impl HeaderDecoder {
    /// Reads the next block.
    pub fn decode(&mut self, compressed: &[u8]) -> Result<StreamHeaders, FrameError> {
        let block = self.inflate(compressed).ok_or(FrameError::Broken("invalid header compression"))?;
        if block.len() > MAX_BLOCK_BYTES {
            return Err(FrameError::Broken("header block is larger than 16 KiB"));
        }
        parse_block(&block).ok_or(FrameError::Broken("truncated header block"))
    }

    /// Stops just beyond the limit.
    fn inflate(&mut self, compressed: &[u8]) -> Option<Vec<u8>> {
        let mut block = Vec::with_capacity(MAX_BLOCK_BYTES + 1);
        let start = self.0.total_in();
        if let Err(error) = self.0.decompress_vec(compressed, &mut block, FlushDecompress::Sync) {
            error.needs_dictionary()?;
            self.0.set_dictionary(&build_dictionary()).ok()?;
            let rest = compressed.get((self.0.total_in() - start) as usize..)?;
            self.0.decompress_vec(rest, &mut block, FlushDecompress::Sync).ok()?;
        }
        Some(block)
    }
}

fn build_dictionary() -> Vec<u8> {
    let mut dictionary = Vec::new();
    for word in DICTIONARY_WORDS.split(',') {
        dictionary.put_u32(word.len() as u32);
        dictionary.put_slice(word.as_bytes());
    }
    dictionary.put_slice(DICTIONARY_TEXT.as_bytes());
    dictionary
}

fn parse_block(mut block: &[u8]) -> Option<StreamHeaders> {
    let mut headers = StreamHeaders::default();
    for _ in 0..block.try_get_u32().ok()? {
        let name = take_string(&mut block)?;
        let value = take_string(&mut block)?;
        match name.to_ascii_lowercase().as_str() {
            "streamtype" => headers.stream_type = value,
            "port" => headers.port = value,
            "requestid" => headers.request_id = value,
            _ => {}
        }
    }
    Some(headers)
}

fn take_string(block: &mut &[u8]) -> Option<String> {
    let length = block.try_get_u32().ok()? as usize;
    Some(String::from_utf8_lossy(block.split_off(..length)?).into_owned())
}

#[cfg(test)]
mod tests {
    use flate2::{Compress, Compression, FlushCompress};

    use super::*;

    fn decode_compressed(block: &[u8]) -> Result<StreamHeaders, FrameError> {
        let mut zlib = Compress::new(Compression::best(), true);
        // The checksum by which every SPDY/3 peer names the dictionary.
        assert_eq!(zlib.set_dictionary(&build_dictionary()).unwrap(), 0xe3c6_a7c2);
        let mut compressed = Vec::with_capacity(4096);
        zlib.compress_vec(block, &mut compressed, FlushCompress::Sync).unwrap();
        HeaderDecoder::default().decode(&compressed)
    }

    #[test]
    fn blocks_are_read_within_their_limits() {
        let block = b"\0\0\0\x01\0\0\0\x04Port\0\0\0\x0280";
        assert_eq!(decode_compressed(block).unwrap().port, "80");
        assert_eq!(decode_compressed(&block[..17]).unwrap_err().to_string(), "truncated header block");
        assert!(decode_compressed(&[0; 1 << 16]).unwrap_err().to_string().contains("16 KiB"));
        HeaderDecoder::default().decode(b"not zlib").unwrap_err();
    }
}
