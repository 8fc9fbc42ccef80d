//! The controller's thread for one node daemon. It connects, turns the daemon's messages into
//! events, and reconnects after an outage.

use std::io;
use std::net::SocketAddr;
use std::sync::mpsc::Sender;
use std::thread;
use std::time::{Duration, Instant};

use mcomp_process::spawn_thread;

use super::channel::{
    CONNECT_TIMEOUT, Caller, Channel, DaemonMessage, Disconnect, Inbox, Incoming, Outbox,
};
use super::controller::ControllerEvent;
use super::launcher::{NoAnnouncement, Output};

/// How long we keep retrying a new node daemon that drops or ignores our connections, as in a brief
/// outage or while other users flood its port. The node daemon itself waits only 20 s for us.
const FIRST_RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(20);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// If we can replace a broken connection within this time, nobody needs to hear of it.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// Why the controller has no connection to a node daemon, and never will.
#[derive(Debug, thiserror::Error)]
pub(super) enum LinkError {
    #[error(transparent)]
    NoAnnouncement(#[from] NoAnnouncement),
    #[error(transparent)]
    Thread(io::Error),
    #[error(
        "cannot connect to {}: allow TCP between the machines, use only ports that their \
         firewall admits with ports= (--ports), or choose another network with interface= \
         (--interface)",
        describe_attempts(.0)
    )]
    Unreachable(Vec<(SocketAddr, Disconnect)>),
    /// The node daemon has sent us this reason.
    #[error("{0}")]
    Failed(String),
    #[error("its node daemon has ended: {0}")]
    Exited(io::Error),
    #[error("it was unreachable for {} s: {}", .0.as_secs(), .1)]
    Silent(Duration, io::Error),
}

fn describe_attempts(attempts: &[(SocketAddr, Disconnect)]) -> String {
    let attempts: Vec<String> = attempts
        .iter()
        .map(|(address, error)| format!("{address} ({error})"))
        .collect();
    attempts.join(" or ")
}

pub(super) struct Link {
    /// The index of the node daemon's machine.
    pub(super) machine: usize,
    pub(super) channel: Channel,
    pub(super) outbox: Outbox,
    pub(super) events: Sender<ControllerEvent>,
}

impl Link {
    /// Serves the node daemon that announces its addresses in `output`, until it is gone.
    pub(super) fn run(&self, mut output: Output) -> Result<std::convert::Infallible, LinkError> {
        let addresses = output.addresses()?;
        let machine = self.machine;
        let printed = self.events.clone();
        let forward = move || {
            for line in output {
                let _ = printed.send(ControllerEvent::Printed(machine, line));
            }
        };
        spawn_thread("output", forward).map_err(LinkError::Thread)?;

        let (address, mut incoming) = self.connect_to_any(&addresses)?;
        let mut inbox = Inbox::default();
        // In TLS 1.3, we finish the handshake first. If our last part of it is delayed, the node
        // daemon closes the connection. So a close proves nothing until a message has arrived, and
        // each new connection begins with the repeated ones.
        let mut is_accepted = false;
        loop {
            match incoming.receive() {
                Ok(numbered) => {
                    is_accepted = true;
                    match inbox.admit(numbered) {
                        Some(DaemonMessage::Failed { reason }) => {
                            return Err(LinkError::Failed(reason));
                        }
                        Some(report) => self.tell(ControllerEvent::Reported(machine, report)),
                        None => {}
                    }
                }
                Err(Disconnect::Exited(error)) if is_accepted => {
                    return Err(LinkError::Exited(error));
                }
                Err(_) => {
                    if !is_accepted {
                        thread::sleep(RECONNECT_DELAY);
                    }
                    is_accepted = false;
                    incoming = self.reconnect(address)?;
                }
            }
        }
    }

    /// Connects to the first address at which the node daemon authenticates.
    fn connect_to_any(
        &self,
        addresses: &[SocketAddr],
    ) -> Result<(SocketAddr, Incoming), LinkError> {
        let deadline = Instant::now() + FIRST_RETRY_TIMEOUT;
        loop {
            let mut errors = Vec::new();
            for &far in addresses {
                match self.connect(far) {
                    Ok((near, incoming)) => {
                        self.tell(ControllerEvent::Connected(self.machine, [near, far]));
                        return Ok((far, incoming));
                    }
                    Err(error) => errors.push((far, error)),
                }
            }
            let is_final = |(_, error): &(SocketAddr, Disconnect)| match error {
                Disconnect::Exited(_) => true,
                Disconnect::Outage(error) => error.kind() == io::ErrorKind::NetworkUnreachable,
            };
            if errors.iter().all(is_final) || Instant::now() >= deadline {
                return Err(LinkError::Unreachable(errors));
            }
            thread::sleep(FIRST_RETRY_DELAY);
        }
    }

    /// Waits out an outage. The last attempt begins after the timeout, so that we never give up
    /// merely because our own process was suspended.
    fn reconnect(&self, address: SocketAddr) -> Result<Incoming, LinkError> {
        let began = Instant::now();
        let timeout = self.channel.outage_timeout;
        let mut is_reported = false;
        loop {
            let is_last = began.elapsed() >= timeout;
            let error = match self.connect(address) {
                Ok((_, incoming)) => {
                    if is_reported {
                        self.tell(ControllerEvent::Reconnected(self.machine));
                    }
                    return Ok(incoming);
                }
                Err(Disconnect::Exited(error)) => return Err(LinkError::Exited(error)),
                Err(Disconnect::Outage(error)) => error,
            };
            if is_last {
                return Err(LinkError::Silent(timeout, error));
            }
            if !is_reported && began.elapsed() >= REPORT_AFTER {
                is_reported = true;
                self.tell(ControllerEvent::Silent(self.machine, error.to_string()));
            }
            thread::sleep(RECONNECT_DELAY);
        }
    }

    /// Opens a connection for the outbox, and returns its local address and its receiving half.
    fn connect(&self, address: SocketAddr) -> Result<(SocketAddr, Incoming), Disconnect> {
        let channel = &self.channel;
        let (outgoing, incoming) = channel.connect(address, Caller::Controller, CONNECT_TIMEOUT)?;
        let ends = outgoing.stream().addresses()?;
        self.outbox.attach(outgoing);
        Ok((ends.map_or(address, |(near, _)| near), incoming))
    }

    fn tell(&self, event: ControllerEvent) {
        // Sending can only fail if the controller is exiting.
        let _ = self.events.send(event);
    }
}
