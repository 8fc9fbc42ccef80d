//! Arguments of `mcomp gateway`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::{ParentFlag, value};

/// Arguments of `mcomp gateway`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Serves HTTP/1.1 until SIGTERM or Ctrl-C, and prints one line on stdout when it is ready. Gateways \
are stateless, so you can start any number of them. GET /openapi.json describes all routes, and \
GET / is a web page with a live map of the cluster.

Register N is a text stored in the 4096-byte block at address N x 4096. Write it with POST \
/write, and read it with GET /read/N. /v1/memory/PLACE is the memory at an address, a name, or \
NAME+64. Read it with GET and a Range, and write it with PUT, or with PATCH and a Content-Range. \
Reads support If-Match, and so do writes within 16 aligned bytes.

Every HTTP client acts with the gateway's key, so by default the gateway listens on a loopback \
address, and serves only its own user and root. Other users and proxies need --token-file, and \
every request must then send Authorization: Bearer TOKEN. Any other address requires that token, \
and a secret in mcomp.cfg.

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
    /// Maximum size of a request or response body
    #[arg(long, value_name = "SIZE", default_value = "1MiB", value_parser = body)]
    pub(crate) max_body: u64,
    /// Maximum number of connections; further ones get status 503
    #[arg(long, value_name = "N", default_value_t = 256)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) max_connections: u32,
    /// Close connections that are idle for this long
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = value::timeout)]
    pub(crate) idle_timeout: Duration,
    /// File with the token that every request must send
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Add buttons to the web page; using them requires the token from the printed URL or from
    /// --token-file
    #[arg(long, value_name = "BUTTONS", value_delimiter = ',')]
    pub(crate) allow: Vec<Buttons>,
    /// Disable the web page and the server polling that feeds it
    #[arg(long, conflicts_with = "allow")]
    pub(crate) no_page: bool,
    #[command(flatten)]
    pub(crate) parent: ParentFlag,
}

/// A group of buttons that `--allow` can enable on the gateway's web page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Buttons {
    /// Create snapshots
    Snapshots,
    /// Kill, freeze, thaw and start the servers run by `mcomp up` on this machine
    Faults,
}

/// Checks that `text` has the form `HOST:PORT`, without resolving the host name.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
fn listen(text: &str) -> Result<String, String> {
    let is_port =
        |port: &str| port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok();
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && is_port(port) => Ok(text.to_owned()),
        _ => Err(format!(
            "{text:?} is not host:port: write an address such as 127.0.0.1:8080"
        )),
    }
}

/// Upper limit for `--max-body`. Each connection may need several times the body size in memory.
const BODY_LEN_MAX: u64 = 1 << 30;

// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
fn body(text: &str) -> Result<u64, String> {
    match value::size(text)? {
        size @ 1..=BODY_LEN_MAX => Ok(size),
        _ => Err(format!("{text:?} is out of range: write 1 to 1GiB")),
    }
}
