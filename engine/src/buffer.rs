//! Access to Python buffers without a copy.

use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// Borrow the contents of a buffer that Python does not modify during the call.
#[allow(unsafe_code)]
pub fn contents(buffer: &PyBuffer<u8>) -> PyResult<&[u8]> {
    if !buffer.is_c_contiguous() {
        return Err(PyValueError::new_err("the buffer is not contiguous"));
    }
    if buffer.len_bytes() == 0 {
        return Ok(&[]);
    }
    // SAFETY: the buffer is contiguous, and its exporter cannot free or resize it while `buffer`
    // lives. Data being uploaded is not modified until it is durable (`cfs.fs.data.source`).
    Ok(unsafe { std::slice::from_raw_parts(buffer.buf_ptr().cast(), buffer.len_bytes()) })
}
