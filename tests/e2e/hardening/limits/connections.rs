//! Limits on connections: in total, for one address or user, and by the number of open files.

use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};

use super::*;
use crate::harness::{lines_of, skip, with_prefix};
use crate::raw::unix;

#[test]
fn a_thousand_connections_are_served_at_the_same_time() {
    // A connection needs a file descriptor on each side, and other tests of this process need some
    // at the same time.
    let count = (raise_open_files() / 4).min(1_000);
    if count < 1_000 {
        skip(&format!(
            "the limit of open files allows only {count} of 1,000 connections"
        ));
    }
    let cluster = Setup::new(1, "1MiB").start_servers();
    let mut peers: Vec<Peer> = (0..count).map(|_| open_peer(&cluster)).collect();
    // All requests are sent before the first reply is read.
    for (number, peer) in (0..).zip(&mut peers) {
        let data = [number as u8; 512];
        peer.request(
            Kind::Write as u8,
            1,
            &body(&Request::Write {
                addr: number * 512,
                data: &data,
            }),
        );
        peer.request(
            Kind::Read as u8,
            2,
            &body(&Request::Read {
                addr: number * 512,
                len: 512,
            }),
        );
    }
    for (number, peer) in (0u64..).zip(&mut peers) {
        let (written, read) = (peer.next().expect("a reply"), peer.next().expect("a reply"));
        assert_eq!(
            (written.status(), read.status()),
            (Status::Ok, Status::Ok),
            "connection {number}"
        );
        assert!(read.body == [number as u8; 512], "connection {number}");
    }
    let status = status_over(&mut peers[0]);
    assert!(
        status.connections >= count,
        "{} connections of {count}",
        status.connections
    );
    assert!(
        status.counters.rejected.is_empty(),
        "{:?}",
        status.counters.rejected
    );
    drop(peers);
    let client = cluster.client();
    wait_until("all peers have disconnected", || {
        client.admin().status(0).expect("a status").connections <= 2
    });
}

#[test]
fn excess_connections_get_busy_and_others_continue() {
    const MAX_CONNECTIONS: u64 = 20;
    const EXCESS: u64 = 100;
    let cluster = Setup::new(1, "1MiB")
        .with("[limits]\nmax_connections = 20")
        .start_servers();
    let mut inside: Vec<Peer> = (0..MAX_CONNECTIONS).map(|_| open_peer(&cluster)).collect();
    // A silent connection may belong to a snapshot process, for which four extra connections are
    // reserved.
    let silent: Vec<Peer> = (0..4).map(|_| Peer::connect(&tcp(&cluster, 0))).collect();
    let mut outside: Vec<Peer> = (0..EXCESS)
        .map(|_| Peer::connect(&tcp(&cluster, 0)))
        .collect();
    for (number, peer) in (0..).zip(&mut inside) {
        check_works(peer, number * 4096, number);
    }
    for peer in &mut outside {
        let reply = peer.next().expect("a reason");
        assert_eq!(reply.status(), Status::Busy, "{reply:?}");
        assert!(
            String::from_utf8_lossy(&reply.body).contains("20"),
            "{reply:?}"
        );
        assert!(peer.next().is_none(), "closed");
    }
    drop(silent);
    wait_until("the silent peers have disconnected", || {
        status_over(&mut inside[0]).connections == MAX_CONNECTIONS
    });
    assert_eq!(
        rejections(&status_over(&mut inside[0]), "max_connections"),
        EXCESS
    );
    inside.truncate(MAX_CONNECTIONS as usize - 5);
    let mut admitted = Vec::new();
    wait_until("five new ones are admitted", || {
        admitted.extend(Peer::try_open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Client)).ok());
        admitted.len() == 5
    });
    inside.append(&mut admitted);
    for (number, peer) in (0..).zip(&mut inside) {
        check_works(peer, number * 4096, 1000 + number);
    }
    let extra = Peer::try_open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Client))
        .expect_err("full again");
    assert_eq!(extra.expect("a reason").status(), Status::Busy);
}

#[test]
fn clients_report_busy_at_the_connection_limit() {
    let cluster = Setup::new(1, "1MiB")
        .with("[limits]\nmax_connections = 1")
        .start_servers();
    let mut only = open_peer(&cluster);
    let output = cluster.exits(75, &["write", "0", "x", "--timeout", "500ms"]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains("connections"), "{message}");
    check_works(&mut only, 0, 1);
    drop(only);
    wait_until("there is room", || {
        cluster.run(&["write", "0", "x"]).status.success()
    });
}

#[test]
fn a_soft_limit_of_open_files_does_not_limit_connections() {
    raise_open_files();
    let mut cluster = Setup::new(1, "1MiB").prepare();
    cluster.start_server_with_prefix(&["sh", "-c", "ulimit -S -n 64 && exec \"$@\"", "sh"], 0);
    let mut peers: Vec<Peer> = (0..100).map(|_| open_peer(&cluster)).collect();
    for (number, peer) in (0..).zip(&mut peers) {
        check_works(peer, number * 4096, number);
    }
}

#[test]
fn the_connections_of_one_address_are_limited() {
    const SHARE: usize = 5;
    let lines = "[limits]\nmax_connections = 20\nmax_connections_per_address = 5";
    let cluster = Setup::new(1, "1MiB").with(lines).start_servers();
    let handshake = hello(&cluster, 0, Role::Client);
    let other: Ipv4Addr = cluster
        .address(0)
        .split(':')
        .next()
        .expect("an address")
        .parse()
        .expect("of IPv4");
    let connect: [&dyn Fn() -> Peer; 3] = [
        &|| Peer::connect(&tcp(&cluster, 0)),
        &|| Peer::connect_from(other, &cluster.address(0)),
        &|| Peer::connect(&unix(&cluster, 0)),
    ];
    let names = [
        "address 127.0.0.1 ".to_owned(),
        format!("address {other} "),
        "user ".to_owned(),
    ];
    let mut inside = Vec::new();
    for (connect, name) in connect.iter().zip(&names) {
        let mut share: Vec<Peer> = (0..SHARE).map(|_| connect()).collect();
        for peer in &mut share {
            peer.handshake(&handshake).expect("its share");
        }
        let rejected = connect()
            .handshake(&handshake)
            .expect_err("more than its share")
            .expect("a reason");
        let message = String::from_utf8_lossy(&rejected.body);
        assert_eq!(rejected.status(), Status::Busy);
        let limit = "all the 5 connections that limits.max_connections_per_address allows";
        assert!(
            message.contains(limit) && message.contains(name.as_str()),
            "{message}"
        );
        inside.push(share);
    }
    let first = &mut inside[0][0];
    wait_until("the rejected peers have disconnected", || {
        status_over(first).connections == 3 * SHARE as u64
    });
    let status = status_over(first);
    assert_eq!(status.max_connections, 20);
    assert_eq!(
        rejections(&status, "max_connections_per_address"),
        3,
        "{:?}",
        status.counters.rejected
    );
    for (number, peer) in (0..).zip(inside.iter_mut().flatten()) {
        check_works(peer, number * 4096, number);
    }
    inside[1].pop();
    let mut late = None;
    wait_until(
        "a closed connection makes room for another of the same address",
        || {
            let mut peer = connect[1]();
            late = peer.handshake(&handshake).is_ok().then_some(peer);
            late.is_some()
        },
    );
    check_works(late.as_mut().expect("admitted"), 0, 99);
}

/// A process in its own pid namespace, which ends with the test.
struct ContainedServer(Child);

impl Drop for ContainedServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A server in a container that shares the network of its machine. For a peer from outside, the
/// kernel reports a user but no process id.
#[test]
fn a_peer_from_another_pid_namespace_is_served() {
    let end_with_us = ["setpriv", "--pdeathsig", "KILL", "unshare", "--kill-child"];
    let ways = ["-pf", "-Urpf"].map(|way| [&end_with_us[..], &[way]].concat());
    let can = |way: &&Vec<&str>| {
        with_prefix(way, Command::new("true"))
            .status()
            .is_ok_and(|status| status.success())
    };
    let Some(way) = ways.iter().find(can) else {
        return skip("this machine allows no pid namespaces (unshare -pf, unshare -Urpf)");
    };
    let cluster = Setup::new(1, "1MiB").prepare();
    let mut server = with_prefix(way, cluster.command(&["server", "--id", "0"]));
    let mut server = ContainedServer(server.stdout(Stdio::piped()).spawn().expect("mcomp starts"));
    let ready = lines_of(server.0.stdout.take().expect("piped"))
        .recv()
        .expect("a line");
    assert!(ready.contains("ready"), "{ready}");
    let mut peer = Peer::open(&unix(&cluster, 0), &hello(&cluster, 0, Role::Client));
    check_works(&mut peer, 0, 7);
}

#[test]
fn the_default_limit_follows_the_hard_limit_on_open_files() {
    let mut cluster = Setup::new(1, "1MiB").prepare();
    let script = "ulimit -Sn 64 && ulimit -Hn 832 && exec \"$@\"";
    cluster.start_server_with_prefix(&["sh", "-c", script, "sh"], 0);
    assert_eq!(status_over(&mut open_peer(&cluster)).max_connections, 700);
    assert!(!cluster.log("server", 0).contains("max_connections"));
}

#[test]
fn a_low_open_file_limit_lowers_max_connections() {
    const EXCESS: usize = 60;
    let mut cluster = Setup::new(1, "1MiB")
        .with("[limits]\nmax_connections = 4096")
        .prepare();
    cluster.start_server_with_prefix(&["sh", "-c", "ulimit -n 64 && exec \"$@\"", "sh"], 0);
    let mut peers: Vec<_> = (0..EXCESS)
        .map(|_| Peer::try_open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Client)))
        .collect();
    let rejected = peers.iter().filter_map(|peer| peer.as_ref().err()).count();
    let first = peers[0].as_mut().expect("the first one finds a place");
    let max = status_over(first).max_connections;
    wait_until("the rejected peers have disconnected", || {
        status_over(first).connections == max
    });
    let status = status_over(first);
    assert!(max < 64, "{status:?}");
    assert_eq!(
        (EXCESS - rejected, rejections(&status, "max_connections")),
        (max as usize, rejected as u64)
    );
    let reason = peers
        .iter()
        .find_map(|peer| peer.as_ref().err())
        .expect("one is refused")
        .clone()
        .expect("a reason");
    let message = String::from_utf8_lossy(&reason.body);
    assert!(
        reason.status() == Status::Busy && message.contains("open files"),
        "{message}"
    );
    for part in [
        "max_connections is 4096",
        "may open 64 files",
        &format!("enough for {max} connections"),
        "ulimit -n",
    ] {
        assert!(
            cluster.log("server", 0).contains(part),
            "{part:?} in {}",
            cluster.log("server", 0)
        );
    }
    for (number, peer) in (0..).zip(peers.iter_mut().flatten()) {
        check_works(peer, number * 4096, number);
    }
}

#[test]
fn timed_snapshots_work_while_clients_use_all_connections() {
    let cluster = Setup::new(1, "1MiB")
        .with("[limits]\nmax_connections = 2")
        .start();
    let clients = [(); 2].map(|()| cluster.client());
    for client in &clients {
        client.write_at(0, b"here").expect("there is room for two");
    }
    cluster
        .client()
        .write_at(0, b"late")
        .expect_err("there is no room for a third");
    cluster.ok(&["snapshot", "create"]);
    assert_eq!(clients[0].read_vec(0, 4).expect("it is connected"), b"here");
}
