//! An eavesdropper finds neither data nor names, unless both sides of a connection have
//! `security.encrypt = false`. That case is also the control: it shows that the capture contains
//! the traffic and that we would recognize it.

use std::collections::HashSet;
use std::io::Write;
use std::sync::atomic::Ordering::SeqCst;

use mcomp_client::meta::AllocationSpec;

use super::capture::{Capture, in_private_network};
use super::*;
use crate::harness::{MCOMP, mcomp};

const PAYLOAD_LEN: usize = 128 << 10;
const NAME: &str = "confidential-name";

/// A command prefix that sets `security.encrypt` for one process.
fn with_encrypt(encrypt: bool) -> &'static [&'static str] {
    if encrypt {
        &[]
    } else {
        &["env", "MCOMP_SECURITY_ENCRYPT=false"]
    }
}

/// Always the same random bytes, so that the compression of a snapshot can't hide them.
fn payload() -> Vec<u8> {
    let mut bytes = vec![0; PAYLOAD_LEN];
    fastrand::Rng::with_seed(1).fill(&mut bytes);
    bytes
}

/// Counts the bytes in `traffic` that belong to 8-byte words of the payload.
fn visible_bytes(traffic: &[u8]) -> usize {
    let payload = payload();
    let words: HashSet<&[u8]> = payload.chunks(8).collect();
    let windows = traffic.windows(8);
    8 * windows.filter(|window| words.contains(window)).count()
}

fn count(traffic: &[u8], text: &[u8]) -> usize {
    let windows = traffic.windows(text.len());
    windows.filter(|window| *window == text).count()
}

/// Checks that the payload has crossed the network, and that it is visible only in plaintext.
#[track_caller]
fn check_payload(traffic: &[u8], is_plaintext: bool) {
    assert!(traffic.len() >= PAYLOAD_LEN, "{} bytes", traffic.len());
    let visible = visible_bytes(traffic);
    if is_plaintext {
        // A frame's header can split a word.
        assert!(visible > PAYLOAD_LEN * 9 / 10, "{visible} bytes");
    } else {
        assert_eq!(visible, 0);
    }
}

/// Allocates memory under [`NAME`], and checks that the name is visible only in plaintext.
#[track_caller]
fn check_name(capture: &mut Capture, client: &Client, is_plaintext: bool) {
    let spec = AllocationSpec {
        size: 8,
        name: Some(NAME.to_owned()),
        ..AllocationSpec::default()
    };
    let session = client.session().expect("a session");
    let traffic = capture.during(|| drop(session.allocate(spec).expect("an allocation")));
    assert!(traffic.len() > NAME.len());
    assert_eq!(count(&traffic, NAME.as_bytes()) > 0, is_plaintext);
}

/// Checks a client, a pager and the snapshot master with the setting `near`, against servers and a
/// second snapshot process with the setting `far`.
fn check_clients_pagers_and_snapshots(near: bool, far: bool) {
    let is_plaintext = !near && !far;
    let mut capture = Capture::start();
    let setup = with_secret(2, "256KiB").with("[snapshot]\nhold_max = '10s'");
    let mut cluster = setup.prepare();
    for id in 0..2 {
        cluster.spawn_server(with_encrypt(far), id);
    }
    cluster.wait_until_ready();
    let over_tcp = [&["env", "MCOMP_CLIENT_UNIX=false"], with_encrypt(near)].concat();
    cluster.start_snapshotter_with_prefix(&over_tcp, 0);
    cluster.start_snapshotter_with_prefix(with_encrypt(far), 1);
    let _pager = start_pager(&cluster, "near", near);
    let client = client_on(&cluster, "near", near);
    check_name(&mut capture, &client, is_plaintext);

    // The payload is on server 1, so that a snapshot has to send it to the master.
    let (addr, len) = (client.space().k(), PAYLOAD_LEN as u64);
    let mut check = |work: &dyn Fn()| check_payload(&capture.during(work), is_plaintext);
    check(&|| client.write_at(addr, &payload()).unwrap());
    check(&|| assert!(client.read_vec(addr, len).unwrap() == payload()));
    check(&|| drop(cluster.ok(&["snapshot", "create"])));

    let bytes = payload();
    let words = bytes
        .as_chunks()
        .0
        .iter()
        .map(|word| u64::from_le_bytes(*word));
    let mapping = client.map_range(addr, 2 * len).expect("a mapping");
    check(&|| {
        for (at, word) in (0..).step_by(8).zip(words.clone()) {
            assert_eq!(mapping.atomic_u64(at).unwrap().load(SeqCst), word);
        }
    });
    check(&|| {
        for (at, word) in (PAYLOAD_LEN..).step_by(8).zip(words.clone()) {
            mapping.atomic_u64(at).unwrap().store(word, SeqCst);
        }
        mapping.sync().expect("a write-back");
    });

    if !is_plaintext {
        for flow in capture.flows() {
            assert_eq!(visible_bytes(&flow.bytes), 0);
            assert_eq!(count(&flow.bytes, NAME.as_bytes()), 0);
            if near && far {
                assert_eq!(count(&flow.bytes, cluster.name.as_bytes()), 0);
            }
        }
    }
}

/// Checks the traffic between three replicas with these settings. The client uses Unix sockets, so
/// its own traffic is not in the capture.
fn check_replication(encrypt: [bool; 3]) {
    let is_plaintext = encrypt == [false; 3];
    let mut capture = Capture::start();
    // Servers on one machine would use Unix sockets, but a breakable network forces them onto TCP.
    let setup = with_secret(3, "256KiB").replicated(3).breakable();
    let mut cluster = setup.prepare();
    for id in 0..3 {
        cluster.spawn_server(with_encrypt(encrypt[id as usize]), id);
    }
    cluster.wait_until_ready();
    cluster.wait_until_serving();
    let client = cluster.client();
    check_name(&mut capture, &client, is_plaintext);
    // Server 0 coordinates the first write, and receives a replica of the second.
    for addr in [client.space().k() / 2, client.space().k()] {
        let traffic = capture.during(|| client.write_at(addr, &payload()).unwrap());
        check_payload(&traffic, is_plaintext);
    }
}

#[test]
fn a_default_cluster_reveals_nothing() {
    in_private_network(&[], || {
        check_clients_pagers_and_snapshots(true, true);
        check_replication([true; 3]);
    });
}

#[test]
fn nothing_is_revealed_if_only_one_side_opts_out() {
    in_private_network(&[], || {
        check_clients_pagers_and_snapshots(false, true);
        check_clients_pagers_and_snapshots(true, false);
        check_replication([false, true, true]);
    });
}

#[test]
fn data_and_names_are_visible_if_both_sides_opt_out() {
    in_private_network(&[], || {
        check_clients_pagers_and_snapshots(false, false);
        check_replication([false; 3]);
    });
}

/// The controller sends mcomp.cfg to its node daemon, and encrypts it even with `--no-encrypt`.
#[test]
fn a_scratch_cluster_reveals_data_only_on_request_and_never_its_configuration() {
    in_private_network(&[], || {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(&payload()).unwrap();
        let job = r#""$0" --remote write 0 --file "$1" && cat "$MCOMP_CONFIG""#;
        for flags in [&[][..], &["--no-encrypt"]] {
            let mut command = mcomp(&["scratch", "--servers", "1", "--size", "1MiB"]);
            command.args(flags).args(["--", "sh", "-c", job, MCOMP]);
            command.arg(file.path());
            let mut config = String::new();
            let mut capture = Capture::start();
            let traffic = capture.during(|| {
                let output = command.output().expect("mcomp runs");
                assert!(output.status.success(), "{output:?}");
                config = String::from_utf8(output.stdout).unwrap();
            });
            check_payload(&traffic, !flags.is_empty());

            let to_node_daemon = &capture.flows()[0];
            let port = format!(":{}\"", to_node_daemon.destination_port);
            assert!(!config.contains(&port), "this is a server's port");
            assert!(to_node_daemon.bytes.len() > config.len());
            assert!(config.contains("secret_file"), "{config}");
            assert_eq!(count(&traffic, b"secret_file"), 0);
            let name = config.split('"').nth(1).expect("the cluster's name");
            assert_eq!(count(&to_node_daemon.bytes, name.as_bytes()), 0);
            if flags.is_empty() {
                assert_eq!(count(&traffic, name.as_bytes()), 0);
            }
        }
    });
}
