//! Blocking sockets with frames: TCP, TLS, and Unix sockets in the abstract namespace.
//!
//! Promises:
//! - A frame is returned only after its header and body have been checked.
//! - A size that the peer chose is compared with a limit before memory is allocated for it.
//! - The [`Watchdog`] cuts off a peer that stops inside a frame or does not read its replies. This
//!   adds no system call to a request.
//! - Every wait on the client's side has a deadline, and the program can cancel it.
//! - A process that accepts connections survives too many of them, and a lack of file descriptors
//!   or threads.
//! - Another user of the machine cannot take the name of a Unix socket away: see [`socket_name`].
//!
//! Leaves out: the meaning of messages, which servers, clients and snapshot processes define.

mod accept;
pub mod auth;
pub mod bundle;
mod call_error;
mod cancel;
mod clock;
mod connection;
mod credentials;
mod dialer;
mod frame;
pub mod http;
pub mod in_effect;
mod origin;
mod peer;
pub mod private;
mod probe;
mod socket;
pub mod socket_name;
mod socket_users;
mod spinning;
mod stream;
pub mod tls;

pub use accept::acceptor::{AcceptError, ConnectionHandler, accept};
pub use accept::admission::{
    Admission, AdmissionStep, FrameKeys, UnprovenBytes, admit_without_secret,
};
pub use accept::connection_limit::{ConnectionLimiter, ConnectionPermit, LimitReached};
pub use accept::listener::{
    KeptListeners, ListenError, ListenScope, Listener, is_absent_address, listen_advice,
};
pub use accept::rejections::{Rejection, RejectionCause, RejectionCounters};
pub use accept::waiting_room::Accepted;
pub use accept::watchdog::{Phase, Watch, Watchdog, WatchdogLimits};
pub use call_error::CallError;
pub use cancel::{Cancellation, Cancelled, HelperThreads};
pub use clock::boot_time;
pub use connection::{ConnectError, Connection, HandshakeInfo, Timeouts};
pub use credentials::Credentials;
pub use dialer::{Dialer, PeerAddress, Sockets};
pub use frame::{
    FillResult, FrameEncoder, ReceiveBuffer, ReceivedFrame, begin_frame, error_frame, finish_frame,
};
pub use origin::PeerOrigin;
pub use peer::{PeerProcess, own_user};
pub use probe::{Acceptance, probe};
pub use socket::dial::resolve;
pub use socket::local::{is_local, is_loopback, is_open_to_others, unix_name};
pub use socket::no_signal::receive_error;
pub use socket::socket_table::{SocketEntry, tcp_sockets};
pub use socket_users::may_omit_macs;
pub use spinning::BusyPollSocket;
pub use stream::{Endpoint, SocketState, Stream};
