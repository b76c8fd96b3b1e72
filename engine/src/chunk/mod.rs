//! The encrypted chunk formats, which `cfs.core.data.encryption` and `cfs.core.data.frames` specify.

#![forbid(unsafe_code)]

mod compression;
mod decode;
mod encode;
mod frames;
mod keys;

pub use decode::Chunk;
pub use encode::{Options, encrypt};
pub use keys::Keys;

pub type ChunkId = [u8; 32];

pub const CHUNK_BYTES_MAX: usize = 256 << 10;

const HEADER_BYTES: usize = 6;
const NONCE_BYTES: usize = 12;
const BODY_AT: usize = HEADER_BYTES + NONCE_BYTES;
const TAG_BYTES: usize = 16;

const VERSION_WHOLE: u8 = 1;
const VERSION_FRAMED: u8 = 2;
const CODEC_RAW: u8 = 0;
const CODEC_ZSTD: u8 = 1;

/// The data is damaged or has a newer format. Python reads it again to find out which.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unreadable;

fn header(version: u8, codec: u8, raw: usize) -> [u8; HEADER_BYTES] {
    let [a, b, c, d] = (raw as u32).to_be_bytes();
    [version, codec, a, b, c, d]
}

fn additional_data(header: &[u8], id: &ChunkId) -> ring::aead::Aad<Vec<u8>> {
    ring::aead::Aad::from([header, id].concat())
}
