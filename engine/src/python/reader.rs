//! The Python classes of a client's reader and of its side of a FUSE connection.
#![forbid(unsafe_code)]

use std::ffi::OsString;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::intern;
use pyo3::prelude::*;

use super::writer::Intake;
use super::{NodeRow, Totals, Trust, duplicate, endpoints, totals};
use crate::buffer::Lent;
use crate::cipher::VolumeKey;
use crate::fuse::{self, Event};
use crate::pool::contain;
use crate::read::disk_cache::{Activity, DiskCache};
use crate::read::extent::{Chunk, Extent, Segment};
use crate::read::fetch::Part;
use crate::read::{self, Completion};
use crate::write::intake::{self, Grant};

/// Values of `cfs.core.api.meta.ExtentKind`.
const HOLE: u8 = 0;
const CHUNK: u8 = 1;

#[pyclass(frozen, module = "cfs_engine")]
pub struct Reader {
    inner: Arc<read::Reader>,
}

#[pymethods]
impl Reader {
    #[new]
    fn new(trust: &Trust) -> PyResult<Self> {
        Ok(Self { inner: Arc::new(read::Reader::new(trust.0.clone())?) })
    }

    fn fileno(&self) -> RawFd {
        self.inner.completions.as_fd().as_raw_fd()
    }

    #[pyo3(signature = (nodes, placement, classes = Vec::new()))]
    fn set_map(&self, nodes: Vec<NodeRow>, placement: Vec<Vec<u64>>, classes: Vec<u8>) {
        self.inner.fetcher.nodes.set_map(endpoints(nodes), placement, classes);
    }

    fn set_keys(&self, keys: Vec<(u32, PyRef<'_, VolumeKey>)>) {
        let keys = keys.iter().map(|(version, key)| (*version, key.0.clone()));
        *self.inner.fetcher.keys.write() = keys.collect();
    }

    fn set_pace(&self, requests_per_s: f64, bytes_per_s: f64) {
        self.inner.fetcher.pace.set(requests_per_s, bytes_per_s);
    }

    fn use_disk_cache(&self, prefix: OsString) -> PyResult<()> {
        let set = self.inner.fetcher.disk.set(DiskCache::new(prefix));
        set.map_err(|_| PyValueError::new_err("the reader has a disk cache already"))
    }

    fn disk_activity(&self) -> Activity {
        self.inner.fetcher.disk.get().map(DiskCache::take_activity).unwrap_or_default()
    }

    #[pyo3(signature = (ticket, parts, into = None))]
    fn submit(
        &self,
        ticket: u64,
        parts: Vec<(Bound<'_, PyAny>, i64, i64)>,
        into: Option<PyBuffer<u8>>,
    ) -> PyResult<bool> {
        let size = into.as_ref().map(PyBuffer::len_bytes);
        let into = into.map(Lent::new).transpose()?;
        let fits = |parts: &Vec<Part>| {
            size.is_none_or(|size| size == parts.iter().map(|part| part.range.len()).sum::<usize>())
        };
        let part_of = |(extent, start, stop): &(_, i64, i64)| {
            let range = usize::try_from(*start).ok()?..usize::try_from(*stop).ok()?;
            let chunk = chunk_of(extent)?;
            (!range.is_empty() && range.end <= chunk.raw).then_some(Part { chunk, range })
        };
        let submit = || {
            let parts: Option<_> = parts.iter().map(part_of).collect();
            Ok(parts.filter(fits).is_some_and(|parts| self.inner.submit(ticket, parts, into)))
        };
        Ok(contain(submit).unwrap_or(false))
    }

    fn completions(&self) -> Vec<Completion> {
        self.inner.completions.take().into_iter().map(|(completion, _)| completion).collect()
    }

    fn now(&self) -> f64 {
        crate::clock::boot_time_s()
    }

    fn renew(&self, ino: u64, until: f64) -> PyResult<()> {
        Duration::try_from_secs_f64(until).map_err(|_| PyValueError::new_err("invalid time"))?;
        self.inner.tables.renew(ino, until);
        Ok(())
    }

    fn gap(&self, ino: u64, start: u64, stop: u64) -> Option<(u64, u64)> {
        let (table, range) = (self.inner.tables.get(ino)?, start..stop);
        let gap = table.covering(&range).is_none().then(|| table.gap_around(&range))?;
        Some((gap.start, gap.end))
    }

    fn lend(&self, ino: u64, start: u64, stop: u64, extents: Vec<Bound<'_, PyAny>>) {
        let convert = || Ok(extents.iter().filter_map(extent_of).collect::<Vec<_>>());
        self.inner.tables.lend(ino, &(start..stop), &contain(convert).unwrap_or_default());
    }

    fn withdraw_range(&self, ino: u64, start: u64, stop: u64) {
        self.inner.tables.withdraw_range(ino, start, stop);
    }

    fn withdraw(&self, ino: u64) {
        self.inner.tables.withdraw(ino);
    }

    fn report(&self) -> ReadReport {
        let report = self.inner.take_report();
        ReadReport {
            fetches: report.fetches,
            fetched_bytes: report.fetched_bytes,
            hits: report.hits,
            misses: report.misses,
            failures: report.failures,
            first_error: report.first_error,
            served: totals(report.served),
            samples: report.samples,
        }
    }

    fn trim(&self) {
        self.inner.trim();
    }
}

#[pyclass(frozen, get_all, module = "cfs_engine")]
struct ReadReport {
    fetches: u64,
    fetched_bytes: usize,
    hits: usize,
    misses: usize,
    failures: u64,
    first_error: String,
    served: Totals,
    samples: Vec<(u64, u64, u64, u64)>,
}

#[pyclass(module = "cfs_engine")]
pub struct Device(Option<Arc<fuse::Device>>);

#[derive(Default)]
#[pyclass(frozen, get_all, module = "cfs_engine")]
struct DeviceEvents {
    failed: Vec<u64>,
    requests: Vec<Vec<u8>>,
    wanted: Vec<(u64, u64)>,
    shift_ended: bool,
}

impl Device {
    fn open(&self) -> PyResult<&Arc<fuse::Device>> {
        self.0.as_ref().ok_or_else(|| PyValueError::new_err("the device is closed"))
    }
}

#[pymethods]
impl Device {
    #[new]
    fn new(reader: &Reader, descriptor: RawFd, latency_bounds_s: Vec<f64>) -> PyResult<Self> {
        let file = duplicate(descriptor)?.into();
        Ok(Self(Some(Arc::new(fuse::Device::new(file, reader.inner.clone(), latency_bounds_s)?))))
    }

    fn fileno(&self) -> PyResult<RawFd> {
        Ok(self.open()?.events.as_fd().as_raw_fd())
    }

    #[pyo3(signature = (request, end=None))]
    fn offer(&self, request: &[u8], end: Option<u64>) -> PyResult<bool> {
        let device = self.open()?;
        Ok(contain(|| Ok(device.offer(request, end))).unwrap_or(false))
    }

    fn begin_shift(&self) -> PyResult<()> {
        self.open().map(fuse::Device::begin_shift)
    }

    fn take_writes(
        &self,
        model: &[u8],
        grant: (u64, u64, f64, f64),
        head: PyBuffer<u8>,
        area: PyBuffer<u8>,
    ) -> PyResult<Intake> {
        let (start, stop, until_s, idle_s) = grant;
        let idle = Duration::try_from_secs_f64(idle_s).unwrap_or_default();
        let grant = Grant { model: model.try_into()?, range: start..stop, until_s, idle };
        let intake = Arc::new(intake::Intake::new(grant, Lent::new(head)?, Lent::new(area)?));
        self.open()?.take_writes(intake.clone());
        Ok(Intake(intake))
    }

    fn recall(&self) -> PyResult<()> {
        self.open().map(|device| device.recall())
    }

    fn events(&self) -> PyResult<DeviceEvents> {
        let device = self.open()?;
        let mut events = DeviceEvents::default();
        for event in device.events.take() {
            match event {
                Event::Request(request) => events.requests.push(request),
                Event::Failed(ino) => events.failed.push(ino),
                Event::Wanted(ino, offset) => events.wanted.push((ino, offset)),
                Event::ShiftEnded => events.shift_ended = true,
            }
        }
        Ok(events)
    }

    fn in_flight(&self) -> PyResult<usize> {
        self.open().map(|device| device.in_flight())
    }

    fn close(&mut self) {
        if let Some(device) = self.0.take() {
            device.recall();
        }
    }
}

macro_rules! field {
    ($object:expr, $name:literal, $type:ty) => {
        $object.getattr(intern!($object.py(), $name)).ok()?.extract::<$type>().ok()?
    };
}

/// Convert a hole or a stored extent. Inline and invalid extents are left to Python.
fn extent_of(extent: &Bound<'_, PyAny>) -> Option<Extent> {
    let (offset, length) = (field!(extent, "offset", u64), field!(extent, "length", u64));
    offset.checked_add(length)?;
    if field!(extent, "kind", u8) == HOLE {
        return Some(Extent { offset, length, skip: 0, chunk: None });
    }
    let (chunk, skip) = (chunk_of(extent)?, field!(extent, "skip", u64));
    let inside = skip.checked_add(length)? <= chunk.raw as u64;
    inside.then_some(Extent { offset, length, skip, chunk: Some(chunk) })
}

fn chunk_of(extent: &Bound<'_, PyAny>) -> Option<Arc<Chunk>> {
    let segment = Segment {
        id: field!(extent, "segment", &[u8]).try_into().ok()?,
        length: field!(extent, "segment_length", u32),
        data: field!(extent, "data", u8),
    };
    let (at, stored) = (field!(extent, "at", u32), field!(extent, "stored", u32));
    if field!(extent, "kind", u8) != CHUNK
        || segment.data == 0
        || at.checked_add(stored)? > segment.length
    {
        return None;
    }
    let id = field!(extent, "chunk_id", &[u8]).try_into().ok()?;
    let (raw, key_version) = (field!(extent, "raw", usize), field!(extent, "key_version", u32));
    let format =
        crate::chunk::Chunk::new(id, raw, stored as usize, field!(extent, "frames", &[u8])).ok()?;
    Some(Arc::new(Chunk { id, raw, key_version, segment, at, format }))
}
