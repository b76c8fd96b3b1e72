//! Chunking, hashing and encryption for Python. Each call releases the GIL once for a whole batch.

#![forbid(unsafe_code)]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, OnceLock};
use std::thread;

use parking_lot::Mutex;
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::{PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::buffer::contents;
use crate::chunk::{self, CHUNK_BYTES_MAX, Chunk, ChunkId, Chunker, Keys, Options};

/// Less data than this is processed faster than the GIL can be released and taken again.
const DETACH_BYTES_MIN: usize = 32 << 10;
/// The data for which one more thread is started: a millisecond of work or more.
const THREAD_BYTES_MIN: usize = 3 << 20;

static CORES: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from));
static ENCRYPTED_BYTES: AtomicU64 = AtomicU64::new(0);

#[pyfunction]
pub fn encrypted_bytes() -> u64 {
    ENCRYPTED_BYTES.load(Relaxed)
}

/// One version of the volume key.
#[pyclass(frozen, module = "cfs_engine")]
pub struct VolumeKey(pub Arc<Keys>);

#[pymethods]
impl VolumeKey {
    #[new]
    fn new(key: [u8; 32]) -> Self {
        Self(Arc::new(Keys::derive(&key)))
    }

    fn split(
        &self,
        py: Python<'_>,
        pieces: Vec<(PyBuffer<u8>, bool)>,
        seed: u64,
    ) -> PyResult<Vec<Vec<(usize, ChunkId)>>> {
        let pieces = borrow(&pieces)?;
        let size = pieces.iter().map(|(data, _)| data.len()).sum();
        compute(py, size, || {
            let chunker = Chunker::new(seed);
            let cuts: Vec<_> =
                pieces.iter().map(|&(data, last)| cut(&chunker, data, last)).collect();
            let name = |chunk: &&[u8]| (chunk.len(), self.0.chunk_id(chunk));
            let mut named = map_in_parallel(&cuts.concat(), size, name).into_iter();
            cuts.iter().map(|chunks| named.by_ref().take(chunks.len()).collect()).collect()
        })
    }

    #[pyo3(signature = (chunks, *, fast, framed))]
    fn encrypt<'py>(
        &self,
        py: Python<'py>,
        chunks: Vec<(PyBuffer<u8>, ChunkId)>,
        fast: bool,
        framed: bool,
    ) -> PyResult<Vec<Bound<'py, PyBytes>>> {
        let chunks = borrow(&chunks)?;
        let size = chunks.iter().map(|(plain, _)| plain.len()).sum();
        let encrypt = |(plain, id): &(&[u8], ChunkId)| {
            // Leave room for the tags and for zstd's worst case.
            let mut blob = Vec::with_capacity(plain.len() + 2048);
            chunk::encrypt(&self.0, id, plain, Options { fast, framed }, &mut blob);
            blob.shrink_to_fit();
            blob
        };
        let blobs: Vec<_> = compute(py, size, || map_in_parallel(&chunks, size, encrypt))?;
        ENCRYPTED_BYTES.fetch_add(size as u64, Relaxed);
        Ok(blobs.into_iter().map(|blob| PyBytes::new(py, &blob)).collect())
    }

    fn decrypt<'py>(
        &self,
        py: Python<'py>,
        chunk: (ChunkId, usize, usize, Vec<u8>),
        start: usize,
        stop: usize,
        data: PyBuffer<u8>,
    ) -> PyResult<Bound<'py, PyBytes>> {
        let unreadable = |_| PyValueError::new_err("the chunk is damaged or has a newer format");
        let (id, raw, stored, frames) = chunk;
        let chunk = Chunk::new(id, raw, stored, &frames).map_err(unreadable)?;
        let mut data = data.to_vec(py)?;
        PyBytes::new_with(py, (start..stop).len().min(raw), |out| {
            compute(py, out.len(), || chunk.decode(&self.0, start..stop, &mut data, out))?
                .map_err(unreadable)
        })
    }
}

fn borrow<T: Copy>(pairs: &[(PyBuffer<u8>, T)]) -> PyResult<Vec<(&[u8], T)>> {
    pairs.iter().map(|(buffer, other)| Ok((contents(buffer)?, *other))).collect()
}

/// Run `work` on `size` bytes. A panic becomes RuntimeError, because the BaseException that PyO3
/// would raise ends the process.
fn compute<T: Send>(py: Python<'_>, size: usize, work: impl FnOnce() -> T + Send) -> PyResult<T> {
    let guarded = || catch_unwind(AssertUnwindSafe(work));
    let result = if size > DETACH_BYTES_MIN { py.detach(guarded) } else { guarded() };
    result.map_err(|_| PyRuntimeError::new_err("the native engine panicked"))
}

/// Apply `work` to items of `size` bytes in all. The others do the part of a thread that is late.
fn map_in_parallel<I: Sync, T: Send + Sync>(
    items: &[I],
    size: usize,
    work: impl Fn(&I) -> T + Sync,
) -> Vec<T> {
    let results: Vec<_> = items.iter().map(|_| OnceLock::new()).collect();
    let queue = Mutex::new(items.iter().zip(&results));
    let run = || {
        for (item, result) in std::iter::from_fn(|| queue.lock().next()) {
            result.get_or_init(|| work(item));
        }
    };
    thread::scope(|scope| {
        for _ in 1..(size / THREAD_BYTES_MIN).min(*CORES) {
            let _ = thread::Builder::new().name("cfs-chunk".into()).spawn_scoped(scope, run);
        }
        run();
    });
    results.into_iter().map(|result| result.into_inner().expect("the queue is empty")).collect()
}

/// Split data into chunks. Unless `last`, omit a tail that more data could extend.
fn cut<'a>(chunker: &Chunker, mut data: &'a [u8], last: bool) -> Vec<&'a [u8]> {
    let mut chunks = Vec::new();
    while !data.is_empty() {
        let chunk;
        (chunk, data) = data.split_at(chunker.first(data));
        if last || !data.is_empty() || chunk.len() == CHUNK_BYTES_MAX {
            chunks.push(chunk);
        }
    }
    chunks
}
