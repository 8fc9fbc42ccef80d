//! Captures all TCP traffic of a test with a packet socket, as tcpdump does.
//!
//! Unlike a relay, this also sees connections whose addresses the test can't choose. The test runs
//! in its own network namespace, so the capture contains nothing from other tests.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::process::Command;

use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth, recv, socket_with};

use super::record_len;
use crate::harness::{has_private_networks_or_skip, with_prefix};

/// Set in the process that runs a test inside the namespace.
const IS_INSIDE: &str = "MCOMP_TEST_PRIVATE_NETWORK";

/// The length of an encrypted KeyUpdate: the record's header, a message of 5 bytes, the content
/// type and the authentication tag. None of our frames is that short.
const KEY_UPDATE_LEN: usize = 5 + 5 + 1 + 16;

// The flags in a TCP header.
const FIN: u8 = 1;
const SYN: u8 = 2;
const RST: u8 = 4;

/// Runs the calling test again in a new process, which has a private network and these environment
/// variables. Only that process calls `test`.
pub(super) fn in_private_network(variables: &[(&str, &str)], test: impl FnOnce()) {
    if std::env::var_os(IS_INSIDE).is_some() {
        return test();
    }
    if !has_private_networks_or_skip() {
        return;
    }
    let mut command = Command::new(std::env::current_exe().expect("the test binary"));
    let thread = std::thread::current();
    command
        .args(["--exact", thread.name().expect("the test's name")])
        .arg("--nocapture")
        .env(IS_INSIDE, "1")
        .envs(variables.iter().copied());
    let script = "ip link set lo up && exec \"$@\"";
    let mut command = with_prefix(&["unshare", "--net", "sh", "-c", script, "sh"], command);
    let output = command.output().expect("unshare runs");
    let report = String::from_utf8_lossy(&output.stdout);
    eprintln!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(report.contains("ok. 1 passed"), "{report}");
}

/// One direction of a TCP connection.
#[derive(Default)]
pub(super) struct Flow {
    pub(super) source_port: u16,
    pub(super) destination_port: u16,
    pub(super) bytes: Vec<u8>,
    /// Whether the sender has closed or reset the connection.
    pub(super) is_closed: bool,
    /// The sequence number of the first byte.
    start: u32,
}

impl Flow {
    /// Counts the key updates that were sent.
    pub(super) fn key_updates(&self) -> usize {
        let mut count = 0;
        let mut at = 0;
        while let Some(len) = self.bytes.get(at..).and_then(record_len) {
            count += usize::from(len == KEY_UPDATE_LEN);
            at += len;
        }
        count
    }
}

pub(super) struct Capture {
    socket: OwnedFd,
    /// In the order of their SYN packets.
    flows: Vec<Flow>,
    /// The index in `flows` for each combination of addresses and ports.
    indexes: HashMap<Vec<u8>, usize>,
}

impl Capture {
    /// Starts to capture new connections. Call this inside [`in_private_network`].
    pub(super) fn start() -> Capture {
        let flags = SocketFlags::CLOEXEC;
        let socket = socket_with(
            AddressFamily::PACKET,
            SocketType::DGRAM,
            flags,
            Some(eth::IP),
        );
        let socket = socket.expect("a packet socket");
        // The kernel queues all packets until we ask for them, so we need no thread and lose none.
        set_socket_recv_buffer_size_force(&socket, 512 << 20).expect("root can raise the limit");
        Capture {
            socket,
            flows: Vec::new(),
            indexes: HashMap::new(),
        }
    }

    /// Returns everything that has been captured so far.
    pub(super) fn flows(&mut self) -> &[Flow] {
        self.receive();
        &self.flows
    }

    /// Runs `work`, and returns the bytes that all connections carried meanwhile.
    pub(super) fn during(&mut self, work: impl FnOnce()) -> Vec<u8> {
        let before: Vec<usize> = self.flows().iter().map(|flow| flow.bytes.len()).collect();
        work();
        let mut bytes = Vec::new();
        for (index, flow) in self.flows().iter().enumerate() {
            let start = before.get(index).copied().unwrap_or(0);
            bytes.extend_from_slice(&flow.bytes[start..]);
        }
        bytes
    }

    fn receive(&mut self) {
        let mut packet = vec![0; 1 << 17];
        while let Ok((len, _)) = recv(&self.socket, &mut packet[..], RecvFlags::DONTWAIT) {
            self.add(&packet[..len]);
        }
    }

    /// Adds the payload of an IPv4 packet to its flow. See RFC 791 and RFC 9293 for the offsets.
    fn add(&mut self, packet: &[u8]) {
        if i32::from(packet[9]) != libc::IPPROTO_TCP {
            return;
        }
        let tcp = &packet[usize::from(packet[0] & 0xf) * 4..];
        let payload = &tcp[usize::from(tcp[12] >> 4) * 4..];
        let endpoints = [&packet[12..20], &tcp[..4]].concat();
        let sequence = u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]);
        if tcp[13] & SYN != 0 {
            self.indexes.insert(endpoints, self.flows.len());
            self.flows.push(Flow {
                source_port: u16::from_be_bytes([tcp[0], tcp[1]]),
                destination_port: u16::from_be_bytes([tcp[2], tcp[3]]),
                start: sequence.wrapping_add(1),
                ..Flow::default()
            });
            return;
        }
        // A reset that refuses a connection has no flow.
        let Some(&index) = self.indexes.get(&endpoints) else {
            return;
        };
        let flow = &mut self.flows[index];
        flow.is_closed |= tcp[13] & (FIN | RST) != 0;
        if !payload.is_empty() {
            // Even the loopback device can reorder and retransmit packets.
            let at = sequence.wrapping_sub(flow.start) as usize;
            let end = at + payload.len();
            flow.bytes.resize(end.max(flow.bytes.len()), 0);
            flow.bytes[at..end].copy_from_slice(payload);
        }
    }
}
