//! Executes the operations that `mcomp.batch` has queued.

use mcomp_client::{AccumulateOp, AtomicOp, Batch, BatchOutcome, ElementType};
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use super::{Cluster, named};
use crate::buffer::Buffer;
use crate::error::{call, exception_of};
use crate::strided::{Data, Selection};

/// One operation: its name, the cluster or open allocation to access, an address or a [`Selection`]
/// within it, and the operand.
pub(super) type BatchItem<'py> = (
    String,
    Bound<'py, Cluster>,
    Bound<'py, PyAny>,
    Bound<'py, PyAny>,
);

/// Runs the operations as one batch of `cluster`, and returns the result or exception of each.
pub(super) fn run(
    py: Python<'_>,
    cluster: &Cluster,
    items: &[BatchItem<'_>],
) -> PyResult<Vec<Py<PyAny>>> {
    let mut buffers: Vec<Option<Buffer>> = items.iter().map(|_| None).collect();
    let mut batch = cluster.client.batch();
    for (item, buffer) in items.iter().zip(&mut buffers) {
        add(&mut batch, item, buffer)?;
    }
    let to_python = |(result, (_, handle, ..)): (_, &BatchItem<'_>)| match result {
        Ok(BatchOutcome::Bytes(bytes)) => bytes.into_py_any(py),
        Ok(BatchOutcome::Previous(value)) => value.into_py_any(py),
        Ok(_) => Ok(py.None()),
        Err(error) => exception_of(py, &handle.get().with_name(error)).into_py_any(py),
    };
    let results = call(py, || Ok(batch.run()))?;
    results.into_iter().zip(items).map(to_python).collect()
}

/// Adds one operation to `batch`. If the operation reads into a Python buffer, we store the borrow
/// in `buffer`, so that the memory stays valid until the batch has run.
fn add<'a>(
    batch: &mut Batch<'a>,
    (operation, handle, place, operand): &'a BatchItem<'_>,
    buffer: &'a mut Option<Buffer>,
) -> PyResult<()> {
    batch.on(&handle.get().client);
    match operation.as_str() {
        "read" => batch.read(place.extract()?, operand.extract()?),
        "write" => batch.write(place.extract()?, operand.extract::<&[u8]>()?),
        "add" => batch.atomic(place.extract()?, AtomicOp::Add, operand.extract()?),
        "read_strided" => {
            let Selection(starts, layout) = place.extract()?;
            let into = buffer.insert(Buffer::writable(operand)?).bytes_mut();
            batch.read_strided(&starts, &layout.0, into)
        }
        "write_strided" => {
            let Selection(starts, layout) = place.extract()?;
            batch.write_strided(&starts, &layout.0, operand.extract::<Data>()?.source()?)
        }
        "add_strided" => {
            let Selection(starts, layout) = place.extract()?;
            let (dtype, data): (String, Data) = operand.extract()?;
            let element = named(ElementType::ALL, &dtype)?;
            let operands = data.source()?;
            batch.accumulate_strided(AccumulateOp::Add, element, &starts, &layout.0, operands)
        }
        _ => {
            return Err(PyValueError::new_err(format!(
                "a batch has no operation {operation:?}"
            )));
        }
    };
    Ok(())
}
