//! Fetches and decrypts parts of chunks from the nodes that hold their data fragments.
//!
//! Nothing is reconstructed or retried: any error leaves the whole read to Python.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};

use super::disk_cache::{DiskCache, Fill};
use super::extent::{Chunk, Segment};
use super::pace::Pace;
use crate::chunk::Keys;
use crate::failpoint::{self, limit};
use crate::net::nodes::{Node, Nodes};
use crate::net::protocol::{ABSENT, ANY, FOUND, LENGTH_MAX, Request, SegmentId};
use crate::net::stream::Stream;

/// The time for a connection, or without progress, equal to `HEDGE_S` in `cfs.fs.data.fragments`.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The largest gap between two chunks that is read to save a request.
const GAP_BYTES_MAX: usize = 4 << 10;
/// Limits of one fetch, which bound a thread's memory and its pipelined requests.
const STORED_BYTES_MAX: usize = 2 << 20;
const PLAIN_BYTES_MAX: usize = 2 << 20;
const PARTS_MAX: usize = 1024;
/// How long Python reads a segment that was absent or damaged.
const RETRY_SEGMENT: Duration = Duration::from_secs(10);
const FAILED_SEGMENTS_MAX: usize = 4096;

thread_local! {
    /// Receives each fetch of a thread. New memory would have to be zeroed, and often faulted in.
    static CIPHERTEXT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// A range of a chunk's plaintext.
pub struct Part {
    pub chunk: Arc<Chunk>,
    pub range: Range<usize>,
}

/// A range of a segment that holds the ciphertext of consecutive parts.
pub struct Span {
    pub segment: Segment,
    pub range: Range<usize>,
    parts: Range<usize>,
}

/// One request, with the nodes that remain to be asked, last first.
struct Get<'a> {
    request: Request,
    nodes: Vec<Arc<Node>>,
    out: &'a mut [u8],
}

pub struct Fetcher {
    pub nodes: Nodes,
    pub keys: RwLock<HashMap<u32, Arc<Keys>>>,
    pub disk: OnceLock<DiskCache>,
    pub pace: Pace,
    failed: Mutex<HashMap<SegmentId, Instant>>,
}

impl Fetcher {
    pub fn new(nodes: Nodes) -> Self {
        let (keys, disk, pace, failed) = Default::default();
        Self { nodes, keys, disk, pace, failed }
    }

    /// Return whether a fetch of these parts is worth trying. Does not block.
    pub fn accepts(&self, parts: &[Part]) -> bool {
        spans_of(parts).is_ok_and(|spans| spans.iter().all(|span| self.route(span).is_ok()))
    }

    /// Fill `outs` with the verified plaintext of each part. Return the ranges that nodes supplied.
    pub fn fetch(&self, parts: &[Part], outs: &mut [&mut [u8]]) -> io::Result<Vec<Span>> {
        failpoint::FETCH.pass();
        let disk = self.disk.get();
        let mut spans = spans_of(parts)?;
        if let Some(disk) = disk {
            spans.retain(|span| {
                let decode = |stored: &mut [u8]| self.decode(span, parts, stored, outs);
                disk.read(&span.segment.id, &span.range, decode).is_none()
            });
        }
        CIPHERTEXT.with_borrow_mut(|memory| {
            let lengths = || spans.iter().map(|span| span.range.len());
            memory.resize(memory.len().max(lengths().sum()), 0);
            let mut buffers = divide(memory, lengths());
            self.download(spans.iter().zip(buffers.iter_mut().map(|buffer| &mut **buffer)))?;
            for (span, stored) in spans.iter().zip(buffers) {
                // Decoding overwrites the ciphertext.
                let copies = disk.map(|_| ciphertext_of(span, parts, stored));
                let decoded = self.decode(span, parts, stored, outs);
                decoded.map_err(|error| self.fail(&span.segment.id, &error))?;
                if let Some((disk, copies)) = disk.zip(copies) {
                    disk.offer(copies);
                }
            }
            io::Result::Ok(())
        })?;
        Ok(spans)
    }

    fn decode(
        &self,
        span: &Span,
        parts: &[Part],
        stored: &mut [u8],
        outs: &mut [&mut [u8]],
    ) -> io::Result<()> {
        span.parts.clone().try_for_each(|number| {
            let Part { chunk, range } = &parts[number];
            let keys = self.keys.read().get(&chunk.key_version).cloned();
            let keys = keys.ok_or_else(|| io::Error::other("its key is not loaded"))?;
            let at = chunk.stored_range(range);
            let stored = &mut stored[at.start - span.range.start..][..at.len()];
            chunk.decode(&keys, stored, range, outs[number])
        })
    }

    /// Fill each buffer with the ciphertext of its span.
    fn download<'a>(
        &self,
        spans: impl Iterator<Item = (&'a Span, &'a mut [u8])>,
    ) -> io::Result<()> {
        let mut gets = Vec::new();
        for (span, mut rest) in spans {
            for (request, nodes) in self.route(span)? {
                let out;
                (out, rest) = rest.split_at_mut(request.length as usize);
                gets.push(Get { request, nodes, out });
            }
        }
        while !gets.is_empty() {
            self.pace.spend(gets.len(), gets.iter().map(|get| get.out.len()).sum());
            gets = self.exchange(gets)?;
        }
        Ok(())
    }

    /// Split a span into requests, each with the nodes that may hold its fragment.
    fn route(&self, span: &Span) -> io::Result<Vec<(Request, Vec<Arc<Node>>)>> {
        let Segment { id, length, data, .. } = span.segment;
        let failed = self.failed.lock().get(&id).is_some_and(|at| at.elapsed() < RETRY_SEGMENT);
        let members = self.nodes.members(&id);
        let fragment_bytes = length.div_ceil(data.into());
        let (mut at, end) = (span.range.start as u32, span.range.end as u32);
        let mut routes = Vec::new();
        while at < end {
            let (index, offset) = (at / fragment_bytes, at % fragment_bytes);
            let length = (end - at).min(fragment_bytes - offset).min(LENGTH_MAX);
            let (index, nodes): (_, Vec<_>) = if data == 1 {
                (ANY, members.iter().rev().flatten().cloned().collect())
            } else {
                (index as u16, members.get(index as usize).into_iter().flatten().cloned().collect())
            };
            if failed || nodes.is_empty() {
                return Err(io::Error::other("the node is down, or the segment failed recently"));
            }
            routes.push((Request { segment: id, index, offset, length }, nodes));
            at += length;
        }
        Ok(routes)
    }

    /// Send each request to its next node, then receive the replies. Return the absent ones.
    fn exchange<'a>(&self, gets: Vec<Get<'a>>) -> io::Result<Vec<Get<'a>>> {
        let mut batches: Vec<(Arc<Node>, Vec<Get<'a>>)> = Vec::new();
        for mut get in gets {
            let Some(node) = get.nodes.pop() else {
                return Err(self.fail(&get.request.segment, &ErrorKind::NotFound.into()));
            };
            match batches.iter_mut().find(|(other, _)| Arc::ptr_eq(other, &node)) {
                Some((_, batch)) => batch.push(get),
                None => batches.push((node, vec![get])),
            }
        }
        let mut streams = Vec::new();
        for (node, batch) in &batches {
            streams.push(self.send(node, batch).map_err(|error| node.fail(&error))?);
        }
        let mut absent = Vec::new();
        for ((node, batch), mut stream) in batches.into_iter().zip(streams) {
            for get in batch {
                if !receive(&mut stream, get.out).map_err(|error| node.fail(&error))? {
                    absent.push(get);
                }
            }
            self.nodes.release(&node, stream);
        }
        Ok(absent)
    }

    fn send(&self, node: &Node, gets: &[Get<'_>]) -> io::Result<Stream> {
        let mut stream = match node.reuse() {
            Some(stream) => stream,
            None => self.nodes.connect(node, Instant::now() + TIMEOUT)?,
        };
        stream.set_idle_limit(TIMEOUT);
        let mut message = Vec::new();
        gets.iter().for_each(|get| get.request.encode(&mut message));
        stream.send(&[&message], Instant::now() + TIMEOUT)?;
        Ok(stream)
    }

    /// Leave a segment to Python for a while, and return the error with the segment's id.
    fn fail(&self, segment: &SegmentId, error: &io::Error) -> io::Error {
        let mut failed = self.failed.lock();
        if failed.len() >= limit(FAILED_SEGMENTS_MAX, 1) {
            failed.clear();
        }
        failed.insert(*segment, Instant::now());
        let id = u128::from_be_bytes(*segment);
        io::Error::new(error.kind(), format!("segment {id:032x}: {error}"))
    }
}

/// Cut consecutive buffers of these lengths from the start of `memory`.
pub fn divide(mut memory: &mut [u8], lengths: impl Iterator<Item = usize>) -> Vec<&mut [u8]> {
    let cut = |length| {
        let first;
        (first, memory) = std::mem::take(&mut memory).split_at_mut(length);
        first
    };
    lengths.map(cut).collect()
}

/// Copy the ciphertext of a span's parts, without the gaps between them, which no tag covers.
fn ciphertext_of(span: &Span, parts: &[Part], stored: &[u8]) -> Vec<Fill> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for at in parts[span.parts.clone()].iter().map(|part| part.chunk.stored_range(&part.range)) {
        match runs.last_mut() {
            Some(last) if last.end == at.start => last.end = at.end,
            _ => runs.push(at),
        }
    }
    let copy = |at: &Range<usize>| stored[at.start - span.range.start..][..at.len()].to_vec();
    runs.iter().map(|at| (span.segment.id, at.start, copy(at))).collect()
}

/// Receive one reply, and return whether the node has the fragment.
fn receive(stream: &mut Stream, out: &mut [u8]) -> io::Result<bool> {
    let (mut status, deadline) = ([0], Instant::now() + TIMEOUT);
    stream.receive(&mut status, deadline)?;
    match status {
        [FOUND] => stream.receive(out, deadline).map(|()| true),
        [ABSENT] => Ok(false),
        _ => Err(ErrorKind::InvalidData.into()),
    }
}

/// Coalesce consecutive parts that lie close together in a segment.
fn spans_of(parts: &[Part]) -> io::Result<Vec<Span>> {
    let mut spans: Vec<Span> = Vec::new();
    for (number, part) in parts.iter().enumerate() {
        let (segment, range) = (part.chunk.segment, part.chunk.stored_range(&part.range));
        let near = |end| (end..=end + GAP_BYTES_MAX).contains(&range.start);
        match spans.last_mut() {
            Some(last) if last.segment == segment && near(last.range.end) => {
                (last.range.end, last.parts.end) = (range.end, number + 1);
            }
            _ => spans.push(Span { segment, range, parts: number..number + 1 }),
        }
    }
    if parts.len() > limit(PARTS_MAX, 4)
        || parts.iter().map(|part| part.range.len()).sum::<usize>() > PLAIN_BYTES_MAX
        || spans.iter().map(|span| span.range.len()).sum::<usize>() > STORED_BYTES_MAX
    {
        return Err(io::Error::other("the read is too fragmented"));
    }
    Ok(spans)
}
