//! The environment variables that say how to reach the object store: credentials, endpoint, region
//! and certificate authorities.
//!
//! Our systemd units get these variables from `/etc/mcomp/environment`, which an operator's shell
//! doesn't read. `mcomp` commands therefore read that file themselves, so that they see the same
//! backup as the snapshot process. A command ignores the file if it is configured for a different
//! object store than the units, because that store must not receive the units' credentials.
//!
//! An access key is always taken from one source, together with its session token:
//!
//! - If only the file has a complete access key, all variables come from the file.
//! - Otherwise the credentials come from the process's environment, and the file only supplies the
//!   other variables that are unset there.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::iter::Peekable;
use std::str::Chars;

use mcomp_config::{Config, Overrides, SYSTEM_FILE, Search};
use parking_lot::Mutex;

/// The file from which systemd loads the environment variables of the server and the snapshot
/// process (`EnvironmentFile=` in their units).
const UNIT_FILE: &str = "/etc/mcomp/environment";

const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";

type Variables = HashMap<String, String>;

/// The result of reading [`UNIT_FILE`], or `None` if this process doesn't use that file. The lock
/// is held only for a lookup.
static OF_UNITS: Mutex<Option<io::Result<Variables>>> = Mutex::new(None);

/// Loads the object store variables (credentials, endpoint and so on) from the environment file of
/// this machine's systemd units, for use by this process. The file is ignored unless `config` names
/// the same cluster and the same object store as the units' configuration.
pub fn use_variables_of_units(config: Option<&Config>) {
    let of_units = match std::fs::read(UNIT_FILE) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => Some(read.map(|bytes| parse(&String::from_utf8_lossy(&bytes)))),
    };
    *OF_UNITS.lock() = of_units
        .filter(|read| config.is_some_and(|config| matches_units(config, read.as_ref().ok())));
}

/// Whether `config` has the same cluster name, S3 endpoint and region as the systemd units. To get
/// the units' configuration, we load the system-wide mcomp.cfg and apply the overrides in their
/// environment (`variables`) instead of those in our own.
fn matches_units(config: &Config, variables: Option<&Variables>) -> bool {
    let environment = variables
        .into_iter()
        .flatten()
        .map(|(name, value)| (name.into(), value.into()))
        .collect();
    let search = Search {
        explicit: Some(SYSTEM_FILE.into()),
        places: Vec::new(),
        overrides: Overrides {
            environment,
            ..Overrides::default()
        },
    };
    let Ok(installed) = Config::load(&search) else {
        return false;
    };
    installed.name() == config.name()
        && installed.snapshot().s3_endpoint == config.snapshot().s3_endpoint
        && installed.snapshot().s3_region == config.snapshot().s3_region
}

/// Returns a variable's trimmed value, or `None` if it is unset or blank.
pub(super) fn variable(name: &str) -> Option<String> {
    match &*OF_UNITS.lock() {
        Some(Ok(of_units)) => choose(name, &of_process, &|name| trimmed(of_units.get(name)?)),
        _ => of_process(name),
    }
}

/// Returns an error message if this process has no credentials in its own environment, and couldn't
/// read the systemd units' environment file either. That file may also set the endpoint, so the
/// caller should not send any request.
pub fn unreadable_credentials() -> Option<String> {
    match &*OF_UNITS.lock() {
        Some(Err(error)) if !has_key(&of_process) => Some(format!(
            "cannot read the credentials in {UNIT_FILE}: {error}: run this command as root, or \
             set ${KEY_ID} and ${SECRET_KEY}"
        )),
        _ => None,
    }
}

/// Tells the operator which credentials to check after the store has denied a request.
pub(super) fn advice_on_denial() -> String {
    let check = format!("check ${KEY_ID} and ${SECRET_KEY}");
    if !has_key(&variable) {
        return format!(
            "the request had no credentials: set ${KEY_ID} and ${SECRET_KEY}, or work as root on a \
             host that has them in {UNIT_FILE}, with the settings of that host's units"
        );
    }
    if !has_key(&of_process) {
        return format!("{check} in {UNIT_FILE}, and their permissions");
    }
    if OF_UNITS.lock().is_some() {
        return format!("{check} of this command, or unset them to use those in {UNIT_FILE}");
    }
    format!("{check}, and their permissions")
}

/// Looks up a variable by its name.
type Source<'a> = &'a dyn Fn(&str) -> Option<String>;

fn choose(name: &str, process: Source<'_>, units: Source<'_>) -> Option<String> {
    if has_key(units) && !has_key(process) {
        return units(name);
    }
    if [KEY_ID, SECRET_KEY, SESSION_TOKEN].contains(&name) {
        return process(name);
    }
    process(name).or_else(|| units(name))
}

fn has_key(source: Source<'_>) -> bool {
    source(KEY_ID).is_some() && source(SECRET_KEY).is_some()
}

fn of_process(name: &str) -> Option<String> {
    trimmed(&std::env::var(name).ok()?)
}

fn trimmed(value: &str) -> Option<String> {
    let value = value.trim();
    (!value.is_empty()).then(|| value.to_owned())
}

/// Parses the syntax of `EnvironmentFile` in systemd.exec(5). Like systemd, we ignore comments and
/// lines without `=`, and let the last assignment of a name win.
fn parse(text: &str) -> Variables {
    let mut variables = Variables::new();
    let mut chars = text.chars().peekable();
    let mut name = String::new();
    while let Some(next) = chars.next() {
        match next {
            '\n' => name.clear(),
            '=' if !name.trim_start().starts_with(['#', ';']) => {
                variables.insert(name.trim().to_owned(), parse_value(&mut chars));
                name.clear();
            }
            _ => name.push(next),
        }
    }
    variables
}

/// Parses a value up to the end of its line. It consists of any number of quoted strings, followed
/// by unquoted text in which quotes have no special meaning.
fn parse_value(chars: &mut Peekable<Chars<'_>>) -> String {
    let mut value = String::new();
    while let Some(next) = chars.next_if(|next| " \t'\"".contains(*next)) {
        match next {
            '\'' => value.extend(chars.by_ref().take_while(|next| *next != '\'')),
            '"' => parse_double_quoted(chars, &mut value),
            _ => {}
        }
    }
    while let Some(next) = chars.next() {
        match next {
            '\n' => break,
            '\\' => value.extend(chars.next().filter(|escaped| *escaped != '\n')),
            _ => value.push(next),
        }
    }
    value
}

/// Appends a double-quoted string to `value`. The opening quote has already been consumed.
fn parse_double_quoted(chars: &mut Peekable<Chars<'_>>, value: &mut String) {
    while let Some(next) = chars.next() {
        match next {
            '"' => return,
            '\\' => match chars.next_if(|escaped| "\"\\`$\n".contains(*escaped)) {
                Some('\n') => {}
                escaped => value.push(escaped.unwrap_or('\\')),
            },
            _ => value.push(next),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_systemd_reads_them() {
        for (text, expected) in [
            ("A=a/b+c==", Some("a/b+c==")),
            ("  A = a b \r\n", Some("a b")),
            ("A=old\nno assignment\nA=new", Some("new")),
            ("# B='\n; B=\"\nA=a # b", Some("a # b")),
            ("#A=a\nexport A=a", None),
            ("A=a\nA=", None),
            ("A='a\\\"\nB=b'", Some("a\\\"\nB=b")),
            ("A=\"a\\\"\\$\\n\\\nb\" 'c'", Some("a\"$\\nbc")),
            ("A=a\\\nb\\\\\"c\"", Some("ab\\\"c\"")),
        ] {
            let value = parse(text).get("A").and_then(|value| trimmed(value));
            assert_eq!(value.as_deref(), expected, "{text:?}");
        }
    }

    /// Each source sets the variables with the given letters. The result says for the key's ID, the
    /// secret key, the token and the endpoint whether they come from the process or the units.
    #[test]
    fn credentials_come_from_one_source() {
        let names = [KEY_ID, SECRET_KEY, SESSION_TOKEN, "AWS_ENDPOINT_URL"];
        let source = |letters: &'static str, value: &'static str| {
            move |name: &str| {
                let index = names.iter().position(|known| *known == name)?;
                let is_set = letters.contains(&"iste"[index..=index]);
                is_set.then(|| value.to_owned())
            }
        };
        for (process, units, expected) in [
            ("", "iste", "uuuu"),
            ("ite", "is", "uu--"),
            ("is", "iste", "pp-u"),
            ("ise", "e", "pp-p"),
            ("i", "s", "p---"),
        ] {
            let chosen = names.map(|name| {
                choose(name, &source(process, "p"), &source(units, "u")).unwrap_or("-".to_owned())
            });
            assert_eq!(chosen.concat(), expected, "{process:?} and {units:?}");
        }
    }
}
