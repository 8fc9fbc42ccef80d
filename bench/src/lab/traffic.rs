//! The links of all machines: which packets pass, and their counts. Only the headers of IPv4 and
//! TCP are read, so all programs are counted alike.
//!
//! The side of a TCP connection that sends the first data is its caller. A round trip ends when
//! data of the other side follows data of the caller. So requests that are sent together count
//! once. Handshakes and acknowledgements add only bytes.

use std::collections::HashMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::machine;

const PROTOCOL_TCP: u8 = 6;
const FLAG_SYN: u8 = 2;

/// State of the link of one machine. The counts include both directions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Link {
    /// Bytes of the packets that have passed, with their headers.
    pub(super) bytes: u64,
    pub(super) round_trips: u64,
    /// A link that is cut drops all packets in silence.
    pub(super) is_cut: bool,
}

/// Links by the number of their machine, and the connections over them.
#[derive(Debug)]
pub(super) struct Traffic {
    pub(super) links: Vec<Link>,
    /// The lower end is first in a key. An entry stays until its ports are used again.
    connections: HashMap<[End; 2], Connection>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct End {
    machine: usize,
    port: u16,
}

#[derive(Debug)]
struct Connection {
    caller: End,
    awaits_reply: bool,
}

/// The facts of a TCP header.
#[derive(Debug)]
struct Tcp {
    from_port: u16,
    to_port: u16,
    opens: bool,
    has_data: bool,
}

impl Traffic {
    pub(super) fn new(machines: usize) -> Traffic {
        Traffic {
            links: vec![Link::default(); machines],
            connections: HashMap::new(),
        }
    }

    /// Counts a packet of machine `from`, and returns the machine that gets it. Returns `None` for
    /// a packet that is dropped.
    pub(super) fn route(&mut self, from: usize, packet: &[u8]) -> Option<usize> {
        let to = machine::with_address(destination(packet)?)?;
        if self.links[from].is_cut || self.links.get(to)?.is_cut {
            return None;
        }
        let ends_round_trip = Tcp::parse(packet).is_some_and(|tcp| self.follow(from, to, &tcp));
        for machine in [from, to] {
            self.links[machine].bytes += packet.len() as u64;
            self.links[machine].round_trips += u64::from(ends_round_trip);
        }
        Some(to)
    }

    /// Updates a connection. Returns whether the packet ends a round trip.
    fn follow(&mut self, from: usize, to: usize, tcp: &Tcp) -> bool {
        let sender = End {
            machine: from,
            port: tcp.from_port,
        };
        let receiver = End {
            machine: to,
            port: tcp.to_port,
        };
        let key = [sender.min(receiver), sender.max(receiver)];
        if tcp.opens {
            self.connections.remove(&key);
        }
        if !tcp.has_data {
            return false;
        }
        let connection = self.connections.entry(key).or_insert(Connection {
            caller: sender,
            awaits_reply: false,
        });
        let is_request = sender == connection.caller;
        let awaited_reply = std::mem::replace(&mut connection.awaits_reply, is_request);
        awaited_reply && !is_request
    }
}

/// Returns `None` for other packets than those of IPv4.
fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let header: &[u8; 20] = packet.first_chunk()?;
    let [.., a, b, c, d] = *header;
    (header[0] >> 4 == 4).then_some(Ipv4Addr::new(a, b, c, d))
}

impl Tcp {
    /// Returns `None` for a packet of another protocol. The packet has a whole header of IPv4.
    fn parse(packet: &[u8]) -> Option<Tcp> {
        let ip_header_bytes = usize::from(packet[0] & 0xf) * 4;
        let tcp = packet
            .get(ip_header_bytes..)
            .filter(|_| packet[9] == PROTOCOL_TCP)?;
        let header: &[u8; 20] = tcp.first_chunk()?;
        let tcp_header_bytes = usize::from(header[12] >> 4) * 4;
        Some(Tcp {
            from_port: u16::from_be_bytes([header[0], header[1]]),
            to_port: u16::from_be_bytes([header[2], header[3]]),
            opens: header[13] & FLAG_SYN != 0,
            has_data: tcp.len() > tcp_header_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a packet of a connection between port `port` of machine 0 and port 80 of machine 1.
    fn send(traffic: &mut Traffic, from: usize, port: u8, flags: u8, data: &[u8]) -> Option<usize> {
        let mut headers = [0; 40];
        headers[0] = 0x45;
        headers[9] = PROTOCOL_TCP;
        headers[16..20].copy_from_slice(&[192, 0, 2, 2 - from as u8]);
        headers[20..24].copy_from_slice(&[[0, port, 0, 80], [0, 80, 0, port]][from]);
        headers[32..34].copy_from_slice(&[0x50, flags]);
        traffic.route(from, &[&headers, data].concat())
    }

    #[test]
    fn the_first_part_of_a_reply_ends_a_round_trip() {
        let mut traffic = Traffic::new(3);
        for (from, port, flags, data, round_trips) in [
            (0, 7, FLAG_SYN, "", 0),
            (1, 7, FLAG_SYN, "", 0),
            (0, 7, 0, "request", 0),
            (0, 7, 0, "its second part", 0),
            (1, 7, 0, "", 0),
            (0, 8, 0, "request on another connection", 0),
            (1, 7, 0, "reply", 1),
            (0, 7, 0, "", 1),
            (1, 7, 0, "its second part", 1),
            (1, 8, 0, "reply", 2),
            (0, 7, 0, "request without a reply", 2),
            (0, 7, FLAG_SYN, "", 2),
            (1, 7, 0, "greeting", 2),
            (0, 7, 0, "reply", 3),
        ] {
            assert_eq!(
                send(&mut traffic, from, port, flags, data.as_bytes()),
                Some(1 - from)
            );
            assert_eq!(traffic.links[0].round_trips, round_trips, "after {data:?}");
        }
        assert_eq!(traffic.links[1], traffic.links[0]);
        assert_eq!(traffic.links[2], Link::default());
    }

    #[test]
    fn a_cut_link_passes_nothing_in_either_direction() {
        let mut traffic = Traffic::new(2);
        traffic.links[1].is_cut = true;
        assert_eq!(
            [0, 1].map(|from| send(&mut traffic, from, 7, 0, b"lost")),
            [None, None]
        );
        traffic.links[1].is_cut = false;
        assert_eq!(send(&mut traffic, 0, 7, 0, b"data"), Some(1));
        assert_eq!(traffic.links[0].bytes, 44);
    }
}
