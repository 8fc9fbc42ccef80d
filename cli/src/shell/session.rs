//! Runs the requests of the shell.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mcomp_client::meta::{Allocation, AllocationSpec};
use mcomp_client::{Cluster, Error, Lock, RenewedSession, Session, Status};
use mcomp_config::Config;
use mcomp_monitor::ClusterStatus;
use serde::Serialize;
use serde_json::Value;
use uuid::Uuid;

use super::ops::{OPERATIONS, Operation};
use super::request::{MemoryChange, ShellRequest};
use crate::commands::allocations::{allocation_json, allocations_json, space_json};
use crate::exit::{CliError, Exit};
use crate::globals::Globals;

/// Maximum length of one read in bytes.
const READ_LEN_MAX: u64 = 16 << 20;

/// Fields of a successful reply.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum ShellReply {
    Nothing {},
    Data { data: String },
    Checksum { crc32: u32 },
    Exchanged { swapped: bool, value: u64 },
    Value { value: u64 },
    Status(Box<ClusterStatus>),
    Snapshot { path: String, cut: String, bytes: u64, hold_us: u64 },
    Json(Value),
    Allocation { addr: u64, size: u64, generation: u64, lease: Option<String>, fence: Option<u64> },
    Deadline { deadline_ms: u64 },
    Fence { fence: u64 },
    Help { ops: &'static [Operation] },
}

/// State of a shell between requests.
#[derive(Debug)]
pub(super) struct ShellState {
    config: Config,
    cluster: Cluster,
    /// Locks that the shell holds, by name. Declared before the session, so that they are released first.
    locks: BTreeMap<String, Lock>,
    /// Id of the session that has taken the locks.
    holder: Uuid,
    session: RenewedSession,
}

impl ShellState {
    /// Connects with the first request.
    pub(super) fn open(globals: &Globals) -> anyhow::Result<ShellState> {
        let (config, cluster) = (globals.config()?, globals.cluster()?);
        let session = RenewedSession::new(cluster.clone());
        Ok(ShellState { config, cluster, locks: BTreeMap::new(), holder: Uuid::nil(), session })
    }

    /// Runs one request. If it fails because the memory was restored, later requests use the restored memory.
    pub(super) fn run(&mut self, request: ShellRequest) -> anyhow::Result<ShellReply> {
        if let ShellRequest::Snapshot { incremental } = request {
            return self.snapshot(incremental);
        }
        let reply = if needs_session(&request) { self.run_in_session(request) } else { self.run_alone(request) };
        if reply.as_ref().is_err_and(|error| matches!(error.downcast_ref(), Some(Error::StaleEpoch { .. }))) {
            self.cluster.reconnect();
        }
        reply
    }

    /// Returns the session. Forgets the locks of a lost one.
    fn session(&mut self) -> Result<Arc<Session>, Error> {
        let session = self.session.current()?;
        if self.holder != session.id() {
            self.locks.clear();
            self.holder = session.id();
        }
        Ok(session)
    }

    fn run_in_session(&mut self, request: ShellRequest) -> anyhow::Result<ShellReply> {
        Ok(match request {
            ShellRequest::Alloc { size, name, lease_ms } => {
                let spec = AllocationSpec { size, name, lease_ms, ..AllocationSpec::default() };
                reply_of(self.session()?.allocate(spec)?)
            }
            ShellRequest::Free { addr } => {
                let (addr, generation) = addr.allocation_start(&self.cluster)?;
                // The generation makes sure that the reply describes the allocation that was freed.
                let allocation = self.cluster.allocation_at(addr)?;
                let generation = generation.or(allocation.as_ref().map(|allocation| allocation.generation));
                self.session()?.free(addr, generation)?;
                allocation.map_or(ShellReply::Nothing {}, reply_of)
            }
            ShellRequest::Realloc { addr, size } => {
                let (addr, generation) = addr.allocation_start(&self.cluster)?;
                reply_of(self.session()?.resize(addr, size, generation)?)
            }
            ShellRequest::Renew { lease, lease_ms } => {
                let lease = self.session()?.renew(lease, lease_ms)?;
                ShellReply::Deadline { deadline_ms: lease.deadline_ms }
            }
            ShellRequest::Release { lease } => {
                self.session()?.release(lease)?;
                ShellReply::Deadline { deadline_ms: 0 }
            }
            ShellRequest::Lock { name, wait_ms } => {
                let lock = self.session()?.lock(&name, Duration::from_millis(wait_ms))?;
                let fence = lock.fence().number;
                self.locks.insert(name, lock);
                ShellReply::Fence { fence }
            }
            ShellRequest::Unlock { name } => {
                let message = format!("this shell does not hold {name:?}");
                let lock = self.locks.remove(&name);
                let lock = lock.ok_or(Error::Metadata { status: Status::NotFound, message })?;
                let fence = lock.fence().number;
                lock.unlock()?;
                ShellReply::Fence { fence }
            }
            _ => unreachable!("`needs_session` selects the requests"),
        })
    }

    fn run_alone(&self, request: ShellRequest) -> anyhow::Result<ShellReply> {
        let cluster = &self.cluster;
        Ok(match request {
            ShellRequest::Read { addr, len } => {
                let (addr, len) = addr.range(cluster, len)?;
                if len > READ_LEN_MAX {
                    let text = format!("one read returns at most {READ_LEN_MAX} bytes, not {len}: split the request");
                    return Err(CliError::new(Exit::USAGE, "too_large", text).into());
                }
                ShellReply::Data { data: STANDARD.encode(cluster.read_vec(addr, len)?) }
            }
            ShellRequest::Checksum { addr, len } => {
                let (addr, len) = addr.range(cluster, len)?;
                ShellReply::Checksum { crc32: cluster.checksum(addr, len)? }
            }
            ShellRequest::Change { change, fence: None } => change_memory(cluster, change)?,
            ShellRequest::Change { change, fence: Some(fence) } => change_memory(&cluster.fenced(fence), change)?,
            ShellRequest::Help => ShellReply::Help { ops: OPERATIONS },
            ShellRequest::Status => ShellReply::Status(Box::new(ClusterStatus::request(&self.config, cluster))),
            ShellRequest::Ls => ShellReply::Json(allocations_json(&cluster.allocations()?)),
            ShellRequest::Stat { addr: None } => ShellReply::Json(space_json(&cluster.space_report()?)),
            ShellRequest::Stat { addr: Some(addr) } => {
                ShellReply::Json(allocation_json(&addr.allocation(cluster)?).into())
            }
            _ => unreachable!("`run` handles the other requests"),
        })
    }

    fn snapshot(&self, incremental: bool) -> anyhow::Result<ShellReply> {
        let created = mcomp_snapshot::create(&self.config, incremental, &mut |_| ())?;
        Ok(ShellReply::Snapshot {
            path: created.path,
            cut: created.cut.to_string(),
            bytes: created.memory_bytes,
            hold_us: created.hold_us,
        })
    }
}

fn change_memory(cluster: &Cluster, change: MemoryChange) -> anyhow::Result<ShellReply> {
    match change {
        MemoryChange::Write { addr, data } => cluster.write_at(addr.locate(cluster, data.len() as u64)?, &data)?,
        MemoryChange::Fill { addr, len, byte } => cluster.fill(addr.locate(cluster, len)?, len, byte)?,
        MemoryChange::Copy { from, to, len } => {
            cluster.copy(from.locate(cluster, len)?, to.locate(cluster, len)?, len)?
        }
        MemoryChange::Cas { addr, old, new } => {
            let exchanged = cluster.compare_exchange(addr.locate(cluster, 8)?, old, new)?;
            return Ok(ShellReply::Exchanged { swapped: exchanged.swapped, value: exchanged.previous });
        }
        MemoryChange::Add { addr, delta } => {
            return Ok(ShellReply::Value { value: cluster.fetch_add(addr.locate(cluster, 8)?, delta)? });
        }
        MemoryChange::Swap { addr, new } => {
            return Ok(ShellReply::Value { value: cluster.swap(addr.locate(cluster, 8)?, new)? });
        }
    }
    Ok(ShellReply::Nothing {})
}

fn reply_of(allocation: Allocation) -> ShellReply {
    let Allocation { addr, size, generation, lease, .. } = allocation;
    let (lease, fence) = lease.map(|lease| (lease.id.to_string(), lease.fence)).unzip();
    ShellReply::Allocation { addr, size, generation, lease, fence }
}

/// Whether a request changes allocations, leases or locks.
fn needs_session(request: &ShellRequest) -> bool {
    use ShellRequest::{Alloc, Free, Lock, Realloc, Release, Renew, Unlock};
    matches!(
        request,
        Alloc { .. } | Free { .. } | Realloc { .. } | Renew { .. } | Release { .. } | Lock { .. } | Unlock { .. }
    )
}
