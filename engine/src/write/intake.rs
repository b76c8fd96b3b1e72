//! Receives and acknowledges consecutive FUSE writes, within a grant of `cfs.fs.client.intake`.
//!
//! The data goes directly into Python's receive buffer. Each request is read and answered under one
//! lock, without blocking. So once `finish` has returned, its result has every acknowledged byte,
//! and the engine touches neither the buffers nor the device.

use std::fs::File;
use std::io::{self, ErrorKind, IoSliceMut, Read, Write};
use std::ops::Range;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};

use crate::buffer::Lent;
use crate::clock::boot_time_s;
use crate::failpoint;
use crate::fuse::{DATA_BYTES_MAX, HEAD_BYTES};
use crate::latency::Served;
use crate::net::stream::poll;
use crate::pool::contain;

/// The opcode; the inode, uid and gid; the handle; and the flags with the lock owner.
const SAME: [Range<usize>; 4] = [4..8, 16..32, 40..48, 60..76];

pub struct Grant {
    /// The head of a WRITE that Python has accepted. The others must be like it.
    pub model: [u8; HEAD_BYTES],
    pub range: Range<u64>,
    /// No write is accepted from this time on, as given by `boot_time_s`.
    pub until_s: f64,
    pub idle: Duration,
}

impl Grant {
    /// Return the reply to a request with `size` bytes of data, if it continues after `taken` bytes.
    pub fn reply(&self, head: &[u8], size: usize, taken: usize) -> Option<Vec<u8>> {
        let (offset, size_field) = (self.range.start + taken as u64, (size as u32).to_ne_bytes());
        let is_next = head.len() == HEAD_BYTES
            && SAME.into_iter().all(|field| head[field.clone()] == self.model[field])
            && head[48..56] == offset.to_ne_bytes()
            && head[56..60] == size_field
            && (1..=self.range.end - offset).contains(&(size as u64));
        is_next
            .then(|| [&24u32.to_ne_bytes(), &[0; 4], &head[8..16], &size_field, &[0; 4]].concat())
    }
}

#[derive(Default)]
pub struct Taken {
    pub served: Served,
    /// The time of the last write, as given by `boot_time_s`.
    pub last_s: f64,
}

struct State {
    head: Lent,
    area: Lent,
    taken: Taken,
}

enum Step {
    Answered,
    Foreign(Vec<u8>),
    Ended,
}

pub struct Intake {
    grant: Grant,
    state: Mutex<Option<State>>,
}

impl Intake {
    pub fn new(grant: Grant, head: Lent, area: Lent) -> Self {
        Self { grant, state: Mutex::new(Some(State { head, area, taken: Taken::default() })) }
    }

    /// Serve until the grant ends or the writer pauses. Return the request that Python must serve.
    pub fn serve(&self, device: &File, latency_bounds_s: &[f64]) -> Option<Vec<u8>> {
        let mut answered = Instant::now();
        loop {
            match self.step(device, latency_bounds_s) {
                Ok(Step::Answered) => answered = Instant::now(),
                Ok(Step::Foreign(request)) => return Some(request),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let timeout = self.grant.idle.checked_sub(answered.elapsed())?;
                    poll(&mut [PollFd::new(device, PollFlags::IN)], timeout).ok()?;
                }
                Ok(Step::Ended) | Err(_) => return None, // Python meets a device error itself
            }
        }
    }

    /// End the grant and release the buffers, which needs the GIL.
    pub fn finish(&self) -> Taken {
        let state = self.state.lock().take();
        state.map(|state| state.taken).unwrap_or_default()
    }

    fn step(&self, mut device: &File, latency_bounds_s: &[f64]) -> io::Result<Step> {
        let mut state = self.state.lock();
        let Some(State { head, area, taken }) = &mut *state else { return Ok(Step::Ended) };
        let (grant, at) = (&self.grant, taken.served.bytes);
        let (head, free) = (head.contents(), &mut area.contents()[at..]);
        if free.len() < DATA_BYTES_MAX || grant.range.start + at as u64 == grant.range.end {
            return Ok(Step::Ended);
        }
        let count = device.read_vectored(&mut [IoSliceMut::new(head), IoSliceMut::new(free)])?;
        if count == 0 {
            return Ok(Step::Ended);
        }
        let head = &head[..count.min(head.len())];
        let (began, now_s, size) = (Instant::now(), boot_time_s(), count - head.len());
        let reply = contain(|| {
            failpoint::INTAKE.pass();
            Ok(grant.reply(head, size, at).filter(|_| now_s < grant.until_s))
        });
        let Ok(Some(reply)) = reply else {
            return Ok(Step::Foreign([head, &free[..size]].concat()));
        };
        taken.served.record(latency_bounds_s, began, size);
        taken.last_s = now_s;
        device.write_all(&reply).map(|()| Step::Answered)
    }
}
