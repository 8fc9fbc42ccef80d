//! Framed connections over blocking sockets, secured by TLS 1.3. The sockets are TCP, or Unix
//! sockets in Linux's abstract namespace.
//!
//! A *frame* is one message on the wire: a fixed-size header and a body. This crate moves frames
//! and checks their integrity. Apart from the handshake, it leaves their meaning to the servers,
//! clients and snapshot processes that use it.
//!
//! # Life of a connection
//!
//! 1. A client's [`Dialer`] resolves the server's address and connects, optionally preferring a
//!    Unix socket if the server is on the same machine.
//! 2. The server's [`accept()`] loop checks the connection limits, and gives the connection its own
//!    thread once the first byte has arrived and one of the [`HandshakeSlots`] is available.
//! 3. If the cluster has a secret, both sides authenticate in a [`tls`] handshake.
//! 4. The client sends a HELLO frame, which the server checks with [`admit`] and answers with a
//!    WELCOME. In these frames, they can agree to stop encrypting (see [`may_use_plaintext`]).
//! 5. The client sends requests through its [`Connection`]. Both sides parse frames with a
//!    [`ReceiveBuffer`] and build them with a [`FrameEncoder`].
//!
//! The crate also reads secret files and [`bundle`]s, replaces files safely ([`AtomicFile`]), and
//! contains a minimal [`http`] server for metrics and the [`Backoff`] of all retry loops.
//!
//! # Guarantees
//!
//! - A frame is handed to the caller only after its header and checksum have been verified.
//! - We never allocate memory for a length that a peer sent without first checking it against a
//!   limit. The protocol's limits are in `mcomp_wire::limits`.
//! - Every wait on the client side has a deadline. If the connection was opened with a
//!   [`Cancellation`], the program can also abort the wait.
//! - On the server side, the [`Watchdog`] disconnects a peer that stalls in the middle of a frame
//!   or doesn't read its replies. It adds no system call to a request.
//! - On both sides, a transfer doesn't time out while its bytes move ([`TransferDeadline`]).
//! - A process that accepts connections survives connection floods, and running out of file
//!   descriptors or threads. The [`HandshakeLimiter`] bounds the CPU time of failing handshakes.
//! - A process without a secret can't authenticate remote peers, so it listens only on loopback
//!   addresses and Unix sockets (see [`ListenScope`]), and serves only its own user and root.
//!
//! # Design decisions
//!
//! - Our Unix sockets live in the abstract namespace, so that a crash leaves no socket file behind.
//!   The drawback is that any local user can bind any name. If its name is taken, a process
//!   therefore listens on a random one, which its peers look up in the kernel's socket table (see
//!   [`socket_name`]).
//! - To reload keys or limits, a process restarts its service without exiting. Settings are
//!   therefore constants on the data path, and no connection outlives the key that authenticated
//!   it. [`KeptListeners`] keeps the listening sockets open across that restart, and [`in_effect`]
//!   remembers the secret that the process has validated.

mod accept;
pub mod auth;
mod backoff;
pub mod bundle;
mod call_error;
mod cancel;
mod clock;
mod connection;
mod copy_speed;
mod credentials;
mod dialer;
mod frame;
pub mod http;
pub mod in_effect;
mod origin;
mod peer;
mod plaintext;
pub mod private;
mod server_trust;
mod socket;
pub mod socket_name;
mod spinning;
mod stream;
pub mod tls;
mod waits;

pub use accept::acceptor::{ConnectionHandler, accept};
pub use accept::admission::admit;
pub use accept::connection_limit::{ConnectionLimiter, ConnectionPermit};
pub use accept::handshake_limit::HandshakeLimiter;
pub use accept::handshake_slots::{HandshakeSlot, HandshakeSlots};
pub use accept::listener::{
    KeptListeners, ListenError, ListenScope, Listener, is_absent_address, listen_advice,
};
pub use accept::rejections::{AcceptError, Rejection, RejectionCause, RejectionCounters};
pub use accept::waiting_room::Accepted;
pub use accept::watchdog::{Phase, Watch, Watchdog, WatchdogLimits};
pub use backoff::Backoff;
pub use call_error::CallError;
pub use cancel::{Cancellation, Cancelled, HelperThreads};
pub use clock::boot_time;
pub use connection::probe::{Acceptance, probe};
pub use connection::{ConnectError, Connection, HandshakeInfo, Timeouts};
pub use credentials::Credentials;
pub use dialer::lost_servers::LostServers;
pub use dialer::{Dialer, PeerAddress, Sockets};
pub use frame::{
    FillResult, FrameEncoder, ReceiveBuffer, ReceivedFrame, begin_frame, error_frame, finish_frame,
    keepalive_frame,
};
pub use origin::PeerOrigin;
pub use peer::{PeerProcess, UntrustedPeer, check_own_user_or_root, own_user};
pub use plaintext::may_use_plaintext;
pub use private::atomic_file::AtomicFile;
pub use server_trust::ServerTrust;
pub use socket::dial::refuses_connections;
pub use socket::local::{is_local, is_loopback, is_open_to_others, unix_name};
pub use socket::no_signal::receive_error;
pub use socket::resolver::resolve;
pub use socket::socket_table::{SocketEntry, tcp_sockets};
pub use socket::state::{SocketState, WriteProgress};
pub use spinning::BusyPollSocket;
pub use stream::dead_path::DEAD_PATH_SILENCE;
pub use stream::deadline::{TransferDeadline, slowest_transfer};
pub use stream::{Endpoint, Stream};
