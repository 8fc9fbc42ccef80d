//! Validates the raw values and builds a [`Config`] from them. A failed check records a problem and
//! lets the remaining checks run, so that the user sees all problems at once.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mcomp_wire::timeouts::{COMMAND_TIMEOUT, JOB_CALL_TIMEOUT, scan_allowance};

use crate::config::{
    AllocationPolicy, Checksum, ClientConfig, Config, LimitsConfig, MappingConfig, MetadataConfig,
    ServerEntry, SnapshotConfig, Spin,
};
use crate::consistency::check_consistency;
use crate::duration::format_duration;
use crate::endpoint::HostPort;
use crate::error::ConfigProblem;
use crate::keys::{ON_DEMAND, SECRET_FILE_KEY};
use crate::origin::{EffectiveValue, Origin, Value};
use crate::raw::{RawConfig, RawEntry};
use crate::scalar::{Scalar, ValueError};
use crate::scratch::{ON_DEMAND_K, is_scratch_name};
use crate::size::BLOCK_BYTES;
use crate::store::{StoreEndpoint, is_bucket_name, is_plain};

const SERVERS_MAX: i64 = 256;
const NAME_LEN_MAX: usize = 40;
/// Upper limit for counts that have no natural maximum. Anything higher is probably a typo.
const COUNT_MAX: i64 = 1_000_000;
/// The smallest buffer budget that still leaves room for large requests.
const BUFFER_BUDGET_BYTES_MIN: u64 = 1 << 20;

const TIMEOUT: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(86_400);
const EVERY: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(365 * 86_400);
const SPIN: RangeInclusive<Duration> = Duration::from_micros(1)..=Duration::from_millis(1);
const CACHE_BYTES_MIN: u64 = 4 << 20;
const PAGER_LEASE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3600);
const GIVE_UP: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(30 * 86_400);
const WAIT_MAX: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(30 * 86_400);

/// Validates each value, and then the rules that span several values.
///
/// Relative paths are resolved against `folder`, except that the secret's path is resolved against
/// `file_folder`, which contains the file. That way `--base-dir` relocates only the data, and a
/// client that doesn't pass the flag still finds the same secret.
pub(crate) fn check(
    raw: RawConfig,
    folder: PathBuf,
    file_folder: PathBuf,
) -> Result<Config, Vec<ConfigProblem>> {
    let mut checker = Checker {
        raw,
        folder,
        file_folder,
        shown: Vec::new(),
    };
    match checker.config() {
        Some(config) if checker.raw.problems.is_empty() => Ok(config),
        _ => Err(checker.raw.problems),
    }
}

/// Validates individual values. When a value is invalid, its method records a problem and returns
/// `None`.
struct Checker {
    raw: RawConfig,
    folder: PathBuf,
    file_folder: PathBuf,
    /// The valid values so far, in the order that `mcomp config show` prints them.
    shown: Vec<EffectiveValue>,
}

impl Checker {
    fn config(&mut self) -> Option<Config> {
        let name = self.name();
        let k = self.k();
        let n = self.integer("cluster.n", 1..=SERVERS_MAX);
        let replicas = self.replicas();
        let is_on_demand = self.on_demand(name.as_deref(), replicas);
        let servers = self.servers();
        let mut scanned_bytes = k.unwrap_or(0);
        if is_on_demand == Some(true) {
            // A scan skips unused addresses, and `mcomp scratch` sets `snapshot.hold_max` from the
            // machines' memory. Clients can sit out that pause anyway, except on a huge machine.
            scanned_bytes = scanned_bytes.saturating_sub(ON_DEMAND_K);
            // No server ever runs out of addresses, so packing would use only the first machine.
            if self.is_default("metadata.placement") {
                self.raw
                    .set_untyped("metadata.placement", "spread", Origin::Default);
            }
        }
        if name.as_deref().is_some_and(is_scratch_name) {
            // A job's calls wait out an outage, and need their cached replies afterwards.
            for key in ["client.timeout", "limits.retry_window"] {
                if self.is_default(key) {
                    let timeout = format_duration(JOB_CALL_TIMEOUT);
                    self.raw.set_untyped(key, &timeout, Origin::Default);
                }
            }
        }
        let scan = scan_allowance(scanned_bytes, replicas.unwrap_or(1));
        let snapshot = self.snapshot(scan);
        let metadata = self.metadata();
        let limits = self.limits();
        let client = self.client(scan);
        let mapping = self.mapping();
        let spin = self.spin();
        let secret_file = self.optional_path(SECRET_FILE_KEY);
        let encrypt = self.boolean("security.encrypt");
        let server_user = self.server_user();
        let log_level = self.read("trace.log_level", log_level);
        let op_log = self.optional_path("trace.op_log");
        let slow_request = self.duration_or_off("trace.slow_request", TIMEOUT);
        check_consistency(&mut self.raw, k, n, replicas, snapshot.as_ref());
        Some(Config {
            path: self.raw.path.clone(),
            folder: self.folder.clone(),
            name: name?,
            k: k?,
            replicas: replicas?,
            is_on_demand: is_on_demand?,
            servers: servers?,
            snapshot: snapshot?,
            metadata: metadata?,
            limits: limits?,
            client: client?,
            mapping: mapping?,
            spin: spin?,
            secret_file,
            encrypt: encrypt?,
            server_user,
            log_level: log_level?,
            op_log,
            slow_request: slow_request?,
            shown: std::mem::take(&mut self.shown),
            skipped: Vec::new(),
            file_values: std::mem::take(&mut self.raw.file_values),
            is_bundle: self.raw.is_bundle,
            seeds: Vec::new(),
        })
    }

    fn on_demand(&mut self, name: Option<&str>, replicas: Option<u32>) -> Option<bool> {
        let Some(entry) = self.raw.entries.get(ON_DEMAND.dotted).cloned() else {
            return Some(false);
        };
        if !is_scratch_name(name?) || replicas? > 1 {
            let text = "is only for scratch clusters without replicas: remove it";
            self.raw.reject(ON_DEMAND.dotted, &entry, text);
            return None;
        }
        self.boolean(ON_DEMAND.dotted)
    }

    fn name(&mut self) -> Option<String> {
        self.read("cluster.name", |scalar| {
            let name = scalar.text()?.to_string();
            if !is_cluster_name(&name) {
                return Err(ValueError::ClusterName {
                    value: scalar.clone(),
                    max_len: NAME_LEN_MAX,
                });
            }
            Ok((name.clone(), Value::String(name)))
        })
    }

    fn k(&mut self) -> Option<u64> {
        self.read("cluster.k", |scalar| {
            let bytes = scalar.size()?;
            if bytes == 0 || !bytes.is_multiple_of(BLOCK_BYTES) {
                return Err(ValueError::NotWholeBlocks {
                    value: scalar.clone(),
                    bytes,
                });
            }
            Ok((bytes, Value::Size(bytes)))
        })
    }

    fn replicas(&mut self) -> Option<u32> {
        self.read("cluster.replicas", |scalar| match scalar.integer(1..=5) {
            Ok(1) => Ok((1, Value::Integer(1))),
            Ok(3) => Ok((3, Value::Integer(3))),
            Ok(5) => Ok((5, Value::Integer(5))),
            _ => Err(scalar.unexpected("1, 3 or 5")),
        })
    }

    fn servers(&mut self) -> Option<Vec<ServerEntry>> {
        // Collect into a `Vec` first, so that we keep checking after an invalid entry.
        let servers: Vec<Option<ServerEntry>> = (0..self.raw.servers.len())
            .map(|id| self.server(id))
            .collect();
        servers.into_iter().collect()
    }

    fn server(&mut self, id: usize) -> Option<ServerEntry> {
        let address = self.server_address(id);
        let raw = &self.raw.servers[id];
        let snapshot = raw.snapshot.clone();
        let http = raw.http.clone();
        let snapshot_http = raw.snapshot_http.clone();
        let snapshot = self.optional_endpoint(format!("server.{id}.snapshot"), snapshot);
        let http = self.optional_endpoint(format!("server.{id}.http"), http);
        let snapshot_http =
            self.optional_endpoint(format!("server.{id}.snapshot_http"), snapshot_http);
        let zone = self.zone(id, address.as_ref());
        Some(ServerEntry {
            address: address?,
            snapshot: snapshot?,
            http: http?,
            snapshot_http: snapshot_http?,
            zone: zone?,
        })
    }

    fn zone(&mut self, id: usize, address: Option<&HostPort>) -> Option<String> {
        let key = format!("server.{id}.zone");
        let (zone, origin) = match self.raw.servers[id].zone.clone() {
            None => (address?.default_zone(), Origin::Default),
            Some(entry) => match entry.value.zone() {
                Ok(zone) => (zone, Origin::File),
                Err(error) => {
                    self.raw.reject(&key, &entry, error.to_string());
                    return None;
                }
            },
        };
        self.show(key, Value::String(zone.clone()), origin);
        Some(zone)
    }

    fn server_address(&mut self, id: usize) -> Option<HostPort> {
        let key = format!("server.{id}.address");
        match self.raw.servers[id].address.clone() {
            Some(entry) => self.endpoint(key, &entry),
            None => {
                let line = self.raw.servers[id].line;
                let text = "is missing: write address = \"host:port\"";
                self.raw.reject_in_file(line, &key, text);
                None
            }
        }
    }

    /// Validates an optional address. Returns `None` if it is invalid, and `Some(None)` if it isn't
    /// set.
    fn optional_endpoint(
        &mut self,
        key: String,
        entry: Option<RawEntry>,
    ) -> Option<Option<HostPort>> {
        match entry {
            Some(entry) => self.endpoint(key, &entry).map(Some),
            None => {
                self.show(key, Value::Null, Origin::Default);
                Some(None)
            }
        }
    }

    fn endpoint(&mut self, key: String, entry: &RawEntry) -> Option<HostPort> {
        match entry.value.endpoint() {
            Ok(endpoint) => {
                self.show(key, Value::String(endpoint.to_string()), Origin::File);
                Some(endpoint)
            }
            Err(error) => {
                self.raw.reject(&key, entry, error.to_string());
                None
            }
        }
    }

    fn snapshot(&mut self, scan: Duration) -> Option<SnapshotConfig> {
        let master = self.integer("snapshot.master", 0..=SERVERS_MAX - 1);
        let every = self.duration_or_off("snapshot.every", EVERY);
        let dir = self.path("snapshot.dir");
        let keep = self.integer("snapshot.keep", 1..=COUNT_MAX);
        let full_every = self.integer("snapshot.full_every", 1..=COUNT_MAX);
        let level = self.integer("snapshot.level", -7..=19);
        let hold_max = self.growing_timeout("snapshot.hold_max", scan);
        let time_limit = self.duration("snapshot.time_limit", TIMEOUT);
        let backup = self.backup(dir.as_deref());
        let s3_endpoint = self.optional("snapshot.s3_endpoint", |scalar| {
            let endpoint: StoreEndpoint = scalar.text()?.parse()?;
            Ok((endpoint.clone(), Value::String(endpoint.to_string())))
        });
        let s3_region = self.optional("snapshot.s3_region", |scalar| match scalar.text()? {
            name if !name.is_empty() && is_plain(name, "-_") => {
                Ok((name.to_owned(), Value::String(name.to_owned())))
            }
            _ => Err(scalar.unexpected("a region such as \"eu-west-1\"")),
        });
        let restore_on_loss = self.boolean("snapshot.restore_on_loss");
        let key_file = self.optional_path("snapshot.key_file");
        Some(SnapshotConfig {
            master: master?,
            every: every?,
            dir: dir?,
            keep: keep?,
            full_every: full_every?,
            level: level?,
            hold_max: hold_max?,
            time_limit: time_limit?,
            backup,
            s3_endpoint,
            s3_region,
            restore_on_loss: restore_on_loss?,
            key_file,
        })
    }

    fn backup(&mut self, snapshots: Option<&Path>) -> Option<PathBuf> {
        let folder = self.folder.clone();
        self.optional("snapshot.backup", |scalar| {
            let place = match scalar.text()?.split_once("://") {
                None => folder.join(scalar.path()?),
                Some(("s3", rest)) if rest.split('/').next().is_some_and(is_bucket_name) => {
                    scalar.text()?.into()
                }
                Some(_) => return Err(ValueError::BackupUrl),
            };
            if Some(place.as_path()) == snapshots {
                return Err(ValueError::BackupIsSnapshotDir(scalar.clone()));
            }
            let shown = Value::String(place.display().to_string());
            Ok((place, shown))
        })
    }

    fn metadata(&mut self) -> Option<MetadataConfig> {
        let dir = self.path("metadata.dir");
        let placement = self.read("metadata.placement", placement);
        Some(MetadataConfig {
            dir: dir?,
            placement: placement?,
        })
    }

    fn limits(&mut self) -> Option<LimitsConfig> {
        let max_connections = self.read("limits.max_connections", |scalar| {
            if scalar.text() == Ok("auto") {
                return Ok((None, Value::String("auto".to_owned())));
            }
            let count = scalar.integer(1..=COUNT_MAX)?;
            Ok((Some(count as u32), Value::Integer(count)))
        });
        let max_connections_per_address =
            self.integer_or_off("limits.max_connections_per_address", 1..=COUNT_MAX);
        let handshake_timeout = self.duration("limits.handshake_timeout", TIMEOUT);
        let frame_timeout = self.duration("limits.frame_timeout", TIMEOUT);
        let write_timeout = self.duration("limits.write_timeout", TIMEOUT);
        let retry_window = self.duration("limits.retry_window", TIMEOUT);
        let buffer_budget_bytes = self.read("limits.buffer_budget", |scalar| {
            let bytes = scalar.size_of_at_least(BUFFER_BUDGET_BYTES_MIN)?;
            Ok((bytes, Value::Size(bytes)))
        });
        Some(LimitsConfig {
            max_connections: max_connections?,
            max_connections_per_address: max_connections_per_address?,
            handshake_timeout: handshake_timeout?,
            frame_timeout: frame_timeout?,
            write_timeout: write_timeout?,
            retry_window: retry_window?,
            buffer_budget_bytes: buffer_budget_bytes?,
        })
    }

    fn client(&mut self, scan: Duration) -> Option<ClientConfig> {
        // Clients have to sit out the pause of a snapshot. A fraction of a second fits anyway.
        let pause = Duration::from_secs(scan.as_secs());
        let timeout = self.growing_timeout("client.timeout", pause);
        let connect_timeout = self.duration("client.connect_timeout", TIMEOUT);
        let max_connections = self.integer("client.max_connections", 1..=COUNT_MAX);
        let unix = self.boolean("client.unix");
        let segment = self.boolean("client.segment");
        let checksum = self.read("client.checksum", checksum);
        Some(ClientConfig {
            timeout: timeout?,
            command_timeout: if self.is_default("client.timeout") {
                COMMAND_TIMEOUT.get() + pause
            } else {
                timeout?
            },
            has_default_timeout: self.is_default("client.timeout"),
            connect_timeout: connect_timeout?,
            max_connections: max_connections?,
            unix: unix?,
            segment: segment?,
            checksum: checksum?,
        })
    }

    fn mapping(&mut self) -> Option<MappingConfig> {
        let lease = self.duration("mapping.lease", PAGER_LEASE);
        let give_up = self.duration("mapping.give_up", GIVE_UP);
        let accepts_loss = self.read("mapping.on_loss", |scalar| match scalar.text() {
            Ok(text @ ("error" | "last_write_back")) => {
                Ok((text != "error", Value::String(text.to_owned())))
            }
            _ => Err(ValueError::UnknownLossPolicy(scalar.clone())),
        });
        let wait_max = self.duration_or_off("mapping.wait_max", WAIT_MAX);
        let cache_bytes = self.read("mapping.cache", |scalar| match scalar.text() {
            Ok("auto") => Ok((None, Value::String("auto".to_owned()))),
            _ => scalar
                .size_of_at_least(CACHE_BYTES_MIN)
                .map(|bytes| (Some(bytes), Value::Size(bytes))),
        });
        let users = self.read("mapping.users", |scalar| {
            let text = scalar.text()?;
            let ids = text
                .split([',', ' '])
                .filter(|id| !id.is_empty())
                .map(str::parse)
                .collect::<Result<_, _>>();
            let ids = ids.map_err(|_| {
                scalar.unexpected("a list of user ids: write them as in \"1000, 1001\"")
            })?;
            Ok((ids, Value::String(text.to_owned())))
        });
        Some(MappingConfig {
            lease: lease?,
            give_up: give_up?.max(lease?),
            accepts_loss: accepts_loss?,
            wait_max: wait_max?,
            cache_bytes: cache_bytes?,
            users: users?,
        })
    }

    fn spin(&mut self) -> Option<Spin> {
        let server = self.duration_or_off("spin.server", SPIN);
        let client = self.duration_or_off("spin.client", SPIN);
        Some(Spin {
            server: server?.unwrap_or_default(),
            client: client?.unwrap_or_default(),
        })
    }

    fn boolean(&mut self, dotted: &'static str) -> Option<bool> {
        self.read(dotted, |scalar| {
            let yes = scalar.boolean()?;
            Ok((yes, Value::Boolean(yes)))
        })
    }

    fn duration_or_off(
        &mut self,
        dotted: &'static str,
        range: RangeInclusive<Duration>,
    ) -> Option<Option<Duration>> {
        self.read(dotted, |scalar| {
            let duration = scalar.or_off(|value| value.duration(range))?;
            let shown = duration.map_or("off".into(), format_duration);
            Ok((duration, Value::String(shown)))
        })
    }

    fn integer<T: TryFrom<i64>>(
        &mut self,
        dotted: &'static str,
        range: RangeInclusive<i64>,
    ) -> Option<T> {
        self.read(dotted, |scalar| {
            let number = scalar.integer(range)?;
            let fits = T::try_from(number).map_err(|_| ValueError::Overflow(scalar.clone()))?;
            Ok((fits, Value::Integer(number)))
        })
    }

    fn integer_or_off(
        &mut self,
        dotted: &'static str,
        range: RangeInclusive<i64>,
    ) -> Option<Option<u32>> {
        self.read(dotted, |scalar| {
            let Some(number) = scalar.or_off(|value| value.integer(range))? else {
                return Ok((None, Value::String("off".into())));
            };
            let fits = u32::try_from(number).map_err(|_| ValueError::Overflow(scalar.clone()))?;
            Ok((Some(fits), Value::Integer(number)))
        })
    }

    fn duration(
        &mut self,
        dotted: &'static str,
        range: RangeInclusive<Duration>,
    ) -> Option<Duration> {
        self.read(dotted, |scalar| {
            let duration = scalar.duration(range)?;
            Ok((duration, Value::String(format_duration(duration))))
        })
    }

    /// Reads a timeout whose default is extended by `growth`. An explicit value is used as it is.
    fn growing_timeout(&mut self, dotted: &'static str, growth: Duration) -> Option<Duration> {
        let is_default = self.is_default(dotted);
        self.read(dotted, |scalar| {
            let mut timeout = scalar.duration(TIMEOUT)?;
            if is_default {
                timeout += growth;
            }
            Ok((timeout, Value::String(format_duration(timeout))))
        })
    }

    fn is_default(&self, dotted: &str) -> bool {
        let entry = self.raw.entries.get(dotted);
        entry.is_some_and(|entry| entry.origin == Origin::Default)
    }

    fn path(&mut self, dotted: &'static str) -> Option<PathBuf> {
        let folder = if dotted == SECRET_FILE_KEY {
            self.file_folder.clone()
        } else {
            self.folder.clone()
        };
        self.read(dotted, |scalar| {
            let path = folder.join(scalar.path()?);
            let shown = Value::String(path.display().to_string());
            Ok((path, shown))
        })
    }

    fn server_user(&mut self) -> Option<u32> {
        let dotted = "security.server_user";
        if self.raw.entries.contains_key(dotted) {
            return self.integer(dotted, 0..=i64::from(u32::MAX) - 1);
        }
        self.show(dotted.into(), Value::Null, Origin::Default);
        None
    }

    fn optional_path(&mut self, dotted: &'static str) -> Option<PathBuf> {
        if self.raw.entries.contains_key(dotted) {
            return self.path(dotted);
        }
        self.show(dotted.into(), Value::Null, Origin::Default);
        None
    }

    /// Like [`Self::read`], but a missing key is not a problem.
    fn optional<T>(
        &mut self,
        dotted: &'static str,
        convert: impl FnOnce(&Scalar) -> Result<(T, Value), ValueError>,
    ) -> Option<T> {
        if self.raw.entries.contains_key(dotted) {
            return self.read(dotted, convert);
        }
        self.show(dotted.into(), Value::Null, Origin::Default);
        None
    }

    /// Converts a key's value with `convert`, and remembers it for `mcomp config show`. If the
    /// value is missing or invalid, records a problem and returns `None`.
    fn read<T>(
        &mut self,
        dotted: &'static str,
        convert: impl FnOnce(&Scalar) -> Result<(T, Value), ValueError>,
    ) -> Option<T> {
        let Some(entry) = self.raw.entries.get(dotted).cloned() else {
            let text = "is missing, and it has no default: see the sample mcomp.cfg";
            self.raw.reject_in_file(None, dotted, text);
            return None;
        };
        match convert(&entry.value) {
            Ok((value, shown)) => {
                self.show(dotted.into(), shown, entry.origin);
                Some(value)
            }
            Err(error) => {
                self.raw.reject(dotted, &entry, error.to_string());
                None
            }
        }
    }

    fn show(&mut self, key: String, value: Value, origin: Origin) {
        self.shown.push(EffectiveValue { key, value, origin });
    }
}

fn placement(scalar: &Scalar) -> Result<(AllocationPolicy, Value), ValueError> {
    let (placement, name) = match scalar.text() {
        Ok("pack") => (AllocationPolicy::Pack, "pack"),
        Ok("spread") => (AllocationPolicy::Spread, "spread"),
        _ => return Err(scalar.unexpected("\"pack\" or \"spread\"")),
    };
    Ok((placement, Value::String(name.into())))
}

fn checksum(scalar: &Scalar) -> Result<(Checksum, Value), ValueError> {
    let (checksum, name) = match scalar.text() {
        Ok("auto") => (Checksum::Auto, "auto"),
        Ok("on") => (Checksum::On, "on"),
        Ok("off") => (Checksum::Off, "off"),
        _ => return Err(scalar.unexpected("\"auto\", \"on\" or \"off\"")),
    };
    Ok((checksum, Value::String(name.into())))
}

fn log_level(scalar: &Scalar) -> Result<(&'static str, Value), ValueError> {
    let levels = ["error", "warn", "info", "debug", "trace"];
    let level = levels.into_iter().find(|level| scalar.text() == Ok(level));
    let level = level.ok_or_else(|| scalar.unexpected("one of error, warn, info, debug, trace"))?;
    Ok((level, Value::String(level.into())))
}

pub(crate) fn is_cluster_name(name: &str) -> bool {
    let allowed = |b: u8| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
    let has_valid_start = !name.starts_with(['_', '-']);
    (1..=NAME_LEN_MAX).contains(&name.len()) && name.bytes().all(allowed) && has_valid_start
}

#[cfg(test)]
mod tests;
