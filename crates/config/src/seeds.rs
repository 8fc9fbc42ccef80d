//! Seeds: addresses of servers that replace mcomp.cfg for a client.
//!
//! A seed tells the name, the sizes and the servers of its cluster. All other keys have their
//! defaults, or the values of their variables. So the secret and the certificates stay local.
//!
//! Leaves out asking the seeds, which the client library does.

use std::path::Path;

use crate::check::is_cluster_name;
use crate::config::Config;
use crate::endpoint::{HostPort, HostPortError};
use crate::error::{ConfigError, ConfigProblem, SourceLocation};
use crate::search::Search;
use crate::size::BLOCK_BYTES;

/// Variable with seeds, separated by commas.
pub const SEEDS_VARIABLE: &str = "MCOMP_SEEDS";

/// Parses addresses that are separated by commas.
pub fn parse_seeds(text: &str) -> Result<Vec<HostPort>, HostPortError> {
    text.split(',').map(|seed| seed.trim().parse()).collect()
}

impl Search {
    /// The seeds of a client: the given ones, or else those of `$MCOMP_SEEDS`, unless `--config`
    /// names a file.
    pub fn seeds(&self, given: Vec<HostPort>) -> Result<Vec<HostPort>, ConfigError> {
        if given.is_empty() && self.explicit.is_none() {
            seeds_of_variable(self)
        } else {
            Ok(given)
        }
    }
}

impl Config {
    /// The configuration of a client. Its cluster is that of the first of these: `seeds`, the file
    /// of `--config`, `$MCOMP_SEEDS`, and the file that the search finds.
    ///
    /// If the result has [seeds](Config::seeds), `mcomp_client::ask_seeds` must complete it.
    pub fn of_client(seeds: Vec<HostPort>, search: &Search) -> Result<Config, ConfigError> {
        let seeds = search.seeds(seeds)?;
        if seeds.is_empty() {
            Config::load(search)
        } else {
            Config::of_seeds(seeds, search)
        }
    }

    /// The local settings for a cluster that is yet unknown. Only the file of `--config` is read.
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

    /// The seeds that replace the servers of a file. Empty if there are none.
    pub fn seeds(&self) -> &[HostPort] {
        &self.seeds
    }

    /// The same with the values that a seed has sent. `None` if they are impossible.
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
    let mut environment = search.overrides.environment.iter();
    let Some((_, text)) =
        environment.find(|(name, text)| name == SEEDS_VARIABLE && !text.is_empty())
    else {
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
