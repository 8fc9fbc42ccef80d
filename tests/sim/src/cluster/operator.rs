//! An operator, which adds, moves and removes servers at random times, and recovers the metadata
//! when a server asks for that.

use mcomp_consensus::Node;
use mcomp_meta::{CommandError, CommandKey, RECOVERY_GAP};
use mcomp_wire::members::{MemberState, ServerLocation, ServerMove};
use mcomp_wire::meta::{Command, CommandReply, CommandRequest, CommandResult, MembersReport};
use mcomp_wire::recover::{Contents, LogReport, MemoryReport};
use uuid::Uuid;

use super::faults::tolerated;
use super::{Cluster, Event, Input, MAX_MACHINES, MAX_SERVERS, Server};
use crate::disk::Disk;
use crate::oracle::ensure;

/// State of the operator.
#[derive(Debug, Default)]
pub(super) struct Operator {
    /// The request without a reply.
    pending: Option<CommandRequest>,
    /// The command that waits for the session of that request.
    next: Option<Command>,
    /// The last membership epoch in which a removal was requested. The request has no effect in a
    /// later one.
    removal_epoch: Option<u64>,
    /// The machines that have left their log in the recovery in progress, and the number of the
    /// next log.
    recovery: Option<(Vec<usize>, u64)>,
}

impl Operator {
    pub(super) fn told(&mut self, key: CommandKey, reply: &Result<CommandReply, CommandError>) {
        if self
            .pending
            .take_if(|request| CommandKey::of(request) == key)
            .is_none()
        {
            return;
        }
        if let (
            Ok(CommandReply {
                result: CommandResult::Session { id, .. },
                ..
            }),
            Some(command),
        ) = (reply, self.next.take())
        {
            self.pending = Some(CommandRequest {
                session: *id,
                number: 1,
                acked_up_to: 0,
                command,
                nonce: u64::MAX,
            });
        }
    }

    /// Fewest servers that the cluster of `list` may have after the commands in progress.
    pub(super) fn fewest_servers(&self, list: &MembersReport) -> u32 {
        let may_shrink = self.removal_epoch >= Some(list.epoch) || list.open_removal().is_some();
        list.shape.servers() - u32::from(may_shrink)
    }
}

impl Cluster {
    pub(super) fn operate(&mut self) -> Result<(), String> {
        let in_ms = self.rng.u64(50..600);
        self.at(in_ms, Event::Operator);
        self.start_listed();
        if let Some((machines, log_number)) = self.operator.recovery.take() {
            return self.found(&machines, log_number);
        }
        let mut nodes = self
            .servers
            .iter()
            .filter_map(|server| server.node.as_ref());
        if self.has_disasters && nodes.any(Node::needs_recovery) {
            self.begin_recovery()?;
        }
        if self.operator.pending.is_none() && !self.healed && self.rng.u32(..6) == 0 {
            self.operator.next = self.choose_change();
            let open = Command::OpenSession {
                token: Uuid::from_u128(self.rng.u128(..)),
                ttl_ms: 3000,
            };
            self.operator.pending = Some(CommandRequest {
                nonce: u64::MAX,
                ..CommandRequest::without_session(open)
            });
        }
        let at = self
            .leader
            .filter(|_| self.rng.bool())
            .unwrap_or(self.rng.usize(..self.servers.len()));
        match self
            .operator
            .pending
            .clone()
            .filter(|_| self.servers[at].node.is_some())
        {
            Some(request) => self.input(at, Input::Submit(request)),
            None => Ok(()),
        }
    }

    /// Starts processes that have ended, and are listed: a recovery has lost the entry of their
    /// end, or the removal of a dead one takes too long.
    fn start_listed(&mut self) {
        let needed = self
            .list
            .processes()
            .filter(|(_, member_state, _)| *member_state != MemberState::Leaving);
        let needed: Vec<usize> = needed
            .map(|(.., record)| self.machine_at(&record.location.address))
            .collect();
        for at in needed {
            let server = &mut self.servers[at];
            let is_repaired = server.is_dead && self.rng.u32(..12) == 0;
            if is_repaired || server.has_ended && self.tally.recoveries > 0 {
                (server.has_ended, server.is_dead) = (false, false);
                self.start(at);
            }
        }
    }

    /// Chooses a change of the servers, and starts the machine that it needs.
    fn choose_change(&mut self) -> Option<Command> {
        let servers = self.list.servers.len() as u32;
        let leader = self.leader.and_then(|at| self.servers[at].node.as_ref());
        let epoch = leader
            .filter(|node| node.has_log())?
            .state()
            .members()
            .epoch;
        if let Some(ServerMove {
            server, attempt, ..
        }) = self.list.moving
        {
            return Some(if self.moves_by_join {
                Command::Move {
                    server,
                    location: None,
                }
            } else {
                Command::DecideMove {
                    server,
                    attempt,
                    switches: false,
                }
            });
        }
        match self.rng.u32(..3) {
            0 if servers > 1 => self.choose_removal(servers - 1, epoch),
            0 | 1 if servers < MAX_SERVERS => {
                let location = self.start_machine(servers)?;
                Some(Command::AddServer {
                    server: servers,
                    location,
                    versions: Default::default(),
                    replicas: 1,
                    epoch,
                })
            }
            _ => {
                let server = self.rng.u32(..servers);
                Some(Command::Move {
                    server,
                    location: Some(self.start_machine(server)?),
                })
            }
        }
    }

    /// Starts an empty process for a server, often at the address of an earlier one. `None` if
    /// there are too many machines.
    fn start_machine(&mut self, server: u32) -> Option<ServerLocation> {
        let is_listed = |machine: &Server| {
            self.list
                .processes()
                .any(|(.., record)| record.location == machine.location)
        };
        let is_free =
            |machine: &Server| machine.id == server && machine.has_ended && !is_listed(machine);
        let at = match self.servers.iter().position(is_free) {
            Some(at) if self.rng.bool() => at,
            _ if self.servers.len() == MAX_MACHINES => return None,
            _ => self.add_machine(server),
        };
        let machine = &mut self.servers[at];
        (
            machine.disk,
            machine.has_run,
            machine.has_ended,
            machine.is_dead,
        ) = (Disk::default(), false, false, false);
        machine.inbox.clear();
        self.start(at);
        Some(self.servers[at].location.clone())
    }

    /// Chooses a removal of the last server, which sometimes dies before. `None` if the smaller
    /// cluster could not afford the disks that are lost.
    fn choose_removal(&mut self, server: u32, epoch: u64) -> Option<Command> {
        let fewest_servers = self.fewest_servers.min(server);
        if self.damaged.len() > tolerated(fewest_servers) && !self.has_disasters {
            return None;
        }
        // In a disaster, no server would ask for a recovery, because the dead one might return.
        let may_die =
            self.damaged.is_empty() && tolerated(self.fewest_servers) > 0 && !self.has_disasters;
        if may_die && self.rng.u32(..3) == 0 {
            let at = self.machine_at(&self.list.servers[server as usize].location.address);
            self.destroy(at);
            (self.servers[at].has_ended, self.servers[at].is_dead) = (true, true);
        }
        self.fewest_servers = fewest_servers;
        self.operator.removal_epoch = self.operator.removal_epoch.max(Some(epoch));
        // With three replicas, the check needs no report of the last server.
        let replicas = if server >= 3 && self.rng.bool() { 3 } else { 1 };
        Some(Command::RemoveServer {
            server,
            replicas,
            discard: self.rng.bool(),
            epoch,
        })
    }

    /// Lets the listed machines leave their logs. One that does not run may be gone, and the
    /// command may be interrupted.
    fn begin_recovery(&mut self) -> Result<(), String> {
        let lists = self
            .servers
            .iter()
            .filter_map(|server| server.node.as_ref())
            .map(|node| node.state().members());
        let records = lists.chain([&self.list]).flat_map(|list| list.processes());
        let mut listed: Vec<usize> = records
            .map(|(.., record)| self.machine_at(&record.location.address))
            .collect();
        listed.sort_unstable();
        listed.dedup();
        listed.retain(|at| !self.servers[*at].has_ended);
        let (machines, gone): (Vec<usize>, Vec<usize>) =
            listed.into_iter().partition(|at| self.is_awake(*at));
        let reports = self.reports(&machines);
        let present = reports
            .iter()
            .map(|report| report.end.log_number)
            .max()
            .unwrap_or(0);
        let awaited = reports
            .iter()
            .map(|report| report.min_log_number)
            .max()
            .unwrap_or(0);
        let works = awaited <= present
            && reports
                .iter()
                .any(|report| report.has_leader && report.end.log_number == present);
        // A gone machine must not be able to continue the old log by itself, or know a later one.
        let is_harmless = |at: &usize| {
            let voters = self.servers[*at]
                .disk
                .content()
                .snapshot
                .map(|snapshot| snapshot.voters.voters.len());
            voters.is_none_or(|voters| voters >= 3) && present == self.list.position.log_number
        };
        if works || machines.is_empty() || gone.len() > 1 || !gone.iter().all(is_harmless) {
            return Ok(());
        }
        let log_number = present
            .max(awaited)
            .max(self.list.position.log_number)
            .max(1)
            + 1;
        for at in &machines {
            self.input(*at, Input::Leave(log_number))?;
            if !self.healed && self.rng.u32(..20) == 0 {
                return Ok(());
            }
        }
        self.operator.recovery = Some((machines, log_number));
        Ok(())
    }

    /// Lets the machine with the best log found, if all have left theirs and have stored that.
    fn found(&mut self, machines: &[usize], log_number: u64) -> Result<(), String> {
        let has_left = |at: &usize| {
            self.is_awake(*at) && self.servers[*at].disk.content().disk.min_log_number == log_number
        };
        if !machines.iter().all(has_left) {
            return Ok(());
        }
        let reports = self.reports(machines);
        let (best, bootstrapper) = reports
            .iter()
            .map(|report| report.end)
            .zip(machines)
            .max()
            .expect("a machine");
        let states = machines
            .iter()
            .filter_map(|at| Some(self.servers[*at].node.as_ref()?.state()));
        let of_best_log =
            states.filter(|state| state.members().position.log_number == best.log_number);
        let applied = of_best_log.map(|state| state.index()).max().unwrap_or(0);
        ensure(applied <= best.index, || {
            format!("a recovery ends at {best:?}, and entry {applied} has survived")
        })?;
        self.oracle
            .recovered(self.oracle.certain().max(best.index) + RECOVERY_GAP / 2);
        self.tally.recoveries += 1;
        self.input(*bootstrapper, Input::Bootstrap(reports))
    }

    /// The segments of the present servers have followed all committed entries. Other processes
    /// have none.
    fn reports(&self, machines: &[usize]) -> Vec<LogReport> {
        let report = |machine: &Server| {
            let record = self
                .list
                .servers
                .get(machine.id as usize)
                .filter(|record| record.location == machine.location);
            let memory = record.map(|record| MemoryReport {
                id: Uuid::max(),
                size: self.list.shape,
                contents: Contents::Open(record.switched),
                applied: self.oracle.certain(),
                ..MemoryReport::default()
            });
            Some(
                machine
                    .node
                    .as_ref()?
                    .log_report(memory.unwrap_or_default()),
            )
        };
        machines
            .iter()
            .filter_map(|at| report(&self.servers[*at]))
            .collect()
    }
}
