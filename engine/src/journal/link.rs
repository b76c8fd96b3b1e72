//! An RPC connection to a metadata node (`cfs.net.frame`) that only calls `meta.journal`.
//!
//! Replies are passed to Python or compared with the bytes that it expects, and never decoded.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Instant;

use crate::net::stream::{Endpoint, Stream};
use crate::net::trust::Trust;

/// Asks for the node's engine (`relay`). The frames are the same without it.
pub const ALPN: &[u8] = b"cfs-journals/1";
const MAGIC: &[u8; 4] = b"CFS\x01";
pub const HEADER_BYTES: usize = 40;
const CHECKSUM_AT: usize = 36;
/// A burst's record is at most a whole journal, of 512 KiB.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

const HELLO: u8 = 1;
pub const REQUEST: u8 = 2;
pub const REPLY: u8 = 3;
const ERROR: u8 = 4;
pub const JOURNAL_METHOD: u16 = 35;

#[derive(Debug, PartialEq)]
pub struct Header {
    pub kind: u8,
    pub method: u16,
    pub request: u64,
    pub message_bytes: usize,
}

impl Header {
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..4].copy_from_slice(MAGIC);
        bytes[4] = self.kind;
        bytes[6..8].copy_from_slice(&self.method.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.request.to_be_bytes());
        bytes[16..20].copy_from_slice(&(self.message_bytes as u32).to_be_bytes());
        let checksum = crc32c::crc32c(&bytes[..CHECKSUM_AT]);
        bytes[CHECKSUM_AT..].copy_from_slice(&checksum.to_be_bytes());
        bytes
    }

    /// Decode the header of a short frame without flags or payload.
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let u32_at = |at: usize| bytes[at..].first_chunk().copied().map(u32::from_be_bytes);
        let request = u64::from_be_bytes(*bytes[8..].first_chunk()?);
        let (flags, message_bytes, payload_bytes) = (bytes[5], u32_at(16)? as usize, u32_at(20)?);
        let valid = bytes.starts_with(MAGIC)
            && u32_at(CHECKSUM_AT)? == crc32c::crc32c(&bytes[..CHECKSUM_AT])
            && (flags, payload_bytes) == (0, 0)
            && message_bytes <= MESSAGE_BYTES_MAX;
        valid.then_some(Self {
            kind: bytes[4],
            method: u16::from_be_bytes([bytes[6], bytes[7]]),
            request,
            message_bytes,
        })
    }
}

/// The message of the expected frame, or that of an ERROR frame.
pub type Answer = Result<Vec<u8>, Vec<u8>>;

/// A link must be dropped after any I/O error.
pub struct Link {
    stream: Stream,
    request: u64,
}

impl Link {
    /// Connect and exchange HELLO messages. A node that disagrees closes the connection.
    pub fn connect(
        trust: &Arc<Trust>,
        endpoint: &Endpoint,
        alpn: Option<&[u8]>,
        hello: &[u8],
        deadline: Instant,
    ) -> io::Result<Self> {
        let stream = Stream::offer(trust, endpoint, alpn, deadline)?;
        let mut link = Self { stream, request: 0 };
        link.send(HELLO, 0, hello, deadline)?;
        link.receive(HELLO, deadline)?.map_err(|_| declined())?;
        Ok(link)
    }

    pub fn append(&mut self, record: &[u8], deadline: Instant) -> io::Result<()> {
        self.stream.verify()?;
        self.request += 1;
        self.send(REQUEST, JOURNAL_METHOD, record, deadline)
    }

    /// Wait for the reply to the last `append`, which must equal `acknowledgement`.
    pub fn confirm(&mut self, acknowledgement: &[u8], deadline: Instant) -> io::Result<()> {
        if self.reply(deadline)?.map_err(|_| declined())? != acknowledgement {
            return Err(io::Error::other("the shard's term or voters changed"));
        }
        Ok(())
    }

    /// Wait for the reply to the last `append`.
    pub fn reply(&mut self, deadline: Instant) -> io::Result<Answer> {
        self.receive(REPLY, deadline)
    }

    fn send(&mut self, kind: u8, method: u16, message: &[u8], deadline: Instant) -> io::Result<()> {
        let header = Header { kind, method, request: self.request, message_bytes: message.len() };
        self.stream.send(&[&header.encode(), message], deadline)
    }

    fn receive(&mut self, kind: u8, deadline: Instant) -> io::Result<Answer> {
        let mut bytes = [0; HEADER_BYTES];
        self.stream.receive(&mut bytes, deadline)?;
        let header = Header::decode(&bytes)
            .filter(|header| [kind, ERROR].contains(&header.kind) && header.request == self.request)
            .ok_or_else(declined)?;
        let mut message = vec![0; header.message_bytes];
        self.stream.receive(&mut message, deadline)?;
        Ok(if header.kind == kind { Ok(message) } else { Err(message) })
    }
}

impl AsFd for Link {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

fn declined() -> io::Error {
    io::Error::other("the metadata node declined")
}
