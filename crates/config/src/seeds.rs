//! Configures a client from *seeds*, which are server addresses given in place of an mcomp.cfg.
//!
//! A seed server reports its cluster's name, memory size, replica count and server list. All other
//! keys come from defaults, environment variables or an explicit `--config` file, so a seed never
//! influences which secret we use, or whether we encrypt.
//!
//! This module only prepares the configuration. The client library contacts the seeds.

use std::path::Path;

use crate::check::is_cluster_name;
use crate::config::Config;
use crate::endpoint::{HostPort, HostPortError};
use crate::error::{ConfigError, ConfigProblem, SourceLocation};
use crate::search::Search;
use crate::size::BLOCK_BYTES;

/// The environment variable that holds a comma-separated list of seed server addresses.
pub const SEEDS_VARIABLE: &str = "MCOMP_SEEDS";

/// Parses a comma-separated list of `host:port` addresses.
pub fn parse_seeds(text: &str) -> Result<Vec<HostPort>, HostPortError> {
    text.split(',').map(|seed| seed.trim().parse()).collect()
}

impl Search {
    /// Returns the seed addresses that a client should contact. If `given` is empty and no
    /// `--config` file was named, they come from `$MCOMP_SEEDS`.
    pub fn seeds(&self, given: Vec<HostPort>) -> Result<Vec<HostPort>, ConfigError> {
        if given.is_empty() && self.explicit.is_none() {
            seeds_of_variable(self)
        } else {
            Ok(given)
        }
    }
}

impl Config {
    /// Loads a client's configuration. The cluster is determined by the first of these that is
    /// available: `seeds`, the `--config` file, `$MCOMP_SEEDS`, or the file that the search finds.
    ///
    /// If the result has [seeds](Config::seeds), it is incomplete until `mcomp_client::ask_seeds`
    /// has fetched the cluster's layout from one of them.
    pub fn of_client(seeds: Vec<HostPort>, search: &Search) -> Result<Config, ConfigError> {
        let seeds = search.seeds(seeds)?;
        if seeds.is_empty() {
            Config::load(search)
        } else {
            Config::of_seeds(seeds, search)
        }
    }

    /// Builds a provisional configuration with just the local settings, to use until a seed server
    /// has described the cluster. We read a file only if `--config` names one.
    fn of_seeds(seeds: Vec<HostPort>, search: &Search) -> Result<Config, ConfigError> {
        let first = &seeds[0];
        let text = format!(
            "cluster = {{ name = 'unknown', k = {BLOCK_BYTES}, n = 1 }}\n[[server]]\naddress = \
             '{first}'"
        );
        let config = match search.explicit {
            Some(_) => Config::load(search)?,
            None => Config::parse(&text, Path::new("mcomp.cfg"), &search.overrides)?,
        };
        Ok(Config { seeds, ..config })
    }

    /// The seed addresses to contact instead of the servers in the file. Empty if no seeds were
    /// given.
    pub fn seeds(&self) -> &[HostPort] {
        &self.seeds
    }

    /// Fills in the cluster name, memory per server and replica count that a seed server reported.
    /// Returns `None` if they are invalid.
    #[must_use]
    pub fn with_cluster(self, name: &str, k: u64, replicas: u32) -> Option<Config> {
        let has_space =
            k > 0 && k.is_multiple_of(BLOCK_BYTES) && k.checked_mul(self.n().into()).is_some();
        let has_replicas = matches!(replicas, 1 | 3 | 5) && replicas <= self.n();
        (is_cluster_name(name) && has_space && has_replicas).then(|| Config {
            name: name.to_owned(),
            k,
            replicas,
            ..self
        })
    }
}

fn seeds_of_variable(search: &Search) -> Result<Vec<HostPort>, ConfigError> {
    let Some(text) = search.variable(SEEDS_VARIABLE) else {
        return Ok(Vec::new());
    };
    parse_seeds(&text.to_string_lossy()).map_err(|error| {
        let place = SourceLocation::Variable(SEEDS_VARIABLE.into());
        ConfigError::Invalid(vec![ConfigProblem {
            place,
            key: String::new(),
            text: error.to_string(),
        }])
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Overrides;

    fn search(explicit: Option<&str>, variables: &[(&str, &str)]) -> Search {
        let environment = variables
            .iter()
            .map(|(name, value)| (name.into(), value.into()))
            .collect();
        let overrides = Overrides {
            environment,
            ..Overrides::default()
        };
        Search {
            explicit: explicit.map(Into::into),
            places: Vec::new(),
            overrides,
        }
    }

    #[test]
    fn flags_come_before_variables() {
        let variables = [
            (SEEDS_VARIABLE, "a:1, b:2"),
            ("MCOMP_CONFIG", "/none"),
            ("MCOMP_SECURITY_SECRET_FILE", "/key"),
        ];
        let config = Config::of_client(Vec::new(), &search(None, &variables)).unwrap();
        assert_eq!(config.seeds(), parse_seeds("a:1,b:2").unwrap());
        assert_eq!(config.secret_file(), Some(Path::new("/key")));
        let config =
            Config::of_client(parse_seeds("[::1]:3").unwrap(), &search(None, &variables)).unwrap();
        assert_eq!(config.seeds()[0].port(), 3);
        let error = Config::of_client(Vec::new(), &search(Some("/none"), &variables)).unwrap_err();
        assert!(matches!(error, ConfigError::NotFound { .. }), "{error}");
    }

    #[test]
    fn invalid_values_are_rejected() {
        let error =
            Config::of_client(Vec::new(), &search(None, &[(SEEDS_VARIABLE, "host")])).unwrap_err();
        assert!(error.to_string().starts_with("$MCOMP_SEEDS: "), "{error}");
        let config = Config::of_seeds(parse_seeds("a:1").unwrap(), &search(None, &[])).unwrap();
        for (name, k, replicas) in [
            ("../x", 4096, 1),
            ("x", 0, 1),
            ("x", 100, 1),
            ("x", 4096, 3),
        ] {
            assert!(
                config.clone().with_cluster(name, k, replicas).is_none(),
                "{name} {k} {replicas}"
            );
        }
        assert_eq!(config.with_cluster("x", 8192, 1).unwrap().space(), 8192);
    }
}
