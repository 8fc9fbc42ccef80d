//! Targets for the client's side of a connection, with a server that sends arbitrary bytes.

use std::sync::mpsc::{Sender, channel};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use std::io::{Read, Write};

use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{
    CallError, ConnectError, Connection, Credentials, Endpoint, Listener, Rejection, Timeouts,
    error_frame,
};
use mcomp_wire::control::{ServerStatus, encode};
use mcomp_wire::{Header, Kind, Mismatch, Status, flags, limits};

use crate::Seed;
use crate::control::{a_hello, a_status, a_welcome};
use crate::frames::{correct, frame};

/// Never reached, because the bytes end and then the connection closes.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Length of the read of the client.
const READ_LEN: usize = 64;

/// All bytes that the server sends: replies to the handshake, to a control request, to a request
/// with several replies, and to a read. Each call must end with a reply or an error, and error
/// messages must be within the limit.
///
/// Bit 0 of the first byte selects whether checksums are corrected, bit 1 whether the client has a
/// secret. A server that does not know the secret can only reject the connection.
pub fn connection(data: &[u8]) {
    let Some((corrected, stream)) = data.split_first() else {
        return;
    };
    let mut stream = stream.to_vec();
    if corrected & 1 != 0 {
        correct(&mut stream);
    }
    // One connection at a time, so that each client gets its own bytes.
    let speaker = SPEAKER.lock().unwrap_or_else(PoisonError::into_inner);
    speaker
        .said
        .send(stream)
        .expect("the speaker lives as long as the process");
    let timeouts = Timeouts {
        connect: TIMEOUT,
        request: TIMEOUT,
    };
    let tls = (corrected & 2 != 0).then(|| &*TLS);
    match Connection::open(
        &speaker.endpoint,
        &a_hello(),
        timeouts,
        Credentials {
            tls,
            ..Credentials::default()
        },
    ) {
        Ok(_) if tls.is_some() => panic!("a server without a key was believed"),
        Ok(connection) => converse(connection),
        Err(ConnectError::Rejected { message, .. }) => check_message(&message),
        Err(_) => {}
    }
}

static TLS: LazyLock<Tls> = LazyLock::new(|| {
    let secret = format!("client {}\nserver {}", "1".repeat(64), "2".repeat(64));
    Tls::new(&Keyring::parse(&secret).expect("a secret"), true)
});

fn converse(mut connection: Connection) {
    if let Err(error) = ask(&mut connection) {
        match error {
            CallError::Rejected { message, .. } => check_message(&message),
            CallError::TimedOut(after) => panic!("{after:?} went by after the end of the stream"),
            _ => {}
        }
    }
}

fn ask(connection: &mut Connection) -> Result<(), CallError> {
    let _: ServerStatus = connection.call(Kind::Status, &())?;
    connection.start(Kind::SnapshotCreate, &[0])?;
    loop {
        let (header, body) = connection.next_reply()?;
        assert!(body.len() <= limits::MAX_BODY && body.len() == header.length as usize);
        if !header.has_more() {
            break;
        }
    }
    let id = connection.start(Kind::Read, &[0; 16])?;
    let mut target = [0; READ_LEN];
    let deadline = std::time::Instant::now() + TIMEOUT;
    let received = connection.receive_into(deadline, id, Kind::Read, &mut target)?;
    if let Some(received) = received {
        assert_eq!(
            connection.body(&received).len(),
            received.header.length as usize
        );
    }
    Ok(())
}

fn check_message(message: &str) {
    // An invalid byte is shown as three bytes.
    assert!(
        message.len() <= 3 * limits::MAX_MESSAGE,
        "a refusal of {} bytes",
        message.len()
    );
    assert!(
        !message.contains(char::is_control),
        "{message:?} could drive a terminal"
    );
}

/// A server that sends given bytes, whatever it receives.
struct Speaker {
    endpoint: Endpoint,
    said: Sender<Vec<u8>>,
}

static SPEAKER: LazyLock<Mutex<Speaker>> = LazyLock::new(|| Mutex::new(Speaker::start()));

impl Speaker {
    /// Listens on an abstract socket, which disappears with the process.
    fn start() -> Speaker {
        let endpoint = Endpoint::Unix(format!("mcomp-fuzz.{}", std::process::id()));
        let listener = Listener::bind(&endpoint).expect("a name of our own");
        let (said, hears) = channel::<Vec<u8>>();
        let speak = move || {
            for words in hears {
                let mut stream = listener.accept().expect("the connection of the client");
                // The client may have closed the connection.
                let _ = stream.write_all(&words);
                stream.finish_writing();
                // Unread bytes would reset the connection, and the client would lose those that
                // were sent.
                let mut heard = [0; 4096];
                while stream.read(&mut heard).is_ok_and(|count| count > 0) {}
            }
        };
        thread::Builder::new()
            .name("speaker".into())
            .spawn(speak)
            .expect("a thread");
        Speaker { endpoint, said }
    }
}

/// The seeds of [`connection`].
pub fn connection_seeds() -> Vec<Seed> {
    let reply = |kind: Kind, id: u64, more: u16| Header {
        kind: kind as u8,
        flags: flags::REPLY | more,
        request_id: id,
        restore_epoch: 1,
        ..Header::default()
    };
    let welcome = frame(reply(Kind::Hello, 1, 0), &encode(&a_welcome()), false);
    let status = frame(reply(Kind::Status, 2, 0), &encode(&a_status()), true);
    let progress = frame(reply(Kind::SnapshotProgress, 3, flags::MORE), &[1, 2], true);
    let created = frame(reply(Kind::SnapshotCreate, 3, 0), &[0], true);
    let read = frame(reply(Kind::Read, 4, 0), &[7; READ_LEN], true);
    let rejection = |kind: Kind, id, message| {
        let mut out = Vec::new();
        error_frame(&mut out, kind as u8, id, Status::Busy, message);
        out
    };
    let asked = [&welcome[..], &status, &progress, &created].concat();
    // A record with a TLS 1.3 ServerHello: its random, no session ID, AES-128-GCM, and the
    // extensions `supported_versions` and `key_share`.
    let server_hello = [
        &b"\x16\x03\x03\x00\x5a\x02\x00\x00\x56\x03\x03"[..],
        &[3; 32],
        b"\x00\x13\x01\x00\x00\x2e\x00\x2b\x00\x02\x03\x04\x00\x33\x00\x24\x00\x1d\x00\x20",
        &[4; 32],
    ]
    .concat();
    let long = frame(
        Header {
            status: 6,
            ..reply(Kind::Hello, 1, 0)
        },
        &[b'x'; 2000],
        false,
    );
    let mut other_size = Vec::new();
    let mismatch = Mismatch::Size {
        process: 8192,
        client: 4096,
    };
    Rejection::wrong_cluster(mismatch, "k differs".into())
        .emit(&mut other_size, reply(Kind::Hello, 1, 0));
    let seed = |corrected: u8, stream: &[u8]| [&[corrected], stream].concat();
    vec![
        ("all_is_well", seed(1, &[&asked[..], &read].concat())),
        ("wrong_checksum", seed(0, &[&asked[..], &read].concat())),
        (
            "read_refused",
            seed(
                1,
                &[
                    &asked[..],
                    &rejection(Kind::Read, 4, "address 9 is outside"),
                ]
                .concat(),
            ),
        ),
        (
            "another_length",
            seed(
                1,
                &[&asked[..], &frame(reply(Kind::Read, 4, 0), b"short", true)].concat(),
            ),
        ),
        (
            "refused",
            seed(1, &rejection(Kind::Hello, 1, "too many connections")),
        ),
        ("other_size", seed(1, &other_size)),
        ("refused_at_length", seed(1, &long)),
        ("welcome_only", seed(1, &welcome)),
        ("plaintext_instead_of_tls", seed(3, &asked)),
        ("tls_server_hello", seed(2, &server_hello)),
        ("tls_alert", seed(2, b"\x15\x03\x03\x00\x02\x02\x2a")),
        (
            "secret_refused",
            seed(3, &rejection(Kind::Hello, 1, "this server has no secret")),
        ),
    ]
}
