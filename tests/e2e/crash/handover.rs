//! Servers that are started while another process of theirs runs.
//!
//! A running server hands its segment over and exits with code 0. If it does not reply, or its version cannot hand
//! over, the error names it and it continues to run.

use std::fs::File;
use std::io::Write;

use mcomp_net::{Connection, Credentials, Endpoint, Listener, ReceiveBuffer, Timeouts, error_frame, unix_name};
use mcomp_wire::{HEADER_LEN, Header, Kind, Role, Status, limits};
use rustix::fs::{FlockOperation, flock};
use rustix::process::Signal;

use super::segments::run_rejected_server;
use super::{full_of_noise, incarnation, segment, whole};
use crate::harness::{Cluster, TIMEOUT, wait_until};
use crate::raw::hello;

fn unix(cluster: &Cluster, id: u32) -> String {
    unix_name(&cluster.name, id, &cluster.address(id))
}

/// Starts a server that must fail with exit code 75, and returns the error message.
fn rejection(cluster: &Cluster, id: u32) -> String {
    let config = cluster.config_path().to_str().expect("a plain path");
    let output = run_rejected_server(&["server", "--id", &id.to_string(), "--config", config]);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(75), "{message}");
    message
}

#[test]
fn a_second_server_process_takes_over_from_the_first() {
    let (mut cluster, noise) = full_of_noise();
    let client = cluster.client();
    for id in [0, 2, 0] {
        let (first, before) = (cluster.server_pid(id), incarnation(&cluster, id));
        let message = cluster.hand_over_server(id);
        assert!(message.contains("taken over"), "{message}");
        assert!(cluster.server_pid(id) != first && incarnation(&cluster, id) > before);
        let (log, successor) = (cluster.log("server", id), format!("successor={}", cluster.server_pid(id)));
        let successor_lines = log.lines().filter(|line| line.contains(&successor)).count();
        assert_eq!(successor_lines, 1, "one line names the new process: {log}");
        assert!(whole(&client) == noise, "bytes were lost with server {id}");
    }
    cluster.stop_server(0);
    cluster.stop_server(1);
}

/// Both clusters would use the same names for segments, so the second one cannot start. It is not mistaken for the
/// first one either.
#[test]
fn a_cluster_of_the_same_name_on_another_address_is_another() {
    let (cluster, noise) = full_of_noise();
    let text = std::fs::read_to_string(cluster.config_path()).expect("a mcomp.cfg");
    let (own, _) =
        cluster.address(0).rsplit_once(':').map(|(ip, port)| (ip.to_owned(), port.to_owned())).expect("ip:port");
    let (net, _) = own.rsplit_once('.').expect("an address of four parts");
    let path = cluster.dir.path().join("other.cfg");
    std::fs::write(&path, text.replace(&own, &format!("{net}.254"))).expect("it is written");
    let config = path.to_str().expect("a plain path");
    let read = crate::harness::mcomp(&["read", "0", "4", "--config", config]).output().expect("mcomp runs");
    assert_eq!(read.status.code(), Some(69), "{read:?}");
    let started = run_rejected_server(&["server", "--id", "0", "--config", config]);
    assert_eq!(started.status.code(), Some(75), "{started:?}");
    assert!(whole(&cluster.remote_client()) == noise, "it serves as before");
}

#[test]
fn a_frozen_server_is_named_and_keeps_running() {
    let (cluster, noise) = full_of_noise();
    let (pid, before) = (cluster.server_pid(1), incarnation(&cluster, 1));
    cluster.freeze_server(1);
    let message = rejection(&cluster, 1);
    for part in [format!("process {pid}"), format!("`kill -CONT {pid}`"), segment(&cluster, 1).display().to_string()] {
        assert!(message.contains(&part), "{part:?} is not in {message}");
    }
    cluster.signal_server(1, Signal::CONT);
    assert!(whole(&cluster.remote_client()) == noise, "it serves as before");
    let status = cluster.client().status(1).expect("it serves as before");
    assert_eq!((status.pid, status.incarnation), (pid, before));
}

/// The server reads the request when it wakes up, after the process that sent it has given up.
#[test]
fn a_handover_request_expires_with_its_connection() {
    let (cluster, noise) = full_of_noise();
    let timeouts = Timeouts { connect: TIMEOUT, request: TIMEOUT };
    let open = || {
        Connection::open(
            &Endpoint::Unix(unix(&cluster, 0)),
            &hello(&cluster, 0, Role::Admin),
            timeouts,
            Credentials::default(),
        )
    };
    let connections = || cluster.client().status(0).expect("it serves").connections;
    let alone = connections();
    let mut asking = open().expect("a connection");
    cluster.freeze_server(0);
    asking.start(Kind::Handover, &[]).expect("its socket takes it");
    drop(asking);
    cluster.signal_server(0, Signal::CONT);
    wait_until("it has seen to the connection", || connections() == alone);
    assert!(whole(&cluster.remote_client()) == noise, "it serves as before");
}

/// How a server of another version replies to a handover request.
enum OtherServer {
    /// It uses another version of the protocol.
    OtherVersion,
    /// It accepts the handshake, but does not know the request.
    UnknownKind,
    /// Nothing listens on the socket.
    Silent,
}

/// A server of another version on the Unix socket of server 0. It serves one connection.
fn other_server(listener: &Listener, behaviour: &OtherServer) {
    let mut stream = listener.accept().expect("a connection");
    let mut input = ReceiveBuffer::new(limits::MAX_BODY);
    loop {
        let Some(frame) = input.take().expect("frames") else {
            match input.fill(&mut stream) {
                Ok(0) | Err(_) => return,
                Ok(_) => continue,
            }
        };
        let mut reply = Vec::new();
        let header = frame.header;
        match (behaviour, frame.kind()) {
            (OtherServer::UnknownKind, Some(Kind::Hello)) => shake_hands(header, &mut reply),
            (OtherServer::UnknownKind, _) => {
                error_frame(&mut reply, header.kind, header.request_id, Status::UnknownKind, "no such request");
            }
            _ => {
                error_frame(&mut reply, Kind::Error as u8, 0, Status::Version, "this is version 2");
                reply[4] += 1;
                let crc = crc32fast::hash(&reply[..HEADER_LEN - 4]);
                reply[HEADER_LEN - 4..HEADER_LEN].copy_from_slice(&crc.to_le_bytes());
            }
        }
        // The peer may have closed the connection already.
        let _ = stream.write_all(&reply);
    }
}

fn shake_hands(header: Header, out: &mut Vec<u8>) {
    let welcome = mcomp_wire::control::Welcome {
        server: 0,
        block_size: 4096,
        restore_epoch: 1,
        incarnation: 1,
        segment: uuid::Uuid::nil(),
        features: 0,
        resumed: false,
        cluster: Vec::new(),
    };
    let at = mcomp_net::begin_frame(out);
    out.extend(mcomp_wire::control::encode(&welcome));
    mcomp_net::finish_frame(out, at, Header { flags: mcomp_wire::flags::REPLY, ..header }, false);
}

#[test]
fn a_server_of_another_version_is_named_and_keeps_running() {
    let (mut cluster, noise) = full_of_noise();
    let pid = cluster.server_pid(0);
    cluster.kill_server(0);
    // The other servers would connect to the fake one.
    cluster.stop_server(1);
    cluster.stop_server(2);
    let file = File::open(segment(&cluster, 0)).expect("it is left");
    for (behaviour, part) in [
        (OtherServer::OtherVersion, "it is of another version"),
        (OtherServer::UnknownKind, "it is of a version that cannot"),
        (OtherServer::Silent, "does not respond"),
    ] {
        // This process stands in for a server that serves the segment: it holds the lock, and the segment's header
        // names the killed server.
        wait_until("the kernel has taken the killed server down", || {
            flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok()
        });
        let message = match behaviour {
            OtherServer::Silent => rejection(&cluster, 0),
            behaviour => {
                let listener = Listener::bind(&Endpoint::Unix(unix(&cluster, 0))).expect("the name is free");
                let serving = std::thread::spawn(move || other_server(&listener, &behaviour));
                let message = rejection(&cluster, 0);
                wait_until("the other server has served its connection", || serving.is_finished());
                serving.join().expect("the other server");
                message
            }
        };
        assert!(message.contains(part) && message.contains(&format!("`kill {pid}`")), "{message}");
        flock(&file, FlockOperation::Unlock).expect("it is ours");
    }
    (0..3).for_each(|id| cluster.start_server(id));
    assert!(whole(&cluster.client()) == noise, "the refused starts have changed something");
}

#[test]
fn a_mcomp_cfg_with_other_values_stops_no_running_server() {
    let (cluster, noise) = full_of_noise();
    let text = std::fs::read_to_string(cluster.config_path()).expect("mcomp.cfg is read");
    // A network for documentation, from which no machine has an address.
    let elsewhere = text.replacen(&cluster.address(0), "192.0.2.1:7401", 1);
    let path = cluster.dir.path().join("elsewhere.cfg");
    std::fs::write(&path, elsewhere).expect("another configuration");
    let output = run_rejected_server(&["server", "--id", "0", "--config", path.to_str().expect("a plain path")]);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code() == Some(78) && message.contains("192.0.2.1:7401"), "{message}");
    let other_shape = text.replace("\"64KiB\"", "\"128KiB\"");
    std::fs::write(&path, other_shape).expect("another configuration");
    let output = run_rejected_server(&["server", "--id", "0", "--config", path.to_str().expect("a plain path")]);
    assert_eq!(output.status.code(), Some(78), "{output:?}");
    assert!(whole(&cluster.remote_client()) == noise, "it serves on");
}
