//! The Python class of the fragment server.
#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;

use super::put::ReceivedPut;
use super::{Totals, Trust, duplicate, totals};
use crate::net::protocol::{ANY, SegmentId};
use crate::serve::{self, Settings};

#[pyclass(frozen, module = "cfs_engine")]
pub struct Lookup(serve::locations::Lookup);

#[pymethods]
impl Lookup {
    #[getter]
    fn segment(&self) -> SegmentId {
        self.0.segment
    }

    #[getter]
    fn index(&self) -> i32 {
        if self.0.index == ANY { -1 } else { i32::from(self.0.index) }
    }

    fn absent(&self) {
        self.0.absent();
    }
}

#[pyclass(frozen, module = "cfs_engine")]
pub struct Server(Arc<serve::Server>);

#[pymethods]
impl Server {
    #[new]
    fn new(
        trust: &Trust,
        callers: Vec<String>,
        unconfined: Vec<String>,
        connections_max: usize,
        latency_bounds_s: Vec<f64>,
    ) -> PyResult<Self> {
        let settings = Settings { callers, unconfined, connections_max, latency_bounds_s };
        Ok(Self(Arc::new(serve::Server::new(trust.0.clone(), settings)?)))
    }

    fn fileno(&self) -> RawFd {
        self.0.locations.lookups.as_fd().as_raw_fd()
    }

    fn adopt(&self, socket: RawFd) -> PyResult<()> {
        Ok(self.0.adopt(duplicate(socket)?.into())?)
    }

    fn lookups(&self) -> Vec<Lookup> {
        self.0.locations.lookups.take().into_iter().map(Lookup).collect()
    }

    fn found(&self, lookup: &Lookup, log_file: PathBuf, at: u64, length: u32) {
        self.0.locations.found(&lookup.0, &log_file, at, length);
    }

    fn puts_fileno(&self) -> RawFd {
        self.0.puts.as_fd().as_raw_fd()
    }

    fn puts(&self) -> Vec<ReceivedPut> {
        self.0.puts.take().into_iter().map(ReceivedPut::from).collect()
    }

    fn invalidate(&self, segment: &[u8]) {
        if let Ok(segment) = segment.try_into() {
            self.0.locations.invalidate(segment);
        }
    }

    fn throttle(&self, volume: u16, milliseconds: u32) {
        self.0.throttle(volume, Duration::from_millis(milliseconds.into()));
    }

    fn report(&self) -> (HashMap<String, Totals>, Vec<SegmentId>, u64) {
        let report = self.0.take_report();
        let by_member = report.by_member.into_iter().map(|(uri, served)| (uri, totals(served)));
        (by_member.collect(), Vec::from_iter(report.segments), report.refused)
    }

    fn trim(&self) {
        self.0.locations.close_files();
    }

    fn close(&self) {
        self.0.close();
    }
}
