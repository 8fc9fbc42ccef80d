//! The record of each server: its addresses, the ID of its Raft log file (*disk ID*), and the
//! cluster versions that it supports. The Raft leader changes Raft's membership to match these
//! records.
//!
//! Moving a server to a new process takes three steps:
//! 1. A log entry announces the move. The old process keeps serving, and the target becomes a Raft
//!    learner.
//! 2. A later entry completes the move ([`MetadataState::switch_move`]), making the target the
//!    server.
//! 3. The old process stays listed as *leaving* until it has been removed from Raft.
//!
//! Only one server can move at a time, because a moved server usually arrives without its memory.

use mcomp_wire::members::{MemberState, ServerLocation, ServerMove, ServerRecord, VersionRange};
use mcomp_wire::meta::{CommandResult, MembersReport};
use mcomp_wire::{Status, limits};
use uuid::Uuid;

use crate::state::invalid;
use crate::{CommandError, MetadataState};

/// The highest disk ID, which identifies a server's Raft log file. A 64-bit Raft ID packs a 48-bit
/// disk ID and a 16-bit server ID.
pub const MAX_DISK: u64 = (1 << 48) - 1;

impl MetadataState {
    /// Drops the record of a replaced or removed process, now that it is no longer a Raft member.
    pub fn forget_disk(&mut self, server: u32, disk: u64) {
        let is_removed =
            |(id, record): &(u32, ServerRecord)| *id == server && record.disk == Some(disk);
        if let Some(at) = self.members.leaving.iter().position(is_removed) {
            self.members.leaving.remove(at);
            self.note_list_change();
        }
    }

    /// Announces that `server` will move to `location`. If `location` is `None` or the server's
    /// current address, this cancels the pending move instead.
    pub(crate) fn move_server(
        &mut self,
        server: u32,
        location: Option<ServerLocation>,
    ) -> Result<CommandResult, CommandError> {
        let present = self
            .members
            .address(server)
            .ok_or_else(|| invalid(format!("there is no server {server}")))?;
        let location = location.filter(|location| location.address != present);
        if location.as_ref().map(|location| location.address.as_str())
            == self.members.target_address(server)
        {
            return Ok(CommandResult::Done);
        }
        if let Some(other) = &self.members.moving
            && other.server != server
        {
            return Err(being_replaced(other.server));
        }
        let target = location
            .map(|location| self.new_record(location))
            .transpose()?;
        self.members.moving = target.map(|target| ServerMove {
            server,
            attempt: self.index,
            target,
        });
        self.note_list_change();
        Ok(CommandResult::Done)
    }

    /// Returns the log index that announced the last successful move of `server`, or 0 if it has
    /// never moved.
    pub fn last_switch(&self, server: u32) -> u64 {
        self.members
            .servers
            .get(server as usize)
            .map_or(0, |record| record.switched)
    }

    /// Completes the move that was announced at log index `attempt` if `switches` is true, and
    /// cancels it otherwise. Only the first decision for an attempt has any effect.
    pub(crate) fn decide_move(
        &mut self,
        server: u32,
        attempt: u64,
        switches: bool,
    ) -> Result<CommandResult, CommandError> {
        let Some(moving) = &self.members.moving else {
            return Ok(CommandResult::Done);
        };
        if moving.server != server || moving.attempt != attempt {
            return Ok(CommandResult::Done);
        }
        if !switches {
            return self.move_server(server, None);
        }
        if moving.target.disk.is_none() {
            return Err(invalid(format!(
                "the target of server {server} has not joined the log: start it"
            )));
        }
        self.switch_move();
        Ok(CommandResult::Done)
    }

    /// Completes the pending move, making its target the server.
    pub(crate) fn switch_move(&mut self) {
        let Some(ServerMove {
            server,
            attempt,
            target,
        }) = self.members.moving.take()
        else {
            return;
        };
        let target = ServerRecord {
            switched: attempt,
            ..target
        };
        let source = std::mem::replace(&mut self.members.servers[server as usize], target);
        self.begin_leaving(server, source);
    }

    /// Lists a replaced or removed process as leaving. We keep its record until it is removed from
    /// Raft, which might still need its vote.
    pub(crate) fn begin_leaving(&mut self, server: u32, record: ServerRecord) {
        if record.disk.is_some() {
            self.members.leaving.push((server, record));
        }
        self.note_list_change();
    }

    /// Creates the record for a process that has not joined yet. Fails if its address is invalid or
    /// already in use.
    pub(crate) fn new_record(
        &self,
        location: ServerLocation,
    ) -> Result<ServerRecord, CommandError> {
        check_location(&location)?;
        let address = &location.address;
        match self
            .members
            .processes()
            .find(|(_, _, record)| record.location.address == *address)
        {
            None => Ok(ServerRecord {
                location,
                ..ServerRecord::default()
            }),
            Some((server, MemberState::Leaving, _)) => {
                let message = format!(
                    "the former process of server {server} is still at {address}: wait for its end"
                );
                Err(CommandError::new(Status::Locked, message))
            }
            Some((server, ..)) => Err(invalid(format!(
                "the address {address} belongs to server {server}"
            ))),
        }
    }

    /// Updates a process's record with the location and supported versions that the process reports
    /// about itself.
    pub(crate) fn describe(
        &mut self,
        server: u32,
        disk: u64,
        location: ServerLocation,
        versions: VersionRange,
    ) -> Result<CommandResult, CommandError> {
        check_location(&location)?;
        let (member_state, _) = self
            .members
            .process(server, disk)
            .ok_or_else(|| not_a_member(server))?;
        if let Err(error) = self.check_versions(server, versions) {
            if member_state == MemberState::Target {
                self.move_server(server, None)?;
            }
            return Err(error);
        }
        if member_state == MemberState::Present
            && self.members.target_address(server) == Some(&location.address)
        {
            // The server itself has restarted at the target address with its old log file, so the
            // pending move is unnecessary.
            self.members.moving = None;
        }
        let record = self
            .record_mut(server, |record| record.disk == Some(disk))
            .expect("it was found above");
        record.location = location;
        record.versions = Some(versions);
        self.note_list_change();
        Ok(CommandResult::Done)
    }

    /// Records `disk` as the ID of the Raft log file of the process at `address`. If that process
    /// was replaced or removed, we drop its record instead: we only kept it for its Raft vote,
    /// which was lost with its old log file.
    pub(crate) fn admit_disk(
        &mut self,
        server: u32,
        address: &str,
        disk: u64,
    ) -> Result<CommandResult, CommandError> {
        if !(1..=MAX_DISK).contains(&disk) {
            return Err(invalid(format!("{disk} is not a disk id")));
        }
        if self.members.process(server, disk).is_some()
            || self.members.has_removed(disk, Uuid::nil())
        {
            return Ok(CommandResult::Done);
        }
        let is_there = |record: &ServerRecord| record.location.address == address;
        self.members
            .leaving
            .retain(|(id, record)| *id != server || !is_there(record));
        if let Some(record) = self.record_mut(server, is_there) {
            record.disk = Some(disk);
            record.versions = None;
        }
        self.note_list_change();
        Ok(CommandResult::Done)
    }

    /// Returns the first record of `server` that satisfies `is_wanted`. Like
    /// [`MembersReport::processes`], we try the current process, then a move's target, then leaving
    /// processes.
    pub(crate) fn record_mut(
        &mut self,
        server: u32,
        is_wanted: impl Fn(&ServerRecord) -> bool,
    ) -> Option<&mut ServerRecord> {
        let MembersReport {
            servers,
            moving,
            leaving,
            ..
        } = &mut self.members;
        let target = moving
            .iter_mut()
            .filter(|moving| moving.server == server)
            .map(|moving| &mut moving.target);
        let leaving = leaving
            .iter_mut()
            .filter(|(id, _)| *id == server)
            .map(|(_, record)| record);
        servers
            .get_mut(server as usize)
            .into_iter()
            .chain(target)
            .chain(leaving)
            .find(|record| is_wanted(record))
    }

    /// Stamps the server list with the current log index, so that clients and peers can tell that
    /// it is newer than their copy.
    pub(crate) fn note_list_change(&mut self) {
        self.members.position.index = self.index;
    }
}

/// Validates a server list that was read from disk or received from a peer.
///
/// # Errors
/// Returns a description of the violated invariant.
// This is an invariant check, and no caller distinguishes between the violations.
// ast-grep-ignore: string-error
pub fn check_records(members: &MembersReport) -> Result<(), String> {
    let servers = members.shape.servers();
    let expected = if members.position.log_number == 0 {
        0
    } else {
        servers
    };
    if !members.shape.is_sound() || members.servers.len() != expected as usize {
        return Err(format!(
            "{} records for {:?}",
            members.servers.len(),
            members.shape
        ));
    }
    if !(1..=members.shape.n).contains(&members.first_servers) {
        return Err(format!(
            "the cluster began with {} of {servers} servers",
            members.first_servers
        ));
    }
    if let Some(moving) = &members.moving
        && moving.server >= expected
    {
        return Err("an unknown server is being moved".into());
    }
    for (server, _, record) in members.processes() {
        let has_valid_disk = record
            .disk
            .is_none_or(|disk| (1..=MAX_DISK).contains(&disk));
        if server >= limits::MAX_SERVERS
            || !has_valid_disk
            || check_location(&record.location).is_err()
        {
            return Err(format!("a record of server {server} is invalid"));
        }
    }
    Ok(())
}

/// Builds the error for a command that must wait until `server` has finished moving.
pub(crate) fn being_replaced(server: u32) -> CommandError {
    let message =
        format!("server {server} is being replaced: wait until that is done, or cancel it");
    CommandError::new(Status::Locked, message)
}

/// Builds the error for a command from a process that is not, or is no longer, `server`.
pub(crate) fn not_a_member(server: u32) -> CommandError {
    invalid(format!(
        "this process is not server {server}: it was replaced, or has not been added"
    ))
}

fn check_location(location: &ServerLocation) -> Result<(), CommandError> {
    let ServerLocation {
        address,
        snapshot_address,
        zone,
    } = location;
    if let Some(bad) = [address]
        .into_iter()
        .chain(snapshot_address)
        .find(|address| !is_address(address))
    {
        return Err(invalid(format!(
            "{bad:?} is not the address of a server: use host:port"
        )));
    }
    if zone.len() > limits::MAX_ADDRESS {
        return Err(invalid(format!(
            "the name of a zone has {} bytes: use at most {}",
            zone.len(),
            limits::MAX_ADDRESS
        )));
    }
    Ok(())
}

/// Whether `address` has the form `host:port`.
fn is_address(address: &str) -> bool {
    let is_port = |port: &str| {
        port.bytes().all(|byte| byte.is_ascii_digit())
            && port.parse::<u16>().is_ok_and(|port| port > 0)
    };
    let is_host = |host: &str| !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_graphic());
    address.len() <= limits::MAX_ADDRESS
        && address
            .rsplit_once(':')
            .is_some_and(|(host, port)| is_host(host) && is_port(port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_and_a_port() {
        let long = format!("{}:7", "h".repeat(limits::MAX_ADDRESS));
        for bad in [
            "", "h", "h:", ":7", "h:0", "h:70000", "h:+7", "a b:7", &long,
        ] {
            assert!(!is_address(bad), "{bad:?}");
        }
        assert!(is_address("h:1") && is_address("[::1]:65535"));
    }
}
