//! The loop of one burst.
//!
//! A write is in the outcome before it is acknowledged, and an fsync is acknowledged only after
//! every replica of the quorum has. Whatever ends the burst, even a panic, the outcome holds the
//! request that was read and not answered.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use pyo3::prelude::{FromPyObject, IntoPyObject, pyclass};
use pyo3::pybacked::PyBackedBytes;
use rustix::event::{PollFd, PollFlags};

use super::link::Link;
use super::record;
use super::request::{Operation, Request};
use crate::chunk::Keys;
use crate::clock::boot_time_s;
use crate::net::stream::poll;
use crate::pool::contain;

/// `cfs.fs.client.bursts.Grant`, which documents the fields.
#[derive(FromPyObject)]
pub struct Grant {
    pub journal: Vec<u8>,
    pub at: u64,
    pub ino: u64,
    pub key_version: u64,
    number: u64,
    fh: u64,
    may_append: bool,
    may_cache: bool,
    size: u64,
    dirty: Option<(u64, PyBackedBytes, u64)>,
    records_max: usize,
    bytes_max: usize,
    record_bytes_max: usize,
    now_ns: u64,
    lease_until_s: f64,
    duration_s: f64,
    idle_s: f64,
    timeout_s: f64,
}

/// `cfs.fs.client.recovery_log.Mark`: tells a killed daemon's successor whether data was lost.
pub struct Mark {
    pub log: File,
    pub offset: u64,
    pub dirty: u8,
    pub clean: u8,
}

/// Contiguous writes, and the time of the last one.
#[derive(Clone, IntoPyObject)]
pub struct Run {
    pub offset: u64,
    pub data: Vec<u8>,
    pub time_ns: u64,
}

/// Documented in `cfs_engine.pyi`.
#[derive(Default)]
#[pyclass(frozen, get_all, name = "BurstOutcome", module = "cfs_engine")]
pub struct Outcome {
    durable: Vec<Run>,
    pending: Option<Run>,
    in_doubt: bool,
    unanswered: Vec<u8>,
    accepted: bool,
    error: Option<String>,
    writes_s: Vec<f64>,
    fsyncs_s: Vec<f64>,
    written_bytes: usize,
}

/// The replicas that make a record durable, each with the acknowledgement that it must send.
pub type Quorum<'a> = Vec<(&'a mut Link, &'a [u8])>;

struct Burst<'a> {
    device: &'a File,
    grant: &'a Grant,
    keys: &'a Keys,
    quorum: Quorum<'a>,
    mark: Option<Mark>,
    began: Instant,
    size: u64,
    outcome: Outcome,
}

/// Serve the request `first`, then those from `device`. `inbox` must fit the largest request.
pub fn run<'a>(
    device: &'a File,
    inbox: &mut [u8],
    grant: &'a Grant,
    keys: &'a Keys,
    quorum: Quorum<'a>,
    mark: Option<Mark>,
    first: &[u8],
) -> Outcome {
    let pending = grant.dirty.as_ref().map(|&(offset, ref data, time_ns)| Run {
        offset,
        data: data.to_vec(),
        time_ns,
    });
    let (began, outcome) = (Instant::now(), Outcome { pending, ..Outcome::default() });
    let mut burst = Burst { device, grant, keys, quorum, mark, began, size: grant.size, outcome };
    let mut unanswered = first.to_vec();
    let result = contain(|| {
        while burst.serve(&unanswered)? {
            unanswered.clear();
            let count = burst.receive(inbox)?;
            unanswered.extend_from_slice(&inbox[..count]);
        }
        Ok(())
    });
    Outcome { unanswered, error: result.err().map(|error| error.to_string()), ..burst.outcome }
}

impl Burst<'_> {
    /// Answer a request, or return false if the grant does not cover it.
    fn serve(&mut self, message: &[u8]) -> io::Result<bool> {
        let began = Instant::now();
        let Some(request) = Request::decode(message) else { return Ok(false) };
        if request.fh != self.grant.fh || boot_time_s() >= self.grant.lease_until_s {
            return Ok(false);
        }
        match request.operation {
            Operation::Write { offset, data, appends, direct, synced } => {
                let offset = if appends { self.size } else { offset };
                let permitted =
                    if appends { self.grant.may_append } else { direct || self.grant.may_cache };
                self.set_mark(|mark| mark.dirty)?;
                if !permitted || !self.buffer(offset, data) {
                    return Ok(false);
                }
                if synced {
                    self.outcome.accepted = true;
                    self.sync()?;
                    self.outcome.accepted = false;
                }
                self.outcome.writes_s.push(began.elapsed().as_secs_f64());
            }
            Operation::Fsync => {
                self.sync()?;
                self.outcome.fsyncs_s.push(began.elapsed().as_secs_f64());
            }
        }
        // An error means that the caller or the mount is gone.
        let _ = self.device.write(&request.reply());
        Ok(true)
    }

    /// Add a write to the next record, if it fits.
    fn buffer(&mut self, offset: u64, data: &[u8]) -> bool {
        let (grant, outcome) = (self.grant, &mut self.outcome);
        let end = offset.saturating_add(data.len() as u64);
        let pending = outcome.pending.as_ref();
        let (start, held) = pending.map_or((offset, 0), |run| (run.offset, run.data.len()));
        let fits = offset == start + held as u64
            && held + data.len() <= grant.record_bytes_max
            && outcome.written_bytes + data.len() <= grant.bytes_max
            && outcome.durable.len() < grant.records_max
            && end <= grant.size + grant.bytes_max as u64
            && self.began.elapsed().as_secs_f64() < grant.duration_s;
        if fits {
            let time_ns = grant.now_ns + self.began.elapsed().as_nanos() as u64;
            let run = outcome.pending.get_or_insert(Run { offset, data: Vec::new(), time_ns });
            run.data.extend_from_slice(data);
            run.time_ns = time_ns;
            outcome.written_bytes += data.len();
            self.size = self.size.max(end);
        }
        fits
    }

    /// Make the pending writes durable as the journal's next record.
    fn sync(&mut self) -> io::Result<()> {
        let Some(run) = &self.outcome.pending else { return Ok(()) };
        assert!(!self.quorum.is_empty());
        let number = self.grant.number + self.outcome.durable.len() as u64;
        let record = record::encode(self.grant, self.keys, number, run)?;
        let deadline = Instant::now() + Duration::from_secs_f64(self.grant.timeout_s);
        self.outcome.in_doubt = true;
        for (link, _) in &mut self.quorum {
            link.append(&record, deadline)?;
        }
        for (link, acknowledgement) in &mut self.quorum {
            link.confirm(acknowledgement, deadline)?;
        }
        self.outcome.in_doubt = false;
        self.outcome.durable.extend(self.outcome.pending.take());
        self.set_mark(|mark| mark.clean)
    }

    fn set_mark(&self, value: fn(&Mark) -> u8) -> io::Result<()> {
        self.mark.as_ref().map_or(Ok(()), |mark| mark.log.write_all_at(&[value(mark)], mark.offset))
    }

    /// Read the next request and return its length, or 0 to end the burst.
    fn receive(&mut self, inbox: &mut [u8]) -> io::Result<usize> {
        // Stop while the next write would still be accepted, so that it can start the next burst.
        let late = self.began.elapsed().as_secs_f64() + self.grant.idle_s >= self.grant.duration_s;
        if late && self.outcome.pending.is_none() {
            return Ok(0);
        }
        let idle = Duration::from_secs_f64(self.grant.idle_s);
        poll(&mut [PollFd::new(self.device, PollFlags::IN)], idle)?;
        match self.device.read(inbox) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
            result => result,
        }
    }
}
