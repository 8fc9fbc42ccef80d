//! A cluster of real processes, with its configuration in a scratch folder.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use mcomp_client::{Cluster as Client, Error};
use mcomp_net::auth::Keyring;
use mcomp_test_support::scratch::{SHM, ScratchCluster, Shape};
use rustix::process::Signal;

use super::patient::{is_patient, raise_timeouts, scale_own_timeouts};
use super::process::{freeze, mcomp, send_signal, wait_for_exit, with_prefix};
use super::{Network, TIMEOUT, pause_between_polls, wait_until};

/// The configuration of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    shape: Shape,
    env: Vec<(String, String)>,
    secret: Option<Keyring>,
    has_network: bool,
    has_disk: bool,
}

impl Setup {
    /// `n` servers with `k` of memory each, for example `"64KiB"`.
    pub(crate) fn new(n: u32, k: &str) -> Setup {
        let shape = Shape {
            has_snapshotters: true,
            ..Shape::new(n, k)
        };
        Setup {
            shape,
            env: Vec::new(),
            secret: None,
            has_network: false,
            has_disk: true,
        }
    }

    /// More lines of mcomp.cfg, for example a section `[limits]`. A timeout that is set here keeps
    /// its value in a patient test.
    pub(crate) fn with(mut self, lines: &str) -> Setup {
        self.shape = self.shape.with(lines);
        self
    }

    /// A secret for all processes and clients.
    pub(crate) fn secret(mut self, keyring: &Keyring) -> Setup {
        self.secret = Some(keyring.clone());
        self.with("[security]\nsecret_file = \"mcomp.secret\"")
    }

    /// The number of replicas of each block.
    pub(crate) fn replicated(mut self, replicas: u32) -> Setup {
        self.shape.replicas = replicas;
        self
    }

    /// Connects the servers through a [`Network`] with faults.
    pub(crate) fn breakable(mut self) -> Setup {
        self.has_network = true;
        self
    }

    /// Keeps the scratch folder in memory. A shared disk can stall for seconds, which is a fault
    /// for the metadata.
    pub(crate) fn without_disk(mut self) -> Setup {
        self.has_disk = false;
        self
    }

    /// An environment variable for all processes of the cluster.
    pub(crate) fn env(mut self, name: &str, value: &str) -> Setup {
        self.env.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Writes mcomp.cfg into a scratch folder, and starts nothing.
    pub(crate) fn prepare(self) -> Cluster {
        Cluster::prepare(self)
    }

    /// Starts all servers, and waits until they are ready.
    pub(crate) fn start_servers(self) -> Cluster {
        let mut cluster = self.prepare();
        cluster.start_all_servers();
        cluster
    }

    /// Starts all servers and all snapshot processes.
    pub(crate) fn start(self) -> Cluster {
        let mut cluster = self.start_servers();
        for id in 0..cluster.n {
            cluster.start_snapshotter(id);
        }
        cluster
    }
}

/// A cluster of real processes. Its name, folder, addresses and mcomp.cfg are those of a
/// [`ScratchCluster`].
pub(crate) struct Cluster {
    pub(crate) n: u32,
    env: Vec<(String, String)>,
    servers: Vec<Option<Child>>,
    snapshotters: Vec<Option<Child>>,
    network: Option<Network>,
    scratch: ScratchCluster,
}

impl Deref for Cluster {
    type Target = ScratchCluster;

    fn deref(&self) -> &ScratchCluster {
        &self.scratch
    }
}

/// Configuration and files.
impl Cluster {
    fn prepare(setup: Setup) -> Cluster {
        scale_own_timeouts();
        let parent = if setup.has_disk {
            std::env::temp_dir()
        } else {
            SHM.into()
        };
        let scratch = ScratchCluster::create_in(parent).expect("a scratch cluster");
        let addresses = (0..setup.shape.n).map(|id| scratch.address(id));
        let network = setup
            .has_network
            .then(|| Network::between(addresses.collect()));
        let env = setup.env.clone();
        let mut cluster = Cluster {
            n: 0,
            env,
            servers: Vec::new(),
            snapshotters: Vec::new(),
            network,
            scratch,
        };
        cluster.configure(&setup);
        cluster
    }

    /// Adopts the number of servers, and writes the files of the configuration.
    fn configure(&mut self, setup: &Setup) {
        self.n = setup.shape.n;
        self.servers.resize_with(self.n as usize, || None);
        self.snapshotters.resize_with(self.n as usize, || None);
        let mut shape = setup.shape.clone();
        if is_patient() {
            raise_timeouts(&mut shape.sections);
        }
        self.write_config(&shape);
        if self.network.is_some() {
            for id in 0..self.n {
                self.write_config_of_server(id, &shape);
            }
        }
        if let Some(keyring) = &setup.secret {
            keyring
                .store(&self.secret_path(), "", true)
                .expect("the secret is written");
        }
    }

    fn write_config_of_server(&self, own: u32, shape: &Shape) {
        let mut text = self.config_text(shape);
        for other in (0..self.n).filter(|other| *other != own) {
            let [direct, indirect] = [self.address(other), self.network().address(own, other)];
            text = text.replace(&format!("\"{direct}\""), &format!("\"{indirect}\""));
        }
        fs::write(self.config_of_server(own), text).expect("mcomp.cfg is written");
    }

    /// The mcomp.cfg of server `id`. With a [`Network`] it has its own, with the network's
    /// addresses of the others.
    fn config_of_server(&self, id: u32) -> PathBuf {
        if self.network.is_some() {
            self.dir.path().join(format!("server-{id}.cfg"))
        } else {
            self.config_path().to_owned()
        }
    }

    /// The network between the servers, if [`Setup::breakable`] was set.
    pub(crate) fn network(&self) -> &Network {
        self.network.as_ref().expect("the setup is breakable")
    }

    /// Kills all processes, removes all memory and metadata, and writes another mcomp.cfg.
    /// Snapshots remain.
    pub(crate) fn reset(&mut self, setup: Setup) {
        self.kill_processes();
        self.remove_segments();
        let _ = fs::remove_dir_all(self.metadata_dir());
        self.env = setup.env.clone();
        self.configure(&setup);
    }

    /// Adds a server to mcomp.cfg, without starting it.
    pub(crate) fn add_server_to_config(&mut self, mut setup: Setup) {
        setup.shape.n = self.n + 1;
        self.configure(&setup);
    }

    pub(crate) fn secret_path(&self) -> PathBuf {
        self.dir.path().join("mcomp.secret")
    }

    /// Gives `user` a private file with the client's key, and returns its path. Only root can.
    pub(crate) fn give_client_key_to(&self, user: u32) -> PathBuf {
        let path = self.dir.path().join(format!("{user}.secret"));
        let keyring = Keyring::load(&self.secret_path()).expect("the cluster has a secret");
        let key = keyring.only(&[mcomp_wire::Role::Client]).expect("a key");
        key.store(&path, "", true).expect("the key is written");
        std::os::unix::fs::chown(&path, Some(user), None).expect("the test runs as root");
        path
    }

    pub(crate) fn snapshot_dir(&self) -> PathBuf {
        self.dir.path().join("snapshots")
    }

    pub(crate) fn metadata_dir(&self) -> PathBuf {
        self.dir.path().join("metadata")
    }

    /// The messages of a process on stderr. `role` is `server` or `snapshotter`.
    pub(crate) fn log(&self, role: &str, id: u32) -> String {
        fs::read_to_string(self.log_path(role, id)).unwrap_or_default()
    }

    fn log_path(&self, role: &str, id: u32) -> PathBuf {
        self.dir.path().join(format!("{role}-{id}.log"))
    }
}

/// Clients and commands.
impl Cluster {
    /// A new client.
    pub(crate) fn client(&self) -> Client {
        Client::with_options(self.client_options()).expect("a client")
    }

    /// A new client that uses TCP only, as if it were on another machine.
    pub(crate) fn remote_client(&self) -> Client {
        let mut options = self.client_options();
        (options.segment, options.unix) = (false, false);
        Client::with_options(options).expect("a client")
    }

    /// The options of a program, but with the shorter default timeout of commands, because timed tests
    /// wait for a call to fail.
    fn client_options(&self) -> mcomp_client::Options {
        mcomp_client::Options {
            fail_fast: false,
            ..mcomp_client::Options::for_command(&self.config())
        }
    }

    /// An `mcomp` command for this cluster.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        self.command_with_config(self.config_path(), args)
    }

    fn command_with_config(&self, config: &Path, args: &[&str]) -> Command {
        let mut command = mcomp(args);
        command
            .arg("--config")
            .arg(config)
            .current_dir(self.dir.path());
        command.envs(self.variables());
        command
    }

    /// The environment variables of all processes of the cluster.
    pub(crate) fn variables(&self) -> impl Iterator<Item = (&String, &String)> {
        self.env.iter().map(|(name, value)| (name, value))
    }

    /// Runs an `mcomp` command.
    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().expect("mcomp runs")
    }

    /// Runs an `mcomp` command that must succeed, and returns its stdout.
    pub(crate) fn ok(&self, args: &[&str]) -> Vec<u8> {
        let output = self.run(args);
        assert!(output.status.success(), "mcomp {args:?}: {output:?}");
        output.stdout
    }

    /// Runs an `mcomp` command that must exit with `code`.
    pub(crate) fn exits(&self, code: i32, args: &[&str]) -> Output {
        let output = self.run(args);
        assert_eq!(
            output.status.code(),
            Some(code),
            "mcomp {args:?}: {output:?}"
        );
        output
    }

    /// Gets the cluster's first allocation over with, which would fail after a write by plain
    /// address. Later allocations take such memory.
    pub(crate) fn allocate_and_free(&self) {
        let spec = mcomp_client::meta::AllocationSpec {
            size: mcomp_wire::BLOCK_SIZE,
            ..Default::default()
        };
        let session = self.client().session().expect("a session");
        let addr = session.allocate(spec).expect("an allocation").addr;
        session.free(addr, None).expect("a free");
    }

    /// Waits until every server serves all of its memory.
    pub(crate) fn wait_until_serving(&self) {
        let (client, mut printed) = (self.client(), Vec::new());
        wait_until("every server serves all of its memory", || {
            let statuses = client.admin().statuses();
            let serving = mcomp_client::admin::ServerState::Serving;
            let is_serving = statuses
                .iter()
                .all(|status| status.as_ref().is_ok_and(|status| status.state == serving));
            let states: Vec<String> = statuses
                .into_iter()
                .map(|status| {
                    status.map_or_else(|error| error.to_string(), |status| status.state.to_string())
                })
                .collect();
            if states != printed {
                eprintln!("servers: {}", states.join(", "));
                printed = states;
            }
            is_serving
        });
    }
}

/// Processes. Start them from the thread of the test, because a child dies with the thread that has
/// started it.
impl Cluster {
    /// Starts all servers, and waits until they are ready. On a loaded machine, the first election
    /// takes seconds.
    pub(crate) fn start_all_servers(&mut self) {
        for id in 0..self.n {
            self.start_server(id);
        }
        // A single server is normally ready when it prints its first line. After a stall, that line
        // can say "not ready", so a patient test asks as well.
        if self.n > 1 || is_patient() {
            self.wait_until_ready();
        }
    }

    /// Waits until each server is ready, or rejects this configuration.
    pub(crate) fn wait_until_ready(&self) {
        let client = self.client();
        for id in 0..self.n {
            wait_until("the server is ready", || match client.admin().status(id) {
                Ok(status) => status.is_ready(),
                Err(error) => !matches!(error, Error::Unavailable(_) | Error::Timeout(_)),
            });
        }
    }

    /// Starts server `id`, and waits until it replies. It is ready only when a majority of the
    /// servers runs.
    pub(crate) fn start_server(&mut self, id: u32) {
        if self.n == 1 {
            return drop(self.start_server_with_prefix(&[], id));
        }
        self.spawn_server(&[], id);
    }

    /// Starts server `id` with a command prefix, and waits only until it replies.
    pub(crate) fn spawn_server(&mut self, prefix: &[&str], id: u32) {
        let mut child = self.spawn_process(&self.config_of_server(id), prefix, "server", id);
        // The server ignores a closed stdout.
        drop(child.stdout.take());
        let options = mcomp_client::Options {
            timeout: TIMEOUT,
            has_fixed_servers: true,
            ..mcomp_client::Options::from_config(&self.config())
        };
        let client = Client::with_options(options).expect("a client");
        wait_until("the server replies", || match client.admin().status(id) {
            Ok(status) => status.pid == child.id(),
            Err(Error::Unavailable(_)) => match child.try_wait().expect("a child") {
                Some(status) => panic!(
                    "server {id} did not start: {status}\n{}",
                    self.log("server", id)
                ),
                None => false,
            },
            // It replies, and rejects this configuration.
            Err(_) => true,
        });
        self.servers[id as usize] = Some(child);
    }

    /// Starts server `id` with a command prefix; see [`with_prefix`]. Waits until it is ready, or
    /// waits for other servers. Returns its first line.
    pub(crate) fn start_server_with_prefix(&mut self, prefix: &[&str], id: u32) -> String {
        let (child, ready) = self.start_process(prefix, "server", id);
        self.servers[id as usize] = Some(child);
        ready
    }

    /// Stops server `id` with SIGTERM and starts it again. Returns the first line of the new
    /// process.
    pub(crate) fn restart_server(&mut self, id: u32) -> String {
        self.stop_server(id);
        self.start_server_with_prefix(&[], id)
    }

    /// Starts server `id` with another mcomp.cfg. The running process of this server continues, and
    /// is returned.
    pub(crate) fn start_server_elsewhere(
        &mut self,
        id: u32,
        config: &Path,
        prefix: &[&str],
    ) -> ReplacedServer {
        let (child, _) = self.start_process_with_config(config, prefix, "server", id);
        ReplacedServer(self.servers[id as usize].replace(child).into())
    }

    /// Starts snapshot process `id`, and waits until it is ready.
    pub(crate) fn start_snapshotter(&mut self, id: u32) {
        self.start_snapshotter_with_prefix(&[], id);
    }

    /// Starts snapshot process `id` with a command prefix; see [`with_prefix`].
    pub(crate) fn start_snapshotter_with_prefix(&mut self, prefix: &[&str], id: u32) {
        let (child, _) = self.start_process(prefix, "snapshotter", id);
        self.snapshotters[id as usize] = Some(child);
    }

    /// Starts all snapshot processes. The master reaches the servers through the returned network,
    /// in which its id is `n`.
    pub(crate) fn start_snapshotters_behind_network(&mut self) -> Network {
        let servers = (0..self.n).map(|id| self.address(id));
        let network = Network::between(servers.chain([self.address(0)]).collect());
        let mut text = fs::read_to_string(self.config_path()).expect("mcomp.cfg");
        for id in 0..self.n {
            let [direct, indirect] = [self.address(id), network.address(self.n, id)];
            text = text.replace(&format!("\"{direct}\""), &format!("\"{indirect}\""));
        }
        let config = self.dir.path().join("master.cfg");
        fs::write(&config, text).expect("mcomp.cfg is written");
        self.snapshotters[0] = Some(
            self.start_process_with_config(&config, &[], "snapshotter", 0)
                .0,
        );
        for id in 1..self.n {
            self.start_snapshotter(id);
        }
        network
    }

    /// Kills server `id` with SIGKILL.
    pub(crate) fn kill_server(&mut self, id: u32) {
        end(&mut self.servers[id as usize], Signal::KILL);
    }

    /// Stops server `id` with SIGTERM. It must exit with code 0.
    pub(crate) fn stop_server(&mut self, id: u32) {
        let code = end(&mut self.servers[id as usize], Signal::TERM);
        assert_eq!(
            code,
            Some(0),
            "server {id} stops\n{}",
            self.log("server", id)
        );
    }

    /// Waits until server `id` ends by itself. It must exit with code 0.
    pub(crate) fn await_end_of_server(&mut self, id: u32) {
        let code = exit_code(&mut self.servers[id as usize].take().expect("the server ran"));
        assert_eq!(
            code,
            Some(0),
            "server {id} ends\n{}",
            self.log("server", id)
        );
    }

    /// Waits until snapshot process `id` ends by itself. It must exit with code 0.
    pub(crate) fn await_end_of_snapshotter(&mut self, id: u32) {
        let code = exit_code(
            &mut self.snapshotters[id as usize]
                .take()
                .expect("the snapshot process ran"),
        );
        assert_eq!(
            code,
            Some(0),
            "snapshot process {id} ends\n{}",
            self.log("snapshotter", id)
        );
    }

    /// Kills snapshot process `id` with SIGKILL.
    pub(crate) fn kill_snapshotter(&mut self, id: u32) {
        end(&mut self.snapshotters[id as usize], Signal::KILL);
    }

    /// Stops snapshot process `id` with SIGTERM. It must exit with code 0.
    pub(crate) fn stop_snapshotter(&mut self, id: u32) {
        let code = end(&mut self.snapshotters[id as usize], Signal::TERM);
        assert_eq!(
            code,
            Some(0),
            "snapshot process {id} stops\n{}",
            self.log("snapshotter", id)
        );
    }

    /// Signals all snapshot processes at once, and checks that each exits with 0.
    pub(crate) fn stop_snapshotters_together(&mut self) {
        for child in self.snapshotters.iter().flatten() {
            send_signal(child.id(), Signal::TERM);
        }
        for mut child in self.snapshotters.iter_mut().filter_map(Option::take) {
            assert_eq!(exit_code(&mut child), Some(0));
        }
    }

    /// Freezes server `id`, and waits until all its threads have stopped. SIGCONT continues it.
    pub(crate) fn freeze_server(&self, id: u32) {
        freeze(self.server_pid(id));
    }

    pub(crate) fn signal_server(&self, id: u32, signal: Signal) {
        send_signal(self.server_pid(id), signal);
    }

    pub(crate) fn signal_snapshotter(&self, id: u32, signal: Signal) {
        send_signal(self.snapshotter_pid(id), signal);
    }

    pub(crate) fn server_pid(&self, id: u32) -> u32 {
        self.servers[id as usize]
            .as_ref()
            .expect("the server runs")
            .id()
    }

    pub(crate) fn snapshotter_pid(&self, id: u32) -> u32 {
        self.snapshotters[id as usize]
            .as_ref()
            .expect("the snapshot process runs")
            .id()
    }

    /// Resident memory of server `id` in bytes, including mapped files.
    pub(crate) fn resident_bytes_of_server(&self, id: u32) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.server_pid(id)))
            .expect("the process lives");
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))
            .expect("a line");
        line.trim()
            .trim_end_matches(" kB")
            .parse::<u64>()
            .expect("a number")
            * 1024
    }

    fn start_process(&self, prefix: &[&str], role: &str, id: u32) -> (Child, String) {
        let config = if role == "server" {
            self.config_of_server(id)
        } else {
            self.config_path().to_owned()
        };
        self.start_process_with_config(&config, prefix, role, id)
    }

    fn start_process_with_config(
        &self,
        config: &Path,
        prefix: &[&str],
        role: &str,
        id: u32,
    ) -> (Child, String) {
        let mut child = self.spawn_process(config, prefix, role, id);
        let mut ready = String::new();
        let read = BufReader::new(child.stdout.take().expect("piped")).read_line(&mut ready);
        if read.is_err() || !ready.contains("ready") {
            let _ = child.kill();
            let status = child.wait();
            panic!(
                "{role} {id} did not start: {status:?} {ready}\n{}",
                self.log(role, id)
            );
        }
        (child, ready)
    }

    fn spawn_process(&self, config: &Path, prefix: &[&str], role: &str, id: u32) -> Child {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path(role, id))
            .expect("a log");
        let mut command = self.command_with_config(config, &[role, "--id", &id.to_string()]);
        command
            .arg("--die-with")
            .arg(std::process::id().to_string());
        let mut command = with_prefix(prefix, command);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .expect("mcomp starts")
    }

    fn kill_processes(&mut self) {
        for child in self.snapshotters.iter_mut().chain(&mut self.servers) {
            end(child, Signal::KILL);
        }
    }

    /// Gives the servers of a killed `mcomp up` time to stop. They would create a removed segment
    /// again.
    fn await_unlocked_segments(&self) {
        let deadline = Instant::now() + Duration::from_secs(5);
        for segment in (0..self.n).filter_map(|id| File::open(self.segment_path(id)).ok()) {
            while segment.try_lock_shared().is_err() && Instant::now() < deadline {
                pause_between_polls();
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (role, id) in (0..self.n).flat_map(|id| [("server", id), ("snapshotter", id)]) {
                let log = self.log(role, id);
                if !log.is_empty() {
                    eprintln!("--- {role} {id}\n{log}");
                }
            }
        }
        self.kill_processes();
        self.await_unlocked_segments();
    }
}

/// The old process of a server that another one replaces. Dropping it kills the process.
pub(crate) struct ReplacedServer(RefCell<Option<Child>>);

impl ReplacedServer {
    /// Kills it with SIGKILL.
    pub(crate) fn kill(&self) {
        end(&mut self.0.borrow_mut(), Signal::KILL);
    }

    pub(crate) fn send_signal(&self, signal: Signal) {
        send_signal(
            self.0.borrow().as_ref().expect("the process runs").id(),
            signal,
        );
    }

    /// Waits until it ends by itself with exit code 0. Returns at once if it was killed.
    pub(crate) fn wait(&self) {
        if let Some(mut child) = self.0.borrow_mut().take() {
            assert_eq!(
                exit_code(&mut child),
                Some(0),
                "a replaced server ends by itself"
            );
        }
    }
}

impl Drop for ReplacedServer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Ends a child, if there is one, and returns its exit code.
fn end(child: &mut Option<Child>, signal: Signal) -> Option<i32> {
    let mut child = child.take()?;
    send_signal(child.id(), signal);
    if signal == Signal::KILL {
        return child.wait().ok()?.code();
    }
    // A frozen process handles other signals only after SIGCONT.
    send_signal(child.id(), Signal::CONT);
    exit_code(&mut child)
}

fn exit_code(child: &mut Child) -> Option<i32> {
    let status = wait_for_exit(child).unwrap_or_else(|| {
        let _ = child.kill();
        let _ = child.wait();
        panic!("a process did not stop within {TIMEOUT:?}");
    });
    status.code()
}
