//! The C functions that get, put, accumulate and append a *patch*: a rectangular section of an
//! array, as Global Arrays calls it.
//!
//! The client library needs the patch's elements back to back, in the array's order. If the
//! caller's buffer has that form, we pass it on. Otherwise we copy through a temporary buffer. The
//! caller's buffer can be a section of a larger local array, whose lengths (the *leading
//! dimensions*) are passed in `ld`. Other threads might be using the rest of that array, so we
//! never touch the gaps between the patch's elements, nor create a reference that covers them.

use std::borrow::Cow;
use std::ffi::{c_char, c_int};
use std::ptr::NonNull;

use mcomp_client::array::{Growth, Layout, Order, Runs, UntypedArray, UntypedSelection};
use mcomp_client::{AccumulateOp, Error};

use crate::arguments::{Out, Text, buffer, constant, required};
use crate::array::{dtype_of, order_of};
use crate::client::Client;
use crate::failure::code_of;
use crate::keys::key_of;

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_get_patch(
    array: Option<&Client>,
    dtype: Text,
    order: c_char,
    ndim: usize,
    start: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
    into: Option<NonNull<u8>>,
    ld: Option<NonNull<u64>>,
) -> c_int {
    code_of(|| {
        // SAFETY: the caller guarantees that the lists have the lengths that mcomp.h states, and
        // provides the patch's elements for this call's exclusive use.
        unsafe {
            let local = LocalArray::new(array, &dtype, order, ndim, count, into, ld)?;
            Ok(local.read(&local.patch_at(start)?)?)
        }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_put_patch(
    array: Option<&Client>,
    dtype: Text,
    order: c_char,
    ndim: usize,
    start: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
    data: Option<NonNull<u8>>,
    ld: Option<NonNull<u64>>,
) -> c_int {
    code_of(|| {
        // SAFETY: the caller guarantees that the lists have the lengths that mcomp.h states, and
        // that the patch's elements are readable during this call. They might lie in a mapping of
        // the very memory that we are writing to, where our own write would change them while they
        // are borrowed. The client handles that case by copying them before it sends anything.
        unsafe {
            let local = LocalArray::new(array, &dtype, order, ndim, count, data, ld)?;
            let patch = local.patch_at(start)?;
            Ok(patch.write_packed(&local.pack(&patch)?)?)
        }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_accumulate_patch(
    array: Option<&Client>,
    op: c_int,
    dtype: Text,
    order: c_char,
    ndim: usize,
    start: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
    data: Option<NonNull<u8>>,
    ld: Option<NonNull<u64>>,
) -> c_int {
    code_of(|| {
        let op = constant(op, AccumulateOp::from_wire, "op")?;
        // SAFETY: as in `mcomp_put_patch`.
        unsafe {
            let local = LocalArray::new(array, &dtype, order, ndim, count, data, ld)?;
            let patch = local.patch_at(start)?;
            Ok(patch.accumulate_packed(op, &local.pack(&patch)?)?)
        }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_accumulate_patch_once(
    array: Option<&Client>,
    key: Text,
    check_values: c_int,
    dtype: Text,
    order: c_char,
    ndim: usize,
    start: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
    data: Option<NonNull<u8>>,
    ld: Option<NonNull<u64>>,
) -> c_int {
    code_of(|| {
        let key = key_of(&key)?;
        // SAFETY: as in `mcomp_put_patch`.
        unsafe {
            let local = LocalArray::new(array, &dtype, order, ndim, count, data, ld)?;
            let array = local.array.check_values(check_values != 0);
            let patch = array.patch(buffer(start, ndim, "start")?.as_ref(), local.count)?;
            Ok(patch.add_packed_once(&local.pack(&patch)?, key)?)
        }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_accumulate_rows_once(
    array: Option<&Client>,
    key: Text,
    check_values: c_int,
    dtype: Text,
    order: c_char,
    ndim: usize,
    rows: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
    data: Option<NonNull<u8>>,
    ld: Option<NonNull<u64>>,
) -> c_int {
    code_of(|| {
        let key = key_of(&key)?;
        // SAFETY: as in `mcomp_put_patch`. The selected rows have the shape `count`.
        unsafe {
            let local = LocalArray::new(array, &dtype, order, ndim, count, data, ld)?;
            let positions = buffer(rows, local.row_count()? as usize, "rows")?;
            let array = local.array.check_values(check_values != 0);
            let rows = array.rows(positions.as_ref())?;
            Ok(rows.add_packed_once(&local.pack(&rows)?, key)?)
        }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_append(
    array: Option<&Client>,
    dtype: Text,
    order: c_char,
    ndim: usize,
    count: Option<NonNull<u64>>,
    data: Option<NonNull<u8>>,
    ld: Option<NonNull<u64>>,
    first: Out<'_, u64>,
) -> c_int {
    code_of(|| {
        // SAFETY: as in `mcomp_put_patch`.
        let local = unsafe { LocalArray::new(array, &dtype, order, ndim, count, data, ld) }?;
        let added = local.array.grow(Growth::By(local.row_count()?), |new| {
            // SAFETY: as in `mcomp_put_patch`. The new rows have the shape `count`.
            new.write_packed(&unsafe { local.pack(new) }?)
        })?;
        first.set(added.start);
        Ok(())
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_append_once(
    array: Option<&Client>,
    key: Text,
    check_values: c_int,
    dtype: Text,
    order: c_char,
    ndim: usize,
    count: Option<NonNull<u64>>,
    data: Option<NonNull<u8>>,
    ld: Option<NonNull<u64>>,
    first: Out<'_, u64>,
) -> c_int {
    code_of(|| {
        let key = key_of(&key)?;
        // SAFETY: as in `mcomp_put_patch`.
        let local = unsafe { LocalArray::new(array, &dtype, order, ndim, count, data, ld) }?;
        let rows = local.row_count()?;
        let itemsize = local.array.layout().dtype().itemsize();
        let runs = Runs::of_rows(itemsize, local.count, &local.strides()?);
        // SAFETY: as in `mcomp_put_patch`. The runs come from the buffer's own shape and strides.
        let packed = unsafe { local.pack_runs(&runs) }?;
        let array = local.array.check_values(check_values != 0);
        first.set(array.append_packed_once(rows, &packed, key)?.start);
        Ok(())
    })
}

/// The caller's buffer for a patch of `array`.
struct LocalArray<'a> {
    array: &'a UntypedArray,
    order: Order,
    /// The shape of the patch.
    count: &'a [u64],
    data: Option<NonNull<u8>>,
    /// The lengths of all the buffer's dimensions except the one that varies slowest. If this is
    /// empty, the buffer has the shape of the patch.
    ld: &'a [u64],
}

impl<'a> LocalArray<'a> {
    /// Checks the arguments that all patch functions share.
    ///
    /// # Safety
    /// `count` must be NULL or hold `ndim` numbers for `'a`, and `ld` one number fewer.
    unsafe fn new(
        array: Option<&'a Client>,
        dtype: &Text,
        order: c_char,
        ndim: usize,
        count: Option<NonNull<u64>>,
        data: Option<NonNull<u8>>,
        ld: Option<NonNull<u64>>,
    ) -> Result<LocalArray<'a>, Error> {
        let array = required(array, "array")?.array()?;
        array
            .layout()
            .check_dtype(&dtype_of(dtype)?, array.name())?;
        array.check_ndim(ndim)?;
        let count = buffer(count, ndim, "count")?;
        let ld = buffer(ld, ld.map_or(0, |_| ndim.saturating_sub(1)), "ld")?;
        // SAFETY: the caller guarantees these lengths.
        let (count, ld) = unsafe { (count.as_ref(), ld.as_ref()) };
        Ok(LocalArray {
            array,
            order: order_of(order)?,
            count,
            data,
            ld,
        })
    }

    /// # Safety
    /// `start` must be NULL or hold one number for each dimension.
    unsafe fn patch_at(&self, start: Option<NonNull<u64>>) -> Result<UntypedSelection<'a>, Error> {
        // SAFETY: the caller guarantees this length.
        let start = unsafe { buffer(start, self.count.len(), "start")?.as_ref() };
        self.array.patch(start, self.count)
    }

    /// Returns the number of rows in the buffer. Fails unless they are whole rows of the array.
    fn row_count(&self) -> Result<u64, Error> {
        let (rows, row_shape) = self.count.split_first().unwrap_or((&0, &[]));
        self.array.check_row_shape(row_shape)?;
        Ok(*rows)
    }

    /// Returns the distance in bytes between the buffer's elements, in each dimension.
    fn strides(&self) -> Result<Vec<u64>, Error> {
        let LocalArray { count, ld, .. } = *self;
        let mut shape = count.to_vec();
        let first_axis = if self.order == Order::C { 1 } else { 0 };
        for (index, &length) in ld.iter().enumerate() {
            let axis = first_axis + index;
            if length < count[axis] {
                return Err(Error::Usage(format!(
                    "ld[{index}] is {length}, but count[{axis}] is {}: a leading dimension must be \
                     at least as long as the patch",
                    count[axis]
                )));
            }
            shape[axis] = length;
        }
        match Layout::dense(self.array.layout().dtype().clone(), &shape, self.order) {
            Ok(layout) => Ok(layout.strides().to_vec()),
            Err(_) => Err(Error::Usage(format!(
                "the leading dimensions {ld:?} are too large for any buffer: pass lengths in \
                 elements"
            ))),
        }
    }

    /// Returns the buffer's elements back to back, in the array's order.
    ///
    /// # Safety
    /// `patch` must have the shape `count`, and its elements in the buffer must be readable for as
    /// long as the result lives.
    unsafe fn pack(&self, patch: &UntypedSelection<'_>) -> Result<Cow<'_, [u8]>, Error> {
        // SAFETY: we pass on the caller's guarantees.
        unsafe { self.pack_runs(&patch.runs_in(&self.strides()?)) }
    }

    /// Returns the runs of the buffer back to back.
    ///
    /// # Safety
    /// The runs must be readable for as long as the result lives.
    unsafe fn pack_runs(&self, runs: &Runs) -> Result<Cow<'_, [u8]>, Error> {
        let data = buffer(self.data, runs.nbytes(), "data")?;
        if runs.is_contiguous() {
            // SAFETY: there are no gaps between the patch's elements.
            return Ok(Cow::Borrowed(unsafe { data.as_ref() }));
        }
        let mut packed = runs.packed_buffer()?;
        runs.visit(|at, to, len| {
            let run = &mut packed[to..][..len];
            // SAFETY: a run consists of the patch's elements, and `packed` is our own memory.
            unsafe {
                let first = data.cast::<u8>().add(at);
                run.as_mut_ptr()
                    .copy_from_nonoverlapping(first.as_ptr(), len);
            }
        });
        Ok(Cow::Owned(packed))
    }

    /// Reads `patch` into the buffer.
    ///
    /// # Safety
    /// `patch` must have the shape `count`, and its elements in the buffer must be writable and
    /// unused by anyone else.
    unsafe fn read(&self, patch: &UntypedSelection<'_>) -> Result<(), Error> {
        let runs = patch.runs_in(&self.strides()?);
        let mut into = buffer(self.data, patch.nbytes(), "into")?;
        if runs.is_contiguous() {
            // SAFETY: there are no gaps between the patch's elements.
            return patch.read_packed(unsafe { into.as_mut() });
        }
        let mut packed = runs.packed_buffer()?;
        patch.read_packed(&mut packed)?;
        runs.visit(|at, from, len| {
            let run = &packed[from..][..len];
            // SAFETY: a run consists of the patch's elements, and `packed` is our own memory.
            unsafe {
                let first = into.cast::<u8>().add(at);
                first.as_ptr().copy_from_nonoverlapping(run.as_ptr(), len);
            }
        });
        Ok(())
    }
}
