//! Request statistics in the form of `cfs.net.histogram`, to which Python adds them.

use std::time::Instant;

/// The requests served since Python last collected them.
#[derive(Default)]
pub struct Served {
    /// Requests per latency bucket; empty until the first request.
    pub counts: Vec<u64>,
    pub seconds: f64,
    pub bytes: usize,
}

impl Served {
    /// Count a request that has just finished, given the upper bounds of the buckets.
    pub fn record(&mut self, bounds_s: &[f64], began: Instant, bytes: usize) {
        let seconds = began.elapsed().as_secs_f64();
        self.counts.resize(bounds_s.len() + 1, 0);
        self.counts[bounds_s.partition_point(|bound| *bound < seconds)] += 1;
        self.seconds += seconds;
        self.bytes += bytes;
    }
}
