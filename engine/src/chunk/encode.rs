//! Compression and encryption of a chunk.

use ring::aead::Nonce;

use super::frames::{FRAME_BYTES, table_bytes};
use super::{
    BODY_AT, CHUNK_BYTES_MAX, CODEC_RAW, CODEC_ZSTD, ChunkId, HEADER_BYTES, Keys, NONCE_BYTES,
    VERSION_FRAMED, VERSION_WHOLE, additional_data, compression, header,
};

#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// Trade compression ratio for speed.
    pub fast: bool,
    /// The cluster's feature level allows frames.
    pub framed: bool,
}

type Envelope = ([u8; HEADER_BYTES], [u8; NONCE_BYTES]);

/// Append the encrypted form of a chunk of 1 to `CHUNK_BYTES_MAX` bytes to `out`.
pub fn encrypt(keys: &Keys, id: &ChunkId, plain: &[u8], options: Options, out: &mut Vec<u8>) {
    assert!((1..=CHUNK_BYTES_MAX).contains(&plain.len()));
    let start = out.len();
    out.resize(start + BODY_AT, 0);
    let (header, nonce) = if options.framed && plain.len() > FRAME_BYTES {
        append_frames(keys, id, plain, options.fast, out)
    } else {
        append_whole(keys, plain, options.fast, out)
    };
    let (prefix, body) = out[start..].split_at_mut(BODY_AT);
    prefix[..HEADER_BYTES].copy_from_slice(&header);
    prefix[HEADER_BYTES..].copy_from_slice(&nonce);
    let nonce = Nonce::assume_unique_for_key(nonce);
    let tag = keys.cipher(id).seal_in_place_separate_tag(nonce, additional_data(&header, id), body);
    out.extend_from_slice(tag.expect("a chunk is far below GCM's length limit").as_ref());
}

fn append_whole(keys: &Keys, plain: &[u8], fast: bool, out: &mut Vec<u8>) -> Envelope {
    let start = out.len();
    let codec = if compression::append(plain, fast, out) { CODEC_ZSTD } else { CODEC_RAW };
    let header = header(VERSION_WHOLE, codec, plain.len());
    (header, keys.nonce(&header, &out[start..]))
}

fn append_frames(
    keys: &Keys,
    id: &ChunkId,
    plain: &[u8],
    fast: bool,
    out: &mut Vec<u8>,
) -> Envelope {
    let header = header(VERSION_FRAMED, CODEC_ZSTD, plain.len());
    let table = out.len()..out.len() + table_bytes(plain.len());
    out.resize(table.end, 0);
    let mut tags = Vec::new();
    for (number, frame) in plain.chunks(FRAME_BYTES).enumerate() {
        let start = out.len();
        compression::append(frame, fast, out);
        let length = (out.len() - start) as u16;
        out[table.start + 2 * number..][..2].copy_from_slice(&length.to_be_bytes());
        let tag = keys.frame_tag(id, &header, number, &out[start..]);
        out.extend_from_slice(&tag);
        tags.push(tag);
    }
    let nonce = keys.nonce(&header, tags.as_flattened());
    // Encryption applies the same key stream again, which leaves the table readable.
    keys.apply_key_stream(id, &nonce, 0, &mut out[table]);
    (header, nonce)
}
