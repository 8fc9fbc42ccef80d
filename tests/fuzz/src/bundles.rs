//! Target for the bundles that `mcomp join` installs.

#[path = "../../../cli/src/commands/bundle/history.rs"]
#[allow(dead_code, reason = "we only decode histories")]
mod history;

use mcomp_config::Overrides;
use mcomp_net::bundle::Bundle;

use crate::Seed;
use crate::texts::{self, EVERY_KEY, SMALL};
use history::{History, Version};

const SUM: &str = "#:sum ";

/// A bundle, after a byte that selects whether we append the checksum. An accepted bundle has the
/// same parts when it is written again, and the mcomp.cfg that is installed from it has the same
/// settings and version.
pub fn bundle(data: &[u8]) {
    let Some((how, body)) = data.split_first() else {
        return;
    };
    let mut file = body.to_vec();
    if how & 1 != 0 {
        file.extend(format!("{SUM}{}\n", blake3::hash(body)).bytes());
    }
    let Ok(bundle) = Bundle::parse(&file) else {
        return;
    };
    assert!(
        !bundle
            .config
            .lines()
            .any(|line| line.starts_with("#:secret"))
    );
    let again = Bundle::parse(bundle.to_string().as_bytes()).expect("our own bundle");
    assert_eq!(parts(&again), parts(&bundle));
    texts::secret(bundle.secret.as_bytes());

    let parse = |text: &str| texts::parse(text, &Overrides::default());
    if let Some(history) = History::parse(&bundle.history)
        && let Ok(config) = parse(&bundle.config)
    {
        let text = format!("{}{}", history.newest().stamp(), config.draft());
        assert_eq!(Version::of_installed(&text), Some(history.newest()));
        let installed = parse(&text).expect("the draft of a valid configuration");
        assert_eq!(texts::values(&installed), texts::values(&config));
    }
}

/// Returns the parts of a bundle without carriage returns, which the encoder can drop.
fn parts(bundle: &Bundle) -> [String; 4] {
    let host = bundle.host.as_deref().unwrap_or_default();
    [host, &bundle.config, &bundle.history, &bundle.secret].map(|part| part.replace('\r', ""))
}

/// The seeds of [`bundle`].
pub fn bundle_seeds() -> Vec<Seed> {
    let written = |host: Option<&str>, config: &str| {
        texts::parse(config, &Overrides::default()).expect("a valid seed");
        let bundle = Bundle {
            host: host.map(str::to_owned),
            config: config.to_owned(),
            history: "9c41e07b 5d20a3f1\n".to_owned(),
            secret: format!("client {}\nserver {}\n", "1".repeat(64), "2".repeat(64)),
        };
        bundle.to_string()
    };
    let without_sum = |text: String| {
        let (body, _) = text.split_once(SUM).expect("a checksum");
        format!("\x01{body}").into_bytes()
    };
    vec![
        ("with_sum", format!("\0{}", written(None, SMALL)).into()),
        ("client", without_sum(written(None, SMALL))),
        ("host", without_sum(written(Some("127.0.0.1"), EVERY_KEY))),
    ]
}
