//! The Python classes of a client's large writes.
#![forbid(unsafe_code)]

use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use super::{NodeRow, Totals, Trust, endpoints, totals};
use crate::events::Events;
use crate::pool::{Pool, contain};
use crate::write::segment::{Chunk, Segment};
use crate::write::{self, intake};

/// A ticket, and the error of each fragment that is not known to be durable.
type Completion = (u64, Vec<Option<String>>);

#[derive(FromPyObject)]
struct EncryptedChunk {
    chunk_id: PyBackedBytes,
    key_version: u32,
    raw: u32,
    blob: PyBackedBytes,
}

impl EncryptedChunk {
    fn view(&self) -> Chunk<'_> {
        let id = self.chunk_id[..].try_into().expect("a chunk id has 32 bytes");
        Chunk { id, key_version: self.key_version, raw: self.raw, blob: &self.blob }
    }
}

#[pyclass(frozen, module = "cfs_engine")]
pub struct Writer {
    inner: Arc<write::Writer>,
    pool: Pool,
    /// The chunks come back too, because only a thread with the GIL can free them.
    completions: Arc<Events<(Completion, Vec<EncryptedChunk>)>>,
}

#[pymethods]
impl Writer {
    #[new]
    fn new(trust: &Trust) -> PyResult<Self> {
        let inner = Arc::new(write::Writer::new(trust.0.clone()));
        Ok(Self { inner, pool: Pool::named("cfs-write"), completions: Arc::new(Events::new()?) })
    }

    fn fileno(&self) -> RawFd {
        self.completions.as_fd().as_raw_fd()
    }

    fn set_nodes(&self, nodes: Vec<NodeRow>) {
        self.inner.nodes.set_map(endpoints(nodes), Vec::new(), Vec::new());
    }

    fn submit(
        &self,
        ticket: u64,
        chunks: Vec<EncryptedChunk>,
        data: u8,
        puts: Vec<(u64, PyBackedBytes)>,
    ) -> bool {
        let (writer, completions) = (self.inner.clone(), self.completions.clone());
        let to = puts.iter().map(|(id, put)| Some((writer.nodes.usable(*id)?, put.to_vec())));
        let Some(to) = to.collect::<Option<Vec<_>>>() else { return false };
        let job = move || {
            let results = contain(|| {
                let chunks: Vec<_> = chunks.iter().map(EncryptedChunk::view).collect();
                Ok(writer.store(&Segment::new(&chunks), data, &to))
            });
            let errors = match results {
                Ok(results) => results.into_iter().map(|r| Some(r.err()?.to_string())).collect(),
                Err(panic) => vec![Some(panic.to_string()); to.len()],
            };
            completions.post(((ticket, errors), chunks));
        };
        self.pool.run(job).is_ok()
    }

    fn completions(&self) -> Vec<Completion> {
        self.completions.take().into_iter().map(|(completion, _)| completion).collect()
    }

    fn trim(&self) {
        self.inner.nodes.trim();
    }
}

#[pyclass(frozen, module = "cfs_engine")]
pub struct Intake(pub Arc<intake::Intake>);

#[pymethods]
impl Intake {
    fn finish(&self) -> (Totals, f64) {
        let taken = self.0.finish();
        (totals(taken.served), taken.last_s)
    }
}

impl Drop for Intake {
    fn drop(&mut self) {
        self.0.finish();
    }
}
