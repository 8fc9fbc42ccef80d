//! `mcomp gateway`: serves the memory over HTTP until a signal arrives.

mod dashboard;

use std::sync::Arc;

use mcomp_config::Config;
use mcomp_gateway::{Gateway, GatewayOptions};
use serde_json::json;

use super::daemon::{Daemon, Service};
use super::process::{Wakeup, say_ready};
use crate::exit::Exit;
use crate::flags::GatewayArgs;
use crate::globals::Globals;
use dashboard::ClusterDashboard;

pub(crate) fn run(globals: &Globals, args: &GatewayArgs) -> anyhow::Result<Exit> {
    let mut daemon = Daemon::new(globals, args.parent)?;
    // The page keeps its history during a reload.
    let dashboard = (!args.no_page).then(|| ClusterDashboard::start(globals, &args.allow)).transpose()?.map(Arc::new);
    let options = |listen: &str| GatewayOptions {
        listen: listen.to_owned(),
        max_body: args.max_body,
        max_connections: args.max_connections as usize,
        idle_timeout: args.idle_timeout,
        token_file: args.token_file.clone(),
        dashboard: dashboard.clone().map(|dashboard| dashboard as _),
    };
    let start = |config: &Config, listen: &str| {
        anyhow::Ok(Gateway::start(config.clone(), globals.cluster_of(config)?, options(listen))?)
    };
    let mut gateway = start(daemon.config(), &args.listen)?;
    let address = gateway.address();
    let fields = json!({"ready": "gateway", "address": address, "pid": std::process::id()});
    say_ready(globals, &format!("mcomp gateway ready on http://{address}"), &fields);
    loop {
        let wakeup = daemon.wait(&gateway);
        if !gateway.stop() {
            tracing::warn!("a connection did not end in time");
        }
        if wakeup != Wakeup::Reload {
            return Ok(Exit::DONE);
        }
        gateway = daemon.start(|config| start(config, &address))?;
    }
}

impl Service for Gateway {
    fn changed_file(&self) -> anyhow::Result<Option<&str>> {
        Ok(self.has_old_token()?.then_some("token"))
    }
}
