//! The encrypted chunk formats, which `cfs.core.data.encryption` and `cfs.core.data.frames` specify.

#![forbid(unsafe_code)]

mod boundaries;
mod compression;
mod decode;
mod encode;
mod frames;
mod keys;

pub use boundaries::Chunker;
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

/// Give arbitrary bytes a valid GCM tag, as a faulty client could.
#[cfg(test)]
pub fn replace_tag(keys: &Keys, id: &ChunkId, blob: &mut [u8]) {
    let Some((header, rest)) = blob.split_first_chunk_mut::<HEADER_BYTES>() else { return };
    let Some((nonce, rest)) = rest.split_first_chunk_mut() else { return };
    let Some((body, tag)) = rest.split_last_chunk_mut::<TAG_BYTES>() else { return };
    keys.apply_key_stream(id, nonce, 0, body);
    let nonce = ring::aead::Nonce::assume_unique_for_key(*nonce);
    let valid =
        keys.cipher(id).seal_in_place_separate_tag(nonce, additional_data(header, id), body);
    tag.copy_from_slice(valid.unwrap().as_ref());
}
