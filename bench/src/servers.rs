//! Clusters of mcomp for a run, with a secret as after `mcomp config init`. They are stopped, and
//! their memory is deleted, when they are dropped.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use mcomp_client::{Cluster, Options, Role, Space};
use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{ConnectError, Connection, Credentials, Endpoint, Timeouts};
use mcomp_test_support::scratch::{ScratchCluster, Shape};
use mcomp_wire::control::Hello;
use serde_json::Value;
use uuid::Uuid;

use crate::bench::Bench;
use crate::limits::ADMITTED_CONNECTIONS;
use crate::peer::Transport;
use crate::process::Process;
use crate::scratch::Scratch;

/// A running cluster. Dropping it stops the processes and deletes their memory.
#[derive(Debug)]
pub(crate) struct Servers {
    processes: Vec<Process>,
    /// It is dropped after the processes.
    cluster: ScratchCluster,
    space: Space,
    shape: Shape,
    config: PathBuf,
    secret: Option<PathBuf>,
    /// The setting `security.encrypt`, which servers and clients share.
    encrypt: bool,
    program: PathBuf,
}

/// Opens bare TCP connections to server 0, without the client library's pool and retries.
#[derive(Debug)]
pub(crate) struct Connector {
    endpoint: Endpoint,
    hello: Hello,
    tls: Option<Tls>,
}

impl Connector {
    /// Connects, and completes the handshake for a new client session.
    pub(crate) fn open(&self) -> Result<Connection, ConnectError> {
        let hello = Hello {
            session: Uuid::new_v4(),
            ..self.hello.clone()
        };
        let timeouts = Timeouts {
            connect: Duration::from_secs(2),
            request: Duration::from_secs(2),
        };
        let credentials = Credentials {
            tls: self.tls.as_ref(),
            ..Credentials::default()
        };
        Connection::open(&self.endpoint, &hello, timeouts, credentials)
    }
}

impl Servers {
    /// Starts `n` servers with `k_bytes` each.
    pub(crate) fn start(scratch: &Scratch, n: u32, k_bytes: u64) -> anyhow::Result<Servers> {
        let mut servers = Servers::prepare(scratch, n, k_bytes)?;
        for id in 0..n {
            servers.start_one(scratch, id)?;
        }
        Ok(servers)
    }

    /// Starts `n` servers with replicas. They may not be ready yet.
    pub(crate) fn start_replicated(
        scratch: &Scratch,
        n: u32,
        k_bytes: u64,
        replicas: u32,
    ) -> anyhow::Result<Servers> {
        let mut servers = Servers::configured(
            Shape {
                replicas,
                ..Shape::new(n, k_bytes)
            },
            scratch.folder(),
        )?;
        for id in 0..n {
            servers.start_one(scratch, id)?;
        }
        Ok(servers)
    }

    /// Starts `n` servers with their configuration and metadata in `folder`.
    pub(crate) fn start_in(
        scratch: &Scratch,
        n: u32,
        k_bytes: u64,
        folder: &Path,
    ) -> anyhow::Result<Servers> {
        let mut servers = Servers::configured(Shape::new(n, k_bytes), folder)?;
        for id in 0..n {
            servers.start_one(scratch, id)?;
        }
        Ok(servers)
    }

    /// Starts server `id` again after it has ended.
    pub(crate) fn restart_one(&mut self, scratch: &Scratch, id: u32) -> anyhow::Result<()> {
        self.start_one(scratch, id)?;
        // It replaces the process that has ended.
        self.processes.swap_remove(id as usize);
        Ok(())
    }

    /// Starts one server with `k_bytes` and `security.encrypt = false`. Its clients use the same
    /// setting, so their connections continue in plaintext after the TLS handshake.
    pub(crate) fn start_plaintext(scratch: &Scratch, k_bytes: u64) -> anyhow::Result<Servers> {
        let mut servers = Servers::prepare(scratch, 1, k_bytes)?;
        // The file ends with its `[security]` section.
        let mut config = OpenOptions::new().append(true).open(&servers.config)?;
        writeln!(config, "encrypt = false")?;
        servers.encrypt = false;
        servers.start_one(scratch, 0)?;
        Ok(servers)
    }

    /// Starts one server with `k_bytes` and without a secret, so that it uses no TLS at all.
    pub(crate) fn start_without_secret(scratch: &Scratch, k_bytes: u64) -> anyhow::Result<Servers> {
        let mut servers =
            Servers::configured_without_secret(Shape::new(1, k_bytes), scratch.folder())?;
        servers.start_one(scratch, 0)?;
        Ok(servers)
    }

    /// Writes the configuration without starting a process.
    fn prepare(scratch: &Scratch, n: u32, k_bytes: u64) -> anyhow::Result<Servers> {
        Servers::configured(Shape::new(n, k_bytes), scratch.folder())
    }

    /// Starts `n` servers and their snapshot processes with `mcomp up`. Snapshots are written to
    /// `folder`.
    pub(crate) fn up(
        scratch: &Scratch,
        n: u32,
        k_bytes: u64,
        folder: &Path,
    ) -> anyhow::Result<Servers> {
        let mut servers = Servers::configured(
            Shape {
                has_snapshotters: true,
                ..Shape::new(n, k_bytes)
            },
            folder,
        )?;
        servers.start_process(scratch, &["up"])?;
        Ok(servers)
    }

    /// Writes the configuration and its secret to `folder`, because snapshots are written beside
    /// them.
    fn configured(shape: Shape, folder: &Path) -> anyhow::Result<Servers> {
        let mut servers = Servers::configured_without_secret(shape, folder)?;
        let secret = servers.config.with_extension("secret");
        Keyring::random()?.store(&secret, "", false)?;
        let mut config = OpenOptions::new().append(true).open(&servers.config)?;
        writeln!(config, "[security]\nsecret_file = \"{}\"", secret.display())?;
        servers.secret = Some(secret);
        Ok(servers)
    }

    fn configured_without_secret(shape: Shape, folder: &Path) -> anyhow::Result<Servers> {
        let cluster = ScratchCluster::create().context("cannot make a scratch cluster")?;
        let limits = format!("[limits]\nmax_connections = {ADMITTED_CONNECTIONS}");
        let shape = shape.with("[snapshot]\nevery = \"off\"").with(&limits);
        let config = folder.join(format!("{}.cfg", cluster.name));
        let text = cluster.config_text(&shape);
        std::fs::write(&config, text)
            .with_context(|| format!("cannot write {}", config.display()))?;
        let space = Space::new(shape.k.parse()?, shape.n)
            .context("the address space does not fit into 64 bits")?;
        Ok(Servers {
            processes: Vec::new(),
            cluster,
            space,
            shape,
            config,
            secret: None,
            encrypt: true,
            program: program()?,
        })
    }

    /// Starts server `id`, and waits until it is ready.
    fn start_one(&mut self, scratch: &Scratch, id: u32) -> anyhow::Result<()> {
        self.start_process(scratch, &["server", "--id", &id.to_string()])
    }

    fn start_process(&mut self, scratch: &Scratch, words: &[&str]) -> anyhow::Result<()> {
        let process =
            Process::start_until_ready(scratch, "mcomp", &self.program, &self.args(words))?;
        self.processes.push(process);
        Ok(())
    }

    /// Runs a command of `mcomp`, and returns its output.
    pub(crate) fn command(&self, bench: &Bench, words: &[&str]) -> anyhow::Result<Value> {
        let args = self.args(&[words, &["--json"]].concat());
        let said = Process::run(&bench.scratch, "mcomp", &self.program, &args, || {
            bench.check_asked()
        })?;
        serde_json::from_str(&said)
            .with_context(|| format!("`mcomp {}` answered {said:?}", words.join(" ")))
    }

    fn args(&self, words: &[&str]) -> Vec<String> {
        let config = [
            "--config".to_owned(),
            self.config.to_string_lossy().into_owned(),
        ];
        words
            .iter()
            .map(|word| (*word).to_owned())
            .chain(config)
            .collect()
    }

    /// Makes a client with this transport, and one connection to each server for each thread.
    pub(crate) fn client(&self, transport: Transport, threads: usize) -> anyhow::Result<Cluster> {
        Ok(Cluster::with_options(self.options(transport, threads))?)
    }

    /// Options of such a client.
    fn options(&self, transport: Transport, threads: usize) -> Options {
        let addresses = (0..self.shape.n).map(|id| self.address(id));
        let mut options = Options::new(self.name(), self.space, addresses);
        options.replicas = self.shape.replicas;
        options.max_connections = threads;
        options.unix = transport != Transport::Tcp;
        options.segment = transport == Transport::Segment;
        options.secret_file = self.secret.clone();
        options.encrypt = self.encrypt;
        options
    }

    /// Makes a connector that authenticates with `keyring`.
    pub(crate) fn connector(&self, keyring: Option<&Keyring>) -> Connector {
        Connector {
            endpoint: Endpoint::Tcp(self.address(0)),
            hello: Hello::new(self.name(), Role::Client, 0, self.space.k()),
            tls: keyring.map(|keyring| Tls::new(keyring, self.encrypt)),
        }
    }

    /// Keys of the cluster, if it has a secret.
    pub(crate) fn keyring(&self) -> anyhow::Result<Option<Keyring>> {
        Ok(self.secret.as_deref().map(Keyring::load).transpose()?)
    }

    /// Name of the cluster.
    pub(crate) fn name(&self) -> &str {
        &self.cluster.name
    }

    /// Address of server `id`.
    fn address(&self, id: u32) -> String {
        self.cluster.address(id)
    }

    /// Paths of the segments.
    pub(crate) fn segments(&self) -> impl Iterator<Item = PathBuf> {
        (0..self.shape.n).map(|id| self.cluster.segment_path(id))
    }

    /// Process id of server `id`.
    pub(crate) fn pid(&self, id: usize) -> u32 {
        self.processes[id].pid()
    }

    /// Process ids of all servers.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(Process::pid).collect()
    }
}

/// Path of the `mcomp` that belongs to this executable.
fn program() -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe().context("cannot find this executable")?;
    let program = own.with_file_name("mcomp");
    if !program.is_file() {
        bail!(
            "{} does not exist: build the package mcomp-cli too, as scripts/bench/peers does",
            program.display()
        );
    }
    Ok(program)
}
