//! A client follows servers that move, come and go. The servers are fakes, so the tests choose each
//! instant.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mcomp_client::meta::MembersReport;
use mcomp_client::{Cause, Cluster, ClusterSize, Options, Outcome, Space};
use mcomp_test_support::fake::{Act, FakeServer, FakeState};
use mcomp_wire::members::{ListPosition, ServerLocation, ServerRecord};

const CLUSTER_ID: u64 = 7;

fn list(index: u64, servers: &[&FakeServer]) -> MembersReport {
    let record = |server: &&FakeServer| ServerRecord {
        location: ServerLocation {
            address: server.state.address.clone(),
            ..ServerLocation::default()
        },
        ..ServerRecord::default()
    };
    MembersReport {
        position: ListPosition {
            log_number: 1,
            index,
        },
        shape: ClusterSize {
            n: servers.len() as u32,
            ..ClusterSize::default()
        },
        servers: servers.iter().map(record).collect(),
        ..MembersReport::default()
    }
}

fn tell(state: &FakeState, list: &MembersReport) {
    *state.list.lock() = Some((CLUSTER_ID, list.clone()));
}

/// Gives the list of these servers to all of them.
fn publish(index: u64, servers: &[&FakeServer]) -> MembersReport {
    let list = list(index, servers);
    for server in servers {
        tell(&server.state, &list);
    }
    list
}

fn options(servers: &[&FakeServer]) -> Options {
    let space = Space::new(servers[0].state.k, servers.len() as u32).unwrap();
    let addresses = servers.iter().map(|server| server.state.address.clone());
    Options {
        unix: false,
        timeout: Duration::from_secs(30),
        ..Options::new("fake", space, addresses)
    }
}

fn client(servers: &[&FakeServer]) -> Cluster {
    Cluster::with_options(options(servers)).unwrap()
}

/// The counter at address 0 of this process, wherever its list leads.
fn counter_of(server: &FakeServer) -> u64 {
    server.script(|_| Act::Serve);
    Cluster::with_options(Options {
        has_fixed_servers: true,
        ..options(&[server])
    })
    .unwrap()
    .fetch_add(0, 0)
    .unwrap()
}

/// A server with this many blocks, the target of its move, and a client that has used the server.
fn before_a_move(blocks: u64) -> (FakeServer, FakeServer, Cluster) {
    let (source, target) = (FakeServer::start(blocks), FakeServer::start(blocks));
    target.state.incarnation.store(2, Relaxed);
    publish(1, &[&source]);
    let cluster = client(&[&source]);
    cluster.fetch_add(0, 0).unwrap();
    (source, target, cluster)
}

/// Lets the source treat its next requests with `acts`. Then the move is decided, and all further
/// requests get MOVED.
fn switch_after(source: &FakeServer, target: &FakeServer, acts: Vec<Act>) {
    let (state, later) = (Arc::clone(&source.state), publish(2, &[target]));
    let mut acts = acts.into_iter().peekable();
    source.script(move |_| {
        let act = acts.next().unwrap_or(Act::Moved);
        if acts.peek().is_none() {
            tell(&state, &later);
        }
        act
    });
}

#[test]
fn a_right_list_costs_no_request() {
    let (source, _, _) = before_a_move(1);
    assert_eq!(source.state.handshakes.load(Relaxed), 1);
}

#[test]
fn a_request_waits_for_the_decision_and_follows() {
    let (source, target, cluster) = before_a_move(1);
    switch_after(&source, &target, vec![Act::Moved; 4]);
    assert_eq!(cluster.fetch_add(0, 5).unwrap(), 0);
    assert_eq!([counter_of(&source), counter_of(&target)], [0, 5]);
    assert_eq!(cluster.admin().address(0), target.state.address);
}

#[test]
fn a_request_returns_after_a_cancelled_move() {
    let (source, _, cluster) = before_a_move(1);
    source.once(Act::Moved);
    assert_eq!(cluster.fetch_add(0, 5).unwrap(), 0);
    assert_eq!(counter_of(&source), 5);
}

#[test]
fn a_move_without_a_decision_ends_with_the_timeout() {
    let (source, _, _) = before_a_move(1);
    let cluster = Cluster::with_options(Options {
        timeout: Duration::from_secs(1),
        ..options(&[&source])
    })
    .unwrap();
    source.script(|_| Act::Moved);
    let error = cluster.fetch_add(0, 1).unwrap_err();
    assert_eq!(
        (error.outcome(), error.server_cause()),
        (Outcome::Fail, Cause::Moving),
        "{error}"
    );
}

#[test]
fn the_rest_of_a_long_write_follows() {
    const PART: usize = 512 << 10;
    let (source, target, cluster) = before_a_move(2048);
    switch_after(&source, &target, vec![Act::Serve; 3]);
    cluster.write_at(0, &vec![9; 16 * PART]).unwrap();
    let moved = cluster.read_vec(0, 16 * PART as u64).unwrap();
    assert_eq!(
        moved.iter().position(|byte| *byte == 9),
        Some(3 * PART),
        "the fakes copy nothing"
    );
    assert!(moved[3 * PART..].iter().all(|byte| *byte == 9));
}

#[test]
fn a_change_is_not_resent_behind_a_later_one() {
    let (source, _, cluster) = before_a_move(2048);
    source.once(Act::Moved);
    assert_eq!(
        cluster
            .write_at(0, &vec![9; 8 << 20])
            .unwrap_err()
            .outcome(),
        Outcome::Unknown
    );
    assert_eq!(counter_of(&source), 0);
}

#[test]
fn a_lost_reply_is_fetched_from_the_old_address() {
    for (act, counters) in [(Act::CloseAfter, [5, 0]), (Act::CloseBefore, [0, 5])] {
        let (source, target, cluster) = before_a_move(1);
        switch_after(&source, &target, vec![act]);
        assert_eq!(cluster.fetch_add(0, 5).unwrap(), 0);
        assert_eq!(
            [counter_of(&source), counter_of(&target)],
            counters,
            "{act:?}"
        );
    }
}

#[test]
fn without_the_old_process_the_outcome_is_unknown() {
    let (source, target, _) = before_a_move(1);
    let seeds = vec![target.state.address.clone()];
    let cluster = Cluster::with_options(Options {
        seeds,
        ..options(&[&source])
    })
    .unwrap();
    cluster.fetch_add(0, 0).unwrap();
    publish(2, &[&target]);
    let (sender, has_arrived) = std::sync::mpsc::channel();
    source.script(move |_| sender.send(()).map_or(Act::NoReply, |()| Act::NoReply));
    std::thread::scope(|scope| {
        let call = scope.spawn(|| cluster.fetch_add(0, 5));
        has_arrived.recv_timeout(Duration::from_secs(30)).unwrap();
        drop(source);
        assert_eq!(
            call.join().unwrap().unwrap_err().outcome(),
            Outcome::Unknown
        );
    });
    assert_eq!(
        cluster.fetch_add(0, 0).unwrap(),
        0,
        "the refused connection leads to the target"
    );
}

#[test]
fn many_threads_add_exactly_once_through_a_move() {
    let (source, target, cluster) = before_a_move(1);
    switch_after(
        &source,
        &target,
        [vec![Act::Serve; 200], vec![Act::Moved; 40]].concat(),
    );
    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| {
                for _ in 0..50 {
                    assert!(cluster.fetch_add(0, 1).unwrap() < 800);
                }
            });
        }
    });
    assert_eq!([counter_of(&source), counter_of(&target)], [200, 600]);
}

#[test]
fn the_space_grows_and_shrinks() {
    let [first, second] = [(); 2].map(|()| FakeServer::start(1));
    publish(1, &[&first]);
    let cluster = client(&[&first]);
    cluster.write_at(0, b"x").unwrap();
    publish(2, &[&first, &second]);
    cluster.scatter(&[4095, 4096], 1, b"ab").unwrap();
    assert_eq!(
        (cluster.size(), cluster.read_vec(4095, 2).unwrap()),
        (8192, b"ab".to_vec())
    );
    tell(&second.state, &publish(3, &[&first]));
    second.script(|_| Act::Moved);
    let error = cluster.write_at(4096, b"c").unwrap_err();
    assert_eq!(
        (error.kind(), cluster.size()),
        ("out_of_range", 4096),
        "{error}"
    );
}

#[test]
fn old_lists_and_other_clusters_are_ignored() {
    let [first, second, third] = [(); 3].map(|()| FakeServer::start(1));
    publish(5, &[&first, &second]);
    let cluster = client(&[&first, &second]);
    cluster.admin().renew_servers().unwrap();
    tell(&first.state, &list(4, &[&first]));
    *second.state.list.lock() = Some((CLUSTER_ID + 1, list(9, &[&third, &second])));
    assert_eq!(cluster.admin().renew_servers().unwrap().position.index, 5);
    assert_eq!(
        (cluster.size(), cluster.admin().address(0)),
        (8192, first.state.address.clone())
    );
}

/// A server corrects its record while its former address still leads to it.
#[test]
fn only_an_address_of_the_options_outlasts_its_record() {
    let [first, second] = [(); 2].map(|()| FakeServer::start(1));
    // A leading zero in the port.
    let former = second.state.address.replace(':', ":0");
    for (is_listed, expected) in [(false, &second.state.address), (true, &former)] {
        let mut old = list(5, &[&first, &second]);
        old.servers[1].location.address.clone_from(&former);
        for server in [&first, &second] {
            tell(&server.state, &old);
        }
        let mut options = options(&[&first, &second]);
        if is_listed {
            options.servers[1].clone_from(&former);
        }
        let cluster = Cluster::with_options(options).unwrap();
        cluster.admin().renew_servers().unwrap();
        assert_eq!(cluster.admin().address(1), former);
        tell(&second.state, &list(6, &[&first, &second]));
        assert_eq!(cluster.admin().renew_servers().unwrap().position.index, 6);
        assert_eq!(cluster.admin().address(1), *expected);
    }
}
