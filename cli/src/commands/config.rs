//! `mcomp config`: creates, validates and displays mcomp.cfg.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use mcomp_config::{Config, Value, format_size};
use mcomp_monitor::Topology;
use mcomp_net::auth::Keyring;
use mcomp_server::segment_spec;
use serde_json::{Map, json};
use uuid::Uuid;

use super::bundle::{SNAPSHOT_PORT_OFFSET, check_text};
use super::cut_off::Settings;
use crate::exit::{CliError, Exit};
use crate::exposed::{EDIT, exposed};
use crate::flags::{ConfigArgs, ConfigCommand, FIRST_PORT};
use crate::globals::Globals;
use crate::{output, secret_file};

/// The template for a new mcomp.cfg. `sample.cfg` is a symlink to the repository's mcomp.cfg, so
/// that Cargo includes that file in the source package.
const SAMPLE: &str = include_str!("../../sample.cfg");

/// The column at which the template's trailing comments start.
const COMMENT_COLUMN: usize = 30;
/// A new cluster is named after its folder, using at most this many characters of the folder's
/// name.
const MAX_FOLDER_NAME: usize = 24;

pub(crate) fn run(globals: &Globals, args: &ConfigArgs) -> anyhow::Result<Exit> {
    match args.command {
        ConfigCommand::Init { servers, size } => init(globals, servers, size),
        ConfigCommand::Check => check(globals),
        ConfigCommand::Show => show(globals),
    }
}

fn show(globals: &Globals) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    output::either(globals.json, &shown_json(&config), shown_text(&config))?;
    Ok(Exit::DONE)
}

fn check(globals: &Globals) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    segment_spec(&config, 0).sizes()?;
    let settings = match secret_file::pending(&config) {
        Some(_) => Settings::without_secret(config.clone()),
        None => Settings::load(config.clone())?,
    };
    let cut_off = settings.check_before_reload()?;
    let of_access = cut_off.or_else(|| warning(&exposed(&config), config.path()));
    let warnings: Vec<String> = of_access
        .into_iter()
        .chain(zone_warning(&Topology::listed(&config)))
        .collect();
    let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
    let value = checked_json(&config, warning.as_deref());
    output::either(globals.json, &value, checked_text(&config))?;
    for warning in &warnings {
        globals.note(warning);
    }
    Ok(Exit::DONE)
}

/// Returns a warning if a single zone (failure domain) holds a majority of the Raft voters or of
/// some block's replicas.
pub(super) fn zone_warning(topology: &Topology) -> Option<String> {
    let warning = topology.zone_warning()?;
    Some(format!("WARNING: {warning}: {}", warning.remedy))
}

fn init(globals: &Globals, servers: u16, size: u64) -> anyhow::Result<Exit> {
    let path = globals
        .config_path
        .clone()
        .unwrap_or_else(|| PathBuf::from("mcomp.cfg"));
    let name = new_name(std::path::absolute(&path).unwrap_or_default().parent());
    let text = new_text(&name, servers, size);
    let config = check_text(&text, &path)?;
    segment_spec(&config, 0).sizes()?;
    // We set the mode explicitly, because mcomp ignores a configuration file that other users can
    // write.
    let created = File::options()
        .write(true)
        .create_new(true)
        .mode(0o644)
        .open(&path);
    let written = created.and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            let text = format!("{} exists and was not changed", path.display());
            CliError::new(Exit::NEGATIVE, "exists", text)
        }
        _ => CliError::io(format_args!("write {}", path.display()), &error),
    })?;
    let secret = path.with_file_name(secret_file::NAME);
    // On failure, remove the new configuration file so that the user can rerun the command.
    if let Err(error) = keep_or_create_secret(&secret) {
        let _ = std::fs::remove_file(&path);
        return Err(error);
    }
    if globals.json {
        output::json(&json!({ "outcome": "ok", "path": path, "cluster": name, "secret": secret }))?;
    } else {
        output::line(path.display())?;
    }
    Ok(Exit::DONE)
}

/// Fills in the template for a cluster of local servers with `size` bytes each.
fn new_text(name: &str, servers: u16, size: u64) -> String {
    // We keep the first server's entry, which has comments, and generate the others.
    let (head, rest) = SAMPLE
        .split_once("[[server]]\n")
        .expect("the template has a second server");
    let (_, tail) = rest
        .split_once("[security]")
        .expect("the template has a secret");
    let padded = |setting: &str| format!("{setting:COMMENT_COLUMN$}");
    let k = format_size(size).replace(' ', "");
    let mut text = head
        .replace("name = \"demo\"", &format!("name = \"{name}\""))
        .replace(&padded("k = \"64MiB\""), &padded(&format!("k = \"{k}\"")))
        .replace(&padded("n = 3"), &padded(&format!("n = {servers}")));
    for id in 1..servers {
        // After every hundred servers, skip the ports of their snapshot processes.
        let skipped = id / SNAPSHOT_PORT_OFFSET * SNAPSHOT_PORT_OFFSET;
        let port = FIRST_PORT + id + skipped;
        let snapshot_port = port + SNAPSHOT_PORT_OFFSET;
        text += &format!("[[server]]\naddress = \"127.0.0.1:{port}\"\n");
        text += &format!("snapshot = \"127.0.0.1:{snapshot_port}\"\n\n");
    }
    format!("{text}[security]{tail}")
}

/// Creates the cluster's secret unless the file already exists. We keep an existing secret because
/// it may have been used to sign snapshots, but it must be valid and private.
fn keep_or_create_secret(path: &Path) -> anyhow::Result<()> {
    if path.symlink_metadata().is_err() {
        return secret_file::create(path);
    }
    Keyring::load(path)?;
    Ok(())
}

/// Generates a name for a new cluster from its folder's name and five random letters. The random
/// suffix keeps clusters from being mistaken for each other when they share a machine or a
/// configuration template.
pub(super) fn new_name(folder: Option<&Path>) -> String {
    let folder = folder
        .and_then(Path::file_name)
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    let allowed = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    let words: Vec<&str> = folder
        .split(|letter| !allowed(letter))
        .filter(|word| !word.is_empty())
        .collect();
    let mut name = words.join("-");
    name.truncate(MAX_FOLDER_NAME);
    let name = if name.is_empty() {
        "mcomp"
    } else {
        name.trim_end_matches('-')
    };
    let letters = Uuid::new_v4()
        .into_bytes()
        .into_iter()
        .take(5)
        .map(|byte| char::from(b'a' + byte % 26));
    format!("{name}-{}", letters.collect::<String>())
}

/// Returns a warning about the `exposed` addresses, which other machines can reach although no
/// secret is configured. This isn't an error, because the configuration file itself is valid.
fn warning(exposed: &[String], path: &Path) -> Option<String> {
    let (first, rest) = exposed.split_first()?;
    let more = if rest.is_empty() {
        String::new()
    } else {
        format!(" (and {} more)", rest.len())
    };
    Some(format!(
        "WARNING: {first}{more} can be reached from other machines, but there is no secret. \
         Servers and snapshot processes do not start at such an address. Run `mcomp secret \
         create`, and write {EDIT} of {}",
        path.display()
    ))
}

fn checked_text(config: &Config) -> String {
    let servers = output::count(config.n() as usize, "server");
    let memory = output::memory_of_servers(config);
    format!("{} is valid: {servers} {memory}", config.path().display())
}

fn checked_json(config: &Config, warning: Option<&str>) -> serde_json::Value {
    json!({
        "outcome": "ok",
        "path": config.path().display().to_string(),
        "cluster": config.name(),
        "n": config.n(),
        "k": config.k(),
        "size": config.space(),
        "warning": warning,
    })
}

fn shown_text(config: &Config) -> String {
    let rows = config.shown().iter().map(|shown| {
        vec![
            shown.key.clone(),
            shown.value.to_string(),
            shown.origin.to_string(),
        ]
    });
    format!(
        "{}\n\n{}",
        config.path().display(),
        output::table(&["KEY", "VALUE", "FROM"], rows)
    )
}

fn shown_json(config: &Config) -> Map<String, serde_json::Value> {
    let value = |value: &Value| match value {
        Value::String(text) => json!(text),
        Value::Integer(number) => json!(number),
        Value::Size(bytes) => json!(bytes),
        Value::Boolean(yes) => json!(yes),
        Value::Null => json!(null),
    };
    let entry = |shown: &mcomp_config::EffectiveValue| {
        (
            shown.key.clone(),
            json!({"value": value(&shown.value), "origin": shown.origin.to_string()}),
        )
    };
    let mut map: Map<_, _> = config.shown().iter().map(entry).collect();
    map.insert("path".into(), config.path().display().to_string().into());
    map
}

#[cfg(test)]
mod tests {
    use super::*;
    use mcomp_config::Overrides;

    fn config() -> Config {
        let text = "cluster = { name = 'demo', k = '64MiB', n = 1 }\n[[server]]\naddress = \
                    '127.0.0.1:7401'\n";
        let overrides = Overrides {
            flags: vec![("client.timeout".into(), "3s".into())],
            ..Overrides::default()
        };
        Config::parse(text, Path::new("mcomp.cfg"), &overrides).unwrap()
    }

    #[test]
    fn new_names_are_valid_and_different() {
        for (folder, start) in [
            ("/srv/My Project (2)", "my-project-2-"),
            ("/", "mcomp-"),
            ("/\u{e9}", "mcomp-"),
        ] {
            let [one, other] = [(); 2].map(|()| new_name(Some(Path::new(folder))));
            assert!(one.starts_with(start) && one != other, "{one} and {other}");
            let text = new_text(&one, 3, 64 << 20);
            assert_eq!(
                Config::parse(&text, Path::new("mcomp.cfg"), &Overrides::default())
                    .unwrap()
                    .name(),
                one
            );
        }
    }

    #[test]
    fn the_defaults_reproduce_the_template() {
        assert_eq!(new_text("demo", 3, 64 << 20), SAMPLE);
    }

    #[test]
    fn check_prints_the_total_size() {
        assert_eq!(
            checked_text(&config()),
            "mcomp.cfg is valid: 1 server x 64 MiB = 64 MiB"
        );
    }

    #[test]
    fn warning_names_address_and_fix() {
        let path = Path::new("mcomp.cfg");
        assert_eq!(warning(&[], path), None);
        let text = warning(
            &[
                "server.0.address = 192.0.2.1:1".into(),
                "server.1.address = 192.0.2.2:1".into(),
            ],
            path,
        );
        let text = text.unwrap();
        for part in [
            "server.0.address = 192.0.2.1:1 (and 1 more)",
            "mcomp secret create",
            "in [security] of mcomp.cfg",
        ] {
            assert!(text.contains(part), "{part:?} in {text}");
        }
    }

    #[test]
    fn show_has_every_value_with_its_origin() {
        let json = shown_json(&config());
        assert_eq!(json["path"], "mcomp.cfg");
        assert_eq!(
            json["cluster.k"],
            json!({"value": 64 << 20, "origin": "file"})
        );
        assert_eq!(
            json["client.timeout"],
            json!({"value": "3s", "origin": "flag"})
        );
        assert_eq!(json["snapshot.keep"]["origin"], "default");
        let text = shown_text(&config());
        assert!(text.contains("\nclient.timeout "), "{text}");
    }
}
