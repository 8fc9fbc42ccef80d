//! `mcomp map`: inspects mapped memory. `ls` lists the mappings and pagers, and `top` lists the
//! blocks that bounce between machines. `accept-loss` makes poisoned blocks readable again, with
//! their older contents.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use mcomp_client::admin::{BusyBlock, MappingsReport, PagerReport};
use mcomp_client::meta::Allocation;
use mcomp_config::format_size;
use mcomp_monitor::CurrentMembers;
use serde_json::json;

use crate::exit::Exit;
use crate::flags::{MapArgs, MapCommand};
use crate::globals::Globals;
use crate::operations::admin;
use crate::output::{self, count, table};
use crate::position::offset_in;
use crate::report;

const FALSE_SHARING_REMEDY: &str = "false sharing: the machines use different bytes of one block. \
                                    Give each machine its own 4 KiB blocks, or work on private \
                                    copies with `map_copy`.";
const TRUE_SHARING_REMEDY: &str = "true sharing: the machines use the same word. Update it less \
                                   often, or use the client's atomic operations, which do not move \
                                   the block.";

pub(crate) fn run(globals: &Globals, args: &MapArgs) -> anyhow::Result<Exit> {
    let show = match args.command {
        MapCommand::Ls => ls,
        MapCommand::Top => top,
        MapCommand::AcceptLoss => return accept_loss(globals).map(|()| Exit::DONE),
    };
    let survey = Survey::collect(globals)?;
    show(globals, &survey)?;
    for (server, error) in &survey.missing {
        report::message(&format!(
            "the mappings of server {server} are not listed: {error}"
        ));
    }
    Ok(if survey.missing.is_empty() {
        Exit::DONE
    } else {
        Exit::UNAVAILABLE
    })
}

/// The mapping reports of all servers, plus the allocations that we need to show addresses by name.
struct Survey {
    /// Indexed by server ID. A server that didn't reply gets an empty report.
    reports: Vec<MappingsReport>,
    /// The ID and error message of each server that didn't reply.
    missing: Vec<(u32, String)>,
    allocations: Vec<Allocation>,
}

impl Survey {
    /// Collects the mapping reports from all servers. Unreachable servers are recorded in
    /// `missing`, unless none replies at all, which is an error.
    fn collect(globals: &Globals) -> anyhow::Result<Survey> {
        let config = globals.config()?;
        let mut present = CurrentMembers::listed(&config, config.client().command_timeout)?;
        let servers = present.request_statuses();
        let cluster = present.cluster();
        let mut survey = Survey {
            reports: Vec::new(),
            missing: Vec::new(),
            allocations: Vec::new(),
        };
        let has_reply = servers.iter().any(|server| server.status.is_ok());
        for server in servers {
            match server.status {
                // Don't ask this server for its mappings, which would only make us wait for another
                // timeout.
                Err(no_status) if has_reply => {
                    survey.missing.push((server.id, no_status.error));
                    survey.reports.push(MappingsReport::default());
                }
                _ => survey.reports.push(cluster.admin().mappings(server.id)?),
            }
        }
        survey.allocations = match cluster.allocations() {
            // The metadata may be unavailable while servers are down. We then show plain addresses
            // instead of names.
            Err(_) if !survey.missing.is_empty() => Vec::new(),
            allocations => allocations?,
        };
        Ok(survey)
    }

    fn missing_ids(&self) -> Vec<u32> {
        self.missing.iter().map(|(server, _)| *server).collect()
    }

    /// Returns all pagers, sorted by machine, each with the ID of the server that reported it.
    fn pagers(&self) -> Vec<(u32, &PagerReport)> {
        let reports = (0..).zip(&self.reports);
        let mut pagers: Vec<_> = reports
            .flat_map(|(server, report)| report.pagers.iter().map(move |pager| (server, pager)))
            .collect();
        pagers.sort_by_key(|(server, pager)| (&pager.machine, *server));
        pagers
    }

    /// Formats an address in a syntax that other commands accept: `name` or `name[offset:]` if it
    /// lies in a named allocation, and a plain number otherwise.
    fn place(&self, addr: u64) -> String {
        let offset =
            |found: &Allocation| offset_in(found, addr).filter(|offset| *offset < found.size);
        match self
            .allocations
            .iter()
            .find_map(|found| Some((found.name.as_ref()?, offset(found)?)))
        {
            Some((name, 0)) => name.clone(),
            Some((name, offset)) => format!("{name}[{offset}:]"),
            None => addr.to_string(),
        }
    }
}

fn ls(globals: &Globals, survey: &Survey) -> anyhow::Result<()> {
    let mut mappings: Vec<_> = survey
        .reports
        .iter()
        .flat_map(|report| &report.mappings)
        .collect();
    mappings.sort_by_key(|mapping| (mapping.addr, &mapping.machine, mapping.pid));
    let pagers = survey.pagers();
    if globals.json {
        let mappings = mappings.iter().map(|mapping| {
            let mut fields = json!(mapping);
            fields["place"] = json!(survey.place(mapping.addr));
            fields
        });
        let pagers = pagers.iter().map(|(server, pager)| {
            let mut fields = json!(pager);
            fields["server"] = json!(server);
            fields
        });
        let mappings = Vec::from_iter(mappings);
        let pagers = Vec::from_iter(pagers);
        output::json(&json!({
            "outcome": "ok", "mappings": mappings, "pagers": pagers,
            "missing_servers": survey.missing_ids(),
        }))?;
        return Ok(());
    }
    let mut tables = Vec::new();
    if !mappings.is_empty() {
        let rows = mappings.iter().map(|mapping| {
            vec![
                survey.place(mapping.addr),
                format_size(mapping.len),
                mapping.machine.clone(),
                mapping.pid.to_string(),
                if mapping.is_in_place {
                    "segment"
                } else {
                    "pager"
                }
                .to_owned(),
                mapping.userfault.name().to_owned(),
                mapping.faults.to_string(),
            ]
        });
        tables.push(table(
            &[
                "PLACE",
                "SIZE",
                "MACHINE",
                "PID",
                "THROUGH",
                "USERFAULT",
                "FAULTS",
            ],
            rows,
        ));
    }
    if !pagers.is_empty() {
        let rows = pagers
            .iter()
            .map(|(server, pager)| pager_row(*server, pager));
        tables.push(table(
            &[
                "PAGER OF",
                "SERVER",
                "STATE",
                "OLDEST STORE",
                "POISONED BLOCKS",
                "EXPELLED IN",
            ],
            rows,
        ));
    }
    if tables.is_empty() {
        let scope = if survey.missing.is_empty() {
            ""
        } else {
            " of the servers that have replied"
        };
        globals.note(format_args!("no program maps memory{scope}"));
    } else {
        output::line(tables.join("\n\n"))?;
    }
    Ok(())
}

fn pager_row(server: u32, pager: &PagerReport) -> Vec<String> {
    let seconds = |ms: Option<u64>| ms.map_or("-".to_owned(), |ms| format!("{}s", ms / 1000));
    vec![
        pager.machine.clone(),
        server.to_string(),
        if pager.is_expired { "expired" } else { "live" }.to_owned(),
        seconds(pager.oldest_store_ms),
        pager.poisoned_blocks.to_string(),
        seconds(pager.is_expired.then_some(pager.expel_in_ms)),
    ]
}

/// Whether the two machines that compete for this block access different addresses within it.
fn is_false_sharing(block: &BusyBlock) -> bool {
    let [(_, one), (_, other)] = block.accesses;
    one != other
}

fn top(globals: &Globals, survey: &Survey) -> anyhow::Result<()> {
    let mut blocks: Vec<_> = survey
        .reports
        .iter()
        .flat_map(|report| &report.busy_blocks)
        .collect();
    blocks.sort_by_key(|block| Reverse(block.moves_per_second));
    if globals.json {
        let access = |(machine, addr): &(String, u64)| {
            let place = survey.place(*addr);
            json!({"machine": machine, "addr": addr, "place": place})
        };
        let blocks = blocks.iter().map(|block| {
            json!({
                "moves_per_second": block.moves_per_second,
                "false_sharing": is_false_sharing(block),
                "accesses": block.accesses.each_ref().map(access),
            })
        });
        output::json(&json!({
            "outcome": "ok", "blocks": blocks.collect::<Vec<_>>(),
            "missing_servers": survey.missing_ids(),
        }))?;
    } else if blocks.is_empty() {
        globals.note("no block has moved back and forth between machines in the last 10 seconds");
    } else {
        let rows = blocks.iter().map(|block| {
            let accesses = block
                .accesses
                .iter()
                .flat_map(|(machine, addr)| [machine.clone(), survey.place(*addr)]);
            [
                block.moves_per_second.to_string(),
                is_false_sharing(block).to_string(),
            ]
            .into_iter()
            .chain(accesses)
            .collect()
        });
        output::line(table(
            &[
                "MOVES/S",
                "FALSE SHARING",
                "MACHINE",
                "USES",
                "OTHER MACHINE",
                "USES",
            ],
            rows,
        ))?;
        for (is_false, remedy) in [(true, FALSE_SHARING_REMEDY), (false, TRUE_SHARING_REMEDY)] {
            if blocks
                .iter()
                .any(|block| is_false_sharing(block) == is_false)
            {
                globals.note(remedy);
            }
        }
    }
    Ok(())
}

fn accept_loss(globals: &Globals) -> anyhow::Result<()> {
    let cluster = admin(&globals.config()?)?;
    let mut blocks = 0;
    let mut machines = BTreeSet::new();
    for server in 0..cluster.present_space()?.n() {
        let writers = cluster
            .admin()
            .mappings(server)?
            .pagers
            .into_iter()
            .filter(|pager| pager.poisoned_blocks > 0);
        let accepted = cluster.admin().accept_lost_blocks(server)?;
        blocks += accepted;
        // If the server had no poisoned blocks left, these pagers must have reconnected since we
        // listed them, and weren't expelled.
        if accepted > 0 {
            machines.extend(writers.map(|pager| pager.machine));
        }
    }
    if globals.json {
        output::json(&json!({"outcome": "ok", "blocks": blocks, "expelled_machines": machines}))?;
        return Ok(());
    }
    for machine in &machines {
        globals.note(format_args!(
            "expelled the expired pager of machine {machine:?}: its programs will get SIGBUS"
        ));
    }
    if blocks == 0 {
        globals.note(
            "no block is poisoned; the blocks of a killed pager become poisoned only after \
             mapping.lease",
        );
    }
    output::line(format_args!(
        "accepted the older bytes of {}",
        count(blocks as usize, "block")
    ))?;
    Ok(())
}
