//! Target for the labels of an array, which any client or snapshot can supply.

use mcomp_client::array::{self, Layout, MAX_DIMS};
use mcomp_wire::meta::Allocation;

use crate::Seed;
use crate::snapshots::allocation;

/// A fill value is one element, and NumPy allows elements of up to 2 GiB. We skip large ones,
/// because they would exceed libFuzzer's limit on allocations.
const MAX_FILL_BYTES: u64 = 1 << 16;

/// The values of [`array::LABELS`], one on each line. The elements of an accepted array are
/// disjoint and lie within its allocation, and each label means the same when it is written again.
pub fn array_labels(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else {
        return;
    };
    let mut allocation = Allocation::from(allocation(0, u64::MAX, Some("data/x")));
    for (key, value) in array::LABELS.into_iter().zip(text.lines()) {
        allocation.labels.push((key.into(), value.into()));
    }
    let Ok(layout) = Layout::of(&allocation) else {
        return;
    };
    assert_eq!(
        Layout::parse(&layout.label()).expect("our own label"),
        layout
    );
    check_elements(&layout);
    check_annotations(&allocation, &layout);
    if let Some(too_small) = layout.allocation_size().checked_sub(1) {
        allocation.size = too_small;
        assert!(Layout::of(&allocation).is_err());
    }
}

fn check_elements(layout: &Layout) {
    let shape = layout.maxshape();
    assert!(shape.len() <= MAX_DIMS && shape.len() == layout.strides().len());
    if shape.contains(&0) {
        return;
    }
    let mut axes: Vec<_> = layout.strides().iter().zip(shape).collect();
    axes.sort_unstable();
    let mut span = layout.dtype().itemsize();
    for (stride, length) in axes {
        assert!(*stride >= span, "elements overlap in {layout:?}");
        span += stride * (length - 1);
    }
    assert!(isize::try_from(span).is_ok());
    assert!(span <= layout.length_offset().unwrap_or(layout.allocation_size()));
}

fn check_annotations(allocation: &Allocation, layout: &Layout) {
    let dims = array::dims_of(allocation, layout);
    assert_eq!(array::summary(allocation).is_some(), dims.is_ok());
    assert!(matches!(
        array::required_dataset(allocation),
        None | Some("data")
    ));
    let mut again = allocation.clone();
    if let Ok(Some(dims)) = dims {
        again.labels = vec![array::dims_label(&dims, layout).expect("accepted names")];
        assert_eq!(array::dims_of(&again, layout).ok(), Some(Some(dims)));
    }
    if layout.dtype().itemsize() <= MAX_FILL_BYTES
        && let Ok(element) = array::fill_value_of(allocation, layout)
    {
        assert_eq!(element.len() as u64, layout.dtype().itemsize());
        again.labels = Vec::from_iter(array::fill_value_label(&element));
        assert_eq!(array::fill_value_of(&again, layout).ok(), Some(element));
    }
}

/// The seeds of [`array_labels`].
pub fn array_labels_seeds() -> Vec<Seed> {
    let float = r#""dtype":"<f8","itemsize":8,"order":"C""#;
    let record = r#""dtype":{"names":["a"],"formats":["<U3"]},"itemsize":12,"order":"F""#;
    let date = r#""dtype":"<M8[ns]","itemsize":8,"order":"C""#;
    let layouts = [
        ("dense", float, r#""shape":[2,3]"#),
        ("scalar", date, r#""shape":[]"#),
        ("empty", float, r#""shape":[0,3]"#),
        ("records", record, r#""shape":[2,1,4]"#),
        ("largest", float, r#""shape":[1073741823,1073741825]"#),
        ("padded", float, r#""shape":[2,3],"row_stride":32"#),
        ("growing", float, r#""maxshape":[9,3],"length_offset":4096"#),
        ("variable", date, r#""maxshape":[9,3],"shared_length":true"#),
    ];
    let mut seeds = Vec::new();
    for (name, dtype, shape) in layouts {
        let label = format!("{{{dtype},{shape}}}");
        Layout::parse(&label).expect("a valid seed");
        let text = format!("{label}\n[\"y\",\"x\"]\n00f87f\n17/x\n\n\"dataset\"");
        seeds.push((name, text.into_bytes()));
    }
    seeds
}
