//! Appends batches to the lent tail of a write-ahead log (`cfs.fs.meta.log.wal_format`).

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;

use pyo3::prelude::FromPyObject;
use rmp::encode::{write_array_len, write_bin, write_uint};

use crate::failpoint;

const MAGIC: &[u8; 4] = b"RLCW";
const HEADER_BYTES: usize = 20;
const PADDED: u8 = 11;
const GRANTED: u8 = 12;
const TRUE: &[u8] = &[0xc3];

/// `cfs.fs.meta.log.tail.Tail`, which documents the fields.
#[derive(Clone, Copy, FromPyObject)]
pub struct Tail {
    sequence: u64,
    offset: u64,
    batch: u32,
    end: u64,
}

/// Encode the body of a GRANTED record.
pub fn body(serial: u64, terms: &[u8], message: &[u8]) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    write_array_len(&mut body, 3)?;
    write_uint(&mut body, serial)?;
    body.extend_from_slice(terms);
    write_bin(&mut body, message)?;
    Ok(body)
}

impl Tail {
    pub fn offset(&self) -> u64 {
        self.offset
    }

    pub fn fits(&self, body: &[u8]) -> bool {
        self.offset + (2 * HEADER_BYTES + body.len() + TRUE.len()) as u64 <= self.end
    }

    /// Make a batch of one record durable. Only a failed write reports a full disk.
    pub fn append(self, file: &File, group: u16, body: &[u8]) -> io::Result<Self> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes, group, GRANTED, body);
        self.encode(&mut bytes, 0, PADDED, TRUE);
        file.write_all_at(&bytes, self.offset)?;
        failpoint::JOURNAL.pass();
        file.sync_data().map_err(|error| match error.kind() {
            ErrorKind::StorageFull => io::Error::other(error),
            _ => error,
        })?;
        Ok(Self { offset: self.offset + bytes.len() as u64, batch: self.batch + 1, ..self })
    }

    fn encode(&self, out: &mut Vec<u8>, group: u16, kind: u8, body: &[u8]) {
        let start = out.len();
        let position = [self.sequence, self.offset + start as u64].map(u64::to_le_bytes);
        out.extend(MAGIC);
        out.extend((body.len() as u32).to_le_bytes());
        out.extend(self.batch.to_le_bytes());
        out.extend(group.to_le_bytes());
        out.extend([kind, u8::from(kind == PADDED)]); // the flag that ends a batch
        let covered = [position.as_flattened(), &out[start..], body];
        let checksum = covered.into_iter().fold(0, crc32c::crc32c_append);
        out.extend(checksum.to_le_bytes());
        out.extend(body);
    }
}
