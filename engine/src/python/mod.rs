//! The Python classes of the data path, which `cfs_engine.pyi` documents.
//!
//! Their methods run in the event loop and hold the GIL, so none waits for the network or a disk.

mod journal;
mod journal_store;
mod put;
mod reader;
mod server;
mod writer;

use std::collections::HashSet;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use crate::failpoint;
use crate::latency::Served;
use crate::net::protocol::ALPN;
use crate::net::stream::Endpoint;
use crate::net::trust::{self, Policy};

pub fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("FRAGMENTS_ALPN", ALPN)?;
    module.add_class::<Trust>()?;
    module.add("JOURNALS_ALPN", crate::journal::link::ALPN)?;
    module.add_class::<journal_store::JournalStore>()?;
    module.add_class::<journal::JournalLink>()?;
    module.add_function(wrap_pyfunction!(journal::serve_burst, module)?)?;
    module.add_function(wrap_pyfunction!(set_failpoint, module)?)?;
    module.add_class::<reader::Reader>()?;
    module.add_class::<reader::Device>()?;
    module.add("PUTS_ALPN", crate::net::put::ALPN)?;
    module.add_class::<put::ReceivedPut>()?;
    module.add_class::<writer::Intake>()?;
    module.add_class::<writer::Writer>()?;
    module.add_class::<server::Lookup>()?;
    module.add_class::<server::Server>()
}

#[pyfunction]
fn set_failpoint(name: &str, armed: bool) -> PyResult<bool> {
    match name {
        "fetch" => Ok(failpoint::FETCH.set(armed)),
        "intake" => Ok(failpoint::INTAKE.set(armed)),
        "journal" => Ok(failpoint::JOURNAL.set(armed)),
        "send" => Ok(failpoint::SEND.set(armed)),
        "serve" => Ok(failpoint::SERVE.set(armed)),
        "tiny" => Ok(failpoint::TINY.set(armed)),
        _ => Err(PyValueError::new_err(format!("{name} is not a failpoint"))),
    }
}

/// Key, certificate and CA bundle, as in `cfs.net.identity.Identity`.
type Identity = (PyBackedBytes, PyBackedBytes, PyBackedBytes);

#[pyclass(frozen, module = "cfs_engine")]
pub struct Trust(pub Arc<trust::Trust>);

#[pymethods]
impl Trust {
    #[new]
    #[pyo3(signature = (identity, revoked, *, rdma = false))]
    fn new(identity: Identity, revoked: Vec<u64>, rdma: bool) -> PyResult<Self> {
        Ok(Self(Arc::new(trust::Trust::new(policy(&identity, revoked)?, rdma))))
    }

    fn replace(&self, identity: Identity, revoked: Vec<u64>) -> PyResult<()> {
        policy(&identity, revoked).map(|policy| self.0.replace(policy))
    }
}

fn policy((key, certificate, ca_bundle): &Identity, revoked: Vec<u64>) -> PyResult<Policy> {
    Policy::new(key, certificate, ca_bundle, HashSet::from_iter(revoked))
        .map_err(|error| PyValueError::new_err(error.to_string()))
}

/// A storage node's id, host, port and member URI.
type NodeRow = (u64, String, u16, String);

fn endpoints(nodes: Vec<NodeRow>) -> Vec<(u64, Endpoint)> {
    nodes.into_iter().map(|(id, host, port, uri)| (id, Endpoint { host, port, uri })).collect()
}

/// Requests per latency bucket, their total seconds, and their bytes.
type Totals = (Vec<u64>, f64, usize);

fn totals(served: Served) -> Totals {
    (served.counts, served.seconds, served.bytes)
}

/// Duplicate a descriptor that Python owns.
#[allow(unsafe_code)]
fn duplicate(descriptor: RawFd) -> io::Result<OwnedFd> {
    if descriptor < 0 {
        return Err(rustix::io::Errno::BADF.into());
    }
    // SAFETY: the Python caller keeps the descriptor open during this call, and it is not -1.
    unsafe { BorrowedFd::borrow_raw(descriptor) }.try_clone_to_owned()
}
