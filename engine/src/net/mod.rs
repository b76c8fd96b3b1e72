//! Mutual TLS between cluster members, and the fragment protocol on top of it.
#![forbid(unsafe_code)]

pub mod nodes;
pub mod protocol;
pub mod put;
mod smc;
pub mod stream;
pub mod trust;
