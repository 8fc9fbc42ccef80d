//! `mcomp session`: lists the clients' sessions, or forcibly ends them.

use mcomp_config::format_duration;
use serde_json::json;

use crate::exit::Exit;
use crate::flags::{SessionArgs, SessionCommand};
use crate::globals::Globals;
use crate::operations::admin;
use crate::output::{self, table};

pub(crate) fn run(globals: &Globals, args: &SessionArgs) -> anyhow::Result<Exit> {
    match &args.command {
        SessionCommand::Ls => ls(globals),
        SessionCommand::End { ids } => {
            let cluster = admin(&globals.config()?)?;
            for id in ids {
                cluster.admin().end_session(*id)?;
            }
            if globals.json {
                output::json(&json!({"outcome": "ok", "ended": ids.len()}))?;
            }
            Ok(Exit::DONE)
        }
    }
}

fn ls(globals: &Globals) -> anyhow::Result<Exit> {
    let sessions = globals.cluster()?.admin().sessions()?;
    let origin = |session: &mcomp_client::meta::SessionReport| {
        session
            .origin
            .map_or_else(|| "unknown".to_owned(), |origin| origin.to_string())
    };
    if globals.json {
        let sessions = sessions.iter().map(|session| {
            json!({
                "id": session.id.to_string(),
                "origin": origin(session),
                "ttl_ms": session.ttl_ms,
                "remaining_ms": session.remaining_ms,
                "allocations": session.allocations,
                "locks": session.locks,
            })
        });
        output::json(&json!({"outcome": "ok", "sessions": sessions.collect::<Vec<_>>()}))?;
        return Ok(Exit::DONE);
    }
    if sessions.is_empty() {
        globals.note("there are no sessions");
        return Ok(Exit::DONE);
    }
    let rows = sessions.iter().map(|session| {
        let ttl = format_duration(std::time::Duration::from_millis(session.ttl_ms));
        let allocations = session.allocations.to_string();
        let locks = session.locks.to_string();
        vec![
            session.id.to_string(),
            origin(session),
            ttl,
            allocations,
            locks,
        ]
    });
    output::line(table(
        &["ID", "ORIGIN", "TIMEOUT", "ALLOCATIONS", "LOCKS"],
        rows,
    ))?;
    Ok(Exit::DONE)
}
