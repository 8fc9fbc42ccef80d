//! Processes whose address in mcomp.cfg is not the one on which they listen, or not the only one.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::{fs, io, thread};

use mcomp_net::auth::Keyring;

use crate::fault_tolerance::crash::segments::run_rejected_server;
use crate::harness::{Setup, TIMEOUT, private_mounts, skip};
use crate::monitoring::metrics::{http, snapshot_http, with_http};

/// Forwards connections to `public` to another port, as NAT does. Returns a script that runs a
/// command with this port.
fn forward(public: &str) -> String {
    let local = public.replace(":7", ":6");
    let script = format!("exec \"$@\" --listen {local}");
    let listener = TcpListener::bind(public).expect("a free port");
    thread::spawn(move || {
        for outer in listener.incoming().flatten() {
            let Ok(inner) = TcpStream::connect(&local) else {
                continue;
            };
            let clone = |stream: &TcpStream| stream.try_clone().expect("a descriptor");
            for (mut from, mut to) in [(clone(&outer), clone(&inner)), (inner, outer)] {
                thread::spawn(move || {
                    // An error ends the connection, like its regular end.
                    let _ = to
                        .set_nodelay(true)
                        .and_then(|()| io::copy(&mut from, &mut to));
                    to.shutdown(Shutdown::Write)
                });
            }
        }
    });
    script
}

#[test]
fn a_cluster_works_through_forwarded_ports() {
    let setup = Setup::new(2, "64KiB").secret(&Keyring::random().expect("random numbers"));
    let mut cluster = setup.with("[snapshot]\nhold_max = \"2s\"").prepare();
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    cluster.start_server_with_prefix(&["sh", "-c", &forward(&cluster.address(1)), "sh"], 1);
    cluster.start_snapshotter_with_prefix(
        &["sh", "-c", &forward(&cluster.snapshot_address(1)), "sh"],
        1,
    );
    cluster.wait_until_serving();
    cluster.ok(&["alloc", "100"]);
    cluster
        .remote_client()
        .write_at(65_534, b"both")
        .expect("a write");
    assert_eq!(cluster.ok(&["read", "65534", "4"]), b"both");
    cluster.ok(&["snapshot", "create"]);
}

/// The name has an address twice, and one that this machine lacks (RFC 3849).
#[test]
fn all_addresses_of_a_name_are_served() {
    let Some(unshare) = private_mounts() else {
        return;
    };
    let Ok(free) = (0..4)
        .map(|_| TcpListener::bind("[::1]:0"))
        .collect::<io::Result<Vec<_>>>()
    else {
        return skip("this machine has no IPv6");
    };
    let ports: Vec<u16> = free
        .into_iter()
        .map(|socket| socket.local_addr().expect("a port").port())
        .collect();
    let mut cluster =
        with_http(Setup::new(1, "64KiB").secret(&Keyring::random().expect("random numbers")));
    let addresses = [
        cluster.address(0),
        cluster.snapshot_address(0),
        http(&cluster, 0),
        snapshot_http(&cluster, 0),
    ];
    let ipv4 = addresses[0].rsplit_once(':').expect("a port").0;
    let mut text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    for (address, port) in addresses.iter().zip(&ports) {
        text = text.replace(&format!("{address}\""), &format!("both.test:{port}\""));
    }
    fs::write(cluster.config_path(), text).expect("mcomp.cfg is written");
    let hosts = cluster.dir.path().join("hosts");
    fs::write(
        &hosts,
        ["::1", "2001:db8::1", ipv4, ipv4]
            .map(|ip| format!("{ip} both.test\n"))
            .concat(),
    )
    .expect("hosts");
    let script = format!(
        "mount --bind '{}' /etc/hosts && RESOLV_MULTI=on exec \"$@\"",
        hosts.display()
    );
    let prefix = [&unshare[..], &["sh", "-c", &script, "sh"]].concat();
    cluster.start_server_with_prefix(&prefix, 0);
    cluster.start_snapshotter_with_prefix(&prefix, 0);
    for address in ports
        .iter()
        .flat_map(|port| [format!("[::1]:{port}"), format!("{ipv4}:{port}")])
    {
        let mut stream = TcpStream::connect(&address).expect(&address);
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        // Each process replies to these bytes with an error.
        stream.write_all(&[0; 256]).expect("it is sent");
        stream.read_exact(&mut [0]).expect(&address);
    }
}

/// RFC 5737 reserves 192.0.2.0/24. The processes end before they send anything.
#[test]
fn unusable_addresses_are_rejected_with_their_remedy() {
    let cluster = Setup::new(2, "64KiB")
        .secret(&Keyring::random().expect("random numbers"))
        .prepare();
    let path = cluster.config_path().to_str().expect("a plain path");
    let original = fs::read_to_string(path).expect("mcomp.cfg");
    let with_host = |host: &str| {
        let text = original.replace(&cluster.address(0), &format!("{host}:7998"));
        let text = text.replace(&cluster.snapshot_address(0), &format!("{host}:7999"));
        text.replace(&cluster.address(1), "192.0.2.2:7401")
    };
    for (text, flags, remedy) in [
        (with_host("192.0.2.1"), &[][..], "--listen"),
        (with_host("localhost"), &[], "/etc/hosts"),
        (
            original.replace("secret_file", "#secret_file"),
            &["--listen", "0.0.0.0:0"],
            "mcomp secret create",
        ),
    ] {
        fs::write(path, text).expect("mcomp.cfg is written");
        for role in ["server", "snapshotter"] {
            let output =
                run_rejected_server(&[&[role, "--id", "0", "--config", path], flags].concat());
            assert_eq!(output.status.code(), Some(78), "{output:?}");
            assert!(
                String::from_utf8_lossy(&output.stderr).contains(remedy),
                "{output:?}"
            );
        }
    }
}
