//! Arguments of `mcomp gateway`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::{ParentFlag, value};

/// `mcomp gateway`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Serves HTTP/1.1 until SIGTERM or Ctrl-C, and prints one line on stdout when it is ready. A gateway is stateless: start \
any number of them. GET /openapi.json returns a description of all routes. GET / is a web page with a live map of \
the cluster.

Register N is text in the block of 4096 bytes at address N x 4096: write it with POST /write, and read it with GET \
/read/N. /v1/memory/PLACE is memory at an address, a name, or NAME+64: read it with GET and a Range, and write it with \
PUT, or with PATCH and a Content-Range. All of them support If-Match.

Every HTTP client acts with the gateway's key, so the gateway listens on a loopback address. Any other address requires \
a secret in mcomp.cfg and a token. Every request must then send the token: Authorization: Bearer TOKEN.

Examples:
  mcomp gateway
  mcomp gateway --allow snapshots,faults
  mcomp gateway --listen 127.0.0.1:9000 --max-body 16MiB
  curl -H 'Content-Type: application/json' -d '{\"addr\":7,\"value\":\"hello\"}' \\
    http://127.0.0.1:8080/write
  curl http://127.0.0.1:8080/read/7
  curl -T page.bin http://127.0.0.1:8080/v1/memory/results
  curl -r 0-4095 http://127.0.0.1:8080/v1/memory/0x1000")]
pub(crate) struct GatewayArgs {
    /// Listen on this address; port 0 selects a free port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8080", value_parser = listen)]
    pub(crate) listen: String,
    /// Limit the body of a request or response
    #[arg(long, value_name = "SIZE", default_value = "1MiB", value_parser = body)]
    pub(crate) max_body: u64,
    /// Limit the number of connections; further ones get status 503
    #[arg(long, value_name = "N", default_value_t = 256)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) max_connections: u32,
    /// Close a connection after this time without a request
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = value::timeout)]
    pub(crate) idle_timeout: Duration,
    /// File with the token that every request must send
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Add buttons to the web page; they need the token in the printed address, or that of
    /// --token-file
    #[arg(long, value_name = "BUTTONS", value_delimiter = ',')]
    pub(crate) allow: Vec<Buttons>,
    /// Leave out the web page, and the polling of servers for it
    #[arg(long, conflicts_with = "allow")]
    pub(crate) no_page: bool,
    #[command(flatten)]
    pub(crate) parent: ParentFlag,
}

/// A group of buttons on the web page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Buttons {
    /// Create snapshots
    Snapshots,
    /// Kill, freeze, thaw and start the servers of `mcomp up` on this machine
    Faults,
}

/// Checks that a text is `HOST:PORT`. The host name is resolved later.
// clap only displays the error.
// ast-grep-ignore: string-error
fn listen(text: &str) -> Result<String, String> {
    let is_port =
        |port: &str| port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok();
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && is_port(port) => Ok(text.to_owned()),
        _ => Err(format!(
            "{text:?} is not host:port: write for instance 127.0.0.1:8080"
        )),
    }
}

/// Maximum of `--max-body`, because every connection may need this memory several times.
const BODY_LEN_MAX: u64 = 1 << 30;

// clap only displays the error.
// ast-grep-ignore: string-error
fn body(text: &str) -> Result<u64, String> {
    match value::size(text)? {
        size @ 1..=BODY_LEN_MAX => Ok(size),
        _ => Err(format!("{text:?} is out of range: write 1 to 1GiB")),
    }
}
