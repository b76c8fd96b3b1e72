//! The native data path of CFS.
//!
//! The engine handles only the healthy case. Python makes every decision and handles every failure,
//! and does all the work itself where the engine is not installed. `cfs_engine.pyi` declares the
//! interface.

mod buffer;
mod chunk;
mod cipher;
mod clock;
mod events;
mod failpoint;
mod fuse;
#[cfg(test)]
mod fuzz;
mod journal;
mod latency;
mod net;
mod pool;
mod python;
mod read;
mod send_queue;
mod serve;
mod standby;
mod write;

use pyo3::prelude::*;

/// Must equal `cfs.net.native.INTERFACE`.
const INTERFACE: u32 = 12;

#[pymodule]
fn cfs_engine(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add("INTERFACE", INTERFACE)?;
    module.add_class::<cipher::VolumeKey>()?;
    module.add_function(wrap_pyfunction!(cipher::encrypted_bytes, module)?)?;
    python::register(module)?;
    Ok(())
}
