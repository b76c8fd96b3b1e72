//! Chunk ids, chunk keys, nonces and frame tags, as in `cfs.core.data.digest`.

use ctr::cipher::{KeyIvInit, StreamCipher, StreamCipherSeek};
use ring::aead::{AES_256_GCM, LessSafeKey, UnboundKey};

use super::{ChunkId, NONCE_BYTES, TAG_BYTES};

/// The counter of the first block that GCM encrypts (NIST SP 800-38D, 7.1).
const FIRST_COUNTER: u8 = 2;

/// The subkeys of one volume key.
#[derive(Clone)]
pub struct Keys {
    chunk_id: [u8; 32],
    encryption: [u8; 32],
    nonce: [u8; 32],
    frame: [u8; 32],
}

impl Keys {
    pub fn derive(volume_key: &[u8; 32]) -> Self {
        let derive =
            |purpose| blake3::derive_key(&format!("cfs 2026 volume key: {purpose}"), volume_key);
        Self {
            chunk_id: derive("chunk id"),
            encryption: derive("sealing"),
            nonce: derive("nonce"),
            frame: derive("frame"),
        }
    }

    pub fn chunk_id(&self, plain: &[u8]) -> ChunkId {
        blake3::keyed_hash(&self.chunk_id, plain).into()
    }

    pub(super) fn cipher(&self, id: &ChunkId) -> LessSafeKey {
        let key = UnboundKey::new(&AES_256_GCM, &self.chunk_key(id));
        LessSafeKey::new(key.expect("the key has 32 bytes"))
    }

    /// XOR `data` with the key stream that GCM uses at offset `at` of a chunk's body.
    pub(super) fn apply_key_stream(
        &self,
        id: &ChunkId,
        nonce: &[u8; NONCE_BYTES],
        at: usize,
        data: &mut [u8],
    ) {
        let mut counter = [0; 16];
        counter[..NONCE_BYTES].copy_from_slice(nonce);
        counter[15] = FIRST_COUNTER;
        let mut stream =
            ctr::Ctr32BE::<aes::Aes256Enc>::new(&self.chunk_key(id).into(), &counter.into());
        stream.seek(at);
        stream.apply_keystream(data);
    }

    pub(super) fn nonce(&self, header: &[u8], body: &[u8]) -> [u8; NONCE_BYTES] {
        keyed_hash(&self.nonce, &[header, body])
    }

    pub(super) fn frame_tag(
        &self,
        id: &ChunkId,
        header: &[u8],
        index: usize,
        frame: &[u8],
    ) -> [u8; TAG_BYTES] {
        keyed_hash(&self.frame, &[frame, header, id, &[index as u8]])
    }

    fn chunk_key(&self, id: &ChunkId) -> [u8; 32] {
        blake3::keyed_hash(&self.encryption, id).into()
    }
}

fn keyed_hash<const N: usize>(key: &[u8; 32], parts: &[&[u8]]) -> [u8; N] {
    let mut hasher = blake3::Hasher::new_keyed(key);
    for part in parts {
        hasher.update(part);
    }
    let mut hash = [0; N];
    hasher.finalize_xof().fill(&mut hash);
    hash
}
