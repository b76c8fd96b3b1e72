//! The frame index, which locates the frames of a chunk.

use std::ops::Range;

use super::{BODY_AT, CHUNK_BYTES_MAX, NONCE_BYTES, TAG_BYTES};

pub const FRAME_BYTES: usize = 32 << 10;
const FRAMES_MAX: usize = CHUNK_BYTES_MAX / FRAME_BYTES;

/// Return the size of the table of frame lengths for a chunk with `raw` bytes of plaintext.
pub fn table_bytes(raw: usize) -> usize {
    2 * raw.div_ceil(FRAME_BYTES)
}

/// Return the numbers of the frames that hold a range of plaintext.
pub fn covering(plain: &Range<usize>) -> Range<usize> {
    plain.start / FRAME_BYTES..plain.end.div_ceil(FRAME_BYTES)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Index {
    pub nonce: [u8; NONCE_BYTES],
    /// The offset of each frame in the encrypted chunk, then the end of the last frame.
    offsets: [u32; FRAMES_MAX + 1],
}

impl Index {
    /// Parse an index. Return None unless it fits a chunk of these lengths.
    pub fn parse(bytes: &[u8], raw: usize, stored: usize) -> Option<Self> {
        let (nonce, table) = bytes.split_first_chunk()?;
        if raw > CHUNK_BYTES_MAX || table.len() != table_bytes(raw) {
            return None;
        }
        let mut at = BODY_AT + table.len();
        let mut offsets = [at as u32; FRAMES_MAX + 1];
        for (end, length) in offsets[1..].iter_mut().zip(table.chunks_exact(2)) {
            at += usize::from(u16::from_be_bytes([length[0], length[1]])) + TAG_BYTES;
            *end = at as u32;
        }
        (at + TAG_BYTES == stored).then_some(Self { nonce: *nonce, offsets })
    }

    /// Return the bytes of the encrypted chunk that hold these frames and their tags.
    pub fn locate(&self, frames: Range<usize>) -> Range<usize> {
        self.offsets[frames.start] as usize..self.offsets[frames.end] as usize
    }
}
