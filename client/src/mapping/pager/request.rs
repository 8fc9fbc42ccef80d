//! The startup protocol between a program and the pager process that it spawns,
//! `mcomp pager --on-demand`.
//!
//! The pager's standard streams are all connected to one socket. The program writes its request and
//! shuts down its sending side. The pager writes a zero byte once it accepts connections. If the
//! pager exits without writing that byte, its output is the error message.

use std::io::{self, Read, Write};
use std::path::{PathBuf, absolute};

use mcomp_wire::{Space, control};
use serde::{Deserialize, Serialize};

use crate::{Checksum, Error, Options};

/// The byte that a pager writes to report that it has started. It can't be confused with an error
/// message, because text contains no zero bytes.
pub(super) const CONFIRMATION: u8 = 0;

/// A program's request to start a pager, as received by `mcomp pager --on-demand`.
#[derive(Debug)]
pub struct PagerRequest {
    /// The client options of the program that starts the pager, including its current list of
    /// servers. We send them because they don't necessarily come from a file that the pager could
    /// read. All paths are absolute.
    pub options: Options,
    /// The name under which the program will look for the pager.
    pub name: String,
}

#[derive(Serialize, Deserialize)]
struct EncodedRequest {
    name: String,
    cluster: String,
    k: u64,
    servers: Vec<String>,
    config_file: Option<PathBuf>,
    unix: bool,
    checksum: Option<bool>,
    secret_file: Option<PathBuf>,
    encrypt: bool,
    server_user: Option<u32>,
    pager: Option<String>,
    cache_bytes: Option<u64>,
}

impl PagerRequest {
    /// Reads a request from `input`, up to end of file. Relative paths are resolved here, so the
    /// process must still be in the program's working directory.
    ///
    /// # Errors
    ///
    /// [`Error::Options`] if the request comes from a different version of the library.
    pub fn read(mut input: impl Read) -> Result<PagerRequest, Error> {
        let invalid = || {
            Error::Options("the library and the command `mcomp` have different versions".to_owned())
        };
        let mut bytes = Vec::new();
        input
            .read_to_end(&mut bytes)
            .map_err(|error| Error::File(format!("cannot read the options: {error}")))?;
        let EncodedRequest {
            name,
            cluster,
            k,
            servers,
            config_file,
            unix,
            checksum,
            secret_file,
            encrypt,
            server_user,
            pager,
            cache_bytes,
        } = control::decode(&bytes).map_err(|_| invalid())?;
        let space = Space::new(k, servers.len() as u32).ok_or_else(invalid)?;
        let checksum = match checksum {
            None => Checksum::Auto,
            Some(true) => Checksum::On,
            Some(false) => Checksum::Off,
        };
        // If the path can't be made absolute, keep it as it is. Opening the file will report the
        // problem.
        let secret_file = secret_file.map(|path| absolute(&path).unwrap_or(path));
        let defaults = Options::new(cluster, space, servers);
        let options = Options {
            config_file,
            unix,
            checksum,
            secret_file,
            encrypt,
            server_user,
            pager,
            cache_bytes,
            // The pager has its own rules for outages, which follow from its lease.
            fail_fast: true,
            ..defaults
        };
        Ok(PagerRequest { options, name })
    }

    /// Tells the program that a pager is now listening under the requested name.
    ///
    /// # Errors
    ///
    /// Fails if the program is no longer waiting.
    pub fn confirm(mut output: impl Write) -> io::Result<()> {
        output.write_all(&[CONFIRMATION])
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let PagerRequest { options, name } = self;
        let checksum = match options.checksum {
            Checksum::Auto => None,
            Checksum::On => Some(true),
            Checksum::Off => Some(false),
        };
        control::encode(&EncodedRequest {
            name,
            cluster: options.cluster,
            k: options.space.k(),
            servers: options.servers,
            config_file: options.config_file,
            unix: options.unix,
            checksum,
            secret_file: options.secret_file,
            encrypt: options.encrypt,
            server_user: options.server_user,
            pager: options.pager,
            cache_bytes: options.cache_bytes,
        })
    }
}
