//! Describes an array for `mcomp ls` and the web page, from the labels of its allocation.
//!
//! `_label.py` and `_annotations.py` in `python/python/mcomp/_array` define the labels. Any client
//! can write them, so we return `None` for anything that we don't understand. The result can still
//! contain control characters, which the caller must escape like those of any other label.

use serde_json::Value;

/// The labels that a listing omits for an array, because it shows the summary from [`describe`]
/// instead. The summary leaves out "attrs" and "fill_value", which can be thousands of characters
/// long. `mcomp stat` shows those.
pub(crate) const KEYS: [&str; 4] = ["array", "dims", "attrs", "fill_value"];

/// Returns an array's dtype, dimension names and shape, as in `float32 (time: 12, lat: 180)`.
///
/// The current length of a growing array is stored in its memory rather than in a label, so we show
/// its limit instead, as in `<=1000`. We mention the order only if it is not the default, "C".
pub(crate) fn describe(labels: &[(String, String)]) -> Option<String> {
    let layout = json_label(labels, "array")?;
    let dtype = dtype_name(&layout["dtype"])?;
    let maxshape = layout.get("maxshape");
    let mut axes = Vec::new();
    for length in maxshape.unwrap_or(&layout["shape"]).as_array()? {
        axes.push(length.as_u64()?.to_string());
    }
    if maxshape.is_some() {
        axes.first_mut()?.insert_str(0, "<=");
    }
    if let Some(dims) = json_label(labels, "dims") {
        let dims: Vec<String> = serde_json::from_value(dims).ok()?;
        if dims.len() != axes.len() {
            return None;
        }
        for (axis, dim) in axes.iter_mut().zip(dims) {
            *axis = format!("{dim}: {axis}");
        }
    }
    let order = if layout["order"] == "F" {
        " order F"
    } else {
        ""
    };
    Some(format!("{dtype} ({}){order}", axes.join(", ")))
}

fn json_label(labels: &[(String, String)], wanted: &str) -> Option<Value> {
    let (_, text) = labels.iter().find(|(key, _)| key == wanted)?;
    serde_json::from_str(text).ok()
}

/// Returns the NumPy name of a little-endian numeric dtype, such as `float32`. For other dtypes,
/// returns NumPy's type code, such as `<U8`.
fn dtype_name(dtype: &Value) -> Option<String> {
    if dtype.get("fields").is_some() {
        return Some("record".to_owned());
    }
    if let Some(name) = dtype["name"].as_str() {
        return Some(name.to_owned());
    }
    let code = dtype.as_str()?;
    let (prefix, rest) = code.split_at_checked(2)?;
    let kind = match prefix {
        "|b" => return Some("bool".to_owned()),
        "<i" | "|i" => "int",
        "<u" | "|u" => "uint",
        "<f" => "float",
        "<c" => "complex",
        "<M" => return Some(code.replacen("<M8", "datetime64", 1)),
        "<m" => return Some(code.replacen("<m8", "timedelta64", 1)),
        _ => return Some(code.to_owned()),
    };
    let bytes: u8 = rest.parse().ok()?;
    Some(format!("{kind}{}", u32::from(bytes) * 8))
}
