//! Answers FUSE READ requests from lent tables, alternating with Python at /dev/fuse.
//!
//! One thread at a time reads the device, which keeps requests in order. Python reads it by default
//! and offers each READ. During a run of reads it gives the engine a shift, and one pool thread,
//! the leader, reads the device. The first request that the leader cannot serve goes to Python
//! together with the shift.
//!
//! The leader serves a small read itself, and leaves the shift on `Standby` while it fetches.
//! During a run of large writes, the shift goes to an `Intake` instead.
#![forbid(unsafe_code)]

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::OFlags;

use crate::events::{Events, Signal};
use crate::failpoint::limit;
use crate::net::stream::poll;
use crate::pool::contain;
use crate::read::extent::Extent;
use crate::read::readahead::WINDOW_BYTES_MAX;
use crate::read::tables::Table;
use crate::read::{Reader, Slice};
use crate::standby::Standby;
use crate::write::intake::Intake;

const READ: u32 = 15;
/// `fuse_in_header` and `fuse_read_in`, or the equally long `fuse_write_in`.
pub const HEAD_BYTES: usize = 80;
/// `WRITE_BYTES_MAX` of `cfs.fs.gateway.fuse.kernel.message`, which also limits reads.
pub const DATA_BYTES_MAX: usize = 1 << 20;
/// The largest read that the leader serves itself.
const SMALL_BYTES: u64 = 128 << 10;
/// A reply is a single writev(2), which takes at most 1,024 buffers.
const EXTENTS_MAX: usize = 512;
const IN_FLIGHT_MAX: usize = 256;
/// The leader returns an unused shift after this time.
const SHIFT_TIMEOUT: Duration = Duration::from_secs(1);
/// This many native reads cost about as much as one in Python, for which prefetching is tuned.
const SAMPLE_INTERVAL: usize = 16;
const SAMPLES_MAX: usize = 1024;

static ZEROES: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; DATA_BYTES_MAX]);

pub enum Event {
    /// A request that Python must serve.
    Request(Vec<u8>),
    /// A read of this inode failed; its `Request` follows.
    Failed(u64),
    /// Readahead approaches this inode and offset, which is not lent.
    Wanted(u64, u64),
    ShiftEnded,
}

pub struct ReadRequest {
    message: [u8; HEAD_BYTES],
    unique: u64,
    ino: u64,
    fh: u64,
    range: Range<u64>,
    direct: bool,
}

impl ReadRequest {
    pub fn decode(message: &[u8]) -> Option<Self> {
        let message: [u8; HEAD_BYTES] = message.try_into().ok()?;
        let u32_at = |at: usize| message[at..].first_chunk().copied().map(u32::from_ne_bytes);
        let u64_at = |at: usize| message[at..].first_chunk().copied().map(u64::from_ne_bytes);
        let (offset, size) = (u64_at(48)?, u32_at(56)?);
        let in_range = i64::try_from(offset).is_ok() && size as usize <= DATA_BYTES_MAX;
        if u32_at(4)? != READ || !in_range {
            return None;
        }
        Some(Self {
            message,
            unique: u64_at(8)?,
            ino: u64_at(16)?,
            fh: u64_at(40)?,
            range: offset..offset + u64::from(size),
            direct: u32_at(72)? & OFlags::DIRECT.bits() != 0,
        })
    }

    pub fn size(&self) -> u64 {
        self.range.end - self.range.start
    }
}

/// An accepted READ. Dropping it unanswered, for whatever reason, passes it to Python.
struct Job {
    device: Arc<Device>,
    request: ReadRequest,
    table: Arc<Table>,
    extents: Vec<Extent>,
    /// The blocks to read ahead, if the read continues a stream.
    ahead: Option<Range<u64>>,
    began: Instant,
    outcome: Outcome,
}

#[derive(PartialEq)]
enum Outcome {
    Answered,
    Withdrawn,
    Failed,
}

impl Job {
    fn start(self) {
        let reader = self.device.reader.clone();
        let _ = reader.pool.run(move || self.run(|| {}));
    }

    fn run(mut self, before_reply: impl FnOnce()) {
        self.outcome = contain(|| self.serve(before_reply)).unwrap_or(Outcome::Failed);
    }

    fn serve(&self, before_reply: impl FnOnce()) -> io::Result<Outcome> {
        let Self { device, request, table, .. } = self;
        if let Some(blocks) = self.ahead.clone().filter(|blocks| !blocks.is_empty()) {
            let soon = blocks.end + WINDOW_BYTES_MAX;
            if table.covering(&(soon..soon + 1)).is_none() {
                device.events.post(Event::Wanted(request.ino, soon));
            }
            device.reader.read_ahead(table, blocks);
        }
        let sequential = self.ahead.is_some();
        let slices = device.reader.read(&self.extents, &request.range, sequential)?;
        before_reply();
        if table.while_valid(|| device.reply(request, &slices)).transpose()?.is_none() {
            return Ok(Outcome::Withdrawn);
        }
        let sampled = !sequential
            && !request.direct
            && device.random_reads.fetch_add(1, SeqCst) % SAMPLE_INTERVAL == SAMPLE_INTERVAL - 1;
        device.reader.note(|report| {
            report.served.record(&device.latency_bounds_s, self.began, request.size() as usize);
            if sampled && report.samples.len() < limit(SAMPLES_MAX, 1) {
                report.samples.push((request.ino, request.fh, request.range.start, request.size()));
            }
        });
        Ok(Outcome::Answered)
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let device = &self.device;
        if self.outcome == Outcome::Failed {
            device.events.post(Event::Failed(self.request.ino));
        }
        if self.outcome != Outcome::Answered {
            device.events.post(Event::Request(self.request.message.to_vec()));
        }
        if device.in_flight.fetch_sub(1, SeqCst) == 1 && device.recalled.load(SeqCst) {
            device.events.wake();
        }
    }
}

/// The right to read the device. Dropping it returns it to Python.
struct Shift(Arc<Device>);

impl Shift {
    fn appoint_leader(self) {
        let device = self.0.clone();
        let _ = device.reader.pool.run_first(move || self.lead());
    }

    fn receive(self, intake: &Intake) {
        if let Some(request) = intake.serve(&self.0.file, &self.0.latency_bounds_s) {
            self.0.events.post(Event::Request(request));
        }
    }

    fn lead(self) {
        let device = self.0.clone();
        let Device { standby, reader, .. } = &*device;
        let mut next = Some(self);
        while let Some(shift) = next.take() {
            let Some(job) = device.next_job() else { return };
            if job.request.size() > SMALL_BYTES || !reader.pool.has_capacity() {
                job.start();
                next = Some(shift);
                continue;
            }
            if !standby.leave(shift) {
                let device = device.clone();
                let _ = reader.pool.run_first(move || _ = device.standby.follow().map(Self::lead));
            }
            // A lone reader's next request follows the reply at once, and must wake no follower.
            job.run(|| next = if device.in_flight() == 1 { standby.take() } else { None });
            next = next.or_else(|| standby.take()).or_else(|| standby.follow());
        }
    }
}

impl Drop for Shift {
    fn drop(&mut self) {
        self.0.events.post(Event::ShiftEnded);
    }
}

/// The engine's side of one FUSE connection.
pub struct Device {
    pub events: Events<Event>,
    file: File,
    standby: Standby<Shift>,
    reader: Arc<Reader>,
    latency_bounds_s: Vec<f64>,
    inbox: Mutex<Vec<u8>>,
    in_flight: AtomicUsize,
    random_reads: AtomicUsize,
    recalled: AtomicBool,
    recall_signal: Signal,
}

impl Device {
    /// Share `file`, a non-blocking descriptor of /dev/fuse.
    pub fn new(file: File, reader: Arc<Reader>, latency_bounds_s: Vec<f64>) -> io::Result<Self> {
        Ok(Self {
            events: Events::new()?,
            standby: Standby::new(file.try_clone()?.into())?,
            file,
            reader,
            latency_bounds_s,
            inbox: Mutex::new(vec![0; HEAD_BYTES + DATA_BYTES_MAX]),
            in_flight: AtomicUsize::new(0),
            random_reads: AtomicUsize::new(0),
            recalled: AtomicBool::new(false),
            recall_signal: Signal::new()?,
        })
    }

    /// Take a READ that Python has received, if a table covers it up to `end` of the file.
    pub fn offer(self: &Arc<Self>, message: &[u8], end: Option<u64>) -> bool {
        self.accept(message, end).map(Job::start).is_some()
    }

    /// Read the device until `Event::ShiftEnded`.
    pub fn begin_shift(self: &Arc<Self>) {
        if self.recalled.swap(false, SeqCst) {
            self.recall_signal.clear();
        }
        let shift = Shift(self.clone());
        if self.reader.pool.has_capacity() {
            shift.appoint_leader();
        }
    }

    /// Let an intake read the device until `Event::ShiftEnded`.
    pub fn take_writes(self: &Arc<Self>, intake: Arc<Intake>) {
        let shift = Shift(self.clone());
        if self.reader.pool.has_capacity() {
            let _ = self.reader.pool.run_first(move || shift.receive(&intake));
        }
    }

    /// End the shift, and wake Python when the last read in flight has finished.
    pub fn recall(&self) {
        self.recalled.store(true, SeqCst);
        self.recall_signal.set();
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.load(SeqCst)
    }

    fn accept(self: &Arc<Self>, message: &[u8], end: Option<u64>) -> Option<Job> {
        let mut request = ReadRequest::decode(message)?;
        if let Some(end) = end {
            request.range.end = end.clamp(request.range.start, request.range.end);
        }
        let table = self.reader.tables.get(request.ino)?;
        let extents = table.while_valid(|| table.covering(&request.range))??;
        if extents.len() > limit(EXTENTS_MAX, 8) || self.in_flight() >= limit(IN_FLIGHT_MAX, 2) {
            return None;
        }
        // Declining keeps the loan, so random reads from the other nodes stay native.
        if request.size() < SMALL_BYTES && !self.reader.accepts(&extents, &request.range) {
            return None;
        }
        let ahead = table.window.lock().advance(&request.range);
        self.in_flight.fetch_add(1, SeqCst);
        let (device, began) = (self.clone(), Instant::now());
        Some(Job { device, request, table, extents, ahead, began, outcome: Outcome::Failed })
    }

    /// Wait for the next request. `None` ends the shift; Python then meets any device error itself.
    fn next_job(self: &Arc<Self>) -> Option<Job> {
        let mut inbox = self.inbox.lock();
        let began = Instant::now();
        while !self.recalled.load(SeqCst) {
            match (&self.file).read(&mut inbox) {
                Ok(count @ 1..) => {
                    let job =
                        contain(|| Ok(self.accept(&inbox[..count], None))).unwrap_or_default();
                    if job.is_none() {
                        self.events.post(Event::Request(inbox[..count].to_vec()));
                    }
                    return job;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let device = PollFd::new(&self.file, PollFlags::IN);
                    let recall = PollFd::new(&self.recall_signal, PollFlags::IN);
                    poll(&mut [device, recall], SHIFT_TIMEOUT.checked_sub(began.elapsed())?)
                        .ok()?;
                }
                _ => break,
            }
        }
        None
    }

    fn reply(&self, request: &ReadRequest, slices: &[Slice]) -> io::Result<()> {
        let mut header = [0; 16];
        header[..4].copy_from_slice(&(16 + request.size() as u32).to_ne_bytes());
        header[8..].copy_from_slice(&request.unique.to_ne_bytes());
        let mut parts = vec![IoSlice::new(&header)];
        for (buffer, range) in slices {
            parts.push(IoSlice::new(&buffer.as_deref().unwrap_or(&ZEROES)[range.clone()]));
        }
        match (&self.file).write_vectored(&parts) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()), // ENOENT: the caller or the mount is gone
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutation_of_a_read_is_refused_or_within_limits() {
        let mut valid = [0; HEAD_BYTES];
        valid[4..8].copy_from_slice(&READ.to_ne_bytes());
        valid[48..56].copy_from_slice(&i64::MAX.to_ne_bytes());
        valid[56..60].copy_from_slice(&4096u32.to_ne_bytes());
        assert_eq!(ReadRequest::decode(&valid).unwrap().size(), 4096);
        for at in 0..HEAD_BYTES {
            assert!(ReadRequest::decode(&valid[..at]).is_none());
            for value in 0..=u8::MAX {
                let mut message = valid;
                message[at] = value;
                let request = ReadRequest::decode(&message);
                assert!(request.is_none_or(|request| request.size() <= DATA_BYTES_MAX as u64));
            }
        }
    }
}
