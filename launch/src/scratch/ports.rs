//! Reserves the TCP ports of a node daemon and its servers, within the user's range if there is
//! one.

use std::fmt::{self, Display};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixDatagram};
use std::str::FromStr;

use rustix::net::{
    AddressFamily, SocketFlags, SocketType, bind, getsockname, listen, socket_with, sockopt,
};
use serde::{Deserialize, Serialize};

/// A range of TCP ports, written `FIRST:LAST` as in Dask. It includes both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRange {
    first: u16,
    last: u16,
}

/// A text that isn't a [`PortRange`].
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a range of ports: write the first and the last one, as in 9000:9100")]
pub struct InvalidPortRange(String);

impl FromStr for PortRange {
    type Err = InvalidPortRange;

    fn from_str(text: &str) -> Result<PortRange, InvalidPortRange> {
        let (first, last) = text.split_once(':').unwrap_or((text, text));
        match (first.parse(), last.parse()) {
            (Ok(first), Ok(last)) if 0 < first && first <= last => Ok(PortRange { first, last }),
            _ => Err(InvalidPortRange(text.to_owned())),
        }
    }
}

impl Display for PortRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.first, self.last)
    }
}

impl PortRange {
    /// Fails unless the range is large enough for a machine with this many servers.
    pub(super) fn check_size(self, servers: usize) -> io::Result<()> {
        if (self.first..=self.last).len() < ports_for(servers) {
            return Err(self.shortage(servers));
        }
        Ok(())
    }

    fn shortage(self, servers: usize) -> io::Error {
        io::Error::other(format!(
            "the range {self} has too few free ports: each cluster needs {} on this machine (1, \
             and 2 for each server). Pass a larger range as ports= (--ports), or end the programs \
             that use it, which `ss -ltp` lists",
            ports_for(servers)
        ))
    }
}

fn ports_for(servers: usize) -> usize {
    1 + 2 * servers
}

/// Where one node daemon finds its ports.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Ports {
    pub(super) range: Option<PortRange>,
    /// The most servers that one machine has, for the error if the range is too small.
    pub(super) servers: usize,
}

/// A TCP port that we have bound, but don't listen on. While this value exists, connections are
/// refused, and neither the kernel nor another node daemon picks the port.
#[derive(Debug)]
pub(super) struct ReservedPort {
    pub(super) address: SocketAddr,
    socket: OwnedFd,
    _claim: Option<UnixDatagram>,
}

impl Ports {
    pub(super) fn reserve(self, ip: IpAddr) -> io::Result<ReservedPort> {
        let Some(range) = self.range else {
            return ReservedPort::any(ip);
        };
        // Dask and Ray use a range from its start, and don't know of our reservations.
        for port in (range.first..=range.last).rev() {
            match ReservedPort::exactly(SocketAddr::new(ip, port)) {
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                reserved => return reserved,
            }
        }
        Err(range.shortage(self.servers))
    }
}

impl ReservedPort {
    fn any(ip: IpAddr) -> io::Result<ReservedPort> {
        // With SO_REUSEADDR, the kernel could give us a port that another node daemon has reserved.
        let socket = new_socket(ip)?;
        bind(&socket, &SocketAddr::new(ip, 0))?;
        let address = SocketAddr::try_from(getsockname(&socket)?)?;
        Ok(ReservedPort {
            address,
            socket,
            _claim: None,
        })
    }

    /// We bind with SO_REUSEADDR, or else the connections of a job that has just ended would block
    /// its ports for a minute. But that option also lets two node daemons bind the same port. So
    /// they first claim a name in the abstract namespace of unix(7), which is exclusive, and which
    /// the kernel frees when they exit.
    fn exactly(address: SocketAddr) -> io::Result<ReservedPort> {
        let name = net::SocketAddr::from_abstract_name(format!("mcomp-port-{address}"))?;
        let claim = UnixDatagram::bind_addr(&name)?;
        let socket = new_socket(address.ip())?;
        sockopt::set_socket_reuseaddr(&socket, true)?;
        bind(&socket, &address)?;
        Ok(ReservedPort {
            address,
            socket,
            _claim: Some(claim),
        })
    }

    /// Lets our server or snapshot process listen on the port, and keeps other users from it, also
    /// while that process is dead. Linux lets any user share a port through SO_REUSEADDR, but only
    /// the same user through SO_REUSEPORT.
    pub(super) fn share_with_child(mut self) -> io::Result<ReservedPort> {
        sockopt::set_socket_reuseaddr(&self.socket, false)?;
        sockopt::set_socket_reuseport(&self.socket, true)?;
        // gVisor ignores options on a socket that is already bound. So we try what the child will
        // do, and if that fails, move the reservation to a socket that had the options first.
        let second = new_socket(self.address.ip())?;
        sockopt::set_socket_reuseaddr(&second, true)?;
        sockopt::set_socket_reuseport(&second, true)?;
        if bind(&second, &self.address).is_err() {
            self.socket = second;
            bind(&self.socket, &self.address)?;
        }
        Ok(self)
    }

    /// Listens on the port ourselves. From then on, nobody else can bind it.
    pub(super) fn listen(self) -> io::Result<TcpListener> {
        // Our connections inherit the option, so that they don't block the port after they end.
        sockopt::set_socket_reuseaddr(&self.socket, true)?;
        listen(&self.socket, 128)?;
        Ok(TcpListener::from(self.socket))
    }
}

fn new_socket(ip: IpAddr) -> io::Result<OwnedFd> {
    let family = if ip.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let flags = SocketFlags::CLOEXEC;
    Ok(socket_with(family, SocketType::STREAM, flags, None)?)
}

#[cfg(test)]
mod tests {
    use mcomp_net::{KeptListeners, ListenError, ListenScope, Listener};

    use super::*;

    fn listen_as_child(address: SocketAddr) -> Result<Listener, ListenError> {
        KeptListeners::default().open_reserved_tcp(&address.to_string(), ListenScope::Any)
    }

    #[test]
    fn a_range_is_written_as_in_dask() {
        for (text, expected) in [("9000:9100", "9000:9100"), ("7", "7:7")] {
            assert_eq!(text.parse::<PortRange>().unwrap().to_string(), expected);
        }
        for text in ["9000-9100", "9100:9000", "0:9", "1:65536", "", "1:2:3"] {
            assert!(text.parse::<PortRange>().is_err(), "{text}");
        }
    }

    #[test]
    fn two_node_daemons_never_reserve_the_same_port() {
        let ip = IpAddr::from([127, fastrand::u8(1..255), fastrand::u8(1..255), 1]);
        let ports = Ports {
            range: "20001:20003".parse().ok(),
            servers: 1,
        };
        let _listener = ports.reserve(ip).unwrap().listen().unwrap();
        let reserved = [(); 2].map(|()| ports.reserve(ip).unwrap());
        let error = ports.reserve(ip).unwrap_err().to_string();
        assert!(error.contains("needs 3"), "{error}");
        for port in reserved {
            let port = port.share_with_child().unwrap();
            listen_as_child(port.address).unwrap();
        }
    }
}
