//! Delays fetches to the rates that Python sets for a tenant, as `cfs.net.pacer` delays calls.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// `BURST_S` of `cfs.net.pacer`.
const BURST_S: f64 = 0.1;
/// After this a fetch goes ahead, and the storage nodes decide.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// A token bucket that serves in order of arrival.
#[derive(Default)]
struct Bucket {
    /// Units a second; 0 is unlimited.
    rate: f64,
    charged: f64,
    paid: f64,
}

impl Bucket {
    fn pay(&mut self, seconds: f64) {
        let paid = self.paid + seconds * self.rate;
        self.paid = if self.rate > 0.0 { paid.min(self.charged) } else { self.charged };
    }

    /// Return the seconds until the turn of a fetch that had `before` units charged before it.
    fn wait_s(&self, before: f64) -> f64 {
        if self.rate > 0.0 { (before - self.paid) / self.rate - BURST_S } else { 0.0 }
    }
}

struct State {
    requests: Bucket,
    bytes: Bucket,
    paid_at: Instant,
}

impl State {
    fn pay(&mut self) {
        let since = std::mem::replace(&mut self.paid_at, Instant::now());
        let seconds = (self.paid_at - since).as_secs_f64();
        self.requests.pay(seconds);
        self.bytes.pay(seconds);
    }
}

pub struct Pace {
    state: Mutex<State>,
    changed: Condvar,
}

impl Default for Pace {
    fn default() -> Self {
        let (requests, bytes, changed) = Default::default();
        Self { state: Mutex::new(State { requests, bytes, paid_at: Instant::now() }), changed }
    }
}

impl Pace {
    /// Change the rates, also for the fetches that wait; 0 is unlimited.
    pub fn set(&self, requests_per_s: f64, bytes_per_s: f64) {
        let mut state = self.state.lock();
        state.pay();
        (state.requests.rate, state.bytes.rate) = (requests_per_s, bytes_per_s);
        state.pay();
        self.changed.notify_all();
    }

    /// Charge a fetch, and block until the earlier ones are paid for.
    pub fn spend(&self, requests: usize, bytes: usize) {
        let mut state = self.state.lock();
        if state.requests.rate <= 0.0 && state.bytes.rate <= 0.0 {
            return;
        }
        state.pay();
        let (before, deadline) =
            ((state.requests.charged, state.bytes.charged), state.paid_at + WAIT_MAX);
        state.requests.charged += requests as f64;
        state.bytes.charged += bytes as f64;
        loop {
            let wait_s = state.requests.wait_s(before.0).max(state.bytes.wait_s(before.1));
            let left_s = deadline.saturating_duration_since(state.paid_at).as_secs_f64();
            if wait_s <= 0.0 || left_s <= 0.0 {
                return;
            }
            self.changed.wait_for(&mut state, Duration::from_secs_f64(wait_s.min(left_s)));
            state.pay();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fetch_waits_for_earlier_ones_until_the_limit_is_lifted() {
        let (pace, began) = (Pace::default(), Instant::now());
        pace.set(0.0, 1000.0);
        pace.spend(1, 150);
        pace.spend(1, 1_000_000);
        assert!(began.elapsed() >= Duration::from_millis(50));
        std::thread::scope(|scope| {
            scope.spawn(|| pace.spend(1, 1));
            pace.set(0.0, 0.0);
        });
        assert!(began.elapsed() < WAIT_MAX);
    }
}
