//! The messages between a program and the pager that it starts, `mcomp pager --on-demand`.
//!
//! The standard streams of the pager are one socket. The program writes its request, and shuts its
//! direction down. The pager writes a zero byte when programs can connect. If it ends without that
//! byte, its output is the reason.

use std::io::{self, Read, Write};
use std::path::{PathBuf, absolute};

use mcomp_wire::{Space, control};
use serde::{Deserialize, Serialize};

use crate::{Checksum, Error, Options, TlsFiles};

/// Byte with which a pager confirms its start. No text contains it.
pub(super) const CONFIRMATION: u8 = 0;

/// Request of a program for the pager of its job, as `mcomp pager --on-demand` receives it.
#[derive(Debug)]
pub struct PagerRequest {
    /// Options of the program. They need not come from a file. All paths are absolute.
    pub options: Options,
    /// Name under which the program looks for the pager.
    pub name: String,
}

#[derive(Serialize, Deserialize)]
struct EncodedRequest {
    name: String,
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

impl PagerRequest {
    /// Reads the request up to the end of `input`. The process must still have the working
    /// directory of the program.
    ///
    /// # Errors
    ///
    /// [`Error::Options`] for the request of another version.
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
            unix,
            checksum,
            secret_file,
            tls,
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
        // The first use of the file reports a path that leads nowhere.
        let resolve = |path: PathBuf| absolute(&path).unwrap_or(path);
        let secret_file = secret_file.map(resolve);
        let tls = tls
            .map(|paths| paths.map(resolve))
            .map(|[ca, cert, key]| TlsFiles { ca, cert, key });
        let defaults = Options::new(cluster, space, servers);
        let options = Options {
            unix,
            checksum,
            secret_file,
            tls,
            server_user,
            pager,
            cache_bytes,
            ..defaults
        };
        Ok(PagerRequest { options, name })
    }

    /// Tells the program that a pager has the name.
    ///
    /// # Errors
    ///
    /// The program has stopped waiting.
    pub fn confirm(mut output: impl Write) -> io::Result<()> {
        output.write_all(&[CONFIRMATION])
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let PagerRequest { options, name } = self;
        let Options {
            cluster,
            space,
            servers,
            unix,
            checksum,
            secret_file,
            tls,
            server_user,
            pager,
            cache_bytes,
            ..
        } = options;
        let k = space.k();
        let checksum = match checksum {
            Checksum::Auto => None,
            Checksum::On => Some(true),
            Checksum::Off => Some(false),
        };
        let tls = tls.map(|TlsFiles { ca, cert, key }| [ca, cert, key]);
        control::encode(&EncodedRequest {
            name,
            cluster,
            k,
            servers,
            unix,
            checksum,
            secret_file,
            tls,
            server_user,
            pager,
            cache_bytes,
        })
    }
}
