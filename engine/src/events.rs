//! The queue through which engine threads reach Python's event loop.
//!
//! Engine threads never take the GIL. They post an event, and the loop waits on an eventfd.
//! Every event stands for a request in flight, so the limits on requests bound the queue.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};

/// A descriptor that is readable from `set` until `clear`.
pub struct Signal(OwnedFd);

impl Signal {
    pub fn new() -> io::Result<Self> {
        Ok(Self(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?))
    }

    pub fn set(&self) {
        // The only error is a full counter, which is readable too.
        let _ = rustix::io::write(&self.0, &1u64.to_ne_bytes());
    }

    pub fn clear(&self) {
        let _ = rustix::io::read(&self.0, &mut [0u8; 8]);
    }
}

impl AsFd for Signal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A queue whose descriptor is readable while it holds events.
pub struct Events<T> {
    queue: Mutex<Vec<T>>,
    signal: Signal,
}

impl<T> Events<T> {
    pub fn new() -> io::Result<Self> {
        Ok(Self { queue: Mutex::default(), signal: Signal::new()? })
    }

    pub fn post(&self, event: T) {
        self.queue.lock().push(event);
        self.wake();
    }

    /// Wake the event loop without an event, so that it collects statistics.
    pub fn wake(&self) {
        self.signal.set();
    }

    /// Remove and return all events, oldest first.
    pub fn take(&self) -> Vec<T> {
        self.signal.clear();
        std::mem::take(&mut self.queue.lock())
    }
}

impl<T> AsFd for Events<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.signal.as_fd()
    }
}
