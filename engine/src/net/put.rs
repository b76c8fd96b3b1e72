//! The put protocol: one fragment at a time on a connection. Numbers are big endian.
//!
//! ```text
//! request  message length (1), payload length (4), `PutFragment` in MessagePack, payload
//! reply    STORED (1) once the fragment is durable; or DECLINED (1)
//! ```
//!
//! Only Python reads the message. A reply has no error details, because the client repeats every
//! failed put as a `store.put` RPC.

pub const ALPN: &[u8] = b"cfs-puts/1";
pub const HEADER_BYTES: usize = 5;
/// The largest segment, which is one fragment if it is replicated.
pub const PAYLOAD_BYTES_MAX: usize = 4 << 20;
pub const STORED: u8 = 0;
pub const DECLINED: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub message_bytes: usize,
    pub payload_bytes: usize,
}

impl Header {
    pub fn new(message_bytes: usize, payload_bytes: usize) -> Option<Self> {
        ((1..=255).contains(&message_bytes) && (1..=PAYLOAD_BYTES_MAX).contains(&payload_bytes))
            .then_some(Self { message_bytes, payload_bytes })
    }

    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let [a, b, c, d] = (self.payload_bytes as u32).to_be_bytes();
        [self.message_bytes as u8, a, b, c, d]
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&message_bytes, rest) = bytes.split_first()?;
        Self::new(message_bytes.into(), u32::from_be_bytes(rest.try_into().ok()?) as usize)
    }
}
