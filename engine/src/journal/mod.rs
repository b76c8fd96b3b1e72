//! Fsync journals: a mount sends their records, and a metadata node stores them (`store`).
//!
//! A `burst` serves small writes and fsyncs of one file, appending to its open journal.
//! It runs inside one call from Python's event loop, so no Python state changes meanwhile.
//! `cfs.fs.client.bursts` decides what a burst may do, and applies its outcome.

#![forbid(unsafe_code)]

pub mod burst;
pub mod link;
mod record;
pub mod relay;
pub mod request;
pub mod store;
pub mod tail;
