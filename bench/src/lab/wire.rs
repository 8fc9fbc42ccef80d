//! The network of the lab: one thread takes the packets of all machines, holds each for a fixed
//! time, and delivers it.
//!
//! The kernel's netem would do that, but the kernels of many virtual machines lack it, and it
//! counts no round trips.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::{Duration, Instant};
use std::{process, thread};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::thread::gettid;

use super::machine::shell;
use super::traffic::Traffic;
use super::tun::MAX_PACKET_BYTES;

/// The far ends of the devices of all machines.
#[derive(Debug)]
pub(super) struct Wire {
    devices: Vec<File>,
    one_way: Duration,
    /// It is never held across IO.
    traffic: Mutex<Traffic>,
}

/// A packet on its way.
#[derive(Debug)]
struct Packet {
    due: Instant,
    to: usize,
    bytes: Vec<u8>,
}

/// Starts the thread. Its failure ends the lab.
pub(super) fn start(wire: Arc<Wire>) -> anyhow::Result<()> {
    let (sender, thread_id) = mpsc::channel();
    thread::Builder::new()
        .name("wire".to_owned())
        .spawn(move || {
            sender.send(gettid()).expect("the caller waits");
            let Err(error) = wire.carry();
            eprintln!("mcomp-bench: the network has failed: {error}");
            process::exit(1);
        })?;
    // With real-time priority, the thread wakes on time although the machines keep all cores busy.
    if let Err(error) = shell(&format!(
        "chrt --fifo --pid 1 {}",
        thread_id.recv()?.as_raw_nonzero()
    )) {
        eprintln!("mcomp-bench: round trips will take longer than requested: {error}");
    }
    Ok(())
}

impl Wire {
    pub(super) fn new(devices: Vec<File>, one_way: Duration) -> Wire {
        let traffic = Mutex::new(Traffic::new(devices.len()));
        Wire {
            devices,
            one_way,
            traffic,
        }
    }

    pub(super) fn traffic(&self) -> MutexGuard<'_, Traffic> {
        self.traffic.lock().expect("no thread panics")
    }

    fn carry(&self) -> io::Result<Infallible> {
        let mut polled: Vec<_> = self
            .devices
            .iter()
            .map(|device| PollFd::new(device, PollFlags::IN))
            .collect();
        let mut buffer = vec![0; MAX_PACKET_BYTES];
        // All packets have the same delay, so the first one is due first.
        let mut packets = VecDeque::<Packet>::new();
        loop {
            while let Some(packet) = packets.pop_front_if(|packet| packet.due <= Instant::now()) {
                (&self.devices[packet.to]).write_all(&packet.bytes)?;
            }
            wait(&mut polled, packets.front().map(|packet| packet.due))?;
            for (from, device) in polled.iter().enumerate() {
                if !device.revents().is_empty() {
                    packets.extend(self.take(from, &mut buffer)?);
                }
            }
        }
    }

    /// Takes the next packet of a machine. Returns `None` if there is none, or if it is dropped.
    fn take(&self, from: usize, buffer: &mut [u8]) -> io::Result<Option<Packet>> {
        let due = Instant::now() + self.one_way;
        let bytes = match (&self.devices[from]).read(buffer) {
            Ok(len) => &buffer[..len],
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
            Err(error) => return Err(error),
        };
        let to = self.traffic().route(from, bytes);
        Ok(to.map(|to| Packet {
            due,
            to,
            bytes: bytes.to_vec(),
        }))
    }
}

/// Waits for a packet of any device, or until the deadline.
fn wait(devices: &mut [PollFd<'_>], deadline: Option<Instant>) -> io::Result<()> {
    let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
    let timeout = left.map(|left| Timespec::try_from(left).expect("a short time"));
    match poll(devices, timeout.as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}
