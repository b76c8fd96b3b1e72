//! The fragment protocol: pipelined range reads, answered in order. Numbers are big endian.
//!
//! ```text
//! request  segment id (16), fragment index (2; 0xffff: any), offset (4), length (4)
//! reply    FOUND (1), then `length` bytes; or ABSENT (1)
//! ```
//!
//! The ALPN name carries the version. A reply has no error details, because the client repeats
//! every failed read as a `store.get` RPC.

pub const ALPN: &[u8] = b"cfs-fragments/1";
pub const REQUEST_BYTES: usize = 26;
/// The longest range of one request, and so the server's buffer per connection.
pub const LENGTH_MAX: u32 = 256 << 10;
/// The fragment index that matches any copy of a replicated segment.
pub const ANY: u16 = u16::MAX;
pub const FOUND: u8 = 0;
pub const ABSENT: u8 = 1;

pub type SegmentId = [u8; 16];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub segment: SegmentId,
    pub index: u16,
    pub offset: u32,
    pub length: u32,
}

impl Request {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.segment);
        out.extend(self.index.to_be_bytes());
        out.extend(self.offset.to_be_bytes());
        out.extend(self.length.to_be_bytes());
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (segment, rest) = bytes.split_first_chunk()?;
        let (index, rest) = rest.split_first_chunk()?;
        let (offset, rest) = rest.split_first_chunk()?;
        let length = u32::from_be_bytes(rest.try_into().ok()?);
        (length <= LENGTH_MAX).then_some(Self {
            segment: *segment,
            index: u16::from_be_bytes(*index),
            offset: u32::from_be_bytes(*offset),
            length,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &[u8; REQUEST_BYTES] = b"0123456789abcdef\0\x02\0\0\x01\0\0\x04\0\0";

    #[test]
    fn golden_request() {
        let request =
            Request { segment: *b"0123456789abcdef", index: 2, offset: 256, length: LENGTH_MAX };
        assert_eq!(Request::decode(GOLDEN), Some(request));
    }

    #[test]
    fn every_mutation_is_refused_or_round_trips() {
        for at in 0..REQUEST_BYTES {
            assert_eq!(Request::decode(&GOLDEN[..at]), None);
            for value in 0..=u8::MAX {
                let (mut bytes, mut encoded) = (*GOLDEN, Vec::new());
                bytes[at] = value;
                if let Some(request) = Request::decode(&bytes) {
                    request.encode(&mut encoded);
                    assert_eq!(encoded, bytes);
                    assert!(request.length <= LENGTH_MAX);
                }
            }
        }
    }
}
