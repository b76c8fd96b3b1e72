//! Lets tests make one thread panic, to show that this fails only its request, or shrink limits.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

pub static FETCH: Failpoint = Failpoint(AtomicBool::new(false));
pub static INTAKE: Failpoint = Failpoint(AtomicBool::new(false));
pub static JOURNAL: Failpoint = Failpoint(AtomicBool::new(false));
pub static SEND: Failpoint = Failpoint(AtomicBool::new(false));
pub static SERVE: Failpoint = Failpoint(AtomicBool::new(false));
pub static TINY: Failpoint = Failpoint(AtomicBool::new(false));

/// Return the limit of a cache, pool or queue: a size that a test crosses while `TINY` is armed.
pub fn limit(usual: usize, tiny: usize) -> usize {
    if TINY.0.load(Relaxed) { tiny } else { usual }
}

pub struct Failpoint(AtomicBool);

impl Failpoint {
    /// Arm or disarm the failpoint, and return whether it was armed.
    pub fn set(&self, armed: bool) -> bool {
        self.0.swap(armed, Relaxed)
    }

    /// Panic once if the failpoint is armed.
    pub fn pass(&self) {
        assert!(!(self.0.load(Relaxed) && self.set(false)), "a test armed this failpoint");
    }
}
