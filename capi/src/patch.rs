//! The C functions that get, put and accumulate a *patch*: a rectangular section of an array, as
//! Global Arrays calls it. Each function makes one strided call to the Rust client library,
//! `mcomp_client`.
//!
//! That library needs the patch's elements back to back, in the array's order. If the caller's
//! buffer has that form, we pass it on. Otherwise we copy through a temporary buffer. The caller's
//! buffer can be a section of a larger local array, whose lengths (the *leading dimensions*) are
//! passed in `ld`. Other threads might be using the rest of that array, so we never touch the gaps
//! between the patch's elements, nor create a reference that covers them.

use std::borrow::Cow;
use std::ffi::{c_char, c_int};
use std::ptr::NonNull;

use mcomp_client::{AccumulateOp, Cluster, Error, MAX_AXES, Pattern, Source};

use crate::arguments::{Text, buffer, constant, required};
use crate::array::{check_dtype, check_ndim, dtype_of, layout_of, name_of, order_of};
use crate::failure::code_of;
use crate::label::{ArrayOrder, Dtype, Layout};

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_get_patch(
    array: Option<&Cluster>,
    dtype: Text,
    order: c_char,
    ndim: usize,
    start: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
    into: Option<NonNull<u8>>,
    ld: Option<NonNull<u64>>,
) -> c_int {
    code_of(|| {
        let array = required(array, "array")?;
        // SAFETY: the caller guarantees that the lists have the lengths that mcomp.h states.
        let patch = unsafe { Patch::new(array, &dtype, order, ndim, start, count, ld) }?;
        if patch.is_empty() {
            return Ok(());
        }
        let into = required(into, "into")?;
        let (starts, pattern) = patch.selection()?;
        if patch.in_buffer.is_contiguous() {
            // SAFETY: the caller provides the patch's elements for this call's exclusive use, and
            // we have just checked that there are no gaps between them.
            let dense = unsafe { buffer(Some(into), patch.bytes(), "into")?.as_mut() };
            return Ok(array.read_strided(&starts, &pattern, dense)?);
        }
        let mut dense = patch.temporary_buffer()?;
        dense.resize(patch.bytes(), 0);
        array.read_strided(&starts, &pattern, &mut dense)?;
        // SAFETY: the caller provides the patch's elements for this call's exclusive use.
        unsafe { patch.unpack(&dense, into) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_put_patch(
    array: Option<&Cluster>,
    dtype: Text,
    order: c_char,
    ndim: usize,
    start: Option<NonNull<u64>>,
    count: Option<NonNull<u64>>,
    data: Option<NonNull<u8>>,
    ld: Option<NonNull<u64>>,
) -> c_int {
    code_of(|| {
        let array = required(array, "array")?;
        // SAFETY: the caller guarantees that the lists have the lengths that mcomp.h states.
        let patch = unsafe { Patch::new(array, &dtype, order, ndim, start, count, ld) }?;
        if patch.is_empty() {
            return Ok(());
        }
        // SAFETY: the caller guarantees that the patch's elements are readable during this call.
        // They might lie in a mapping of the very memory that we are writing to, where our own
        // write would change them while they are borrowed. `write_strided` handles that case by
        // copying the elements before it sends anything.
        let dense = unsafe { patch.pack(required(data, "data")?) }?;
        let (starts, pattern) = patch.selection()?;
        Ok(array.write_strided(&starts, &pattern, Source::from(&*dense))?)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_accumulate_patch(
    array: Option<&Cluster>,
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
        let array = required(array, "array")?;
        let op = constant(op, AccumulateOp::from_wire, "op")?;
        // SAFETY: the caller guarantees that the lists have the lengths that mcomp.h states.
        let patch = unsafe { Patch::new(array, &dtype, order, ndim, start, count, ld) }?;
        let element = patch.dtype.element_for(op)?;
        if patch.is_empty() {
            return Ok(());
        }
        // SAFETY: as in `mcomp_put_patch`.
        let dense = unsafe { patch.pack(required(data, "data")?) }?;
        let (starts, pattern) = patch.selection()?;
        Ok(array.accumulate_strided(op, element, &starts, &pattern, Source::from(&*dense))?)
    })
}

/// A patch that lies within its array, and whose buffer fits into the address space.
struct Patch {
    dtype: Dtype,
    /// Offset of the first element in the allocation, in bytes.
    offset: u64,
    /// Where the elements lie in the array, relative to `offset`.
    in_array: Runs,
    /// Where the same elements, in the same sequence, lie in the caller's buffer.
    in_buffer: Runs,
}

impl Patch {
    /// Checks the arguments that all patch functions share.
    ///
    /// # Safety
    /// `start` and `count` must each be NULL or hold `ndim` numbers, and `ld` one number fewer.
    unsafe fn new(
        array: &Cluster,
        dtype: &Text,
        order: c_char,
        ndim: usize,
        start: Option<NonNull<u64>>,
        count: Option<NonNull<u64>>,
        ld: Option<NonNull<u64>>,
    ) -> Result<Patch, Error> {
        let dtype = dtype_of(dtype)?;
        let order = order_of(order)?;
        let layout = layout_of(array)?;
        check_dtype(array, &layout, dtype)?;
        check_ndim(array, &layout, ndim)?;
        // SAFETY: the caller guarantees these lengths.
        let (start, count, ld) = unsafe {
            (
                buffer(start, ndim, "start")?.as_ref(),
                buffer(count, ndim, "count")?.as_ref(),
                ld.map(|ld| NonNull::slice_from_raw_parts(ld, ndim.saturating_sub(1)).as_ref()),
            )
        };
        check_bounds(array, &layout.current_shape(array)?, start, count)?;
        let buffer_strides = buffer_layout(dtype, order, count, ld)?.strides;

        let mut axes: Vec<usize> = (0..ndim).collect();
        if layout.order == ArrayOrder::F {
            axes.reverse();
        }
        let runs = |strides: &[u64]| {
            let axes = axes.iter().map(|&axis| (count[axis], strides[axis]));
            Runs::new(dtype.size, axes.collect())
        };
        let mut offset = 0;
        if !count.contains(&0) {
            offset = (0..ndim)
                .map(|axis| start[axis] * layout.strides[axis])
                .sum();
        }
        Ok(Patch {
            dtype,
            offset,
            in_array: runs(&layout.strides),
            in_buffer: runs(&buffer_strides),
        })
    }

    /// The total size of the elements in bytes.
    fn bytes(&self) -> usize {
        let Runs { run, axes } = &self.in_buffer;
        (run * axes.iter().map(|(count, _)| count).product::<u64>()) as usize
    }

    fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// Returns the start offsets and the pattern that select the patch, which must not be empty.
    /// There is only one start, unless the patch has more axes than a pattern can describe.
    fn selection(&self) -> Result<(Vec<u64>, Pattern), Error> {
        let Runs { run, axes } = &self.in_array;
        let (outer, inner) = axes.split_at(axes.len().saturating_sub(MAX_AXES));
        let mut starts = Vec::new();
        visit_axes(outer, self.offset, &mut |start| starts.push(start));
        Ok((starts, Pattern::new(*run, inner)?))
    }

    /// Returns an empty vector with room for the elements. Unlike `Vec::with_capacity`, this
    /// doesn't abort the caller's program if there is not enough memory.
    fn temporary_buffer(&self) -> Result<Vec<u8>, Error> {
        let mut dense = Vec::new();
        dense.try_reserve_exact(self.bytes()).map_err(|_| {
            Error::Usage(format!(
                "there is not enough memory for a copy of the patch ({} bytes): use a smaller \
                 patch, or a buffer in the array's order without gaps",
                self.bytes()
            ))
        })?;
        Ok(dense)
    }

    /// Returns the elements of the caller's buffer back to back, in the array's order.
    ///
    /// # Safety
    /// The patch's elements in the buffer at `data` must be readable for as long as the result
    /// lives.
    unsafe fn pack(&self, data: NonNull<u8>) -> Result<Cow<'_, [u8]>, Error> {
        let run_at = |offset| {
            // SAFETY: we only pass the offsets of runs, which consist of the patch's elements.
            unsafe {
                NonNull::slice_from_raw_parts(data.add(offset), self.in_buffer.run as usize)
                    .as_ref()
            }
        };
        if self.in_buffer.is_contiguous() {
            return Ok(Cow::Borrowed(run_at(0)));
        }
        let mut dense = self.temporary_buffer()?;
        self.in_buffer
            .visit(&mut |offset| dense.extend_from_slice(run_at(offset)));
        Ok(Cow::Owned(dense))
    }

    /// The reverse of [`Patch::pack`].
    ///
    /// # Safety
    /// The patch's elements in the buffer at `into` must be writable, and must not overlap `dense`.
    unsafe fn unpack(&self, dense: &[u8], into: NonNull<u8>) {
        let mut runs = dense.chunks_exact(self.in_buffer.run as usize);
        self.in_buffer.visit(&mut |offset| {
            let run = runs.next().expect("`dense` holds the whole patch");
            // SAFETY: a run consists of the patch's elements, which the caller lets us write.
            unsafe {
                into.as_ptr()
                    .add(offset)
                    .copy_from_nonoverlapping(run.as_ptr(), run.len())
            };
        });
    }
}

fn check_bounds(array: &Cluster, shape: &[u64], start: &[u64], count: &[u64]) -> Result<(), Error> {
    for axis in 0..shape.len() {
        if start[axis].saturating_add(count[axis]) > shape[axis] {
            // We speak of an offset and not of an index, because Fortran's indices start at 1.
            return Err(Error::Usage(format!(
                "the patch of {count:?} elements at the offset {start:?} reaches outside {:?}: \
                 keep it within the shape {shape:?}",
                name_of(array)
            )));
        }
    }
    Ok(())
}

/// Returns the layout of the caller's buffer. `ld` holds the lengths of all its dimensions except
/// the one that varies slowest. Without `ld`, the buffer has the shape of the patch.
fn buffer_layout(
    dtype: Dtype,
    order: ArrayOrder,
    count: &[u64],
    ld: Option<&[u64]>,
) -> Result<Layout, Error> {
    let mut shape = count.to_vec();
    let ld = ld.unwrap_or_default();
    let first_axis = if order == ArrayOrder::C { 1 } else { 0 };
    for (index, &length) in ld.iter().enumerate() {
        let axis = first_axis + index;
        if length < count[axis] {
            return Err(Error::Usage(format!(
                "ld[{index}] is {length}, but count[{axis}] is {}: a leading dimension must be at \
                 least as long as the patch",
                count[axis]
            )));
        }
        shape[axis] = length;
    }
    Layout::dense(dtype, &shape, order).ok_or_else(|| {
        Error::Usage(format!(
            "the leading dimensions {ld:?} are too large for any buffer: pass lengths in elements"
        ))
    })
}

/// Contiguous runs of `run` bytes at regular distances.
struct Runs {
    run: u64,
    /// The count and the stride in bytes of each axis, outermost first.
    axes: Vec<(u64, u64)>,
}

impl Runs {
    /// Merges the innermost axes into the run for as long as their elements are adjacent.
    fn new(element_size: u64, mut axes: Vec<(u64, u64)>) -> Runs {
        let mut run = element_size;
        while let Some(&(count, stride)) = axes.last()
            && (count == 1 || stride == run)
        {
            run *= count;
            axes.pop();
        }
        Runs { run, axes }
    }

    fn is_contiguous(&self) -> bool {
        self.axes.is_empty()
    }

    /// Calls `action` with the offset of each run, in order.
    fn visit(&self, action: &mut impl FnMut(usize)) {
        visit_axes(&self.axes, 0, &mut |offset| action(offset as usize));
    }
}

fn visit_axes(axes: &[(u64, u64)], offset: u64, action: &mut impl FnMut(u64)) {
    let Some((&(count, stride), inner)) = axes.split_first() else {
        return action(offset);
    };
    for index in 0..count {
        visit_axes(inner, offset + index * stride, action);
    }
}
