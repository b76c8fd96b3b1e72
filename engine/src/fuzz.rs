//! Mutation fuzzing of every parser in the engine. A panic, which includes overflow, is a failure.
//!
//! The seed is fixed. `make fuzz` sets `CFS_FUZZ`, which multiplies the number of cases and draws a
//! new seed. A failing test prints its seed, and `CFS_FUZZ_SEED` repeats it.

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

use crate::chunk::{self, CHUNK_BYTES_MAX, Chunk, Keys, Options};
use crate::fuse::{DATA_BYTES_MAX, ReadRequest};
use crate::journal::link::{Header, MESSAGE_BYTES_MAX};
use crate::journal::request::{HEAD_BYTES, Operation, Request};
use crate::net::{protocol, put};
use crate::write::intake::Grant;

struct Random(blake3::OutputReader);

impl Random {
    fn bytes(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        self.0.fill(&mut bytes);
        bytes
    }

    fn below(&mut self, limit: usize) -> usize {
        u32::from_le_bytes(self.bytes(4).try_into().unwrap()) as usize % limit
    }

    fn range(&mut self, size: usize) -> Range<usize> {
        let start = self.below(size);
        start..start + 1 + self.below(size - start)
    }

    /// Change up to three short ranges, half of them near the start, where the headers are.
    fn mutate(&mut self, valid: &[u8]) -> Vec<u8> {
        let mut data = valid.to_vec();
        for _ in 0..self.below(4) {
            let reach = [80, usize::MAX][self.below(2)].min(data.len());
            let at = self.below(reach + 1);
            let span = at..data.len().min(at + (1 << self.below(4)));
            match self.below(10) {
                0 => data.truncate(at),
                1 => drop(data.splice(span, self.bytes(3))),
                2..5 => data[span].fill([0, 0x7f, 0xff][self.below(3)]),
                5..8 => data[span].iter_mut().for_each(|byte| *byte ^= 1 << self.below(8)),
                _ => self.0.fill(&mut data[span]),
            }
        }
        data
    }
}

/// Run `case`, which returns whether its input was accepted. Both results must be common.
fn fuzz(count: u64, mut case: impl FnMut(&mut Random) -> bool) {
    let setting = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let factor = setting("CFS_FUZZ").filter(|&factor| factor > 0);
    let fresh = factor.map(|factor| RandomState::new().hash_one(factor));
    let seed = setting("CFS_FUZZ_SEED").or(fresh).unwrap_or(0);
    println!("CFS_FUZZ_SEED={seed}");
    let mut random = Random(blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof());
    let count = count * factor.unwrap_or(1);
    let accepted = (0..count).filter(|_| case(&mut random)).count() as u64;
    assert!(accepted.min(count - accepted) > count / 20, "{accepted} of {count} were accepted");
}

struct Sample {
    keys: Keys,
    plain: Vec<u8>,
    blob: Vec<u8>,
    index: Vec<u8>,
}

impl Sample {
    const ID: chunk::ChunkId = [2; 32];

    fn new(random: &mut Random) -> Self {
        let limit = [300, 70_000, CHUNK_BYTES_MAX][random.below(3)];
        let mut plain: Vec<_> = (0..=random.below(limit)).map(|n| (n / 7 % 50) as u8).collect();
        let noisy = random.range(plain.len());
        random.0.fill(&mut plain[noisy]);
        let (keys, mut blob) = (Keys::derive(&[1; 32]), Vec::new());
        let options = Options { fast: random.below(2) == 0, framed: random.below(4) > 0 };
        chunk::encrypt(&keys, &Self::ID, &plain, options, &mut blob);
        let index = blob[6..18 + 2 * plain.len().div_ceil(32 << 10)].to_vec();
        Self { keys, plain, blob, index }
    }

    fn read(&mut self, raw: usize, range: Range<usize>) -> Option<Vec<u8>> {
        let chunk = Chunk::new(Self::ID, raw, self.blob.len(), &self.index).ok()?;
        let data = &mut self.blob[chunk.stored_range(range.clone())];
        let mut out = vec![0; range.len()];
        chunk.decode(&self.keys, range, data, &mut out).ok().map(|()| out)
    }
}

#[test]
fn a_damaged_chunk_or_extent_never_gives_wrong_data() {
    fuzz(2000, |random| {
        let mut sample = Sample::new(random);
        let (mut raw, mut range) = (sample.plain.len(), random.range(sample.plain.len()));
        match random.below(6) {
            0 => raw = [0, raw - 1, raw + 1, usize::MAX][random.below(4)],
            1 => range = random.below(2 * raw)..random.below(2 * raw),
            2 => sample.index = random.mutate(&sample.index),
            _ => sample.blob = random.mutate(&sample.blob),
        }
        sample
            .read(raw, range.clone())
            .inspect(|out| assert!(**out == sample.plain[range]))
            .is_some()
    });
}

/// Any client has the key, so the parsers behind the tag must withstand bad input too.
#[test]
fn an_authentic_but_malformed_chunk_does_not_panic() {
    fuzz(2000, |random| {
        let mut sample = Sample::new(random);
        sample.blob = random.mutate(&sample.blob);
        chunk::replace_tag(&sample.keys, &Sample::ID, &mut sample.blob);
        sample.index.clear();
        sample.read(sample.plain.len(), random.range(sample.plain.len())).is_some()
    });
}

#[test]
fn fragment_requests_round_trip() {
    fuzz(50_000, |random| {
        let (bytes, mut encoded) = (random.mutate(&[0; protocol::REQUEST_BYTES]), Vec::new());
        let Some(request) = protocol::Request::decode(&bytes) else { return false };
        request.encode(&mut encoded);
        assert!(encoded == bytes && request.length <= protocol::LENGTH_MAX);
        true
    });
}

#[test]
fn put_headers_round_trip() {
    fuzz(50_000, |random| {
        let bytes = random.mutate(&[40, 0, 0x20, 0, 0]);
        let Some(header) = put::Header::decode(&bytes) else { return false };
        assert!(header.encode() == *bytes && header.payload_bytes <= put::PAYLOAD_BYTES_MAX);
        true
    });
}

#[test]
fn an_intake_accepts_only_the_next_write_of_its_grant() {
    let mut model = [7; HEAD_BYTES];
    model[48..56].copy_from_slice(&1100u64.to_ne_bytes());
    model[56..60].copy_from_slice(&50u32.to_ne_bytes());
    fuzz(50_000, |random| {
        let (range, size) = (1000..1149 + random.below(4) as u64, [0, 50, 50, 51][random.below(4)]);
        let grant = Grant { model, range, until_s: 0.0, idle: Default::default() };
        let head = random.mutate(&model);
        let Some(reply) = grant.reply(&head, size, 100) else { return false };
        assert!(size > 0 && 1100 + size as u64 <= grant.range.end);
        assert!([4..8, 16..32, 40..56, 60..76].into_iter().all(|at| head[at.clone()] == model[at]));
        assert!(reply.len() == 24 && reply[8..16] == head[8..16] && reply[16..20] == head[56..60]);
        true
    });
}

#[test]
fn rpc_headers_stay_within_limits() {
    let valid = Header { kind: 3, method: 0, request: 1, message_bytes: 9 }.encode();
    fuzz(50_000, |random| {
        let mut bytes = random.mutate(&valid[..36]);
        bytes.resize(36, 0);
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        let mut bytes = bytes.try_into().unwrap();
        let Some(header) = Header::decode(&bytes) else { return false };
        assert!(header.message_bytes <= MESSAGE_BYTES_MAX);
        bytes[random.below(40)] ^= 1;
        assert_eq!(Header::decode(&bytes), None);
        true
    });
}

#[test]
fn fuse_requests_stay_within_limits() {
    fuzz(50_000, |random| {
        let (opcode, length) = [(15u32, 80), (16, 88), (20, 56)][random.below(3)];
        let mut valid = [0; 88];
        valid[4..8].copy_from_slice(&opcode.to_ne_bytes());
        valid[56..60].copy_from_slice(&8u32.to_ne_bytes());
        let message = random.mutate(&valid[..length]);
        if let Some(read) = ReadRequest::decode(&message) {
            assert!(read.size() <= DATA_BYTES_MAX as u64);
            return true;
        }
        let Some(request) = Request::decode(&message) else { return false };
        assert_eq!(request.reply()[8..16], message[8..16]);
        if let Operation::Write { data, .. } = request.operation {
            assert_eq!(data, &message[HEAD_BYTES..]);
            assert_eq!(request.reply()[16..20], message[56..60]);
        }
        true
    });
}
