//! A forked child sends nothing on an inherited TLS connection, not even BYE or `close_notify`. Its
//! copy of the session would reuse the parent's nonces, which breaks AES-GCM.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use mcomp_client::admin::DedicatedConnection;
use mcomp_client::{Cluster, Session};
use mcomp_net::auth::Keyring;
use mcomp_test_support::scratch::ScratchCluster;

use super::{COUNTER, Child, K, TestCluster, add, client};

const PAYLOAD: &[u8] = b"a text that must be encrypted";

/// Forwards connections to a server, and records what their clients send.
struct Relay {
    listener: TcpListener,
    /// The bytes of each connection, in the order in which they were accepted.
    sent: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl Relay {
    fn start(server: String) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let sent = Arc::new(Mutex::new(Vec::new()));
        let relay = Relay {
            listener: listener.try_clone().unwrap(),
            sent: Arc::clone(&sent),
        };
        thread::spawn(move || {
            thread::scope(|scope| {
                for (index, client) in listener.incoming().map_while(Result::ok).enumerate() {
                    let server = TcpStream::connect(&server).unwrap();
                    let replies = (server.try_clone().unwrap(), client.try_clone().unwrap());
                    let sent = &sent;
                    sent.lock().unwrap().push(Vec::new());
                    let save = move |bytes: &[u8]| sent.lock().unwrap()[index].extend(bytes);
                    scope.spawn(move || forward(client, server, save));
                    scope.spawn(move || forward(replies.0, replies.1, |_| {}));
                }
            });
        });
        relay
    }

    fn byte_counts(&self) -> Vec<usize> {
        self.sent.lock().unwrap().iter().map(Vec::len).collect()
    }
}

impl Drop for Relay {
    /// Makes `accept` fail, which ends its thread.
    fn drop(&mut self) {
        rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both).unwrap();
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, save: impl Fn(&[u8])) {
    to.set_nodelay(true).unwrap();
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        save(&buffer[..count]);
        if to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    // The other direction may have closed it already.
    let _ = to.shutdown(Shutdown::Both);
}

/// One of each kind of object that owns a connection.
struct Handles {
    cluster: Cluster,
    session: Session,
    dedicated: DedicatedConnection,
}

impl Handles {
    /// Sends requests on every connection, and waits for their replies.
    fn exercise(&mut self) {
        self.cluster.write_at(0, PAYLOAD).unwrap();
        let lock = self.session.lock("job", Duration::ZERO).unwrap();
        lock.unlock().unwrap();
        self.dedicated.write(0, PAYLOAD).unwrap();
        self.dedicated.finish().unwrap();
    }
}

/// A byte from the child would arrive before the parent's next request on that connection. So after
/// each child, we check that the parent's requests add exactly as many bytes as without a child.
#[test]
fn a_child_sends_nothing_on_inherited_connections() {
    let folder = ScratchCluster::create().unwrap();
    let secret = folder.dir.path().join("secret");
    let keyring = Keyring::random().unwrap();
    keyring.store(&secret, "", false).unwrap();
    let servers = TestCluster::start(K, 1, &format!("[security]\nsecret_file = {secret:?}"));
    let relay = Relay::start(servers.config.servers()[0].address.to_string());
    let cluster = client(&servers, |options| {
        options.servers = vec![relay.listener.local_addr().unwrap().to_string()];
        options.has_fixed_servers = true;
        options.unix = false;
        options.segment = false;
    });
    let mut handles = Some(Handles {
        // The session must not renew itself during the test, because that sends bytes.
        session: cluster.session_with_ttl(Duration::from_secs(600)).unwrap(),
        dedicated: cluster.admin().dedicated(0).unwrap(),
        cluster,
    });
    handles.as_mut().unwrap().exercise();
    let inherited = relay.byte_counts().len();

    // Runs `child` if there is one, and then the parent's requests. Returns the bytes that each
    // inherited connection has carried meanwhile, and the number of new connections.
    let mut round = |child: Option<fn(Handles)>| {
        let before = relay.byte_counts();
        if let Some(child) = child {
            let child = Child::fork(|| {
                child(handles.take().unwrap());
                String::new()
            });
            assert_eq!(child.report(), "");
        }
        handles.as_mut().unwrap().exercise();
        let after = relay.byte_counts();
        let added: Vec<usize> = (0..inherited).map(|at| after[at] - before[at]).collect();
        (added, after.len() - before.len())
    };
    let (expected, _) = round(None);
    assert!(expected.len() >= 3, "{expected:?}");
    assert!(!expected.contains(&0), "{expected:?}");

    assert_eq!(round(Some(drop)), (expected.clone(), 0));
    assert_eq!(
        round(Some(|_| std::process::exit(0))),
        (expected.clone(), 0)
    );
    let (added, new_connections) = round(Some(|mut handles| {
        handles.dedicated.write(0, PAYLOAD).unwrap_err();
        handles.session.close().unwrap_err();
        assert_eq!(add(&handles.cluster, 10), 10);
        handles.cluster.session().unwrap().close().unwrap();
    }));
    assert_eq!(added, expected);
    assert!(new_connections > 0);

    assert_eq!(servers.client().fetch_add(COUNTER, 0).unwrap(), 10);
    let rejected = servers
        .client()
        .admin()
        .status(0)
        .unwrap()
        .counters
        .rejected;
    assert!(rejected.is_empty(), "{rejected:?}");
    for bytes in relay.sent.lock().unwrap().iter() {
        assert!(!bytes.windows(PAYLOAD.len()).any(|part| part == PAYLOAD));
    }
}
