//! The socket by which `mcomp-bench link` reaches the wire, from any machine. Each connection has
//! one request and one reply.

use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, thread};

use anyhow::Context;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::FOLDER;
use super::traffic::Link;
use super::wire::Wire;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) machine: u8,
    pub(super) change: Option<Change>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
pub(super) enum Change {
    /// Drop all packets from and to the machine in silence
    Cut,
    /// Carry its packets again
    Mend,
}

/// Starts the thread that serves requests.
pub(super) fn start(wire: Arc<Wire>) -> io::Result<()> {
    let listener = UnixListener::bind(socket_path())?;
    let serve_all = move || {
        for stream in listener.incoming().flatten() {
            // The caller reports a missing reply.
            let _ = serve(&wire, &stream);
        }
    };
    thread::Builder::new()
        .name("control".to_owned())
        .spawn(serve_all)
        .map(drop)
}

fn serve(wire: &Wire, stream: &UnixStream) -> serde_json::Result<()> {
    let request = serde_json::from_reader(stream)?;
    serde_json::to_writer(stream, &apply(wire, &request))
}

fn apply(wire: &Wire, request: &Request) -> Option<Link> {
    let mut traffic = wire.traffic();
    let link = traffic.links.get_mut(usize::from(request.machine))?;
    if let Some(change) = request.change {
        link.is_cut = change == Change::Cut;
    }
    Some(*link)
}

/// Returns the state of the link after the request.
pub(super) fn call(request: &Request) -> anyhow::Result<Link> {
    let connected = crate::socket::connect(&socket2::SockAddr::unix(socket_path())?);
    let stream: UnixStream =
        connected.context("cannot reach a lab: run this in `mcomp-bench lab`")?;
    serde_json::to_writer(&stream, request)?;
    stream.shutdown(Shutdown::Write)?;
    let link: Option<Link> = serde_json::from_reader(&stream)?;
    link.with_context(|| format!("there is no machine {}: raise --machines", request.machine))
}

fn socket_path() -> PathBuf {
    Path::new(FOLDER).join("control")
}
