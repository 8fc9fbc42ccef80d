//! Parses `host:port` endpoints and zone (failure domain) names.
//!
//! A host name is resolved only when the endpoint is used, so a configuration stays valid even
//! while DNS is down.

use std::fmt;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::str::FromStr;

use crate::error::ConfigError;

/// Maximum length of a DNS host name.
const HOST_LEN_MAX: usize = 253;
/// Maximum length of a DNS label, which is the part of a host name between two dots.
const LABEL_LEN_MAX: usize = 63;

/// A host and port that other processes can connect to.
///
/// - The port is not 0, and the host is not a wildcard or multicast address.
/// - The text is normalized: host names are lowercased, IP addresses are in the form that `std`
///   prints, and IPv4-mapped IPv6 addresses become IPv4. Two spellings of an endpoint therefore
///   compare equal, although two different names for the same host don't.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostPort {
    text: String,
    host: Host,
    port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Host {
    Literal(SocketAddr),
    Name(String),
}

impl HostPort {
    /// Returns the endpoint as normalized `host:port` text.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the host name or IP address, without the brackets around an IPv6 address.
    pub fn host(&self) -> String {
        match &self.host {
            Host::Literal(address) => address.ip().to_string(),
            Host::Name(name) => name.clone(),
        }
    }

    /// Returns the zone (failure domain) of a server at this endpoint if none is configured. That
    /// is the host, or `localhost` for any loopback address.
    pub fn default_zone(&self) -> String {
        if self.ip().is_some_and(|ip| ip.is_loopback()) {
            "localhost".to_owned()
        } else {
            self.host()
        }
    }

    /// Returns the same host with a different port, or `None` if `port` is 0.
    pub fn with_port(&self, port: u16) -> Option<HostPort> {
        let (host, _) = self.text.rsplit_once(':')?;
        format!("{host}:{port}").parse().ok()
    }

    /// Returns the port, which is never 0.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the IP address, or `None` if the host is a name.
    pub fn ip(&self) -> Option<IpAddr> {
        match &self.host {
            Host::Literal(address) => Some(address.ip()),
            Host::Name(_) => None,
        }
    }

    /// Returns the socket addresses to try, in order; there is always at least one. If the host is
    /// a name, this queries the system's resolver, without a deadline. Code that connects to the
    /// endpoint uses `mcomp_net::resolve` instead.
    pub fn resolve(&self) -> Result<Vec<SocketAddr>, ConfigError> {
        let name = match &self.host {
            Host::Literal(address) => return Ok(vec![*address]),
            Host::Name(name) => name,
        };
        let unresolved = |source| ConfigError::Unresolved {
            endpoint: self.text.clone(),
            source,
        };
        let addresses: Vec<SocketAddr> = (name.as_str(), self.port)
            .to_socket_addrs()
            .map_err(unresolved)?
            .collect();
        if addresses.is_empty() {
            return Err(unresolved(std::io::Error::other("the name has no address")));
        }
        Ok(addresses)
    }

    fn of_literal(address: SocketAddr) -> Result<Self, HostPortError> {
        let ip = address.ip().to_canonical();
        let address = match ip {
            IpAddr::V4(_) => SocketAddr::new(ip, address.port()),
            IpAddr::V6(_) => address, // preserves a link-local address's scope ID
        };
        let text = address.to_string();
        if address.port() == 0 {
            return Err(HostPortError::PortZero { text });
        }
        if ip.is_unspecified() || ip.is_multicast() {
            return Err(HostPortError::Unreachable { text });
        }
        Ok(Self {
            text,
            port: address.port(),
            host: Host::Literal(address),
        })
    }

    fn of_name(text: &str) -> Result<Self, HostPortError> {
        let malformed = || HostPortError::Malformed { text: text.into() };
        let (name, port) = text.rsplit_once(':').ok_or_else(malformed)?;
        // Check the digits ourselves, because `parse` would accept a leading `+`.
        if !port.bytes().all(|b| b.is_ascii_digit()) {
            return Err(malformed());
        }
        let port: u16 = port.parse().map_err(|_| malformed())?;
        if port == 0 {
            return Err(HostPortError::PortZero { text: text.into() });
        }
        if !is_host_name(name) {
            return Err(malformed());
        }
        let name = name.to_ascii_lowercase();
        Ok(Self {
            text: format!("{name}:{port}"),
            host: Host::Name(name),
            port,
        })
    }
}

/// A string that is not a valid zone name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{name:?} is not a zone: write 1 to {HOST_LEN_MAX} letters, digits and . _ - : /, such as \
     \"rack-1\""
)]
pub struct ZoneError {
    name: String,
}

/// Validates a zone name. Every host name and IP address is also a valid zone name.
pub fn parse_zone(name: &str) -> Result<String, ZoneError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || " ._-:/".contains(c);
    if (1..=HOST_LEN_MAX).contains(&name.len())
        && name.chars().all(is_allowed)
        && name.trim() == name
    {
        return Ok(name.to_owned());
    }
    Err(ZoneError {
        name: name.to_owned(),
    })
}

impl FromStr for HostPort {
    type Err = HostPortError;

    fn from_str(text: &str) -> Result<Self, HostPortError> {
        match text.parse::<SocketAddr>() {
            Ok(address) => Self::of_literal(address),
            Err(_) => Self::of_name(text),
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Why a string is not a valid `host:port` endpoint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HostPortError {
    /// The string doesn't have the form `host:port`.
    #[error("{text:?} is not host:port: write it like 10.0.0.7:7401, [fd00::7]:7401 or node7:7401")]
    Malformed {
        /// The rejected input.
        text: String,
    },
    /// The port is 0. That would bind to an arbitrary port, which other processes couldn't find.
    #[error("{text:?} has port 0: write a port from 1 to 65535")]
    PortZero {
        /// The rejected input.
        text: String,
    },
    /// The host is `0.0.0.0`, `[::]` or a multicast address, none of which identifies one machine.
    #[error(
        "{text:?} is not the address of one machine: write one that the other machines can reach"
    )]
    Unreachable {
        /// The rejected input.
        text: String,
    },
}

/// Whether `name` is a valid host name: dot-separated labels of letters, digits, `-` and `_`. We
/// reject an all-numeric last label, because the name is then really a malformed IP address.
fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=LABEL_LEN_MAX).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    let last = name.rsplit('.').next().unwrap_or_default();
    name.len() <= HOST_LEN_MAX
        && name.split('.').all(is_label)
        && !last.bytes().all(|b| b.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn endpoints_have_one_form() {
        for (typed, text) in [
            ("127.0.0.1:7401", "127.0.0.1:7401"),
            ("[::1]:7401", "[::1]:7401"),
            ("[0:0::1]:7401", "[::1]:7401"),
            ("[::ffff:127.0.0.1]:7401", "127.0.0.1:7401"),
            ("Node-7.Example:1", "node-7.example:1"),
            ("mem_0:65535", "mem_0:65535"),
        ] {
            assert_eq!(typed.parse::<HostPort>().unwrap().as_str(), text);
        }
    }

    #[test]
    fn unreachable_endpoints_are_rejected() {
        for (text, part) in [
            ("", "is not host:port"),
            ("127.0.0.1", "is not host:port"),
            (":7401", "is not host:port"),
            ("node:", "is not host:port"),
            ("node:+1", "is not host:port"),
            ("node:65536", "is not host:port"),
            ("::1:7401", "is not host:port"),
            ("300.1.1.1:7401", "is not host:port"),
            ("-node:7401", "is not host:port"),
            ("a..b:7401", "is not host:port"),
            ("a b:7401", "is not host:port"),
            ("127.0.0.1:0", "has port 0"),
            ("node:0", "has port 0"),
            ("0.0.0.0:7401", "is not the address of one machine"),
            ("[::]:7401", "is not the address of one machine"),
            ("224.0.0.1:7401", "is not the address of one machine"),
        ] {
            let message = text.parse::<HostPort>().unwrap_err().to_string();
            assert!(message.contains(part), "{text:?}: {message}");
        }
    }

    #[test]
    fn a_literal_resolves_to_itself() {
        let endpoint: HostPort = "[::1]:7401".parse().unwrap();
        assert_eq!(endpoint.resolve().unwrap(), ["[::1]:7401".parse().unwrap()]);
    }

    #[test]
    fn a_name_without_an_address_is_an_error() {
        // RFC 6761 reserves `.invalid`: it never has names.
        let endpoint: HostPort = "node.invalid:7401".parse().unwrap();
        assert_eq!(endpoint.ip(), None);
        let message = endpoint.resolve().unwrap_err().to_string();
        assert!(message.contains("node.invalid:7401"), "{message}");
    }

    proptest! {
        #[test]
        fn no_text_panics_and_what_parses_parses_again(
            text in "\\PC*",
            near in "[a-z0-9.:\\[\\]-]{0,24}:[0-9]{0,6}",
        ) {
            for text in [text, near] {
                if let Ok(endpoint) = text.parse::<HostPort>() {
                    prop_assert_eq!(endpoint.as_str().parse::<HostPort>().unwrap(), endpoint);
                }
            }
        }
    }
}
