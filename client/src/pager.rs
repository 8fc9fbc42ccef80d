//! The pager of this machine: its settings, and its start by the first program that needs it.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use mcomp_pager::{MachinePager, MapError, PagerSettings, detach_process, host_name};
use mcomp_wire::{Space, control};
use serde::{Deserialize, Serialize};

use crate::{Checksum, Cluster, Error, Options, TlsFiles};

/// Options that a program passes to the pager that it starts. They need not come from a file.
#[derive(Serialize, Deserialize)]
struct InheritedOptions {
    cluster: String,
    k: u64,
    servers: Vec<String>,
    unix: bool,
    checksum: Option<bool>,
    secret_file: Option<PathBuf>,
    tls: Option<[PathBuf; 3]>,
    server_user: Option<u32>,
    pager: Option<String>,
    cache_bytes: u64,
}

impl Options {
    /// Reads the options that the library writes to the standard input of `mcomp pager --on-demand`.
    pub fn inherit(mut input: impl Read) -> Result<Options, Error> {
        let invalid = || Error::Options("the library and the command `mcomp` have different versions".to_owned());
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes).map_err(|error| Error::File(format!("cannot read the options: {error}")))?;
        let InheritedOptions { cluster, k, servers, unix, checksum, secret_file, tls, server_user, pager, cache_bytes } =
            control::decode(&bytes).map_err(|_| invalid())?;
        let space = Space::new(k, servers.len() as u32).ok_or_else(invalid)?;
        let checksum = checksum.map_or(Checksum::Auto, |is_on| if is_on { Checksum::On } else { Checksum::Off });
        let tls = tls.map(|[ca, cert, key]| TlsFiles { ca, cert, key });
        let defaults = Options::new(cluster, space, servers);
        Ok(Options { unix, checksum, secret_file, tls, server_user, pager, cache_bytes, ..defaults })
    }

    fn for_pager(&self) -> InheritedOptions {
        let Options {
            cluster, space, servers, unix, checksum, secret_file, tls, server_user, pager, cache_bytes, ..
        } = self.clone();
        let (k, checksum) = (space.k(), (checksum != Checksum::Auto).then_some(checksum == Checksum::On));
        let tls = tls.map(|TlsFiles { ca, cert, key }| [ca, cert, key]);
        InheritedOptions { cluster, k, servers, unix, checksum, secret_file, tls, server_user, pager, cache_bytes }
    }

    /// Name of the pager's socket. Programs share a pager if they list the same servers.
    pub(crate) fn pager_name(&self) -> String {
        format!("{}.{:08x}", self.cluster, crc32fast::hash(&control::encode(&(&self.servers, &self.pager))))
    }

    /// Starts a pager. The receiver gets a sentence if it ends with an error, and is disconnected when it has ended.
    pub(crate) fn start_pager(&self) -> Result<Receiver<String>, MapError> {
        let program = &self.pager_program;
        let failed = |error: io::Error| MapError::PagerStart(format!("{}: {error}", program.display()));
        let mut command = Command::new(program);
        command.args(["pager", "--on-demand"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = detach_process(&mut command).spawn().map_err(failed)?;
        let (options, (sender, receiver)) = (control::encode(&self.for_pager()), channel());
        let reap = move || {
            // A pager that does not read its options ends with an error, which says more than this one.
            let _ = child.stdin.take().expect("a pipe").write_all(&options);
            if let Some(output) = child.wait_with_output().ok().filter(|output| !output.status.success()) {
                let text = String::from_utf8_lossy(&output.stderr);
                // The caller has left if the pager has worked for it.
                let _ = sender.send(format!("{}: {}", output.status, text.lines().last().unwrap_or_default()));
            }
        };
        mcomp_process::thread::spawn(c"mcomp-pager", reap).map_err(failed)?;
        Ok(receiver)
    }
}

impl Cluster {
    /// Makes the pager for this user's programs on this machine, as `mcomp pager` does. Programs need not call this,
    /// because [`Cluster::map`] starts that command.
    ///
    /// # Errors
    ///
    /// `AddrInUse` if the pager runs already.
    pub fn pager(&self) -> io::Result<MachinePager> {
        let (options, cluster) = (self.pool(0).options(), self.clone());
        let connect = move |server, timeout| {
            let connected = cluster.listed_pool(server).and_then(|pool| {
                let connection = pool.connect_without_session(timeout)?;
                cluster.check_same_cluster(pool, &connection.handshake().welcome, timeout)?;
                Ok(connection)
            });
            connected.map_err(|error| error.to_string())
        };
        MachinePager::bind(PagerSettings {
            name: options.pager_name(),
            machine: options.pager.clone().unwrap_or_else(host_name),
            k_bytes: options.space.k(),
            cache_bytes: options.cache_bytes,
            connect: Box::new(connect),
        })
    }
}
