//! Encodes a `cfs.core.api.journal.JournalRecord` with one inline extent.

use std::io;

use rmp::encode::{write_array_len, write_bin, write_nil, write_str, write_uint};

use super::burst::{Grant, Run};
use crate::chunk::{self, Keys, Options};

const INLINE: u64 = 2;

enum Value<'a> {
    Array(&'a [Value<'a>]),
    Bytes(&'a [u8]),
    Encoded(&'a [u8]),
    Nil,
    Number(u64),
    Text(&'a str),
}

pub fn encode(grant: &Grant, keys: &Keys, number: u64, run: &Run) -> io::Result<Vec<u8>> {
    use Value::{Array, Bytes, Encoded, Nil, Number, Text};

    let id = keys.chunk_id(&run.data);
    let mut blob = Vec::new();
    chunk::encrypt(keys, &id, &run.data, Options::default(), &mut blob);
    let extent = [
        Number(run.offset),
        Number(run.data.len() as u64), // length
        Number(INLINE),
        Bytes(&id),
        Number(run.data.len() as u64), // raw
        Number(0),                     // skip
        Number(grant.key_version),
        Bytes(&[]), // segment
        Number(0),  // data
        Number(0),  // parity
        Number(0),  // segment_length
        Number(0),  // at
        Number(blob.len() as u64),
        Bytes(&blob),
    ];
    let (extents, mtime, ctime) = ([Array(&extent)], Number(run.time_ns), Number(run.time_ns));
    let commit = [Text("commit"), Number(grant.ino), Array(&extents), Nil, mtime, ctime];
    let record = [Encoded(&grant.journal), Number(number), Number(grant.at), Array(&commit)];
    let mut message = Vec::new();
    write(&mut message, &Array(&record))?;
    Ok(message)
}

fn write(out: &mut Vec<u8>, value: &Value<'_>) -> io::Result<()> {
    match *value {
        Value::Array(items) => {
            write_array_len(out, items.len() as u32)?;
            items.iter().try_for_each(|item| write(out, item))?;
        }
        Value::Bytes(bytes) => write_bin(out, bytes)?,
        Value::Encoded(bytes) => out.extend_from_slice(bytes),
        Value::Nil => write_nil(out)?,
        Value::Number(number) => _ = write_uint(out, number)?,
        Value::Text(text) => write_str(out, text)?,
    }
    Ok(())
}
