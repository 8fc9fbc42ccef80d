//! Raw sockets as a measured system: the client of [`crate::raw_server`].

use std::hint::black_box;
use std::rc::Rc;

use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use crate::peer::{Conn, Op, Peer, Transport, Work};
use crate::process::Process;
use crate::raw_request::head;
use crate::scratch::Scratch;
use crate::script::{Reply, Scripted};
use crate::socket::Address;

/// Length of the reply to a write.
const ACKNOWLEDGEMENT_BYTES: usize = 8;

/// Name of the rows with which others are compared.
pub(crate) const NAME: &str = "raw";

/// Name of the rows that show the effect of small socket buffers on large transfers.
pub(crate) const SMALL_BUFFERS_NAME: &str = "raw, 64 KiB buffers,";

/// Name of the rows that show the cost of encryption without any socket; see [`cipher`].
pub(crate) const CIPHER_NAME: &str = "raw AES-128-GCM";

/// Kinds of raw servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A thread for each connection, and the normal socket buffers, as in mcomp.
    Threads,
    /// Small fixed socket buffers on both sides, so that the data stays in the cache of a core.
    SmallBuffers,
}

impl Kind {
    fn buffer_bytes(self) -> Option<usize> {
        (self == Kind::SmallBuffers).then_some(64 << 10)
    }
}

/// A raw server with a transport.
#[derive(Debug)]
pub(crate) struct Raw {
    kind: Kind,
    process: Rc<Process>,
    address: Address,
}

impl Raw {
    /// Starts a server for both kinds of sockets.
    pub(crate) fn start(scratch: &Scratch, kind: Kind) -> anyhow::Result<Vec<Box<dyn Peer>>> {
        let tcp = scratch.free_address()?;
        let unix = scratch.unique("raw");
        let mut args = vec![
            "raw-server".to_owned(),
            format!("--tcp={tcp}"),
            format!("--unix={unix}"),
        ];
        if let Some(bytes) = kind.buffer_bytes() {
            args.push(format!("--buffer-bytes={bytes}"));
        }
        let program = std::env::current_exe()?;
        let process = Rc::new(Process::start_until_ready(
            scratch,
            "raw-server",
            &program,
            &args,
        )?);
        let addresses = [Address::Tcp(tcp), Address::Abstract(unix)];
        let peer = |address| {
            Box::new(Raw {
                kind,
                process: Rc::clone(&process),
                address,
            }) as Box<dyn Peer>
        };
        Ok(addresses.into_iter().map(peer).collect())
    }
}

impl Peer for Raw {
    fn name(&self) -> &str {
        match self.kind {
            Kind::Threads => NAME,
            Kind::SmallBuffers => SMALL_BUFFERS_NAME,
        }
    }

    fn transport(&self) -> Transport {
        self.address.transport()
    }

    fn pid(&self) -> u32 {
        self.process.pid()
    }

    fn does(&self, op: Op) -> bool {
        matches!(op, Op::Get | Op::Set | Op::Connect)
    }

    fn connect(&self, work: Work) -> anyhow::Result<Box<dyn Conn>> {
        let mut one = match work.op {
            Op::Set => head(work.size_bytes, ACKNOWLEDGEMENT_BYTES).to_vec(),
            _ => head(0, work.size_bytes).to_vec(),
        };
        let reply_bytes = if work.op == Op::Set {
            ACKNOWLEDGEMENT_BYTES
        } else {
            work.size_bytes
        };
        if work.op == Op::Set {
            one.resize(one.len() + work.size_bytes, 0x5a);
        }
        let reply = Reply::Bytes {
            count: reply_bytes * work.depth,
            begin: vec![0xa5],
        };
        let request = one.repeat(work.depth);
        let buffer_bytes = self.kind.buffer_bytes();
        if work.op == Op::Connect {
            let address = self.address.clone();
            return Ok(Box::new(move || {
                Scripted::connect(&address, request.clone(), reply.clone(), buffer_bytes)?.run()
            }));
        }
        Ok(Box::new(Scripted::connect(
            &self.address,
            request,
            reply,
            buffer_bytes,
        )?))
    }
}

/// Returns work that encrypts `bytes` with AES-128-GCM, in pieces as large as a TLS record. It
/// reuses one piece, which stays in the cache, so no TLS implementation on ring can be faster.
pub(crate) fn cipher(bytes: usize) -> impl Conn {
    let key = UnboundKey::new(&AES_128_GCM, &[3; 16]).expect("a key of 128 bits");
    let key = LessSafeKey::new(key);
    let mut record = vec![0x5a; 16 << 10];
    move || {
        for _ in 0..bytes / record.len() {
            // Reusing the nonce is harmless here, because we discard the ciphertext.
            let nonce = Nonce::assume_unique_for_key([0; 12]);
            let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut record);
            black_box(&tag.expect("a record is short enough for GCM"));
        }
        Ok(())
    }
}
