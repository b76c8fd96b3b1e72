//! Stores journal records on a metadata node, within Python's grants.
//!
//! `cfs.fs.meta.log.tail` has the contract. The lock is never held during I/O, so the calls of the
//! event loop do not wait for the disk.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};
use pyo3::prelude::FromPyObject;

use super::tail::{self, Tail};
use crate::latency::Served;
use crate::pool::contain;

/// `cfs.fs.meta.log.tail.Grant`, which documents the fields.
#[derive(FromPyObject)]
pub struct Grant {
    group: u16,
    member: String,
    prefix: Vec<u8>,
    terms: Vec<u8>,
    reply: Vec<u8>,
    serial: u64,
    records_max: usize,
    bytes_max: usize,
}

/// The log's tail while it is lent, and what has been written there.
pub struct Loan {
    file: Arc<File>,
    pub tail: Tail,
    /// The group and body of each durable record.
    pub written: Vec<(u16, Vec<u8>)>,
    pub error: Option<io::Error>,
}

#[derive(Default)]
struct State {
    /// The grants, with the bodies of the records that each has taken.
    grants: Vec<(Grant, Vec<Vec<u8>>)>,
    loan: Option<Loan>,
    may_write: bool,
    is_writing: bool,
    by_member: HashMap<String, Served>,
}

#[derive(Default)]
pub struct Store {
    state: Mutex<State>,
    idle: Condvar,
    latency_bounds_s: Vec<f64>,
}

impl Store {
    pub fn new(latency_bounds_s: Vec<f64>) -> Self {
        Self { latency_bounds_s, ..Self::default() }
    }

    pub fn grant(&self, grant: Grant) {
        self.state.lock().grants.push((grant, Vec::new()));
    }

    pub fn revoke(&self, group: u16, prefix: &[u8]) -> Vec<Vec<u8>> {
        let grants = &mut self.state.lock().grants;
        let at = grants.iter().position(|(g, _)| g.group == group && g.prefix == prefix);
        at.map(|at| grants.swap_remove(at).1).unwrap_or_default()
    }

    pub fn lend(&self, file: File, tail: Tail) {
        let mut state = self.state.lock();
        assert!(state.loan.is_none());
        state.loan = Some(Loan { file: Arc::new(file), tail, written: Vec::new(), error: None });
        state.may_write = true;
    }

    pub fn recall(&self) -> bool {
        let mut state = self.state.lock();
        state.may_write = false;
        !state.is_writing
    }

    pub fn reclaim(&self) -> Option<Loan> {
        let mut state = self.state.lock();
        state.may_write = false;
        self.idle.wait_while(&mut state, |state| state.is_writing);
        state.loan.take()
    }

    pub fn take_report(&self) -> HashMap<String, Served> {
        std::mem::take(&mut self.state.lock().by_member)
    }

    /// Make a member's record durable and return the reply, or `None` to leave it to Python.
    pub fn store(&self, member: &str, message: &[u8]) -> Option<Vec<u8>> {
        let began = Instant::now();
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let loan = state.loan.as_ref().filter(|_| state.may_write && !state.is_writing)?;
        let covers = |grant: &Grant| grant.member == member && message.starts_with(&grant.prefix);
        let (grant, taken) = state.grants.iter_mut().find(|(grant, _)| covers(grant))?;
        let body = tail::body(grant.serial + taken.len() as u64, &grant.terms, message).ok()?;
        if taken.len() >= grant.records_max || !loan.tail.fits(&body) {
            return None;
        }
        grant.bytes_max = grant.bytes_max.checked_sub(body.len())?;
        taken.push(body.clone()); // before the write, so that `revoke` need not wait for it
        let (group, reply) = (grant.group, grant.reply.clone());
        let (file, tail) = (loan.file.clone(), loan.tail);
        state.is_writing = true;
        drop(guard);

        let result = contain(|| tail.append(&file, group, &body));

        let state = &mut *self.state.lock();
        state.is_writing = false;
        self.idle.notify_all();
        let loan = state.loan.as_mut()?;
        match result {
            Ok(tail) => loan.tail = tail,
            Err(error) => {
                (loan.error, state.may_write) = (Some(error), false);
                return None;
            }
        }
        loan.written.push((group, body));
        let served = state.by_member.entry(member.to_owned()).or_default();
        served.record(&self.latency_bounds_s, began, 0);
        Some(reply)
    }
}
