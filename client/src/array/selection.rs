//! Reading, writing and accumulating a patch or a list of rows, each with one strided call.
//!
//! A strided call needs the elements back to back, in the sequence in which they lie in the array.
//! We call that form *packed*. If the caller's buffer has another order, we copy through a
//! temporary buffer.

use mcomp_wire::limits::MAX_AXES;
use mcomp_wire::{AccumulateOp, Pattern, Source};

use super::{Addition, Key, Keys, Layout, Order, name_of};
use crate::local_memory::zeros;
use crate::{Cluster, Error};

/// A [`Selection`](super::Selection) of any dtype, whose calls take bytes in the packed form.
#[derive(Debug)]
pub struct UntypedSelection<'a> {
    handle: &'a Cluster,
    layout: &'a Layout,
    /// `None` for the rows of an append in progress.
    keys: Option<&'a Keys>,
    shape: Vec<u64>,
    /// The dimensions in the sequence of the packed form, slowest first.
    axes: Vec<usize>,
    /// The offsets at which `pattern` starts. There are none if the selection is empty.
    starts: Vec<u64>,
    pattern: Pattern,
}

impl<'a> UntypedSelection<'a> {
    /// Selects a patch, which must be in bounds.
    pub(super) fn patch(
        handle: &'a Cluster,
        layout: &'a Layout,
        keys: Option<&'a Keys>,
        start: &[u64],
        count: &[u64],
    ) -> Result<UntypedSelection<'a>, Error> {
        let mut offsets = Vec::new();
        if !count.contains(&0) {
            let steps = start.iter().zip(layout.strides());
            offsets.push(steps.map(|(index, stride)| index * stride).sum());
        }
        UntypedSelection::new(handle, layout, keys, count.to_vec(), 0, offsets)
    }

    /// Selects the rows at `positions`, which must be in bounds.
    pub(super) fn rows(
        handle: &'a Cluster,
        layout: &'a Layout,
        keys: Option<&'a Keys>,
        positions: &[u64],
    ) -> Result<UntypedSelection<'a>, Error> {
        let mut shape = layout.maxshape().to_vec();
        shape[0] = positions.len() as u64;
        // Repeated rows can make the selection larger than the array, so check its size too.
        Layout::dense(layout.dtype().clone(), &shape, Order::C)?;
        let offsets = positions.iter().map(|row| row * layout.strides()[0]);
        let offsets: Vec<u64> = offsets.collect();
        if layout.order() == Order::C || offsets.len() < 2 || shape.contains(&0) {
            return UntypedSelection::new(handle, layout, keys, shape, 1, offsets);
        }
        // The rows are interleaved, so we list their elements in the order of memory, and a server
        // visits each block once. Python does the same, which makes it the same call for a key.
        let axes: Vec<usize> = (0..shape.len()).rev().collect();
        let outer = axes[..axes.len() - 1].iter();
        let outer: Vec<_> = outer
            .map(|&axis| (shape[axis], layout.strides()[axis]))
            .collect();
        let mut starts = Vec::new();
        visit_axes(&outer, 0, &mut |column| {
            starts.extend(offsets.iter().map(|offset| column + offset));
        });
        Ok(UntypedSelection {
            handle,
            layout,
            keys,
            shape,
            axes,
            starts,
            pattern: Pattern::new(layout.dtype().itemsize(), &[])?,
        })
    }

    /// Selects the dimensions from `first_axis` on at each of the `offsets`, which stand for the
    /// dimensions before it.
    fn new(
        handle: &'a Cluster,
        layout: &'a Layout,
        keys: Option<&'a Keys>,
        shape: Vec<u64>,
        first_axis: usize,
        offsets: Vec<u64>,
    ) -> Result<UntypedSelection<'a>, Error> {
        let mut axes: Vec<usize> = (0..shape.len()).collect();
        if layout.order() == Order::F {
            axes[first_axis..].reverse();
        }
        let mut starts = Vec::new();
        let mut pattern = Pattern::new(1, &[])?;
        if !shape.contains(&0) {
            let itemsize = layout.dtype().itemsize();
            let runs = Runs::new(itemsize, &axes[first_axis..], &shape, layout.strides());
            // Axes for which a pattern has no room become further starts.
            let (outer, inner) = runs.axes.split_at(runs.axes.len().saturating_sub(MAX_AXES));
            for offset in offsets {
                visit_axes(outer, offset, &mut |start| starts.push(start));
            }
            pattern = Pattern::new(runs.len, inner)?;
        }
        Ok(UntypedSelection {
            handle,
            layout,
            keys,
            shape,
            axes,
            starts,
            pattern,
        })
    }

    /// Returns the number of selected elements in each dimension.
    pub fn shape(&self) -> &[u64] {
        &self.shape
    }

    /// Reads the bytes of elements of any dtype, in the packed form that [`Self::runs_in`]
    /// describes.
    pub fn read_packed(&self, into: &mut [u8]) -> Result<(), Error> {
        self.handle.read_strided(&self.starts, &self.pattern, into)
    }

    /// The reverse of [`Self::read_packed`].
    pub fn write_packed(&self, data: &[u8]) -> Result<(), Error> {
        self.handle
            .write_strided(&self.starts, &self.pattern, data.into())
    }

    /// Like `Selection::accumulate`, with operands in the packed form.
    pub fn accumulate_packed(&self, op: AccumulateOp, operands: &[u8]) -> Result<(), Error> {
        let element = self.layout.dtype().element_for(op)?;
        if self.starts.is_empty() && operands.is_empty() {
            return Ok(());
        }
        self.handle
            .accumulate_strided(op, element, &self.starts, &self.pattern, operands.into())
    }

    /// Like `Selection::add_once`, with operands in the packed form.
    pub fn add_packed_once(&self, operands: &[u8], key: Key) -> Result<(), Error> {
        self.packed_addition(operands, key)?.run().map(drop)
    }

    /// Prepares [`Self::add_packed_once`], so that it can share its round trips with others
    /// through [`Claims`](super::Claims).
    pub fn packed_addition<'s>(
        &'s self,
        operands: &'s [u8],
        key: Key,
    ) -> Result<Addition<'s>, Error> {
        let Some(keys) = self.keys else {
            return Err(Error::Usage(format!(
                "these rows of {:?} are not committed yet: give the append itself a key",
                name_of(self.handle)
            )));
        };
        let element = self.layout.dtype().element_for(AccumulateOp::Add)?;
        keys.addition(key, element, &self.starts, &self.pattern, operands.into())
    }

    /// Sets every element to the same bytes, which we send only once per request.
    pub(super) fn fill(&self, element: &[u8]) -> Result<(), Error> {
        if self.starts.is_empty() {
            return Ok(());
        }
        let count = self.shape.iter().product();
        let repeated = Pattern::new(element.len() as u64, &[(count, 0)])?;
        let data = Source::broadcast(element, &repeated).expect("the pattern reads one element");
        self.handle.write_strided(&self.starts, &self.pattern, data)
    }

    /// Whether the packed form has the dimensions in their own sequence.
    pub(super) fn is_row_major(&self) -> bool {
        self.axes.is_sorted()
    }

    /// Returns the array's name, for error messages.
    pub(super) fn name(&self) -> &str {
        name_of(self.handle)
    }

    /// Returns the total size of the elements in bytes.
    pub fn nbytes(&self) -> usize {
        (self.shape.iter().product::<u64>() * self.layout.dtype().itemsize()) as usize
    }

    /// Relates the packed form to a buffer with these strides in bytes, one for each dimension.
    pub fn runs_in(&self, strides: &[u64]) -> Runs {
        let itemsize = self.layout.dtype().itemsize();
        Runs::new(itemsize, &self.axes, &self.shape, strides)
    }
}

/// Where the elements of a `Selection` lie in some memory: contiguous runs at regular distances.
#[derive(Debug)]
pub struct Runs {
    /// The length of a run in bytes.
    len: u64,
    /// The count and the stride in bytes of each axis, outermost first.
    axes: Vec<(u64, u64)>,
}

impl Runs {
    /// Takes the dimensions in the sequence of `axes`, and merges the innermost ones into the run
    /// for as long as their elements are adjacent.
    fn new(itemsize: u64, axes: &[usize], shape: &[u64], strides: &[u64]) -> Runs {
        let axes = axes.iter().map(|&axis| (shape[axis], strides[axis]));
        let mut axes: Vec<(u64, u64)> = axes.filter(|(count, _)| *count != 1).collect();
        let mut len = itemsize;
        while let Some(&(count, stride)) = axes.last()
            && (stride == len || shape.contains(&0))
        {
            len *= count;
            axes.pop();
        }
        Runs { len, axes }
    }

    /// Relates memory with this shape and these strides in bytes to the packed form of appended
    /// rows, which is row-major. Its total size must fit in a `u64`.
    pub fn of_rows(itemsize: u64, shape: &[u64], strides: &[u64]) -> Runs {
        let axes: Vec<usize> = (0..shape.len()).collect();
        Runs::new(itemsize, &axes, shape, strides)
    }

    /// Returns the total size of the runs in bytes.
    pub fn nbytes(&self) -> usize {
        let count: u64 = self.axes.iter().map(|(count, _)| count).product();
        (count * self.len) as usize
    }

    /// Returns zeroed memory for the packed form. Unlike `vec!`, this doesn't abort the program if
    /// there is not enough memory.
    pub fn packed_buffer(&self) -> Result<Vec<u8>, Error> {
        zeros(self.nbytes() as u64)
    }

    /// Whether the memory has the packed form already.
    pub fn is_contiguous(&self) -> bool {
        self.axes.is_empty()
    }

    /// Calls `action` for each run with its offset in the memory, its offset in the packed form,
    /// and its length, all in bytes.
    pub fn visit(&self, mut action: impl FnMut(usize, usize, usize)) {
        let len = self.len as usize;
        let mut packed = 0;
        visit_axes(&self.axes, 0, &mut |offset| {
            action(offset as usize, packed, len);
            packed += len;
        });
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
