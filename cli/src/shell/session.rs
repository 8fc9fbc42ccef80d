//! Executes parsed shell requests against the cluster, and keeps the shell's session and locks
//! between them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mcomp_client::meta::{AllocationSpec, Fence};
use mcomp_client::snapshot::SnapshotOptions;
use mcomp_client::{Cluster, Error, Lock, OpenPlace, RenewedSession, Session, Status};
use mcomp_config::Config;
use mcomp_monitor::ClusterStatus;
use serde::Serialize;
use uuid::Uuid;

use super::ops::{OPERATIONS, Operation};
use super::request::{MemoryChange, ShellRequest};
use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::operations::{
    self, AllocationReply, ExchangeReply, FreeReply, ListReply, ReleaseReply, RenewReply,
    SnapshotReply, SpaceReply, ValueReply, WholeAllocation, take_snapshot,
};

/// The most bytes that one read request can return.
const READ_LEN_MAX: u64 = 16 << 20;

/// The operation-specific fields of a successful reply.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum ShellReply {
    Nothing {},
    Data { data: String },
    Checksum { crc32: u32 },
    Exchanged(ExchangeReply),
    Value(ValueReply),
    Allocation(AllocationReply),
    Freed(FreeReply),
    List(ListReply),
    Space(SpaceReply),
    Renewed(RenewReply),
    Released(ReleaseReply),
    Snapshot(SnapshotReply),
    Status(Box<ClusterStatus>),
    Fence { fence: u64 },
    Help { ops: &'static [Operation] },
}

/// The state that the shell keeps between requests.
#[derive(Debug)]
pub(super) struct ShellState {
    config: Config,
    cluster: Cluster,
    /// The fencing token from `--fence`, which `cluster` already attaches to its requests.
    fence: Option<Fence>,
    /// The locks that the shell holds, by name. This field is declared before `session`, so that
    /// the locks are released before the session is dropped.
    locks: BTreeMap<String, Lock>,
    /// The ID of the session that acquired `locks`. If that session expires and is replaced, the
    /// locks are lost.
    holder: Uuid,
    session: RenewedSession,
}

impl ShellState {
    /// Loads the configuration and creates the client. No connection is opened until the first
    /// request.
    pub(super) fn open(globals: &Globals) -> anyhow::Result<ShellState> {
        let config = globals.config()?;
        let cluster = globals.cluster()?;
        let session = RenewedSession::new(cluster.clone());
        Ok(ShellState {
            config,
            cluster,
            fence: globals.fence,
            locks: BTreeMap::new(),
            holder: Uuid::nil(),
            session,
        })
    }

    /// Runs one request. If it fails because the memory has been restored from a snapshot, we
    /// reconnect, so that the caller sees that error once and later requests use the restored
    /// memory.
    pub(super) fn run(&mut self, request: ShellRequest) -> anyhow::Result<ShellReply> {
        let reply = self.execute(request);
        if reply
            .as_ref()
            .is_err_and(|error| matches!(error.downcast_ref(), Some(Error::StaleEpoch { .. })))
        {
            self.cluster.reconnect();
        }
        reply
    }

    /// Returns the current session, opening a new one if the previous one was lost. Locks do not
    /// survive their session, so in that case we forget them.
    fn session(&mut self) -> Result<Arc<Session>, Error> {
        let session = self.session.current()?;
        if self.holder != session.id() {
            self.locks.clear();
            self.holder = session.id();
        }
        Ok(session)
    }

    fn execute(&mut self, request: ShellRequest) -> anyhow::Result<ShellReply> {
        let cluster = &self.cluster;
        Ok(match request {
            ShellRequest::Alloc {
                size,
                name,
                lease_ms,
            } => {
                let spec = AllocationSpec {
                    size,
                    name,
                    lease_ms,
                    ..AllocationSpec::default()
                };
                ShellReply::Allocation(operations::alloc(&*self.session()?, spec)?)
            }
            ShellRequest::Free { addr } => {
                let target = WholeAllocation::find(cluster, &addr, self.fence)?;
                ShellReply::Freed(operations::free(&*self.session()?, target, None)?)
            }
            ShellRequest::Realloc { addr, size } => {
                let target = WholeAllocation::find(cluster, &addr, self.fence)?;
                ShellReply::Allocation(operations::realloc(&*self.session()?, &target, size)?)
            }
            ShellRequest::Renew { lease, lease_ms } => {
                ShellReply::Renewed(operations::renew(&*self.session()?, lease, lease_ms)?)
            }
            ShellRequest::Release { lease } => {
                ShellReply::Released(operations::release(&*self.session()?, lease)?)
            }
            ShellRequest::Lock { name, wait_ms } => {
                let lock = self
                    .session()?
                    .lock(&name, Duration::from_millis(wait_ms))?;
                let fence = lock.fence().number;
                self.locks.insert(name, lock);
                ShellReply::Fence { fence }
            }
            ShellRequest::Unlock { name } => {
                let message = format!("this shell does not hold {name:?}");
                let lock = self.locks.remove(&name);
                let lock = lock.ok_or(Error::Metadata {
                    status: Status::NotFound,
                    message,
                })?;
                let fence = lock.fence().number;
                lock.unlock()?;
                ShellReply::Fence { fence }
            }
            ShellRequest::Read { addr, len } => {
                let OpenPlace {
                    memory,
                    offset,
                    len,
                } = addr.open(cluster, len)?;
                if len > READ_LEN_MAX {
                    let text = format!(
                        "one read returns at most {READ_LEN_MAX} bytes, not {len}: split the \
                         request"
                    );
                    return Err(CliError::new(Exit::USAGE, "too_large", text).into());
                }
                ShellReply::Data {
                    data: STANDARD.encode(memory.read_vec(offset, len)?),
                }
            }
            ShellRequest::Checksum { addr, len } => {
                let OpenPlace {
                    memory,
                    offset,
                    len,
                } = addr.open(cluster, len)?;
                ShellReply::Checksum {
                    crc32: memory.checksum(offset, len)?,
                }
            }
            ShellRequest::Change {
                change,
                fence: None,
            } => change_memory(cluster, change)?,
            ShellRequest::Change {
                change,
                fence: Some(fence),
            } => change_memory(&cluster.fenced(fence), change)?,
            ShellRequest::Help => ShellReply::Help { ops: OPERATIONS },
            ShellRequest::Status => {
                ShellReply::Status(Box::new(ClusterStatus::request(&self.config, cluster)))
            }
            ShellRequest::Ls => {
                ShellReply::List(ListReply::of(&cluster.allocations()?, cluster.space().k()))
            }
            ShellRequest::Stat { addr: None } => {
                ShellReply::Space(SpaceReply::of(&cluster.space_report()?))
            }
            ShellRequest::Stat { addr: Some(addr) } => ShellReply::Allocation(AllocationReply::of(
                &addr.allocation(cluster)?,
                cluster.space().k(),
            )),
            ShellRequest::Snapshot {
                incremental,
                temporary,
            } => {
                let options = SnapshotOptions {
                    incremental,
                    keep: None,
                    temporary,
                };
                let config = cluster.admin().current_config(&self.config);
                ShellReply::Snapshot(SnapshotReply::of(&take_snapshot(&config, options)?))
            }
        })
    }
}

fn change_memory(cluster: &Cluster, change: MemoryChange) -> anyhow::Result<ShellReply> {
    match change {
        MemoryChange::Write { addr, data } => {
            let place = addr.open(cluster, Some(data.len() as u64))?;
            place.memory.write_at(place.offset, &data)?;
        }
        MemoryChange::Fill { addr, len, byte } => {
            let place = addr.open(cluster, Some(len))?;
            place.memory.fill(place.offset, len, byte)?;
        }
        MemoryChange::Copy { from, to, len } => {
            let (from, to) = from.open_with(&to, cluster, len)?;
            from.memory
                .copy_into(from.offset, &to.memory, to.offset, len)?;
        }
        MemoryChange::Cas { addr, old, new } => {
            return Ok(ShellReply::Exchanged(operations::cas(
                cluster, &addr, old, new,
            )?));
        }
        MemoryChange::Add { addr, delta } => {
            return Ok(ShellReply::Value(operations::add(cluster, &addr, delta)?));
        }
        MemoryChange::Swap { addr, new } => {
            return Ok(ShellReply::Value(operations::swap(cluster, &addr, new)?));
        }
    }
    Ok(ShellReply::Nothing {})
}
