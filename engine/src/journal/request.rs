//! The two FUSE requests that a burst serves.

use rustix::fs::OFlags;

const WRITE: u32 = 16;
const FSYNC: u32 = 20;
const FSYNC_BYTES: usize = 56;
/// `fuse_in_header` and `fuse_write_in`.
pub const HEAD_BYTES: usize = 80;
/// Write-back of cached pages, which carries no flags of a descriptor.
const WRITE_CACHE: u32 = 1;

pub struct Request<'a> {
    pub unique: u64,
    pub fh: u64,
    pub operation: Operation<'a>,
}

pub enum Operation<'a> {
    Write { offset: u64, data: &'a [u8], appends: bool, direct: bool, synced: bool },
    Fsync,
}

impl<'a> Request<'a> {
    pub fn decode(message: &'a [u8]) -> Option<Self> {
        let u32_at = |at: usize| message.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes);
        let u64_at = |at: usize| message.get(at..)?.first_chunk().copied().map(u64::from_ne_bytes);
        let operation = match u32_at(4)? {
            FSYNC if message.len() == FSYNC_BYTES => Operation::Fsync,
            WRITE if u32_at(60)? & WRITE_CACHE == 0 => {
                let data = message.get(HEAD_BYTES..)?;
                if data.is_empty() || data.len() != u32_at(56)? as usize {
                    return None;
                }
                // The flags of this call: F_SETFL and RWF_DSYNC make them differ from the open's.
                let flags = OFlags::from_bits_retain(u32_at(72)?);
                let appends = flags.contains(OFlags::APPEND);
                let direct = flags.contains(OFlags::DIRECT);
                let synced = flags.intersects(OFlags::SYNC); // which includes the bit of O_DSYNC
                Operation::Write { offset: u64_at(48)?, data, appends, direct, synced }
            }
            _ => return None,
        };
        Some(Self { unique: u64_at(8)?, fh: u64_at(40)?, operation })
    }

    /// Encode the reply that reports success.
    pub fn reply(&self) -> Vec<u8> {
        let mut reply = [[0; 8], self.unique.to_ne_bytes()].concat();
        if let Operation::Write { data, .. } = self.operation {
            reply.extend([(data.len() as u32).to_ne_bytes(), [0; 4]].as_flattened());
        }
        let length = reply.len() as u32;
        reply[..4].copy_from_slice(&length.to_ne_bytes());
        reply
    }
}
