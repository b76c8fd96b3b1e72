//! Verification, decryption and decompression of a chunk, or of some of its frames.

use std::ops::Range;

use ring::aead::Nonce;
use subtle::ConstantTimeEq;

use super::frames::{FRAME_BYTES, Index, covering, table_bytes};
use super::{
    BODY_AT, CHUNK_BYTES_MAX, CODEC_RAW, CODEC_ZSTD, ChunkId, HEADER_BYTES, Keys, TAG_BYTES,
    Unreadable, VERSION_FRAMED, VERSION_WHOLE, additional_data, compression, header,
};

/// What an extent says about its chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Chunk {
    id: ChunkId,
    raw: usize,
    stored: usize,
    index: Option<Index>,
}

impl Chunk {
    /// Take the fields of an extent. Without a valid index in `frames`, the chunk is read whole.
    pub fn new(id: ChunkId, raw: usize, stored: usize, frames: &[u8]) -> Result<Self, Unreadable> {
        if !(1..=CHUNK_BYTES_MAX).contains(&raw)
            || !(BODY_AT + TAG_BYTES..=2 * CHUNK_BYTES_MAX).contains(&stored)
        {
            return Err(Unreadable);
        }
        Ok(Self { id, raw, stored, index: Index::parse(frames, raw, stored) })
    }

    /// Return the bytes of the encrypted chunk that `decode` needs for a range of plaintext.
    pub fn stored_range(&self, plain: Range<usize>) -> Range<usize> {
        self.partial(&plain).map_or(0..self.stored, |index| index.locate(covering(&plain)))
    }

    /// Fill `out` with a range of plaintext. `data` holds its `stored_range`, and is overwritten.
    pub fn decode(
        &self,
        keys: &Keys,
        plain: Range<usize>,
        data: &mut [u8],
        out: &mut [u8],
    ) -> Result<(), Unreadable> {
        let stored = self.stored_range(plain.clone());
        if !self.contains(&plain) || out.len() != plain.len() || data.len() != stored.len() {
            return Err(Unreadable);
        }
        let Some(index) = self.partial(&plain) else {
            return self.decode_whole(keys, plain, data, out);
        };
        keys.apply_key_stream(&self.id, &index.nonce, stored.start - BODY_AT, data);
        let header = header(VERSION_FRAMED, CODEC_ZSTD, self.raw);
        for (number, frame, tag) in split(index, &plain, data) {
            if !bool::from(keys.frame_tag(&self.id, &header, number, frame).ct_eq(tag)) {
                return Err(Unreadable);
            }
        }
        self.expand_frames(index, plain, data, out)
    }

    fn contains(&self, plain: &Range<usize>) -> bool {
        plain.start < plain.end && plain.end <= self.raw
    }

    /// Return the frame index if the range needs only some of the frames.
    fn partial(&self, plain: &Range<usize>) -> Option<&Index> {
        let index = self.index.as_ref()?;
        (self.contains(plain) && covering(plain) != covering(&(0..self.raw))).then_some(index)
    }

    fn decode_whole(
        &self,
        keys: &Keys,
        plain: Range<usize>,
        blob: &mut [u8],
        out: &mut [u8],
    ) -> Result<(), Unreadable> {
        // Decryption in place overwrites the table, so parse it first.
        let index = blob.get(HEADER_BYTES..BODY_AT + table_bytes(self.raw));
        let index = index.and_then(|bytes| Index::parse(bytes, self.raw, self.stored));
        let (prefix, ciphertext) = blob.split_at_mut(BODY_AT);
        let (stored_header, nonce) = prefix.split_at(HEADER_BYTES);
        let (version, codec) = (prefix[0], prefix[1]);
        if stored_header != header(version, codec, self.raw) {
            return Err(Unreadable);
        }
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| Unreadable)?;
        let body = keys
            .cipher(&self.id)
            .open_in_place(nonce, additional_data(stored_header, &self.id), ciphertext)
            .map_err(|_| Unreadable)?;
        match (version, codec, index) {
            (VERSION_WHOLE, CODEC_RAW, _) if body.len() == self.raw => {
                out.copy_from_slice(&body[plain]);
                Ok(())
            }
            (VERSION_WHOLE, CODEC_ZSTD, _) => compression::expand(body, self.raw, plain.start, out),
            (VERSION_FRAMED, CODEC_ZSTD, Some(index)) => {
                let frames = &blob[index.locate(covering(&plain))];
                self.expand_frames(&index, plain, frames, out)
            }
            _ => Err(Unreadable),
        }
    }

    /// Fill `out` from the decrypted and verified frames that cover `plain`.
    fn expand_frames(
        &self,
        index: &Index,
        plain: Range<usize>,
        frames: &[u8],
        out: &mut [u8],
    ) -> Result<(), Unreadable> {
        for (number, frame, _) in split(index, &plain, frames) {
            let base = number * FRAME_BYTES;
            let raw = FRAME_BYTES.min(self.raw - base);
            let (start, end) = (plain.start.max(base), plain.end.min(base + raw));
            let part = &mut out[start - plain.start..end - plain.start];
            if frame.len() == raw {
                part.copy_from_slice(&frame[start - base..end - base]);
            } else {
                compression::expand(frame, raw, start - base, part)?;
            }
        }
        Ok(())
    }
}

/// Split the frames that cover `plain` into (number, frame, tag).
fn split<'a>(
    index: &'a Index,
    plain: &Range<usize>,
    mut data: &'a [u8],
) -> impl Iterator<Item = (usize, &'a [u8], &'a [u8])> {
    covering(plain).map(move |number| {
        let (tagged, rest) = data.split_at(index.locate(number..number + 1).len());
        data = rest;
        let (frame, tag) = tagged.split_at(tagged.len() - TAG_BYTES);
        (number, frame, tag)
    })
}
