//! An appender that has lost its lock can't damage the rows of its successor, even at a server that
//! hasn't heard of that loss.

use mcomp_client::Outcome;
use mcomp_client::array::{Append, Array, ArraySpec, Growth, Placement, UntypedArray};

use super::leader::one_leader;
use super::partitions::{REQUEST_TIMEOUT, client_of};
use super::session_of;
use crate::harness::{Rule, Setup, TIMEOUT};

/// The elements in a row of one block.
const WIDTH: usize = 512;

/// The first row is on server 0, and the length is on server 2. Server 2 stops applying the log, so
/// it still accepts the first appender's commit after that appender's session has ended. Unless the
/// successor's read of the length carries its fencing token, it reserves the same row, and
/// overwrites it after the first appender was told that it is stored.
#[test]
fn timed_the_length_is_not_read_from_a_server_that_accepts_the_previous_appender() {
    let cluster = Setup::new(3, "64KiB").breakable().start_servers();
    let client = cluster.client();
    let spec = ArraySpec {
        maxshape: Some(vec![4, WIDTH as u64]),
        placement: Placement::Split(vec![0, 2]),
        ..ArraySpec::new(&[0, WIDTH as u64])
    };
    let array = Array::<u64>::create(&client, "log", &spec).expect("an array");
    let untyped = UntypedArray::open(array.handle().clone()).expect("an array");
    let majority = client_of(&cluster, &[0, 1], TIMEOUT);
    let late_session = session_of(&majority);
    let late = Append::begin(
        array.handle(),
        untyped.layout(),
        &late_session,
        Growth::By(1),
    );
    let late = late.expect("the lock is free");
    let row = late.selection().expect("one row");
    row.write_packed(&1u64.to_le_bytes().repeat(WIDTH))
        .expect("the lock is held");

    cluster
        .network()
        .split(&[&[0, 1], &[2]], Rule::LoseMetadata);
    one_leader(&client, &[0, 1]);
    late_session.abandon().expect("the majority ends it");

    let hasty = client_of(&cluster, &[0, 1, 2], REQUEST_TIMEOUT);
    let handle = hasty.open_allocation(array.handle().allocation().expect("a handle"));
    let handle = handle.expect("a handle");
    let session = session_of(&majority);
    let successor = Append::begin(&handle, untyped.layout(), &session, Growth::By(1));
    let error = successor.expect_err("server 2 doesn't know the new token");
    assert_eq!(
        error.server().map(|failed| failed.server),
        Some(2),
        "{error}"
    );
    assert_eq!(error.outcome(), Outcome::Fail);
    // The commit decides the outcome, although releasing the lock fails.
    assert_eq!(late.commit().expect("server 2 still accepts it"), 0..1);

    cluster.network().heal();
    assert_eq!(array.append(&[2u64; WIDTH]).expect("an append"), 1..2);
    let values = array.all().and_then(|all| all.to_vec());
    assert_eq!(values.expect("a read"), [[1; WIDTH], [2; WIDTH]].concat());
}
