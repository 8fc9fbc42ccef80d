//! Whoever has stolen the old keys can't pose as a server once they are gone from a client's file.
//!
//! The impostor is a real server that keeps the stolen secret. It thus has the right address and
//! memory, and only its key can give it away.

use std::path::PathBuf;

use super::*;

/// A cluster whose server has only the stolen keys, and the secret file of its clients.
struct Theft {
    cluster: Cluster,
    rotated: Keyring,
    client_file: PathBuf,
}

impl Theft {
    /// At first, the clients' file has both the old and the new keys, so they accept the impostor.
    fn new() -> Theft {
        let cluster = with_secret(1, "64KiB").start_servers();
        let theft = Theft {
            rotated: keyring(&cluster).rotated().unwrap(),
            client_file: cluster.dir.path().join("client.secret"),
            cluster,
        };
        theft.hand_out(&theft.rotated);
        theft
    }

    fn hand_out(&self, keyring: &Keyring) {
        let export = keyring.only(&[Role::Client]).unwrap();
        export.store(&self.client_file, "", true).unwrap();
    }

    fn client(&self) -> Client {
        client_with(Options {
            secret_file: Some(self.client_file.clone()),
            ..remote_options(&self.cluster)
        })
    }

    /// Starts the server with the new keys only, as the operator does to finish the rotation.
    fn restore_real_server(&mut self) {
        self.cluster.stop_server(0);
        let path = self.cluster.secret_path();
        self.rotated.retired().store(&path, "", true).unwrap();
        self.cluster.start_server(0);
    }
}

#[test]
fn running_and_new_programs_do_not_connect_to_a_retired_key() {
    let mut theft = Theft::new();
    let during_rotation = theft.client();
    theft.hand_out(&keyring(&theft.cluster));
    // This program never sees the file with both keys, so it has no key in common with the new one.
    let before_rotation = theft.client();
    for client in [&during_rotation, &before_rotation] {
        client.write_at(0, b"public").unwrap();
    }
    theft.cluster.stop_server(0);
    theft.hand_out(&theft.rotated.retired());
    theft.cluster.start_server(0);
    let clients = [during_rotation, before_rotation, theft.client()];
    for client in &clients {
        let error = client.write_at(0, b"secret").unwrap_err();
        assert_eq!(error.kind(), "denied", "{error}");
    }
    theft.restore_real_server();
    for client in &clients {
        assert_eq!(client.read_vec(0, 6).unwrap(), b"public");
    }
}

#[test]
fn an_open_connection_to_a_retired_key_is_closed() {
    let mut theft = Theft::new();
    let client = theft.client();
    client.write_at(0, b"public").unwrap();
    theft.hand_out(&theft.rotated.retired());
    wait_until("the client refuses the impostor", || {
        client
            .read_vec(0, 6)
            .is_err_and(|error| error.kind() == "denied")
    });
    theft.restore_real_server();
    assert_eq!(client.read_vec(0, 6).unwrap(), b"public");
}

#[test]
fn a_pager_leaves_a_retired_key() {
    let theft = Theft::new();
    let mut command = theft.cluster.command(&["pager"]);
    command.env("MCOMP_SECURITY_SECRET_FILE", &theft.client_file);
    let _pager = start_pager_with(command, "remote", true);
    let client = client_on(&theft.cluster, "remote", true);
    let _mapping = client.map_range(0, 4096).unwrap();
    theft.hand_out(&theft.rotated.retired());
    // The server counts a wrong key when the pager has reconnected and rejected its certificate.
    wait_until("the pager refuses the impostor", || {
        rejections(&theft.cluster).contains_key("wrong_key")
    });
}

#[test]
fn a_missing_or_damaged_file_neither_removes_nor_restores_keys() {
    let mut theft = Theft::new();
    let client = theft.client();
    client.write_at(0, b"public").unwrap();
    theft.cluster.stop_server(0);
    theft.cluster.start_server(0);
    std::fs::write(&theft.client_file, "client 12").unwrap();
    client.write_at(0, b"public").unwrap();

    theft.hand_out(&theft.rotated.retired());
    wait_until("the client refuses the impostor", || {
        client
            .read_vec(0, 6)
            .is_err_and(|error| error.kind() == "denied")
    });
    std::fs::remove_file(&theft.client_file).unwrap();
    assert_eq!(client.read_vec(0, 6).unwrap_err().kind(), "denied");
    theft.restore_real_server();
    assert_eq!(client.read_vec(0, 6).unwrap(), b"public");
}
