//! The clock of leases. Unlike `Instant`, it goes on while the machine is suspended.
#![forbid(unsafe_code)]

use rustix::time::{ClockId, clock_gettime};

/// Return the time of `cfs.net.boot_clock.boot_time_s`.
pub fn boot_time_s() -> f64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec as f64 + now.tv_nsec as f64 / 1e9
}
