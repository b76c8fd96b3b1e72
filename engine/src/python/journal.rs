//! The Python classes for bursts of small fsyncs. A call that waits releases the GIL.

#![forbid(unsafe_code)]

use std::cell::RefCell;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pyo3::prelude::*;

use super::{Trust, duplicate};
use crate::cipher::VolumeKey;
use crate::journal::burst::{self, Grant, Mark, Outcome};
use crate::journal::link::Link;
use crate::journal::request::HEAD_BYTES;
use crate::net::stream::Endpoint;
use crate::pool::contain;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

thread_local! {
    static INBOX: RefCell<Vec<u8>> = RefCell::new(vec![0; HEAD_BYTES + crate::fuse::DATA_BYTES_MAX]);
}

#[pyclass(module = "cfs_engine")]
pub struct JournalLink(Mutex<Link>);

#[pymethods]
impl JournalLink {
    #[new]
    #[pyo3(signature = (trust, host, port, uri, hello, alpn = None))]
    fn new(
        py: Python<'_>,
        trust: &Trust,
        host: String,
        port: u16,
        uri: String,
        hello: &[u8],
        alpn: Option<&[u8]>,
    ) -> PyResult<Self> {
        let (endpoint, deadline) = (Endpoint { host, port, uri }, Instant::now() + CONNECT_TIMEOUT);
        let link =
            py.detach(|| contain(|| Link::connect(&trust.0, &endpoint, alpn, hello, deadline)))?;
        Ok(Self(Mutex::new(link)))
    }

    fn fileno(&self) -> RawFd {
        self.0.lock().as_fd().as_raw_fd()
    }

    fn send(&self, record: &[u8]) -> PyResult<()> {
        Ok(contain(|| self.0.lock().append(record, Instant::now()))?)
    }

    fn receive(&self) -> PyResult<(bool, Vec<u8>)> {
        let answer = contain(|| self.0.lock().reply(Instant::now()))?;
        Ok((answer.is_ok(), answer.unwrap_or_else(|error| error)))
    }
}

#[pyfunction]
pub fn serve_burst(
    py: Python<'_>,
    device: RawFd,
    first: &[u8],
    grant: Grant,
    key: &VolumeKey,
    mut quorum: Vec<(PyRefMut<'_, JournalLink>, Vec<u8>)>,
    mark: Option<(RawFd, u64, u8, u8)>,
) -> PyResult<Outcome> {
    let device = File::from(duplicate(device)?);
    let mark = match mark {
        Some((log, offset, dirty, clean)) => {
            Some(Mark { log: File::from(duplicate(log)?), offset, dirty, clean })
        }
        None => None,
    };
    let quorum = quorum.iter_mut().map(|(link, reply)| (link.0.get_mut(), &reply[..])).collect();
    Ok(py.detach(|| {
        INBOX.with_borrow_mut(|inbox| {
            burst::run(&device, inbox, &grant, &key.0, quorum, mark, first)
        })
    }))
}
