//! Works out which of the configured servers belongs to this machine, for when `--id` isn't given.

use std::net::SocketAddr;

use crate::config::{Config, ServerEntry};
use crate::error::ConfigError;

impl Config {
    /// Returns the IDs of the servers whose address belongs to this machine, in ascending order.
    /// Host names that can't be resolved are skipped. Outside of tests, pass `mcomp_net::is_local`
    /// as `is_local`.
    pub fn server_ids_local(&self, is_local: impl Fn(SocketAddr) -> bool) -> Vec<u32> {
        let lives_here = |server: &ServerEntry| {
            server
                .address
                .resolve()
                .is_ok_and(|all| all.into_iter().any(&is_local))
        };
        (0..)
            .zip(self.servers())
            .filter(|(_, server)| lives_here(server))
            .map(|(id, _)| id)
            .collect()
    }

    /// Returns the ID of the server whose address belongs to this machine. Fails unless there is
    /// exactly one.
    pub fn own_id(&self, is_local: impl Fn(SocketAddr) -> bool) -> Result<u32, ConfigError> {
        let ids = self.server_ids_local(is_local);
        let path = self.path().to_path_buf();
        match ids[..] {
            [id] => Ok(id),
            [] => Err(ConfigError::NoneLocal {
                path,
                addresses: self
                    .servers()
                    .iter()
                    .map(|s| s.address.to_string())
                    .collect(),
            }),
            _ => Err(ConfigError::SeveralLocal { path, ids }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::search::Overrides;
    use std::net::IpAddr;
    use std::path::Path;

    const THREE_MACHINES: &str = r#"
        cluster = { name = "demo", k = "1M", n = 3 }
        [[server]]
        address = "10.0.0.1:7401"
        [[server]]
        address = "10.0.0.2:7401"
        [[server]]
        address = "10.0.0.2:7402"
    "#;

    fn config() -> Config {
        Config::parse(
            THREE_MACHINES,
            Path::new("mcomp.cfg"),
            &Overrides::default(),
        )
        .unwrap()
    }

    fn only(local: &str) -> impl Fn(SocketAddr) -> bool {
        let local: IpAddr = local.parse().unwrap();
        move |address| address.ip() == local
    }

    #[test]
    fn one_candidate_is_the_answer() {
        assert_eq!(config().own_id(only("10.0.0.1")).unwrap(), 0);
    }

    #[test]
    fn several_candidates_are_named() {
        assert_eq!(config().server_ids_local(only("10.0.0.2")), [1, 2]);
        let message = config().own_id(only("10.0.0.2")).unwrap_err().to_string();
        assert_eq!(
            message,
            "servers 1, 2 of mcomp.cfg have addresses of this machine: pass --id"
        );
    }

    #[test]
    fn no_candidate_names_what_the_file_lists() {
        let message = config().own_id(|_| false).unwrap_err().to_string();
        assert!(message.contains(
            "no server of mcomp.cfg has an address of this machine; it lists 10.0.0.1:7401, \
             10.0.0.2:7401"
        ));
    }
}
