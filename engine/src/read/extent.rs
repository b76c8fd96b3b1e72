//! The engine's form of `cfs.core.api.meta.Extent`, validated once when Python passes it in.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;

use super::fetch::Part;
use crate::chunk::{self, Keys};
use crate::net::protocol::SegmentId;

pub type ChunkId = [u8; 32];
/// A key version and a chunk id. Clients choose ids, so one may recur in another volume.
pub type ChunkKey = (u32, ChunkId);

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    pub id: SegmentId,
    pub length: u32,
    /// The number of data fragments, at least 1. With 1, every fragment is a full copy.
    pub data: u8,
}

/// An encrypted chunk and its position, which lies within its segment.
pub struct Chunk {
    pub id: ChunkId,
    /// The length of the plaintext.
    pub raw: usize,
    pub key_version: u32,
    pub segment: Segment,
    pub at: u32,
    pub format: chunk::Chunk,
}

impl Chunk {
    pub fn key(&self) -> ChunkKey {
        (self.key_version, self.id)
    }

    /// Return the range of the segment from which a range of the plaintext is decoded.
    pub fn stored_range(&self, plain: &Range<usize>) -> Range<usize> {
        let (stored, at) = (self.format.stored_range(plain.clone()), self.at as usize);
        at + stored.start..at + stored.end
    }

    /// Verify the bytes of `stored_range`, which are overwritten, and decrypt them into `out`.
    pub fn decode(
        &self,
        keys: &Keys,
        stored: &mut [u8],
        plain: &Range<usize>,
        out: &mut [u8],
    ) -> io::Result<()> {
        let decoded = self.format.decode(keys, plain.clone(), stored, out);
        decoded.map_err(|_| io::Error::new(ErrorKind::InvalidData, "a chunk failed verification"))
    }
}

/// A file range that holds a chunk's plaintext from `skip` on, or a hole.
#[derive(Clone)]
pub struct Extent {
    pub offset: u64,
    pub length: u64,
    pub skip: u64,
    pub chunk: Option<Arc<Chunk>>,
}

impl Extent {
    pub fn end(&self) -> u64 {
        self.offset + self.length
    }

    /// Return the part of the extent that lies in a file range, unless it is empty.
    pub fn trim(&self, range: &Range<u64>) -> Option<Self> {
        let (start, end) = (self.offset.max(range.start), self.end().min(range.end));
        (start < end).then(|| Self {
            offset: start,
            length: end - start,
            skip: self.skip + (start - self.offset),
            chunk: self.chunk.clone(),
        })
    }

    pub fn part(&self) -> Option<Part> {
        let chunk = self.chunk.clone()?;
        Some(Part { chunk, range: self.skip as usize..(self.skip + self.length) as usize })
    }
}
