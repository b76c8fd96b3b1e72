//! zstd with the levels and thresholds of `cfs.core.data.compression`.

use std::cell::RefCell;
use std::io::Cursor;

use zstd_safe::{CCtx, DCtx};

use super::Unreadable;

const LEVEL: i32 = 1;
const LEVEL_FAST: i32 = -1;
const SAVING_SHIFT: usize = 4;
const WORTH_TRYING_BYTES: usize = 64;

thread_local! {
    static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
    /// Holds a frame or chunk of which only a part is wanted.
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Append `plain` to `out`, compressed if that saves enough. Return whether it was compressed.
pub fn append(plain: &[u8], fast: bool, out: &mut Vec<u8>) -> bool {
    let start = out.len();
    if plain.len() >= WORTH_TRYING_BYTES {
        out.reserve(zstd_safe::compress_bound(plain.len()));
        let mut tail = Cursor::new(&mut *out);
        tail.set_position(start as u64);
        let level = if fast { LEVEL_FAST } else { LEVEL };
        let size = COMPRESSOR.with_borrow_mut(|zstd| zstd.compress(&mut tail, plain, level));
        if size.is_ok_and(|size| size <= plain.len() - (plain.len() >> SAVING_SHIFT)) {
            return true;
        }
        out.truncate(start);
    }
    out.extend_from_slice(plain);
    false
}

/// Decompress `body`, which must hold `raw` bytes, and fill `out` with those from offset `skip`.
pub fn expand(body: &[u8], raw: usize, skip: usize, out: &mut [u8]) -> Result<(), Unreadable> {
    if out.len() == raw {
        return expand_all(body, out);
    }
    SCRATCH.with_borrow_mut(|scratch| {
        scratch.resize(scratch.len().max(raw), 0);
        expand_all(body, &mut scratch[..raw])?;
        out.copy_from_slice(&scratch[skip..skip + out.len()]);
        Ok(())
    })
}

fn expand_all(body: &[u8], out: &mut [u8]) -> Result<(), Unreadable> {
    let size = DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(out, body));
    if size == Ok(out.len()) { Ok(()) } else { Err(Unreadable) }
}
