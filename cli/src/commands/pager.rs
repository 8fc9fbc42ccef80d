//! `mcomp pager`: serves the mappings of this machine's programs until a signal arrives.

use std::io;
use std::time::Duration;

use mcomp_client::{Cluster, Options};
use serde_json::json;

use super::process::{StopSignals, Wakeup, say_ready};
use crate::exit::{CliError, Exit};
use crate::flags::{PagerArgs, ParentFlag};
use crate::globals::Globals;

/// Time without work after which a pager ends that the library has started.
const IDLE_TIME: Duration = Duration::from_secs(1);

pub(crate) fn run(globals: &Globals, args: &PagerArgs) -> anyhow::Result<Exit> {
    let mut signals = StopSignals::catch(ParentFlag { die_with: None })?;
    let options =
        if args.on_demand { Options::inherit(io::stdin())? } else { Options::from_config(&globals.config()?) };
    let cluster = options.cluster.clone();
    let pager = match Cluster::with_options(options)?.pager() {
        // Another program has started one at the same time.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && args.on_demand => return Ok(Exit::DONE),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let text = format!("this user has a pager for cluster {cluster} already: use that one, or stop it first");
            return Err(CliError::new(Exit::TRY_AGAIN, "busy", text).into());
        }
        pager => pager.map_err(|error| CliError::io("listen for programs", &error))?,
    };
    let fields = json!({"ready": "pager", "cluster": cluster, "pid": std::process::id()});
    say_ready(globals, &format!("mcomp pager ready for cluster {cluster}"), &fields);
    let waker = signals.waker();
    let served = std::thread::scope(|scope| {
        scope.spawn(|| {
            // A pager has nothing to reload: it reads its keys again when a server rejects them.
            while matches!(signals.next(None), None | Some(Wakeup::Reload)) {}
            pager.stop();
        });
        let served = pager.run(args.on_demand.then_some(IDLE_TIME));
        waker.wake();
        served
    });
    served.map_err(|error| CliError::new(Exit::UNAVAILABLE, "unavailable", error.to_string()))?;
    Ok(Exit::DONE)
}
