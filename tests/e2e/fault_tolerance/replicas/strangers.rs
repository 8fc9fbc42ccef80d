//! A server of another cluster with the same name takes over the address of replica 0. The client
//! must treat it like a dead replica.

use std::fs;
use std::process::Stdio;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster as Client, Error};

use super::{BLOCK, SERVERS, setup};
use crate::harness::{Cluster, Process, mcomp, private_mounts, wait_until, with_prefix};

/// Fills the memory with ones, and kills server 0. Returns clients that are bound to the cluster:
/// one that has connections to all servers, and others that have none yet.
fn lose_server_0(cluster: &mut Cluster) -> Vec<Client> {
    cluster.wait_until_serving();
    cluster.allocate_and_free();
    let clients: Vec<Client> = (0..4).map(|_| cluster.remote_client()).collect();
    for client in &clients {
        client.admin().renew_servers().expect("three of three");
    }
    let size = clients[0].size();
    clients[0].fill(0, size, 1).expect("three of three");
    cluster.kill_server(0);
    clients
}

/// Each kind of call gets its own client, which hasn't learned to avoid the stranger yet.
fn check_calls(clients: &[Client]) {
    let size = clients[0].size();
    for (client, len) in clients.iter().zip([8, 8, size]) {
        let bytes = client.read_vec(0, len).expect("two of three");
        assert!(bytes.iter().all(|byte| *byte == 1), "other bytes");
    }
    clients[3].write_at(0, b"ours").expect("two of three");
    assert_eq!(clients[0].read_vec(0, 4).expect("two of three"), b"ours");
    let spec = AllocationSpec {
        size: BLOCK,
        ..AllocationSpec::default()
    };
    let session = clients[0].session().expect("two of three");
    let allocation = session.allocate(spec).expect("two of three");
    let bytes = clients[0].read_vec(allocation.addr, 4);
    assert_eq!(bytes.expect("two of three"), [0; 4]);
}

#[test]
fn a_server_of_a_running_cluster_is_avoided() {
    let Some(unshare) = private_mounts() else {
        return;
    };
    let mut cluster = setup().start_servers();
    let clients = lose_server_0(&mut cluster);

    let mut text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    for id in 1..SERVERS {
        let address = cluster.address(id);
        text = text.replace(&address, &address.replace(":74", ":84"));
    }
    let folder = tempfile::tempdir().expect("a folder");
    let config = folder.path().join("mcomp.cfg");
    fs::write(&config, text).expect("mcomp.cfg");
    let command = |args: &[&str]| {
        let mut command = mcomp(args);
        command.arg("--config").arg(&config);
        command
    };
    let own_memory = "mount -t tmpfs -o size=64m,mode=1777 tmpfs /dev/shm && exec \"$@\"";
    let prefix = [&unshare[..], &["sh", "-c", own_memory, "sh"]].concat();
    let _strangers = ["0", "1", "2"].map(|id| {
        let mut server = with_prefix(&prefix, command(&["server", "--id", id]));
        server.stdout(Stdio::null()).stderr(Stdio::null());
        Process(server.spawn().expect("mcomp starts"))
    });
    let run = |args: &[&str]| command(args).output().expect("mcomp runs");
    wait_until("the other cluster serves", || {
        run(&["write", "0", "else"]).status.success()
    });

    check_calls(&clients);
    assert_eq!(run(&["read", "0", "4"]).stdout, b"else");
}

/// This stranger has the same list of servers as the client.
#[test]
fn a_server_of_an_earlier_cluster_is_avoided() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    cluster.stop_server(0);
    let paths = [cluster.segment_path(0), cluster.config().metadata_file(0)];
    let earlier = paths.map(|path| (fs::read(&path).expect("a file"), path));
    cluster.reset(setup());
    cluster.start_all_servers();
    let clients = lose_server_0(&mut cluster);
    for (bytes, path) in earlier {
        fs::write(path, bytes).expect("a file");
    }
    cluster.start_server(0);
    check_calls(&clients);

    // A new client that happens to reach the stranger first must not blame the other servers.
    let client = cluster.remote_client();
    client.admin().status(0).expect("the stranger replies");
    let statuses = client.admin().statuses();
    let errors: Vec<_> = statuses.into_iter().map(Result::err).collect();
    assert!(
        matches!(errors[..], [Some(Error::WrongCluster(_)), None, None]),
        "{errors:?}"
    );
}
