//! Lists of equal rows select the right bytes, and a bad list changes nothing.

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{AccumulateOp, ElementType, Options};
use mcomp_wire::{Accumulation, Kind, ListedBlock, Ranges, Status};

use super::{BLOCK, add, connect, floats, open_session};
use crate::harness::{Setup, seed_or};

/// The rows cross blocks and servers, and the list of single bytes has several pieces.
#[test]
fn rows_of_any_length_are_written_and_read() {
    for (replicas, unix) in [(1, true), (1, false), (3, false)] {
        let cluster = Setup::new(3, "256KiB").replicated(replicas).start_servers();
        cluster.wait_until_serving();
        let client = connect(Options {
            unix,
            ..Options::from_config(&cluster.config())
        });
        let mut random = fastrand::Rng::with_seed(seed_or(1));
        let mut expected = vec![0; client.size() as usize];
        for (len, count) in [(1, 300_000), (3, 9000), (8, 9000), (1000, 900), (5000, 200)] {
            let rows = expected.len() / len - 1;
            let start = |_| (1 + random.usize(..rows) * len) as u64;
            let mut starts: Vec<u64> = (0..count).map(start).collect();
            let mut data = vec![0; count * len];
            random.fill(&mut data);
            client.scatter(&starts, len, &data).expect("no fault");
            for (start, row) in starts.iter().zip(data.chunks(len)) {
                expected[*start as usize..][..len].copy_from_slice(row);
            }
            assert!(client.read_vec(0, client.size()).expect("no fault") == expected);
            random.shuffle(&mut starts);
            client.gather(&starts, len, &mut data).expect("no fault");
            for (start, row) in starts.iter().zip(data.chunks(len)) {
                assert!(
                    row == &expected[*start as usize..][..len],
                    "{len} bytes at {start}"
                );
            }
        }
    }
}

#[test]
fn a_hostile_list_changes_nothing() {
    for replicas in [1, 3] {
        let cluster = Setup::new(3, "64KiB").replicated(replicas).start_servers();
        cluster.wait_until_serving();
        let (mut peer, _) = open_session(&cluster, 0);
        let mut id = 1;
        // The first block is fine. We overwrite the last offset of the second one.
        let mut send = |block: u64, last_offset: u16| {
            let offsets = [16u16, 32].map(u16::to_le_bytes);
            let listed = |addr| ListedBlock::new(addr, 0, 8, &offsets).expect("sorted");
            let accumulation = Accumulation {
                op: AccumulateOp::Add,
                element: ElementType::F64,
            };
            let mut body = accumulation.emit().to_vec();
            Ranges::emit_sorted(&[listed(0), listed(block * BLOCK)], None, &mut body);
            body.truncate(body.len() - 2);
            body.extend(last_offset.to_le_bytes());
            body.extend(1f64.to_le_bytes().repeat(4));
            id += 1;
            peer.call(Kind::Accumulate as u8, id, &body).status()
        };
        for (block, last_offset) in [(1, 8), (1, 16), (1, 20), (1, 4096), (0, 32)] {
            assert_eq!(send(block, last_offset), Status::Malformed);
        }
        assert_eq!(send(1, 36), Status::Unaligned);
        assert_eq!(send(48, 32), Status::OutOfRange);
        assert_eq!(send(1, 32), Status::Ok);
        let sums = floats(&connect(Options::from_config(&cluster.config())));
        assert_eq!(sums.iter().sum::<f64>(), 4.0);
    }
}

#[test]
fn a_mistake_in_the_last_piece_changes_nothing() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let client = connect(Options::from_config(&cluster.config()));
    let session = client.session().expect("a session");
    let spec = AllocationSpec {
        size: BLOCK,
        ..AllocationSpec::default()
    };
    let allocation = session.allocate(spec).expect("space");
    let handle = client.open_allocation(&allocation).expect("a handle");
    let mut starts = vec![0; 300_000];
    for (last, kind) in [(BLOCK, "out_of_range"), (4, "unaligned")] {
        starts[299_999] = last;
        let error = add(&handle, &starts, 8, &vec![1.0; starts.len()]).expect_err("a mistake");
        assert_eq!(error.kind(), kind);
    }
    assert!(floats(&client).iter().all(|sum| *sum == 0.0));
}

#[test]
fn a_lease_stops_a_list_only_if_the_list_selects_its_bytes() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let client = connect(Options::from_config(&cluster.config()));
    let session = client.session().expect("a session");
    let [before, leased, after] = [None, Some(3_600_000), None].map(|lease_ms| {
        let spec = AllocationSpec {
            size: 64,
            lease_ms,
            ..AllocationSpec::default()
        };
        session.allocate(spec).expect("space").addr
    });
    assert!(before < leased && leased < after && before / BLOCK == after / BLOCK);
    let error = add(&client, &[before, leased, after], 8, &[1.0; 3]).expect_err("a lease");
    assert_eq!(error.kind(), "fenced");
    add(&client, &[before, after], 8, &[1.0; 2]).expect("the lease is in a gap");
    assert_eq!(floats(&client).iter().sum::<f64>(), 2.0);
}
