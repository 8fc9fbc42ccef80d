//! The C functions that create and open arrays: allocations that are labelled with a dtype and a
//! shape. Python can attach the same arrays.

use std::ffi::{c_char, c_int};
use std::ptr::NonNull;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, Error};

use crate::arguments::{Out, Text, buffer, required};
use crate::failure::{code_of, with};
use crate::label::{ArrayOrder, Dtype, Layout, MAX_DIMS};

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_create_array(
    cluster: Option<&Cluster>,
    name: Text,
    dtype: Text,
    order: c_char,
    ndim: usize,
    shape: Option<NonNull<u64>>,
    handle: Out<'_, Option<Box<Cluster>>>,
) -> c_int {
    code_of(|| {
        let handle = required(handle.0, "handle")?.write(None);
        // SAFETY: the caller guarantees that `shape` holds `ndim` lengths during this call.
        let shape = unsafe { buffer(shape, ndim, "shape")?.as_ref() };
        let layout = new_layout(&dtype, order, shape)?;
        let cluster = required(cluster, "cluster")?;
        *handle = Some(create(cluster, &name, &layout, Vec::new(), true)?);
        Ok(())
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_create_array_on(
    cluster: Option<&Cluster>,
    name: Text,
    dtype: Text,
    order: c_char,
    ndim: usize,
    shape: Option<NonNull<u64>>,
    servers: Option<NonNull<u32>>,
    count: usize,
    handle: Out<'_, Option<Box<Cluster>>>,
) -> c_int {
    code_of(|| {
        let handle = required(handle.0, "handle")?.write(None);
        let cluster = required(cluster, "cluster")?;
        let shape = buffer(shape, ndim, "shape")?;
        let servers = buffer(servers, count, "servers")?;
        // SAFETY: the caller guarantees that `shape` holds `ndim` lengths and `servers` holds
        // `count` IDs during this call.
        let (shape, servers) = unsafe { (shape.as_ref(), servers.as_ref()) };
        let layout = new_layout(&dtype, order, shape)?;
        let parts = parts_of(cluster, &layout, servers)?;
        *handle = Some(create(cluster, &name, &layout, parts, servers.is_empty())?);
        Ok(())
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_open_array(
    cluster: Option<&Cluster>,
    name: Text,
    dtype: Text,
    order: c_char,
    ndim: usize,
    shape: Option<NonNull<u64>>,
    handle: Out<'_, Option<Box<Cluster>>>,
) -> c_int {
    code_of(|| {
        let handle = required(handle.0, "handle")?.write(None);
        let name = name.required("name")?;
        let dtype = dtype_of(&dtype)?;
        let order = order_of(order)?;
        let array = required(cluster, "cluster")?.open(name)?;
        let layout = layout_of(&array)?;
        check_dtype(&array, &layout, dtype)?;
        check_ndim(&array, &layout, ndim)?;
        check_dense(&array, &layout, order)?;
        let lengths = layout.current_shape(&array)?;
        // SAFETY: the caller provides room for `ndim` lengths at `shape`, and we have just checked
        // that the array has `ndim` dimensions.
        unsafe { store(&lengths, shape) };
        *handle = Some(Box::new(array));
        Ok(())
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_describe_array(
    handle: Option<&Cluster>,
    dtype: Out<'_, *const c_char>,
    ndim: Out<'_, usize>,
    shape: Option<NonNull<u64>>,
    strides: Option<NonNull<u64>>,
) -> c_int {
    with(handle, |handle| {
        let layout = layout_of(handle)?;
        let lengths = layout.current_shape(handle)?;
        dtype.set(layout.dtype.name.as_ptr());
        ndim.set(layout.shape.len());
        // SAFETY: the caller provides room for `MAX_DIMS` numbers at each pointer, and no layout
        // has more dimensions than that.
        unsafe {
            store(&lengths, shape);
            store(&layout.strides, strides);
        }
        Ok(())
    })
}

fn new_layout(dtype: &Text, order: c_char, shape: &[u64]) -> Result<Layout, Error> {
    let too_large = || {
        Error::Usage(format!(
            "the shape {shape:?} is too large: use smaller lengths, and at most {MAX_DIMS} \
             dimensions"
        ))
    };
    Layout::dense(dtype_of(dtype)?, shape, order_of(order)?).ok_or_else(too_large)
}

/// Divides an array among `servers`, and returns each part's server and size in bytes.
fn parts_of(cluster: &Cluster, layout: &Layout, servers: &[u32]) -> Result<Vec<(u32, u64)>, Error> {
    if servers.len() == 1 {
        return cluster.split_rows(1, layout.size, servers);
    }
    let axis = layout.split_axis()?;
    cluster.split_rows(layout.shape[axis], layout.strides[axis], servers)
}

fn create(
    cluster: &Cluster,
    name: &Text,
    layout: &Layout,
    parts: Vec<(u32, u64)>,
    flexible: bool,
) -> Result<Box<Cluster>, Error> {
    let size = layout.size.max(1);
    let name = Some(name.required("name")?.to_owned());
    let labels = layout.labels();
    let spec = AllocationSpec {
        size,
        name,
        labels,
        parts,
        flexible,
        ..AllocationSpec::default()
    };
    // The session exists only for this command. When it closes, the allocation stays, and its
    // ownership passes to the cluster.
    cluster
        .open_allocation(&cluster.session()?.allocate(spec)?)
        .map(Box::new)
}

pub(crate) fn check_dtype(array: &Cluster, layout: &Layout, dtype: Dtype) -> Result<(), Error> {
    if layout.dtype == dtype {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "{:?} has dtype {:?}, not {:?}: access it with its own dtype",
        name_of(array),
        layout.dtype.name,
        dtype.name
    )))
}

pub(crate) fn check_ndim(array: &Cluster, layout: &Layout, ndim: usize) -> Result<(), Error> {
    if layout.shape.len() == ndim {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "{:?} has shape {:?}, not {ndim} dimensions: access it with {} dimensions",
        name_of(array),
        layout.current_shape(array)?,
        layout.shape.len()
    )))
}

/// Checks that the array has the order that the caller expects, and no padding. Otherwise the
/// caller would misread it through a plain pointer.
fn check_dense(array: &Cluster, layout: &Layout, order: ArrayOrder) -> Result<(), Error> {
    let problem = if layout.is_dense_in(order) {
        return Ok(());
    } else if layout.is_dense_in(layout.order) {
        format!(
            "has order {:?}, not {order:?}: open it with its own order, and reverse the indices \
             when you map it",
            layout.order
        )
    } else {
        format!(
            "has padded rows, with the strides {:?}: use mcomp_open and mcomp_describe_array",
            layout.strides
        )
    };
    Err(Error::Usage(format!("{:?} {problem}", name_of(array))))
}

/// Returns the name that an array had when it was opened, for error messages.
pub(crate) fn name_of(array: &Cluster) -> &str {
    let name = array.allocation().and_then(|own| own.name.as_deref());
    name.unwrap_or_default()
}

pub(crate) fn layout_of(handle: &Cluster) -> Result<Layout, Error> {
    let no_handle = || {
        Error::Usage("the whole cluster is not an array: pass a handle from mcomp_open".to_owned())
    };
    Layout::of(handle.allocation().ok_or_else(no_handle)?)
}

pub(crate) fn dtype_of(text: &Text) -> Result<Dtype, Error> {
    let text = text.required("dtype")?;
    let unknown = || {
        Error::Usage(format!(
            "{text:?} is not a dtype that C can use: try a name like \"float64\" or \"i4\""
        ))
    };
    Dtype::parse(text).ok_or_else(unknown)
}

pub(crate) fn order_of(letter: c_char) -> Result<ArrayOrder, Error> {
    let [letter] = letter.to_le_bytes();
    let unknown = || {
        Error::Usage(format!(
            "{:?} is not an order: use 'C' or 'F'",
            char::from(letter)
        ))
    };
    ArrayOrder::parse(&[letter]).ok_or_else(unknown)
}

/// Copies `numbers` to the caller's buffer, unless `target` is NULL.
///
/// # Safety
/// `target` must be NULL or have room for all of `numbers`.
pub(crate) unsafe fn store(numbers: &[u64], target: Option<NonNull<u64>>) {
    if let Some(target) = target {
        // SAFETY: the caller guarantees that there is room. The two can't overlap, because
        // `numbers` is the library's own memory.
        unsafe {
            target
                .as_ptr()
                .copy_from_nonoverlapping(numbers.as_ptr(), numbers.len())
        };
    }
}
