//! The Python class of a received fragment, which lends its record through the buffer protocol.

use std::ffi::c_int;
use std::sync::mpsc;

use parking_lot::Mutex;
use pyo3::ffi;
use pyo3::prelude::*;

use crate::serve::puts::{Put, Share};

#[pyclass(frozen, module = "cfs_engine")]
pub struct ReceivedPut {
    #[pyo3(get)]
    member: String,
    #[pyo3(get)]
    message: Vec<u8>,
    memory: Mutex<Vec<u8>>,
    start: usize,
    share: Share,
    stored: Mutex<Option<mpsc::Sender<()>>>,
}

impl From<Put> for ReceivedPut {
    fn from(Put { member, message, memory, start, share, stored }: Put) -> Self {
        Self { member, message, memory: memory.into(), start, share, stored: Some(stored).into() }
    }
}

#[pymethods]
#[allow(unsafe_code)]
impl ReceivedPut {
    #[getter]
    fn payload_bytes(&self) -> usize {
        self.share.bytes
    }

    #[pyo3(signature = (*, stored))]
    fn answer(&self, stored: bool) {
        if let Some(connection) = self.stored.lock().take().filter(|_| stored) {
            let _ = connection.send(()); // it may have stopped waiting
        }
    }

    unsafe fn __getbuffer__(
        this: Bound<'_, Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let (mut memory, start) = (this.get().memory.lock(), this.get().start);
        let (record, span) = (memory.as_mut_ptr().wrapping_add(start), memory.len() - start);
        // SAFETY: Python passes a valid `view`, which keeps this object alive. Rust neither reads,
        // writes nor resizes the memory of a `ReceivedPut`.
        let status = unsafe {
            ffi::PyBuffer_FillInfo(view, this.as_ptr(), record.cast(), span as isize, 0, flags)
        };
        if status == 0 { Ok(()) } else { Err(PyErr::fetch(this.py())) }
    }
}
