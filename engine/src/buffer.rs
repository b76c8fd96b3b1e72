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

/// A writable buffer that Python does not use until this is dropped.
pub struct Lent(PyBuffer<u8>);

impl Lent {
    pub fn new(buffer: PyBuffer<u8>) -> PyResult<Self> {
        if buffer.readonly() || contents(&buffer)?.is_empty() {
            return Err(PyValueError::new_err("the buffer is read-only or empty"));
        }
        Ok(Self(buffer))
    }

    #[allow(unsafe_code)]
    pub fn contents(&mut self) -> &mut [u8] {
        // SAFETY: `new` has checked the buffer, which cannot be freed or resized while it is lent.
        // The FUSE session ends an intake before it uses its buffers again, and a stream of reads
        // waits for a fetch's completion.
        unsafe { std::slice::from_raw_parts_mut(self.0.buf_ptr().cast(), self.0.len_bytes()) }
    }
}
