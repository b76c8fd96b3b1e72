//! The Python class that stores journal records on a metadata node.
#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::thread;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use rustix::io::Errno;

use super::{Totals, Trust, duplicate, totals};
use crate::journal::relay;
use crate::journal::store::{Grant, Store};
use crate::journal::tail::Tail;

/// `cfs.fs.meta.log.tail.Reclaimed`.
type Reclaimed = (u64, Vec<(u16, Vec<u8>)>, i32);

#[pyclass(frozen, module = "cfs_engine")]
pub struct JournalStore(Arc<Store>);

#[pymethods]
impl JournalStore {
    #[new]
    fn new(latency_bounds_s: Vec<f64>) -> Self {
        Self(Arc::new(Store::new(latency_bounds_s)))
    }

    fn adopt(&self, trust: &Trust, socket: RawFd, python: RawFd) -> PyResult<()> {
        let (socket, python) = (duplicate(socket)?.into(), duplicate(python)?.into());
        let (store, trust) = (self.0.clone(), trust.0.clone());
        let run = move || drop(relay::run(&store, &trust, socket, python)); // the client reports it
        Ok(thread::Builder::new().name("cfs-journal".into()).spawn(run).map(drop)?)
    }

    fn grant(&self, grant: Grant) {
        self.0.grant(grant);
    }

    fn revoke(&self, group: u16, prefix: &[u8]) -> Vec<Vec<u8>> {
        self.0.revoke(group, prefix)
    }

    fn lend(&self, file: &Bound<'_, PyAny>, tail: Tail) -> PyResult<()> {
        self.0.lend(duplicate(file.call_method0("fileno")?.extract()?)?.into(), tail);
        Ok(())
    }

    fn recall(&self) -> bool {
        self.0.recall()
    }

    fn reclaim(&self, py: Python<'_>) -> PyResult<Reclaimed> {
        let loan = py.detach(|| self.0.reclaim());
        let loan = loan.ok_or_else(|| PyValueError::new_err("the log's tail is not lent"))?;
        let errno = loan.error.map(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO));
        Ok((loan.tail.offset(), loan.written, errno.map_or(0, Errno::raw_os_error)))
    }

    fn report(&self) -> HashMap<String, Totals> {
        self.0.take_report().into_iter().map(|(uri, served)| (uri, totals(served))).collect()
    }
}
