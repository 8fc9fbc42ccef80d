//! The C functions that create, open and describe arrays.

use std::ffi::{c_char, c_int};
use std::ptr::{self, NonNull};

use mcomp_client::Error;
use mcomp_client::array::{ArraySpec, Dtype, Order, Placement, UntypedArray};

use crate::arguments::{Out, Text, buffer, required};
use crate::client::Client;
use crate::failure::code_of;

/// The flags of `mcomp_create_array`.
const REPLACE: c_int = 1;
const SPLIT: c_int = 2;

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_create_array(
    cluster: Option<&Client>,
    name: Text,
    dtype: Text,
    order: c_char,
    ndim: usize,
    shape: Option<NonNull<u64>>,
    maxshape: Option<NonNull<u64>>,
    dims: Option<NonNull<Text>>,
    servers: Option<NonNull<u32>>,
    count: usize,
    flags: c_int,
    handle: Out<'_, Option<Box<Client>>>,
) -> c_int {
    code_of(|| {
        let handle = required(handle.0, "handle")?.write(None);
        let client = required(cluster, "cluster")?;
        if flags & !(REPLACE | SPLIT) != 0 {
            let message =
                format!("the argument `flags` is {flags}: combine its constants in mcomp.h");
            return Err(Error::Usage(message).into());
        }
        let shape = buffer(shape, ndim, "shape")?;
        let servers = buffer(servers, count, "servers")?;
        // SAFETY: the caller guarantees that, during this call, `servers` holds `count` IDs, and
        // that each other list is NULL or holds `ndim` elements.
        let (shape, maxshape, dims, servers) = unsafe {
            (
                shape.as_ref(),
                maxshape.map(|first| NonNull::slice_from_raw_parts(first, ndim).as_ref()),
                dims.map(|first| NonNull::slice_from_raw_parts(first, ndim).as_ref()),
                servers.as_ref(),
            )
        };
        let spec = ArraySpec {
            order: order_of(order)?,
            maxshape: maxshape.map(<[u64]>::to_vec),
            dims: dims.map(strings_of).transpose()?,
            placement: match servers {
                [] if flags & SPLIT == 0 => Placement::Anywhere,
                [server] => Placement::On(*server),
                servers => Placement::Split(servers.to_vec()),
            },
            replace: flags & REPLACE != 0,
            ..ArraySpec::new(shape)
        };
        let array = UntypedArray::create(
            &client.cluster,
            name.required("name")?,
            dtype_of(&dtype)?,
            &spec,
        )?;
        *handle = Some(Client::new(array.handle().clone()));
        Ok(())
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_open_array(
    cluster: Option<&Client>,
    name: Text,
    dtype: Text,
    order: c_char,
    ndim: usize,
    shape: Option<NonNull<u64>>,
    handle: Out<'_, Option<Box<Client>>>,
) -> c_int {
    code_of(|| {
        let handle = required(handle.0, "handle")?.write(None);
        let name = name.required("name")?;
        let dtype = dtype_of(&dtype)?;
        let order = order_of(order)?;
        let client = required(cluster, "cluster")?;
        let opened = Client::new(client.cluster.open(name)?);
        let array = opened.array()?;
        array.layout().check_dtype(&dtype, name)?;
        array.check_ndim(ndim)?;
        check_dense(array, order)?;
        // SAFETY: the caller provides room for `ndim` lengths at `shape`, and we have just checked
        // that the array has `ndim` dimensions.
        unsafe { store(&array.shape()?, shape) };
        *handle = Some(opened);
        Ok(())
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mcomp_describe_array(
    handle: Option<&Client>,
    dtype: Out<'_, *const c_char>,
    ndim: Out<'_, usize>,
    shape: Option<NonNull<u64>>,
    strides: Option<NonNull<u64>>,
) -> c_int {
    code_of(|| {
        let array = required(handle, "handle")?.array()?;
        let layout = array.layout();
        let unknown = || {
            Error::Usage(format!(
                "{:?} has dtype \"{}\", and C only has plain numbers: access its raw bytes instead",
                array.name(),
                layout.dtype()
            ))
        };
        let name = layout.dtype().name().ok_or_else(unknown)?;
        let mut lengths = Vec::new();
        if shape.is_some() {
            lengths = array.shape()?;
        }
        dtype.set(name.as_ptr());
        ndim.set(layout.maxshape().len());
        // SAFETY: the caller provides room for `MAX_DIMS` numbers at each pointer, and no layout
        // has more dimensions than that.
        unsafe {
            store(&lengths, shape);
            store(layout.strides(), strides);
        }
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_dim_name(
    array: Option<&Client>,
    axis: usize,
    name: Out<'_, *const c_char>,
) -> c_int {
    code_of(|| {
        let client = required(array, "array")?;
        let array = client.array()?;
        let ndim = array.layout().maxshape().len();
        if axis >= ndim {
            let message = format!("{:?} has only {ndim} dimensions", array.name());
            return Err(Error::Usage(message).into());
        }
        let dims = client.dims()?;
        name.set(dims.map_or(ptr::null(), |dims| dims[axis].as_ptr()));
        Ok(())
    })
}

/// Checks that the array has the order that the caller expects, and no padding. Otherwise the
/// caller would misread it through a plain pointer.
fn check_dense(array: &UntypedArray, order: Order) -> Result<(), Error> {
    let layout = array.layout();
    let problem = if layout.is_dense_in(order) {
        return Ok(());
    } else if layout.is_dense_in(layout.order()) {
        format!(
            "has order {:?}, not {order:?}: open it with its own order, and reverse the indices \
             when you map it",
            layout.order()
        )
    } else {
        format!(
            "has padded rows, with the strides {:?}: use mcomp_open and mcomp_describe_array",
            layout.strides()
        )
    };
    Err(Error::Usage(format!("{:?} {problem}", array.name())))
}

fn strings_of(dims: &[Text]) -> Result<Vec<String>, Error> {
    let strings = dims.iter().map(|dim| dim.required("dims"));
    strings.map(|dim| dim.map(str::to_owned)).collect()
}

pub(crate) fn dtype_of(text: &Text) -> Result<Dtype, Error> {
    let text = text.required("dtype")?;
    let unknown = || {
        Error::Usage(format!(
            "{text:?} is not a dtype that C can use: try a name like \"float64\" or \"i4\""
        ))
    };
    Dtype::number(text).ok_or_else(unknown)
}

pub(crate) fn order_of(letter: c_char) -> Result<Order, Error> {
    String::from_utf8_lossy(&letter.to_le_bytes()).parse()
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
