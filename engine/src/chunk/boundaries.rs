//! Content-defined chunking with the frozen parameters of `cfs.core.data.chunking`.
//!
//! The tables and the boundaries are those of the `fastcdc` crate, whose own loop checks bounds at
//! every byte.

use fastcdc::v2020::{MASKS, get_gear_with_seed};

use super::CHUNK_BYTES_MAX;

const BYTES_MIN: usize = 64 << 10;
const BYTES_NOMINAL: usize = 128 << 10;
const NORMALISATION: usize = 2;
const BITS: usize = BYTES_NOMINAL.ilog2() as usize;
const UNROLLED_BYTES: usize = 16;

pub struct Chunker {
    gear: Box<[u64; 256]>,
    doubled: Box<[u64; 256]>,
}

impl Chunker {
    pub fn new(seed: u64) -> Self {
        let (gear, doubled) = get_gear_with_seed(seed);
        Self { gear, doubled }
    }

    /// Return the length of the first chunk of `data`.
    pub fn first(&self, data: &[u8]) -> usize {
        let (end, mut hash) = (data.len().min(CHUNK_BYTES_MAX), 0);
        let mut search = |start, stop: usize, bits: usize| {
            Some(start + self.scan(data.get(start..stop.min(end))?, MASKS[bits], &mut hash)?)
        };
        search(BYTES_MIN, BYTES_NOMINAL, BITS + NORMALISATION)
            .or_else(|| search(BYTES_NOMINAL, end, BITS - NORMALISATION))
            .unwrap_or(end)
    }

    fn scan(&self, data: &[u8], mask: u64, hash: &mut u64) -> Option<usize> {
        let mut blocks = data.chunks_exact(UNROLLED_BYTES);
        let (rest, mut rolled) = (blocks.remainder(), *hash);
        let found = (0..).zip(&mut blocks).find_map(|(number, block): (usize, _)| {
            self.roll(block, mask, &mut rolled).map(|at| number * UNROLLED_BYTES + at)
        });
        *hash = rolled;
        found.or_else(|| Some(data.len() - rest.len() + self.roll(rest, mask, hash)?))
    }

    /// Roll the hash two bytes at a time. An odd last byte is never a boundary.
    #[inline(always)]
    fn roll(&self, data: &[u8], mask: u64, hash: &mut u64) -> Option<usize> {
        for (number, pair) in data.chunks_exact(2).enumerate() {
            *hash = (*hash << 2).wrapping_add(self.doubled[usize::from(pair[0])]);
            if *hash & (mask << 1) == 0 {
                return Some(2 * number);
            }
            *hash = hash.wrapping_add(self.gear[usize::from(pair[1])]);
            if *hash & mask == 0 {
                return Some(2 * number + 1);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use fastcdc::v2020::{FastCDC, Normalization::Level2};

    use super::*;

    #[test]
    fn the_boundaries_are_those_of_the_crate() {
        let mut data = vec![0; CHUNK_BYTES_MAX + 100];
        blake3::Hasher::new().finalize_xof().fill(&mut data);
        for seed in (0..200).map(|n| n * 0x0001_2345_6789_abcd) {
            let chunker = Chunker::new(seed);
            let near = [2, BYTES_MIN, BYTES_NOMINAL, chunker.first(&data), CHUNK_BYTES_MAX];
            for data in near.into_iter().flat_map(|at| at - 1..at + 4).map(|end| &data[..end]) {
                let mut cuts =
                    FastCDC::with_level_and_seed(data, 1 << 16, 1 << 17, 1 << 18, Level2, seed);
                assert_eq!(chunker.first(data), cuts.next().unwrap().length);
            }
        }
    }
}
