//! `mcomp secret`, and clusters with a secret: keys are created, used by every command, replaced
//! while the cluster runs, and removed.

use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use mcomp_net::auth::Keyring;
use mcomp_net::{Endpoint, unix_name};
use mcomp_test_support::stranger;
use mcomp_wire::{Role, Status};
use serde_json::{Value, json};

use super::security::rejections_except_delays;
use crate::harness::{Cluster, Setup, as_stranger, is_root_or_skip, mcomp};
use crate::raw::{Peer, hello};

/// Runs a command that must exit with `code`, and returns stdout, and for errors also stderr.
fn run(cluster: &Cluster, args: &[&str], code: i32) -> String {
    let output = cluster.run(args);
    let (out, err) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert_eq!(output.status.code(), Some(code), "{args:?}: {out}{err}");
    format!("{out}{}", if code == 0 { "" } else { &*err })
}

#[test]
fn a_secret_is_created_once_and_readable_by_its_owner() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("s");
    let make = || {
        mcomp(&["secret", "create", "s"])
            .current_dir(folder.path())
            .output()
            .unwrap()
    };
    let made = make();
    assert_eq!(
        (made.status.code(), &made.stdout[..]),
        (Some(0), &b"s\n"[..]),
        "{made:?}"
    );
    assert!(
        String::from_utf8_lossy(&made.stderr).contains("secret_file = "),
        "{made:?}"
    );
    assert_eq!(path.metadata().unwrap().mode() & 0o7777, 0o600);
    let keys = Keyring::load(&path).unwrap();
    let again = make();
    assert_eq!(again.status.code(), Some(64), "{again:?}");
    assert_eq!(
        Keyring::load(&path).unwrap(),
        keys,
        "a second start has changed the keys"
    );
}

#[test]
fn keys_are_exported_by_role_and_never_printed() {
    let cluster = Setup::new(1, "64KiB")
        .secret(&Keyring::random().unwrap())
        .prepare();
    let keys = Keyring::load(&cluster.secret_path()).unwrap();
    let out = cluster.dir.path().join("client.secret");
    let out = out.to_str().unwrap();
    run(
        &cluster,
        &["secret", "export", "--role", "client", "-o", out],
        0,
    );
    assert_eq!(
        Keyring::load(Path::new(out)).unwrap(),
        keys.only(&[Role::Client]).unwrap()
    );
    run(
        &cluster,
        &["secret", "export", "--role", "client", "-o", out],
        64,
    );
    run(
        &cluster,
        &["secret", "export", "--role", "admin", "-o", "/nowhere", out],
        1,
    );
    run(&cluster, &["secret", "export", "-o", "/nowhere"], 64);
    let shown = run(&cluster, &["secret", "show"], 0);
    let json: Value =
        serde_json::from_str(&run(&cluster, &["secret", "show", "--json"], 0)).unwrap();
    for &role in Role::ALL {
        let key = keys.of(role).next().unwrap();
        assert!(
            shown.contains(&key.fingerprint()) && !shown.contains(&key.to_hex()),
            "{shown}"
        );
        assert_eq!(json["keys"][role.word()], json!([key.fingerprint()]));
    }
    run(&cluster, &["secret", "show", "/nowhere"], 74);
    std::fs::write(out, "not a secret").unwrap();
    run(&cluster, &["secret", "show", out], 78);
}

/// All commands work with the secret. With only the client key, a program can read and write, but
/// do nothing else.
#[test]
fn smoke_all_commands_work_with_a_secret() {
    let cluster = Setup::new(2, "64KiB")
        .secret(&Keyring::random().unwrap())
        .start();
    run(&cluster, &["write", "100", "hello"], 0);
    assert_eq!(run(&cluster, &["read", "100", "5"], 0), "hello");
    assert_eq!(run(&cluster, &["--remote", "read", "100", "5"], 0), "hello");
    run(&cluster, &["cas", "64", "0", "7"], 0);
    run(&cluster, &["status"], 0);
    let file = run(&cluster, &["snapshot", "create", "-q"], 0);
    run(&cluster, &["fill", "0", "128KiB", "0"], 0);
    run(&cluster, &["restore", file.trim()], 0);
    assert_eq!(run(&cluster, &["read", "100", "5"], 0), "hello");

    let client = cluster.dir.path().join("client.secret");
    let client = client.to_str().unwrap();
    run(
        &cluster,
        &["secret", "export", "--role", "client", "-o", client],
        0,
    );
    let with = |args: &[&str]| {
        let output = cluster
            .command(args)
            .env("MCOMP_SECURITY_SECRET_FILE", client)
            .output()
            .unwrap();
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    };
    assert_eq!(with(&["write", "100", "jello"]).0, Some(0));
    // A snapshot file is signed with a node key, which is missing as well. With `--unsigned`, the
    // admin key is the first missing one.
    for (args, missing) in [
        (&["restore", file.trim()][..], "node"),
        (&["restore", "--unsigned", file.trim()], "admin"),
        (&["snapshot", "create"], "admin"),
    ] {
        let (code, message) = with(args);
        assert_eq!(code, Some(77), "{message}");
        assert!(message.contains(missing), "{message}");
    }
    assert_eq!(run(&cluster, &["read", "100", "5"], 0), "jello");
}

/// Servers get new keys one after the other, while clients with old and with new keys work.
#[test]
fn a_secret_is_rotated_while_clients_work() {
    let mut cluster = Setup::new(2, "64KiB")
        .secret(&Keyring::random().unwrap())
        .start();
    let old = cluster.dir.path().join("old.secret");
    let new = cluster.dir.path().join("new.secret");
    // An export recognizes the servers only by the public keys that it lists.
    let export = |cluster: &Cluster, path: &Path| {
        let path = path.to_str().unwrap();
        cluster.ok(&["secret", "export", "--role", "client", "-o", path]);
    };
    export(&cluster, &old);
    let add = |cluster: &Cluster, keys: Option<&Path>, addr: &str| {
        let mut command = cluster.command(&["add", addr, "1"]);
        if let Some(keys) = keys {
            command.env("MCOMP_SECURITY_SECRET_FILE", keys);
        }
        command.output().unwrap().status.code()
    };
    let check_clients = |cluster: &Cluster| {
        for addr in ["0", "65536"] {
            for keys in [None, Some(&*old), Some(&*new)] {
                assert_eq!(add(cluster, keys, addr), Some(0), "{addr} {keys:?}");
            }
        }
    };
    run(&cluster, &["secret", "rotate"], 0);
    // A second rotation would drop the keys that the servers are still using.
    run(&cluster, &["secret", "rotate"], 64);
    export(&cluster, &new);
    check_clients(&cluster);
    for id in 0..2 {
        cluster.stop_server(id);
        cluster.start_server(id);
        cluster.kill_snapshotter(id);
        cluster.start_snapshotter(id);
        check_clients(&cluster);
        run(&cluster, &["snapshot", "create"], 0);
    }
    run(&cluster, &["secret", "retire"], 0);
    check_clients(&cluster);
    for id in 0..2 {
        cluster.stop_server(id);
        cluster.start_server(id);
    }
    let codes = [None, Some(&*old), Some(&*new)].map(|keys| add(&cluster, keys, "0"));
    assert_eq!(codes, [Some(0), Some(77), Some(0)]);
    run(&cluster, &["secret", "retire"], 0);
}

/// On addresses that others can reach, no process starts without a secret, and no segment is
/// created. The address is reserved for documentation.
#[test]
fn public_addresses_need_a_secret() {
    let cluster = Setup::new(1, "64KiB").prepare();
    let text = std::fs::read_to_string(cluster.config_path()).unwrap();
    std::fs::write(
        cluster.config_path(),
        text.replace(cluster.address(0).split(':').next().unwrap(), "192.0.2.1"),
    )
    .unwrap();
    for command in ["server", "snapshotter"] {
        let message = run(&cluster, &[command, "--id", "0"], 78);
        assert!(
            message.contains("192.0.2.1:") && message.contains("mcomp secret create"),
            "{message}"
        );
    }
    assert!(!Path::new(&format!("/dev/shm/mcomp.{}.0", cluster.name)).exists());
    // The file is valid, but `config check` prints a warning.
    let check = || cluster.exits(0, &["config", "check"]);
    let message = String::from_utf8_lossy(&check().stderr).into_owned();
    assert!(
        message.contains("server.0.address = 192.0.2.1:")
            && message.contains("mcomp secret create"),
        "{message}"
    );
    let text = std::fs::read_to_string(cluster.config_path()).unwrap();
    std::fs::write(
        cluster.config_path(),
        text + "[security]\nsecret_file = \"mcomp.secret\"\n",
    )
    .unwrap();
    run(&cluster, &["secret", "create"], 0);
    assert!(check().stderr.is_empty(), "{:?}", check());
}

#[test]
fn without_a_secret_another_user_is_told_the_owner() {
    if !is_root_or_skip("only root can run a command as another user") {
        return;
    }
    let cluster = Setup::new(1, "64KiB").start();
    for path in [cluster.dir.path(), cluster.config_path()] {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    cluster.ok(&["write", "0", "private"]);
    let commands: [&[&str]; 4] = [
        &["read", "0", "7"],
        &["write", "0", "changed"],
        &["--remote", "write", "0", "changed"],
        &["snapshot", "create"],
    ];
    for args in commands {
        let output = as_stranger(cluster.command(args))
            .output()
            .expect("mcomp runs");
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(77), "{message}");
        assert!(
            message.contains("only its owner (user 0)") && message.contains("user 54321"),
            "{message}"
        );
    }
    assert_eq!(cluster.client().read_vec(0, 7).unwrap(), b"private");
}

#[test]
fn without_a_secret_no_socket_serves_another_user() {
    if !is_root_or_skip("only root can act as another user") {
        return;
    }
    let mut cluster = Setup::new(1, "64KiB").prepare();
    let address = cluster.address(0);
    let (host, _) = address.split_once(':').expect("a port");
    let http = [9401, 9501].map(|port| format!("{host}:{port}"));
    let lines = format!("http = {:?}\nsnapshot_http = {:?}", http[0], http[1]);
    cluster.reset(Setup::new(1, "64KiB").with(&lines));
    cluster.start_all_servers();
    cluster.start_snapshotter(0);

    for address in [cluster.address(0), cluster.snapshot_address(0)] {
        let name = unix_name(cluster.config().name(), 0, &address);
        for endpoint in [Endpoint::Tcp(address), Endpoint::Unix(name)] {
            for role in Role::ALL {
                let hello = hello(&cluster, 0, *role);
                Peer::open(&endpoint, &hello);
                let mut peer = stranger::as_stranger(|| Peer::connect(&endpoint));
                let reply = peer.handshake(&hello).expect_err("a rejection");
                assert_eq!(reply.expect("a reply").status(), Status::Denied);
            }
        }
    }
    for address in &http {
        let connect = || TcpStream::connect(address).expect("a connection");
        for (mut stream, status) in [(connect(), 200), (stranger::as_stranger(connect), 403)] {
            stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
            let response = std::io::read_to_string(stream).expect("a response");
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status}")),
                "{response}"
            );
        }
    }
}

/// Servers encrypt large reads of each other's replicas, although they send the blocks separately.
/// A breakable network keeps them off their Unix sockets.
#[test]
fn large_replica_reads_work_over_tls() {
    let mut cluster = Setup::new(3, "256KiB")
        .replicated(3)
        .breakable()
        .secret(&Keyring::random().unwrap())
        .start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let data: Vec<u8> = (0..client.size()).map(|at| (at / 251) as u8).collect();
    client.write_at(0, &data).expect("three of three");
    for victim in 0..2 {
        cluster.kill_server(victim);
        assert!(
            client.read_vec(0, client.size()).expect("two of three") == data,
            "without server {victim}"
        );
        cluster.start_server(victim);
        cluster.wait_until_serving();
    }
    let mut rejected = rejections_except_delays(&cluster);
    // A server that is killed during a handshake cannot confirm its identity.
    rejected.remove("denied");
    assert!(rejected.is_empty(), "{rejected:?}");
}
