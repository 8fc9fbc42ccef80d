//! What a cluster reports about its problems, and whether the remedies work.

/// `mcomp doctor` finds problems, and its fixes work.
mod doctor;

/// Real failures: each is shown by the gateway, and fires its alert and no other.
mod failures;

/// Problems that servers report, and rolling reboots that wait for `/readyz`.
mod health;

/// Metrics and health checks over HTTP.
pub(crate) mod metrics;

/// The web page, in a headless browser.
mod page;

/// Each command of a remedy runs as printed, also under `mcomp up` and systemd.
mod remedies;

/// `mcomp top`, with and without a terminal.
mod top;
