//! Executes the operations that `mcomp.batch` has queued.

use mcomp_client::array::Claims;
use mcomp_client::{AccumulateOp, AtomicOp, Batch, BatchOutcome, ElementType};
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use super::{Cluster, Key, Keys, named};
use crate::buffer::Buffer;
use crate::error::{call, exception_of};
use crate::strided::{Data, Selection};

/// The name of the operation that adds with an idempotency key.
const ADD_ONCE: &str = "add_once";
const RAW_OPERATIONS: [&str; 3] = ["read", "write", "add"];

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
    let keyed = items.iter().filter(|item| item.0 == ADD_ONCE);
    let keyed = keyed.map(KeyedAddition::of).collect::<PyResult<Vec<_>>>()?;
    if !keyed.is_empty() {
        // Nothing may raise between claiming a key and running the batch, because with replicas the
        // key would stay unfinished. Only the raw operations carry the user's unchecked numbers.
        for item in items
            .iter()
            .filter(|item| RAW_OPERATIONS.contains(&item.0.as_str()))
        {
            add(&mut cluster.client.batch(), item, &mut None)?;
        }
    }
    let mut claims = KeyedAddition::claim_all(py, cluster, &keyed)?;

    let mut buffers: Vec<Option<Buffer>> = items.iter().map(|_| None).collect();
    let mut batch = cluster.client.batch();
    let mut keyed_positions = Vec::new();
    for (item, buffer) in items.iter().zip(&mut buffers) {
        if let Some(claims) = &mut claims
            && item.0 == ADD_ONCE
        {
            let position = batch.len();
            claims.add_to(&mut batch, keyed_positions.len());
            keyed_positions.push(position);
        } else {
            add(&mut batch, item, buffer)?;
        }
    }
    let results = call(py, || {
        let mut results = batch.run();
        if let Some(claims) = claims {
            let applied = keyed_positions
                .iter()
                .map(|at| results[*at].clone().map(drop));
            for (at, result) in keyed_positions.iter().zip(claims.finish(applied.collect())) {
                results[*at] = result.map(|()| BatchOutcome::Done);
            }
        }
        Ok(results)
    })?;
    let to_python = |(result, (_, handle, ..)): (_, &BatchItem<'_>)| match result {
        Ok(BatchOutcome::Bytes(bytes)) => bytes.into_py_any(py),
        Ok(BatchOutcome::Previous(value)) => value.into_py_any(py),
        Ok(_) => Ok(py.None()),
        Err(error) => exception_of(py, &handle.get().with_name(error)).into_py_any(py),
    };
    results.into_iter().zip(items).map(to_python).collect()
}

/// The arguments of an addition with an idempotency key.
struct KeyedAddition {
    keys: Py<Keys>,
    key: Py<Key>,
    element: ElementType,
    selection: Selection,
    data: Data,
}

impl KeyedAddition {
    fn of((_, _, place, operand): &BatchItem<'_>) -> PyResult<KeyedAddition> {
        let (keys, key, dtype, data): (_, _, String, _) = operand.extract()?;
        Ok(KeyedAddition {
            keys,
            key,
            element: named(ElementType::ALL, &dtype)?,
            selection: place.extract()?,
            data,
        })
    }

    /// Claims the keys of a batch, if it has any.
    fn claim_all<'a>(
        py: Python<'_>,
        cluster: &Cluster,
        keyed: &'a [KeyedAddition],
    ) -> PyResult<Option<Claims<'a>>> {
        if keyed.is_empty() {
            return Ok(None);
        }
        let mut additions = Vec::new();
        for each in keyed {
            let Selection(starts, layout) = &each.selection;
            let starts = &starts[..];
            let keys = &each.keys.get().keys;
            let key = each.key.get().0;
            let element = each.element;
            let operands = each.data.source()?;
            additions.push(call(py, || {
                keys.addition(key, element, starts, &layout.0, operands)
            })?);
        }
        call(py, || Ok(Some(Claims::acquire(&cluster.client, additions))))
    }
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
