//! The container of `cfs.core.segment.container`, read in ranges without being assembled.

use crate::chunk::ChunkId;

const MAGIC_AND_VERSION: &[u8] = b"CFSG\x01\0\0\0";
/// The header and the table's checksum.
const FIXED_BYTES: usize = 20;
const ROW_BYTES: usize = 52;

/// The fields of `cfs.core.data.pipeline.EncryptedChunk`.
pub struct Chunk<'a> {
    pub id: ChunkId,
    pub key_version: u32,
    pub raw: u32,
    pub blob: &'a [u8],
}

pub struct Segment<'a> {
    pub length: usize,
    table: Vec<u8>,
    /// The encrypted chunks, each with its offset.
    blobs: Vec<(usize, &'a [u8])>,
}

impl<'a> Segment<'a> {
    pub fn new(chunks: &[Chunk<'a>]) -> Self {
        let mut at = FIXED_BYTES + ROW_BYTES * chunks.len();
        let length = at + chunks.iter().map(|chunk| chunk.blob.len()).sum::<usize>();
        let (mut table, mut blobs) = (MAGIC_AND_VERSION.to_vec(), Vec::new());
        table.extend([chunks.len() as u32, length as u32].map(u32::to_be_bytes).as_flattened());
        for &Chunk { id, key_version, raw, blob } in chunks {
            let numbers = [at as u32, blob.len() as u32, raw, key_version, crc32c::crc32c(blob)];
            table.extend(id);
            table.extend(numbers.map(u32::to_be_bytes).as_flattened());
            blobs.push((at, blob));
            at += blob.len();
        }
        table.extend(crc32c::crc32c(&table).to_be_bytes());
        Self { length, table, blobs }
    }

    /// Fill `out` with the bytes from offset `at` on, and with zeroes beyond the end.
    pub fn read(&self, mut at: usize, mut out: &mut [u8]) {
        let first = self.blobs.partition_point(|(start, blob)| start + blob.len() <= at);
        for (start, part) in [(0, &self.table[..])].iter().chain(&self.blobs[first..]) {
            let rest = part.get(at - start..).unwrap_or_default();
            let count = rest.len().min(out.len());
            out[..count].copy_from_slice(&rest[..count]);
            (at, out) = (at + count, &mut out[count..]);
            if out.is_empty() {
                return;
            }
        }
        out.fill(0);
    }
}
