//! The optional labels with an array's dimension names and fill value. They don't affect the
//! layout, so the elements stay accessible even if one of them is invalid.

use mcomp_wire::meta::Allocation;

use super::{Layout, find_label};
use crate::Error;

pub(super) const DIMS: &str = "dims";
pub(super) const FILL_VALUE: &str = "fill_value";

/// Returns the key and value of the label that names an array's dimensions.
///
/// # Errors
///
/// [`Error::Usage`] unless there is one name for each dimension.
pub fn dims_label(dims: &[String], layout: &Layout) -> Result<(String, String), Error> {
    if dims.len() != layout.maxshape().len() {
        return Err(Error::Usage(format!(
            "dims {dims:?} do not match shape {:?}: name each dimension",
            layout.maxshape()
        )));
    }
    let text = serde_json::to_string(dims).expect("strings are valid JSON");
    Ok((DIMS.to_owned(), text))
}

/// Returns an array's dimension names, or `None` if it has none.
///
/// # Errors
///
/// [`Error::Usage`] if the label is invalid.
pub fn dims_of(allocation: &Allocation, layout: &Layout) -> Result<Option<Vec<String>>, Error> {
    let Some(text) = find_label(allocation, DIMS) else {
        return Ok(None);
    };
    match serde_json::from_str::<Vec<String>>(text) {
        Ok(dims) if dims.len() == layout.maxshape().len() => Ok(Some(dims)),
        _ => Err(invalid(allocation, DIMS, text)),
    }
}

/// Returns the key and value of the label that stores the bytes of a fill value, or `None` if they
/// are all zero.
pub fn fill_value_label(element: &[u8]) -> Option<(String, String)> {
    let last = element.iter().rposition(|byte| *byte != 0)?;
    let digits = element[..=last].iter().map(|byte| format!("{byte:02x}"));
    Some((FILL_VALUE.to_owned(), digits.collect()))
}

/// Returns the bytes of the element with which an array is filled when it grows.
///
/// # Errors
///
/// [`Error::Usage`] if the label is invalid.
pub fn fill_value_of(allocation: &Allocation, layout: &Layout) -> Result<Vec<u8>, Error> {
    let text = find_label(allocation, FILL_VALUE).unwrap_or_default();
    let itemsize = layout.dtype().itemsize() as usize;
    let is_hexadecimal = text.bytes().all(|digit| digit.is_ascii_hexdigit());
    if !is_hexadecimal || !text.len().is_multiple_of(2) || text.len() / 2 > itemsize {
        return Err(invalid(allocation, FILL_VALUE, text));
    }
    let mut element = vec![0; itemsize];
    for at in 0..text.len() / 2 {
        element[at] = u8::from_str_radix(&text[2 * at..][..2], 16).expect("two digits");
    }
    Ok(element)
}

fn invalid(allocation: &Allocation, key: &str, text: &str) -> Error {
    Error::Usage(format!(
        "{:?} has an invalid {key} label, '{text:.80}': copy its elements to a new array",
        allocation.name.as_deref().unwrap_or_default()
    ))
}
