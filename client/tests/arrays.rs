//! Arrays agree with `ndarray` in every layout, and their labels with the shared examples.

use std::fs;
use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use mcomp_client::array::{
    Array, ArraySpec, Dtype, Growth, Key, Keys, Layout, Order, Placement, UntypedArray,
};
use mcomp_client::{AccumulateOp, ElementType, Error, Pattern};
use ndarray::{ArrayD, Axis, IxDyn, Slice};
use serde_json::Value;

use crate::real::TestCluster;

fn examples(group: &str) -> Vec<Value> {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../tests/data/array-labels.json"
    );
    let file: Value = serde_json::from_str(&fs::read_to_string(path).unwrap()).unwrap();
    file[group].as_array().unwrap().clone()
}

fn parse(label: &Value) -> Result<Layout, Error> {
    Layout::parse(&label.as_str().map_or(label.to_string(), str::to_owned))
}

#[track_caller]
fn assert_refused<T>(result: Result<T, Error>, words: &str) {
    match result {
        Err(Error::Usage(message)) => assert!(message.contains(words), "{message}"),
        Err(error) => panic!("{error:?}"),
        Ok(_) => panic!("accepted instead of {words:?}"),
    }
}

#[test]
fn labels_are_read_as_the_examples_say() {
    for example in examples("valid") {
        let layout = parse(&example["label"]).unwrap();
        let number = layout.dtype().name().map(|name| name.to_str().unwrap());
        assert_eq!(number, example["number"].as_str(), "{example}");
        assert_eq!(Value::from(layout.strides()), example["strides"]);
        assert_eq!(layout.allocation_size(), example["size"], "{example}");
        let written: Value = serde_json::from_str(&layout.label()).unwrap();
        assert_eq!(written, example["label"]);
    }
    for label in examples("invalid") {
        assert!(parse(&label).is_err(), "{label}");
    }
    for label in examples("unknown_dtypes") {
        assert_eq!(parse(&label).unwrap().dtype().name(), None, "{label}");
    }
}

fn random_values(random: &mut fastrand::Rng, shape: &[u64]) -> ArrayD<i32> {
    let shape: Vec<usize> = shape.iter().map(|length| *length as usize).collect();
    ArrayD::from_shape_simple_fn(IxDyn(&shape), || random.i32(-999..999))
}

#[test]
fn patches_and_rows_agree_with_ndarray() {
    let servers = TestCluster::start(1 << 20, 3, "");
    let cluster = servers.client();
    let mut random = fastrand::Rng::with_seed(1);
    // The last shape has more axes than one request can describe.
    let shapes: [&[u64]; 7] = [
        &[],
        &[5000],
        &[0, 3],
        &[3, 0],
        &[70, 50],
        &[23, 11, 19],
        &[3; 10],
    ];
    for shape in shapes {
        for (order, align_rows) in [(Order::C, false), (Order::F, false), (Order::C, true)] {
            if align_rows && !(1..=3).contains(&shape.len()) {
                continue;
            }
            let mut spec = ArraySpec {
                order,
                align_rows,
                replace: true,
                ..ArraySpec::new(shape)
            };
            if !shape.is_empty() {
                spec.placement = Placement::ALL_SERVERS;
            }
            let array = Array::<i32>::create(&cluster, "array", &spec).unwrap();
            let mut model = random_values(&mut random, shape);
            array.all().unwrap().write_view(model.view()).unwrap();
            for _ in 0..8 {
                change_a_patch(&array, &mut model, &mut random);
                if shape.first().is_some_and(|rows| *rows > 0) {
                    change_rows(&array, &mut model, &mut random);
                }
                if !model.is_empty() {
                    change_an_element(&array, &mut model, &mut random);
                }
                if let Some(length) = shape.first() {
                    let start = random.u64(0..=*length);
                    let tail = model.slice_axis(Axis(0), Slice::from(start as usize..));
                    assert_eq!(array.slice(start..).unwrap().to_ndarray().unwrap(), tail);
                }
                let attached = Array::<i32>::attach(&cluster, "array").unwrap();
                assert_eq!(attached.all().unwrap().to_ndarray().unwrap(), model);
            }
        }
    }
}

fn change_a_patch(array: &Array<i32>, model: &mut ArrayD<i32>, random: &mut fastrand::Rng) {
    let mut start = Vec::new();
    let mut count = Vec::new();
    for length in array.shape().unwrap() {
        let skipped = random.u64(0..=length / 2);
        let first = random.u64(0..=skipped);
        start.push(first);
        count.push(length - skipped);
    }
    let mut part = model.slice_each_axis_mut(|axis| {
        let axis = axis.axis.index();
        Slice::from(start[axis] as usize..(start[axis] + count[axis]) as usize)
    });
    let patch = array.patch(&start, &count).unwrap();
    // A transposed view is not contiguous in row-major order.
    let reversed: Vec<u64> = count.iter().rev().copied().collect();
    let mut values = random_values(random, &reversed).reversed_axes();
    if random.bool() {
        patch.write_view(values.view()).unwrap();
        part.assign(&values);
    } else {
        patch.add_view(values.view()).unwrap();
        part += &values;
    }
    patch.read_view(values.view_mut()).unwrap();
    assert_eq!(values, part);
}

fn change_an_element(array: &Array<i32>, model: &mut ArrayD<i32>, random: &mut fastrand::Rng) {
    let position = Vec::from_iter(model.shape().iter().map(|length| random.usize(0..*length)));
    let index = Vec::from_iter(position.iter().map(|at| *at as u64));
    array.set(&index, array.get(&index).unwrap() + 1).unwrap();
    let mapped = array.map().unwrap();
    mapped.set(&index, mapped.get(&index) + 2);
    model[&position[..]] += 3;
}

fn change_rows(array: &Array<i32>, model: &mut ArrayD<i32>, random: &mut fastrand::Rng) {
    let length = model.len_of(Axis(0));
    let positions: Vec<usize> = (0..random.usize(0..6))
        .map(|_| random.usize(0..length))
        .collect();
    let listed: Vec<u64> = positions.iter().map(|row| *row as u64).collect();
    let rows = array.rows(&listed).unwrap();
    let values = random_values(random, rows.shape());
    let is_write = random.bool();
    if is_write {
        rows.write(values.as_slice().unwrap()).unwrap();
    } else {
        rows.add(values.as_slice().unwrap()).unwrap();
    }
    for (position, value) in positions.iter().zip(values.outer_iter()) {
        let mut row = model.index_axis_mut(Axis(0), *position);
        if is_write {
            row.assign(&value);
        } else {
            row += &value;
        }
    }
    assert_eq!(
        rows.to_ndarray().unwrap(),
        model.select(Axis(0), &positions)
    );
}

#[test]
fn wrong_types_and_shapes_are_refused() {
    let servers = TestCluster::start(1 << 20, 1, "");
    let cluster = servers.client();
    let spec = ArraySpec {
        maxshape: Some(vec![3, 2]),
        ..ArraySpec::new(&[2, 2])
    };
    let array = Array::<f32>::create(&cluster, "array", &spec).unwrap();
    let all = array.all().unwrap();
    assert_refused(
        Array::<i32>::attach(&cluster, "array"),
        r#"has dtype "float32", not "int32""#,
    );
    assert_refused(array.get(&[2, 0]), "no element [2, 0]");
    assert_refused(array.set(&[0], 1.0), "no element [0]");
    assert_refused(array.slice(1..=2), "no rows 1..3");
    assert_refused(array.slice(3..), "no rows 3..2");
    let open = |spec| Array::<f32>::create_or_attach(&cluster, "array", &spec);
    assert_refused(open(ArraySpec::new(&[3, 2])), "exists as");
    assert_refused(open(spec.clone().replace()), "cannot both");
    open(ArraySpec::new(&[0, 2]).max_rows(3)).unwrap();
    assert_refused(all.add(&[1f32; 5]), "has 5 elements");
    assert_refused(all.write_view(ndarray::aview1(&[1f32; 4])), "has shape [4]");
    assert_refused(array.patch(&[1, 0], &[2, 1]), "outside");
    assert_refused(array.patch(&[0], &[1, 1]), "not 1 dimensions");
    assert_refused(array.rows(&[0, 2]), "no row 2");
    assert_refused(array.append(&[1f32; 3]), "whole rows");
    assert_refused(
        array.append_view(ndarray::aview2(&[[1f32], [2.]])),
        "whole rows",
    );
    assert_refused(array.append(&[1f32; 4]), "exceed");
    assert_refused(array.resize(1), "cannot shrink");
    assert_eq!(array.all().unwrap().to_vec().unwrap(), [0.; 4]);

    let taken = Array::<f32>::create(&cluster, "array", &spec).unwrap_err();
    assert_eq!(taken.kind(), "exists");
    let session = cluster.session().unwrap();
    let lock = session.lock("own", Duration::MAX).unwrap();
    let fenced = array.fenced(lock.fence());
    assert_refused(fenced.append(&[1f32; 2]), "fencing token");

    let dtype = Dtype::from_json(r#""|S4""#, 4).unwrap();
    let text = UntypedArray::create(&cluster, "text", dtype, &ArraySpec::new(&[1])).unwrap();
    assert_refused(Array::<u32>::attach(&cluster, "text"), "|S4");
    assert_refused(text.resize(2), "fixed size");
}

#[test]
fn booleans_and_complex_numbers() {
    let servers = TestCluster::start(1 << 20, 1, "");
    let cluster = servers.client();
    let mask = Array::<bool>::create(&cluster, "mask", &ArraySpec::new(&[3])).unwrap();
    mask.rows(&[0]).unwrap().write(&[true]).unwrap();
    mask.handle().write_at(2, &[7]).unwrap();
    let all = mask.all().unwrap();
    assert_eq!(all.to_vec().unwrap(), [true, false, true]);

    let waves = Array::<[f64; 2]>::create(&cluster, "waves", &ArraySpec::new(&[1])).unwrap();
    let twice = waves.rows(&[0, 0]).unwrap();
    twice.add(&[[1., 2.], [3., 4.]]).unwrap();
    assert_eq!(waves.all().unwrap().to_vec().unwrap(), [[4., 6.]]);
    assert_refused(
        twice.accumulate(AccumulateOp::Max, &[[0f64; 2]; 2]),
        "no minimum",
    );
}

#[test]
fn a_failed_append_leaves_nothing_behind() {
    let servers = TestCluster::start(1 << 20, 1, "");
    let spec = ArraySpec {
        maxshape: Some(vec![4]),
        ..ArraySpec::new(&[1])
    };
    let array = Array::<u8>::create(&servers.client(), "array", &spec).unwrap();
    let untyped = UntypedArray::open(array.handle().clone()).unwrap();
    let failed = untyped.grow(Growth::By(2), |rows| {
        rows.write_packed(&[7, 7])?;
        Err(Error::Usage("the caller gives up".to_owned()))
    });
    assert_refused(failed, "gives up");
    array.resize(3).unwrap();
    assert_eq!(array.append(&[5u8]).unwrap(), 3..4);
    assert_eq!(array.all().unwrap().to_vec().unwrap(), [0, 0, 0, 5]);
}

#[test]
fn many_threads_append_through_one_session() {
    const THREADS: u64 = 200;
    const WIDTH: usize = 700;
    let servers = TestCluster::start(1 << 20, 3, "");
    let cluster = servers.client();
    let spec = ArraySpec {
        maxshape: Some(vec![THREADS, WIDTH as u64]),
        placement: Placement::ALL_SERVERS,
        ..ArraySpec::new(&[0, WIDTH as u64])
    };
    let array = Array::<u64>::create(&cluster, "array", &spec).unwrap();
    thread::scope(|scope| {
        for value in 0..THREADS {
            let cluster = &cluster;
            scope.spawn(move || {
                let own = Array::attach(cluster, "array").unwrap();
                let added = own.append(&[value; WIDTH]).unwrap();
                let row = own.rows(&[added.start]).unwrap().to_vec().unwrap();
                assert_eq!(row, [value; WIDTH]);
            });
        }
    });
    let first_column = array.patch(&[0, 0], &[THREADS, 1]).unwrap();
    let mut values = first_column.to_vec().unwrap();
    values.sort_unstable();
    assert_eq!(values, Vec::from_iter(0..THREADS));
    assert_eq!(cluster.admin().sessions().unwrap().len(), 1);
}

#[test]
fn only_one_creator_of_a_name_needs_the_memory() {
    const THREADS: usize = 200;
    let servers = TestCluster::start(1 << 20, 3, "");
    let cluster = servers.client();
    let spec = ArraySpec::new(&[2 << 20]);
    let start = Barrier::new(THREADS);
    let create = || {
        start.wait();
        Array::<u8>::create(&cluster, "array", &spec).err()
    };
    let errors: Vec<Error> = thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(create)).collect();
        let results = threads.into_iter().map(|thread| thread.join().unwrap());
        results.flatten().collect()
    });
    assert_eq!(errors.len(), THREADS - 1);
    for error in errors {
        assert_eq!(error.kind(), "exists", "{error}");
    }
}

#[test]
fn many_threads_draw_distinct_tickets() {
    let servers = TestCluster::start(1 << 20, 3, "");
    let cluster = servers.client();
    let spec = ArraySpec::new(&[1000, 3]).split();
    let draw = || {
        let array = Array::<i64>::create_or_attach(&cluster, "tickets", &spec).unwrap();
        array.atomic(&[999, 1]).unwrap().fetch_sub(1).unwrap()
    };
    let mut tickets: Vec<i64> = thread::scope(|scope| {
        let threads: Vec<_> = (0..64).map(|_| scope.spawn(draw)).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    });
    tickets.sort_unstable();
    assert_eq!(tickets, Vec::from_iter(-63..=0));

    let array = Array::<i64>::attach(&cluster, "tickets").unwrap();
    assert_eq!(array.slice(999..).unwrap().to_vec().unwrap(), [0, -64, 0]);
    let counter = array.atomic(&[999, 1]).unwrap();
    assert_eq!(counter.compare_exchange(0, 1).unwrap(), Err(-64));
    assert_eq!(counter.wait(0, Duration::MAX).unwrap(), Some(-64));
    assert_eq!(counter.wait(-64, Duration::ZERO).unwrap(), None);
}

#[test]
fn removing_a_replaced_array_spares_its_successor() {
    let servers = TestCluster::start(1 << 20, 1, "");
    let cluster = servers.client();
    let spec = ArraySpec::new(&[3]).replace();
    let old = Array::<u8>::create(&cluster, "array", &spec).unwrap();
    let new = Array::<u8>::create(&cluster, "array", &spec).unwrap();
    assert_eq!(old.remove().unwrap_err().kind(), "not_found");
    new.slice(1..).unwrap().fill(7).unwrap();
    assert_eq!(new.all().unwrap().to_vec().unwrap(), [0, 7, 7]);
    new.remove().unwrap();
    assert!(cluster.allocation_named("array").unwrap().is_none());
}

fn key_of(value: &Value) -> Key {
    match value {
        Value::String(text) => text.as_str().into(),
        Value::Array(parts) => Key::tuple(&parts.iter().map(key_of).collect::<Vec<_>>()),
        number => number.as_i64().unwrap().into(),
    }
}

/// Snapshots contain claims, so a change here would break resumed jobs. Python tests the same
/// calls.
#[test]
fn calls_store_the_pinned_claims() {
    let servers = TestCluster::start(1 << 20, 1, "");
    let cluster = servers.client();
    let text = include_str!("../../tests/data/key-claims.json");
    for example in serde_json::from_str::<Vec<Value>>(text).unwrap() {
        let numbers = |list: &Value| serde_json::from_value::<Vec<u64>>(list.clone()).ok();
        let counting = |shape: &[u64]| Vec::from_iter(0..shape.iter().product::<u64>() as i32);
        let shape = numbers(&example["shape"]).unwrap();
        let spec = ArraySpec {
            order: example["order"].as_str().unwrap_or("C").parse().unwrap(),
            maxshape: numbers(&example["maxshape"]),
            replace: true,
            ..ArraySpec::new(&shape)
        };
        let array = Array::<i32>::create(&cluster, "array", &spec).unwrap();
        let keys = Keys::new(array.handle(), &spec.layout(Dtype::of::<i32>()).unwrap());
        let key = key_of(&example["key"]);
        if let Some(start) = numbers(&example["patch"][0]) {
            let count = numbers(&example["patch"][1]).unwrap();
            let patch = array.patch(&start, &count).unwrap();
            patch.add_once(&counting(&count), key).unwrap();
        } else if let Some(rows) = numbers(&example["rows"]) {
            let rows = array.rows(&rows).unwrap();
            rows.add_once(&counting(rows.shape()), key).unwrap();
        } else if let Some(columns) = numbers(&example["columns"]) {
            let mut starts = Vec::new();
            for row in 0..shape[0] {
                starts.extend(columns.iter().map(|column| 4 * (row * shape[1] + column)));
            }
            let values = Vec::from_iter((0..starts.len() as i32).flat_map(i32::to_le_bytes));
            let element = Pattern::new(4, &[]).unwrap();
            let addition =
                keys.addition(key, ElementType::I32, &starts, &element, values[..].into());
            addition.unwrap().run().unwrap();
        } else if let Some(chunks) = example.get("chunks") {
            let group = keys.begin_group(key, chunks.to_string().as_bytes());
            group.unwrap().finish().unwrap();
        } else {
            array.append_once(&counting(&shape), key).unwrap();
        }
        let table = array.handle().last_child().unwrap().unwrap();
        let mut stored = Vec::new();
        for handle in [array.handle(), &cluster.open_allocation(&table).unwrap()] {
            stored.extend(handle.read_vec(0, handle.size()).unwrap());
        }
        let claim = u128::from_str_radix(example["claim"].as_str().unwrap(), 16).unwrap();
        let is_stored = stored.windows(16).any(|bytes| bytes == claim.to_le_bytes());
        assert!(is_stored, "{example}");
    }
}
