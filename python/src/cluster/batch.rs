//! Executes the operations that `mcomp.batch` has queued.
//!
//! Even adding an item to a [`Batch`] can wait for a server, or for another thread that needs the
//! GIL. So we first convert all arguments, and then build and run the batch without the GIL.

use std::borrow::Cow;

use mcomp_client::array::{self, Claims};
use mcomp_client::{AccumulateOp, AtomicOp, Batch, BatchOutcome, Cluster as Client, ElementType};
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use super::{Cluster, Key, Keys, named};
use crate::buffer::Buffer;
use crate::error::{call, exception_of};
use crate::local_memory::check_copy;
use crate::strided::{Data, Selection};

/// The name of the operation that adds with an idempotency key.
const ADD_ONCE: &str = "add_once";

/// One operation: its name, the cluster or open allocation to access, an address or a [`Selection`]
/// within it, and the operand.
pub(super) type BatchItem<'py> = (
    String,
    Bound<'py, Cluster>,
    Bound<'py, PyAny>,
    Bound<'py, PyAny>,
);

/// Adds one operation to a batch, without touching a Python object.
type Step<'a> = Box<dyn FnOnce(&mut Batch<'a>) + Send + 'a>;

/// Runs the operations as one batch of `cluster`, and returns the result or exception of each.
pub(super) fn run(
    py: Python<'_>,
    cluster: &Cluster,
    items: &[BatchItem<'_>],
) -> PyResult<Vec<Py<PyAny>>> {
    let keyed = items.iter().filter(|item| item.0 == ADD_ONCE);
    let keyed = keyed.map(KeyedAddition::of).collect::<PyResult<Vec<_>>>()?;
    let mut operations = Vec::new();
    for item in items {
        operations.push(Operation::of(item)?);
    }
    let needed_bytes = result_bytes(&operations, cluster);
    check_copy(py, needed_bytes, "read less in each batch")?;
    let client = if operations.iter().all(Operation::is_read) {
        Cow::Borrowed(&cluster.client)
    } else {
        cluster.access(py, |_| cluster.writer())?
    };
    let mut steps = Vec::new();
    for (operation, (_, handle, ..)) in operations.iter_mut().zip(items) {
        steps.push((&handle.get().client, operation.step()?));
    }
    // Nothing may raise between claiming a key and running the batch, because with replicas the key
    // would stay unfinished.
    let mut claims = KeyedAddition::claim_all(py, &client, &keyed)?;
    let results = call(py, || {
        let mut batch = client.batch();
        let mut keyed_positions = Vec::new();
        for (handle, step) in steps {
            if let Some(step) = step {
                step(batch.on(handle));
            } else if let Some(claims) = &mut claims {
                let position = batch.len();
                claims.add_to(&mut batch, keyed_positions.len());
                keyed_positions.push(position);
            }
        }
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

/// Returns how much memory the reads will take. Nothing has touched their buffers yet.
fn result_bytes(operations: &[Operation<'_>], cluster: &Cluster) -> u64 {
    let mut total = 0_u64;
    let mut longest_raw = 0;
    for operation in operations {
        match operation {
            Operation::ReadStrided(_, buffer) => {
                total = total.saturating_add(buffer.bytes().len() as u64);
            }
            // A read that is longer than the cluster's memory fails on its own.
            Operation::Read(_, len) if *len <= cluster.client.size() => {
                total = total.saturating_add(*len);
                longest_raw = longest_raw.max(*len);
            }
            _ => {}
        }
    }
    // We convert raw results to `bytes` one at a time, which copies them.
    total.saturating_add(longest_raw)
}

/// The arguments of an addition with an idempotency key.
struct KeyedAddition {
    keys: array::Keys,
    key: Py<Key>,
    element: ElementType,
    selection: Selection,
    data: Data,
}

impl KeyedAddition {
    fn of((_, _, place, operand): &BatchItem<'_>) -> PyResult<KeyedAddition> {
        let (keys, key, dtype, data): (Py<Keys>, _, String, _) = operand.extract()?;
        let keys = call(operand.py(), || keys.get().writer())?;
        Ok(KeyedAddition {
            keys: keys.into_owned(),
            key,
            element: named(ElementType::ALL, &dtype)?,
            selection: place.extract()?,
            data,
        })
    }

    /// Claims the keys of a batch, if it has any.
    fn claim_all<'a>(
        py: Python<'_>,
        client: &Client,
        keyed: &'a [KeyedAddition],
    ) -> PyResult<Option<Claims<'a>>> {
        if keyed.is_empty() {
            return Ok(None);
        }
        let mut additions = Vec::new();
        for each in keyed {
            let Selection(starts, layout) = &each.selection;
            let starts = &starts[..];
            let keys = &each.keys;
            let key = each.key.get().0;
            let element = each.element;
            let operands = each.data.source()?;
            additions.push(call(py, || {
                keys.addition(key, element, starts, &layout.0, operands)
            })?);
        }
        call(py, || Ok(Some(Claims::acquire(client, additions))))
    }
}

/// The arguments of one operation. Its buffers stay borrowed from Python until it is dropped.
enum Operation<'a> {
    Read(u64, u64),
    Write(u64, &'a [u8]),
    Add(u64, u64),
    ReadStrided(Selection, Buffer),
    WriteStrided(Selection, Data),
    AddStrided(Selection, ElementType, Data),
    /// Its arguments are in a [`KeyedAddition`].
    AddOnce,
}

impl<'a> Operation<'a> {
    fn of((name, _, place, operand): &'a BatchItem<'_>) -> PyResult<Operation<'a>> {
        Ok(match name.as_str() {
            "read" => Operation::Read(place.extract()?, operand.extract()?),
            "write" => Operation::Write(place.extract()?, operand.extract()?),
            "add" => Operation::Add(place.extract()?, operand.extract()?),
            "read_strided" => Operation::ReadStrided(place.extract()?, Buffer::writable(operand)?),
            "write_strided" => Operation::WriteStrided(place.extract()?, operand.extract()?),
            "add_strided" => {
                let (dtype, data): (String, Data) = operand.extract()?;
                Operation::AddStrided(place.extract()?, named(ElementType::ALL, &dtype)?, data)
            }
            ADD_ONCE => Operation::AddOnce,
            _ => {
                return Err(PyValueError::new_err(format!(
                    "a batch has no operation {name:?}"
                )));
            }
        })
    }

    fn is_read(&self) -> bool {
        matches!(self, Operation::Read(..) | Operation::ReadStrided(..))
    }

    /// Returns `None` for an addition with a key, which its claim adds to the batch.
    fn step(&mut self) -> PyResult<Option<Step<'_>>> {
        Ok(Some(match self {
            Operation::Read(addr, len) => Box::new(|batch| {
                batch.read(*addr, *len);
            }),
            Operation::Write(addr, bytes) => Box::new(|batch| {
                batch.write(*addr, *bytes);
            }),
            Operation::Add(addr, delta) => Box::new(|batch| {
                batch.atomic(*addr, AtomicOp::Add, *delta);
            }),
            Operation::ReadStrided(Selection(starts, layout), buffer) => {
                let starts = &starts[..];
                let into = buffer.bytes_mut();
                Box::new(move |batch| {
                    batch.read_strided(starts, &layout.0, into);
                })
            }
            Operation::WriteStrided(Selection(starts, layout), data) => {
                let starts = &starts[..];
                let source = data.source()?;
                Box::new(move |batch| {
                    batch.write_strided(starts, &layout.0, source);
                })
            }
            Operation::AddStrided(Selection(starts, layout), element, data) => {
                let starts = &starts[..];
                let source = data.source()?;
                Box::new(move |batch| {
                    let add = AccumulateOp::Add;
                    batch.accumulate_strided(add, *element, starts, &layout.0, source);
                })
            }
            Operation::AddOnce => return Ok(None),
        }))
    }
}
