//! `mcomp cert`: a certificate authority for one cluster, and certificates for its machines.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use mcomp_config::ServerEntry;
use mcomp_net::private::check_not_planted;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use serde_json::json;
use uuid::Uuid;

use super::key_folder::failed;
use crate::exit::{CliError, Exit};
use crate::flags::CertArgs;
use crate::globals::Globals;
use crate::output::{self, Replacement};

const DAY: Duration = Duration::from_secs(24 * 3600);
const AUTHORITY_DAYS: u32 = 30 * 365;

/// The authority of a cluster, in its folder.
pub(super) struct Authority {
    folder: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

/// The TLS files of a machine, in PEM format.
pub(super) struct Issued {
    pub(super) ca: String,
    pub(super) cert: String,
    pub(super) key: String,
}

pub(crate) fn run(globals: &Globals, args: &CertArgs) -> anyhow::Result<Exit> {
    let mut machines: BTreeMap<String, BTreeSet<String>> = args
        .hosts
        .iter()
        .map(|host| (host.clone(), [host.clone()].into()))
        .collect();
    if machines.is_empty() {
        machines = self::machines(globals.config()?.servers());
    }
    let authority = Authority::open(&args.dir)?;
    let days = args.validity.days;
    let mut folders = Vec::new();
    for (name, hosts) in machines {
        authority.issue(&name, hosts, days)?;
        folders.push(args.dir.join(name).display().to_string());
    }
    if globals.json {
        output::json(&json!({"outcome": "ok", "folders": folders, "days": days}))?;
    } else {
        output::line(folders.join("\n"))?;
    }
    Ok(Exit::DONE)
}

/// The hosts of each machine, by that of its servers. A snapshot process may have another one.
pub(super) fn machines(servers: &[ServerEntry]) -> BTreeMap<String, BTreeSet<String>> {
    let mut machines: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for server in servers {
        let hosts = server
            .snapshot
            .iter()
            .chain([&server.address])
            .map(|address| address.host());
        machines
            .entry(server.address.host())
            .or_default()
            .extend(hosts);
    }
    machines
}

impl Authority {
    /// Whether `folder` has the key of an authority.
    pub(super) fn is_in(folder: &Path) -> bool {
        folder.join("ca.key").exists()
    }

    /// The authority in `folder`. Creates it if there is none.
    pub(super) fn open(folder: &Path) -> Result<Authority, CliError> {
        let (issuer, certificate) = authority(folder)?;
        Ok(Authority {
            folder: folder.to_owned(),
            issuer,
            certificate,
        })
    }

    /// Writes a new certificate for `hosts` to the folder `name`. An existing key stays.
    pub(super) fn issue(
        &self,
        name: &str,
        hosts: BTreeSet<String>,
        days: u32,
    ) -> Result<Issued, CliError> {
        let folder = self.folder.join(name);
        let key = key(&folder, "key.pem")?;
        let mut params = params(name, hosts.into_iter().collect(), days)?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.use_authority_key_identifier_extension = true;
        let cert = params
            .signed_by(&key, &self.issuer)
            .map_err(not_made)?
            .pem();
        replace(&folder.join("cert.pem"), &cert)?;
        replace(&folder.join("ca.pem"), &self.certificate)?;
        Ok(Issued {
            ca: self.certificate.clone(),
            cert,
            key: key.serialize_pem(),
        })
    }
}

/// The authority in `folder` with its certificate. Creates it if there is none.
fn authority(folder: &Path) -> Result<(Issuer<'static, KeyPair>, String), CliError> {
    let path = folder.join("ca.pem");
    let foreign = || {
        let text = format!(
            "{} lacks the ca.key with which `mcomp cert` made it: put that back, or choose \
             another --dir",
            path.display()
        );
        CliError::new(Exit::CONFIG, "config", text)
    };
    if path.exists() && !Authority::is_in(folder) {
        return Err(foreign());
    }
    let key = key(folder, "ca.key")?;
    // The name follows from the key, so the certificate need not be parsed. It is also the first
    // line of the file.
    let name = format!(
        "mcomp authority {:08x}",
        crc32fast::hash(key.public_key_raw())
    );
    let mut params = params(&name, Vec::new(), AUTHORITY_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    check_not_planted(&path).map_err(failed("use", &path))?;
    if !path.exists() {
        replace(
            &path,
            &format!(
                "{name}\n{}",
                params.self_signed(&key).map_err(not_made)?.pem()
            ),
        )?;
    }
    let certificate = fs::read_to_string(&path).map_err(failed("read", &path))?;
    if certificate.starts_with(&name) {
        Ok((Issuer::new(params, key), certificate))
    } else {
        Err(foreign())
    }
}

/// A certificate that is valid from yesterday on, because clocks differ.
fn params(name: &str, hosts: Vec<String>, days: u32) -> Result<CertificateParams, CliError> {
    let mut params = CertificateParams::new(hosts).map_err(not_made)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(Uuid::new_v4().as_bytes().to_vec().into());
    let now = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap_or_default();
    params.not_before = now - DAY;
    params.not_after = now + days * DAY;
    Ok(params)
}

/// Reads a private key. Creates a missing one, and its folder, with access for the owner only.
fn key(folder: &Path, name: &str) -> Result<KeyPair, CliError> {
    let path = folder.join(name);
    for entry in [folder, &path] {
        check_not_planted(entry).map_err(failed("use", entry))?;
    }
    if !path.exists() {
        let pem = KeyPair::generate().map_err(not_made)?.serialize_pem();
        let written = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)
            .and_then(|()| {
                let mut file = File::options()
                    .write(true)
                    .create_new(true)
                    .mode(0o600)
                    .open(&path)?;
                file.write_all(pem.as_bytes())
                    .and_then(|()| file.sync_all())
            });
        written.map_err(failed("write", &path))?;
    }
    KeyPair::from_pem(&fs::read_to_string(&path).map_err(failed("read", &path))?).map_err(|_| {
        CliError::new(
            Exit::BAD_DATA,
            "bad_data",
            format!("{} contains no usable key: move it away", path.display()),
        )
    })
}

fn replace(path: &Path, text: &str) -> Result<(), CliError> {
    let written = Replacement::create(path).and_then(|mut file| {
        file.write_all(text.as_bytes())
            .and_then(|()| file.finish_synced())
    });
    written.map_err(failed("write", path))
}

fn not_made(error: rcgen::Error) -> CliError {
    CliError::usage(format!("cannot make a certificate: {error}"))
}
