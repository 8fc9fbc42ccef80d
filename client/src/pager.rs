//! The pager of this machine: its settings, and its start by the first program that needs it.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, channel};

use mcomp_pager::{MachinePager, MapError, PagerSettings, host_name};
use mcomp_process::{Descriptor, spawn_detached, thread};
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
    cache_bytes: Option<u64>,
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
        let failed = |error: io::Error| MapError::PagerStart(format!("{}: {error}", self.pager_program.display()));
        let (child, socket) = self.spawn_pager().map_err(failed)?;
        let (options, (sender, receiver)) = (control::encode(&self.for_pager()), channel());
        let reap = move || {
            // A pager that does not read its options ends with an error, which says more than these.
            let _ = (&*socket).write_all(&options);
            let _ = socket.shutdown(Shutdown::Write);
            if let Some(failure) = await_failure(child, &socket) {
                // The caller has left if the pager has worked for it.
                let _ = sender.send(failure);
            }
        };
        thread::spawn(c"mcomp-pager", reap).map_err(failed)?;
        Ok(receiver)
    }

    /// Returns the process, and a socket that leads to its stdin and stderr.
    fn spawn_pager(&self) -> io::Result<(Child, Descriptor<UnixStream>)> {
        let (near, far) = UnixStream::pair()?;
        let (near, far) = (Descriptor::from(near), OwnedFd::from(far));
        let mut command = Command::new(&self.pager_program);
        command.args(["pager", "--on-demand"]);
        command.stdin(far.try_clone()?).stderr(far);
        // `Stdio::null` would leave the pager without stdout if the program has none.
        command.stdout(File::options().write(true).open("/dev/null")?);
        Ok((spawn_detached(command)?, near))
    }
}

/// Waits for the end of a pager, and returns the reason if it has failed.
fn await_failure(mut pager: Child, stderr: &Descriptor<UnixStream>) -> Option<String> {
    let (mut output, mut part) = (Vec::new(), [0; 4096]);
    // Each read checks the descriptor, because the program may close it meanwhile.
    while let Ok(len @ 1..) = (&**stderr).read(&mut part) {
        output.extend_from_slice(&part[..len]);
    }
    let output = String::from_utf8_lossy(&output);
    let last_line = output.lines().last();
    match pager.wait() {
        Ok(status) if status.success() => None,
        Ok(status) => Some(format!("{status}: {}", last_line.unwrap_or_default())),
        // The program ignores SIGCHLD, or has reaped the process.
        Err(_) => last_line.map(str::to_owned),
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
            close_session: Box::new(drop),
        })
    }
}
