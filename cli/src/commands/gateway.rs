//! `mcomp gateway`: serves the cluster's memory over HTTP until it is stopped by a signal.

mod dashboard;

use std::sync::Arc;

use mcomp_config::Config;
use mcomp_gateway::{Gateway, GatewayOptions};
use mcomp_net::KeptListeners;
use serde_json::json;
use uuid::Uuid;

use super::daemon::{Daemon, Service};
use super::process::{Wakeup, print_status};
use crate::exit::Exit;
use crate::flags::GatewayArgs;
use crate::globals::Globals;
use dashboard::ClusterDashboard;

pub(crate) fn run(globals: &Globals, args: &GatewayArgs) -> anyhow::Result<Exit> {
    let mut daemon = Daemon::new(globals, args.parent)?;
    // The dashboard outlives restarts of the gateway, so that the web page keeps its history across
    // a reload.
    let dashboard = if args.no_page {
        None
    } else {
        Some(Arc::new(ClusterDashboard::start(globals, &args.allow)?))
    };
    // This token authorizes the web page's buttons, so it must be unguessable. A version 4 UUID has
    // 122 random bits from the operating system.
    let button_token = Uuid::new_v4().simple().to_string();
    let options = |kept: &KeptListeners| GatewayOptions {
        listen: args.listen.clone(),
        listeners: kept.clone(),
        max_body: args.max_body,
        max_connections: args.max_connections as usize,
        idle_timeout: args.idle_timeout,
        token_file: args.token_file.clone(),
        button_token: button_token.clone(),
        dashboard: dashboard.clone().map(|dashboard| dashboard as _),
    };
    let start = |config: &Config, kept: &KeptListeners| {
        anyhow::Ok(Gateway::start(
            config.clone(),
            globals.cluster_of(config)?,
            options(kept),
        )?)
    };
    let mut gateway = start(daemon.config(), &KeptListeners::default())?;
    let address = gateway.address();
    let mut url = format!("http://{address}");
    if !args.allow.is_empty() && args.token_file.is_none() {
        // The token goes into the URL's fragment, which browsers never send to a server.
        url += &format!("/#token={button_token}");
    }
    let fields =
        json!({"ready": "gateway", "address": address, "url": url, "pid": std::process::id()});
    print_status(globals, &format!("mcomp gateway ready on {url}"), &fields);
    loop {
        let wakeup = daemon.wait(&gateway);
        let kept = (wakeup == Wakeup::Reload).then(|| gateway.keep_listeners());
        if !gateway.stop() {
            tracing::warn!("a connection did not close in time");
        }
        let Some(kept) = kept else {
            return Ok(Exit::DONE);
        };
        gateway = daemon.start(|config| {
            if let Some(dashboard) = &dashboard {
                dashboard.reload(config)?;
            }
            start(config, &kept)
        })?;
    }
}

impl Service for Gateway {
    fn changed_file(&self) -> anyhow::Result<Option<&str>> {
        Ok(self.has_old_token()?.then_some("token"))
    }
}
