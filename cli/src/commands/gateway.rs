//! `mcomp gateway`: serves the memory over HTTP until a signal arrives.

mod dashboard;

use std::sync::Arc;

use mcomp_client::Cluster;
use mcomp_config::Config;
use mcomp_gateway::{Gateway, GatewayOptions};
use serde_json::json;
use serde_json::value::{RawValue, to_raw_value};

use super::process::{StopSignals, say_ready};
use crate::cluster_status::ClusterStatus;
use crate::exit::Exit;
use crate::flags::GatewayArgs;
use crate::globals::Globals;
use crate::output::OkReply;
use dashboard::ClusterDashboard;

pub(crate) fn run(globals: &Globals, args: &GatewayArgs) -> anyhow::Result<Exit> {
    let mut signals = StopSignals::catch(args.parent)?;
    let dashboard = (!args.no_page).then(|| ClusterDashboard::start(globals, &args.allow)).transpose()?;
    let options = GatewayOptions {
        listen: args.listen.clone(),
        max_body: args.max_body,
        max_connections: args.max_connections as usize,
        idle_timeout: args.idle_timeout,
        token_file: args.token_file.clone(),
        status,
        dashboard: dashboard.map(|dashboard| Arc::new(dashboard) as _),
    };
    let gateway = Gateway::start(globals.config()?, globals.cluster()?, options)?;
    let address = gateway.address();
    let fields = json!({"ready": "gateway", "address": address, "pid": std::process::id()});
    say_ready(globals, &format!("mcomp gateway ready on http://{address}"), &fields);
    signals.wait();
    if !gateway.stop() {
        tracing::warn!("a connection did not end in time");
    }
    Ok(Exit::DONE)
}

/// The output of `mcomp status --json`.
fn status(config: &Config, cluster: &Cluster) -> Box<RawValue> {
    to_raw_value(&OkReply::with(ClusterStatus::request(config, cluster))).expect("a status has a JSON form")
}
