//! Healthy reads for one client, on the engine's own threads.
//!
//! There are two ways in. `crate::fuse` reads by inode and offset from lent `tables`, with
//! `readahead`. Python's `Fetcher` names the chunks itself (`Reader::submit`), which needs no lease.
#![forbid(unsafe_code)]

pub mod disk_cache;
pub mod extent;
pub mod fetch;
pub mod pace;
pub mod readahead;
pub mod tables;

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::buffer::Lent;
use crate::events::Events;
use crate::latency::Served;
use crate::net::nodes::Nodes;
use crate::net::protocol::ALPN;
use crate::net::trust::Trust;
use crate::pool::{Pool, contain};
use extent::{ChunkKey, Extent};
use fetch::{Fetcher, Part, divide};
use readahead::{BLOCK_BYTES, Buffer, Source};
use tables::{Table, Tables};

/// The ticket of a submitted fetch, and its plaintext unless it failed.
pub type Completion = (u64, Option<Vec<Vec<u8>>>);
/// A part of a read's result: a range of a buffer, or of zeroes.
pub type Slice = (Option<Arc<Vec<u8>>>, Range<usize>);

/// The work done since Python last collected it.
#[derive(Default)]
pub struct Report {
    pub fetches: u64,
    pub fetched_bytes: usize,
    /// Chunks that reads from tables found in the readahead buffer, and that they fetched.
    pub hits: usize,
    pub misses: usize,
    pub failures: u64,
    pub first_error: String,
    /// The FUSE READ requests that the engine answered.
    pub served: Served,
    /// A sample of the random reads through the page cache: inode, handle, offset and size.
    pub samples: Vec<(u64, u64, u64, u64)>,
}

pub struct Reader {
    pub fetcher: Fetcher,
    pub tables: Tables,
    pub pool: Pool,
    /// A lent buffer comes back too, because only a thread with the GIL can release it.
    pub completions: Events<(Completion, Option<Lent>)>,
    buffer: Buffer,
    report: Mutex<Option<Report>>,
}

impl Reader {
    pub fn new(trust: Arc<Trust>) -> io::Result<Self> {
        Ok(Self {
            fetcher: Fetcher::new(Nodes::new(trust, ALPN)),
            tables: Tables::default(),
            pool: Pool::named("cfs-read"),
            completions: Events::new()?,
            buffer: Buffer::default(),
            report: Mutex::default(),
        })
    }

    /// Start a fetch, unless it is certain to fail. Python limits how many are in flight.
    ///
    /// With `into`, the parts are written there one after the other, and the completion has none.
    pub fn submit(self: &Arc<Self>, ticket: u64, parts: Vec<Part>, mut into: Option<Lent>) -> bool {
        let (reader, accepted) = (self.clone(), self.fetcher.accepts(&parts));
        let job = move || {
            let plains = match &mut into {
                Some(lent) => {
                    let lengths = parts.iter().map(|part| part.range.len());
                    reader.fetch_into(&parts, divide(lent.contents(), lengths)).map(|()| Vec::new())
                }
                None => reader.fetch(&parts),
            };
            reader.completions.post(((ticket, plains.ok()), into));
        };
        accepted && self.pool.run(job).is_ok()
    }

    /// Return false if reading a file range needs a node or segment that is known to fail.
    pub fn accepts(&self, extents: &[Extent], range: &Range<u64>) -> bool {
        let parts = extents.iter().filter_map(|extent| extent.trim(range)?.part());
        self.fetcher.accepts(&parts.collect::<Vec<_>>())
    }

    /// Read a file range that `extents` cover. A `sequential` read buffers the rest of its chunks.
    pub fn read(
        &self,
        extents: &[Extent],
        range: &Range<u64>,
        sequential: bool,
    ) -> io::Result<Vec<Slice>> {
        let extents: Vec<_> = extents.iter().filter_map(|extent| extent.trim(range)).collect();
        let (mut parts, mut claims, mut buffered) = (Vec::new(), Vec::new(), Vec::new());
        for mut part in parts_of(&extents) {
            match self.buffer.source(&part.chunk, part.range.len(), sequential) {
                Source::Buffered(slot) => {
                    buffered.push((part.chunk.key(), slot));
                    continue;
                }
                Source::Claimed(claim) => {
                    part.range = 0..part.chunk.raw;
                    claims.push(Some(claim));
                }
                Source::Unbuffered => claims.push(None),
            }
            parts.push(part);
        }
        self.note(|report| {
            report.hits += buffered.len();
            report.misses += parts.len();
        });

        // Each chunk's plaintext, and the offset in the chunk at which it starts.
        let mut plains: HashMap<ChunkKey, (Arc<Vec<u8>>, usize)> = HashMap::new();
        let fetched = self.fetch(&parts)?.into_iter().map(Arc::new);
        for ((part, claim), plain) in parts.iter().zip(claims).zip(fetched) {
            if let Some(claim) = claim {
                claim.fulfil(plain.clone());
            }
            plains.insert(part.chunk.key(), (plain, part.range.start));
        }
        for (id, slot) in buffered {
            let plain = slot.wait().ok_or_else(|| io::Error::other("readahead failed"))?;
            plains.insert(id, (plain, 0));
        }
        let slice = |extent: &Extent| match extent.part() {
            Some(Part { chunk, range }) => {
                let (plain, start) = &plains[&chunk.key()];
                (Some(plain.clone()), range.start - start..range.end - start)
            }
            None => (None, 0..extent.length as usize),
        };
        Ok(extents.iter().map(slice).collect())
    }

    /// Fetch whole blocks into the readahead buffer, as far as there are spare threads.
    pub fn read_ahead(self: &Arc<Self>, table: &Arc<Table>, blocks: Range<u64>) {
        for start in blocks.step_by(BLOCK_BYTES as usize) {
            let extents = table.overlapping(&(start..start + BLOCK_BYTES));
            if !extents.is_empty() && self.pool.has_capacity() {
                let (reader, table) = (self.clone(), table.clone());
                let _ = self.pool.run(move || reader.prefetch(&table, extents));
            }
        }
    }

    /// Release idle connections and unread chunks.
    pub fn trim(&self) {
        self.fetcher.nodes.trim();
        self.buffer.trim();
    }

    pub fn take_report(&self) -> Report {
        self.report.lock().take().unwrap_or_default()
    }

    /// Add to the report. The first change after a collection wakes Python.
    pub fn note(&self, change: impl FnOnce(&mut Report)) {
        change(self.report.lock().get_or_insert_with(|| {
            self.completions.wake();
            Report::default()
        }));
    }

    fn prefetch(&self, table: &Table, extents: Vec<Extent>) {
        let requested = table.window.lock().next; // the application may have overtaken this job
        let (mut parts, mut claims) = (Vec::new(), Vec::new());
        for chunk in extents.into_iter().filter(|e| e.offset >= requested).filter_map(|e| e.chunk) {
            if let Source::Claimed(claim) = self.buffer.source(&chunk, 0, true) {
                claims.push(claim);
                parts.push(Part { range: 0..chunk.raw, chunk });
            }
        }
        self.note(|report| report.misses += parts.len());
        let plains = self.fetch(&parts).unwrap_or_default();
        claims.into_iter().zip(plains).for_each(|(claim, plain)| claim.fulfil(Arc::new(plain)));
    }

    fn fetch(&self, parts: &[Part]) -> io::Result<Vec<Vec<u8>>> {
        let mut plains: Vec<_> = parts.iter().map(|part| vec![0; part.range.len()]).collect();
        self.fetch_into(parts, plains.iter_mut().map(Vec::as_mut_slice).collect())?;
        Ok(plains)
    }

    fn fetch_into(&self, parts: &[Part], mut outs: Vec<&mut [u8]>) -> io::Result<()> {
        let result = contain(|| self.fetcher.fetch(parts, &mut outs));
        self.note(|report| match &result {
            Ok(spans) => {
                for span in spans {
                    report.fetches += 1;
                    report.fetched_bytes += span.range.len();
                }
            }
            Err(error) => {
                report.failures += 1;
                if report.first_error.is_empty() {
                    report.first_error = error.to_string();
                }
            }
        });
        result.map(drop)
    }
}

/// Return one part per distinct chunk, spanning all that the extents use of it.
fn parts_of(extents: &[Extent]) -> Vec<Part> {
    let mut parts: Vec<Part> = Vec::new();
    let mut positions = HashMap::new();
    for part in extents.iter().filter_map(Extent::part) {
        let position = *positions.entry(part.chunk.key()).or_insert(parts.len());
        match parts.get_mut(position) {
            Some(Part { range, .. }) => {
                *range = range.start.min(part.range.start)..range.end.max(part.range.end);
            }
            None => parts.push(part),
        }
    }
    parts
}
