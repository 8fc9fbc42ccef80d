//! Random histories, compared with a model that keeps everything in plain lists.

use std::collections::{BTreeMap, BTreeSet};

use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::meta::{ParentId, Publication, Replaces};
use proptest::prelude::*;

use super::*;
use crate::MemoryEffect;

/// A step of a random history.
#[derive(Clone, Debug)]
enum Step {
    Wait(u64),
    Allocate {
        client: usize,
        size: u64,
        lease_ms: Option<u64>,
        name: Option<u8>,
    },
    Place {
        client: usize,
        parts: Vec<(u32, u64)>,
        name: Option<u8>,
        flexible: bool,
    },
    RetainSoftly {
        client: usize,
        name: u8,
    },
    Unretain {
        nth: usize,
    },
    Free {
        nth: usize,
    },
    Resize {
        nth: usize,
        size: u64,
    },
    Publish {
        nth: usize,
        name: u8,
        replaces: Option<usize>,
    },
    Rename {
        from: u8,
        to: u8,
    },
    Renew {
        nth: usize,
        lease_ms: u64,
    },
    Release {
        nth: usize,
    },
    Acquire {
        client: usize,
        name: u8,
        wait_ms: u64,
    },
    Unlock {
        client: usize,
        name: u8,
    },
    KeepAlive {
        client: usize,
    },
    Repeat {
        client: usize,
    },
    Reopen {
        client: usize,
    },
    FreeOrphans {
        client: usize,
    },
    AddChild {
        nth: usize,
        parts: Vec<(u32, u64)>,
    },
    FreeChildren {
        nth: usize,
    },
    /// A delayed copy of an earlier command that has added or freed children.
    Resend {
        nth: usize,
    },
    Recode,
}

fn step() -> impl Strategy<Value = Step> {
    let size = prop_oneof![1u64..200, 1u64..20_000, 4096u64..3 * K_BYTES];
    prop_oneof![
        2 => (0u64..800).prop_map(Step::Wait),
        6 => (0..4usize, size.clone(), prop::option::of(1u64..2000), prop::option::of(0u8..6))
            .prop_map(|(client, size, lease_ms, name)| {
                Step::Allocate { client, size, lease_ms, name }
            }),
        5 => (0..4usize, parts(), prop::option::of(0u8..6), any::<bool>())
            .prop_map(|(client, parts, name, flexible)| {
                Step::Place { client, parts, name, flexible }
            }),
        4 => (0..4usize, 0u8..6).prop_map(|(client, name)| Step::RetainSoftly { client, name }),
        1 => (0..9usize).prop_map(|nth| Step::Unretain { nth }),
        3 => (0..9usize).prop_map(|nth| Step::Free { nth }),
        3 => (0..9usize, size).prop_map(|(nth, size)| Step::Resize { nth, size }),
        3 => (0..9usize, 0u8..6, prop::option::of(0..9usize))
            .prop_map(|(nth, name, replaces)| Step::Publish { nth, name, replaces }),
        2 => (0u8..6, 0u8..6).prop_map(|(from, to)| Step::Rename { from, to }),
        2 => (0..9usize, 1u64..3000).prop_map(|(nth, lease_ms)| Step::Renew { nth, lease_ms }),
        1 => (0..9usize).prop_map(|nth| Step::Release { nth }),
        3 => (0..4usize, 0u8..3, 0u64..900)
            .prop_map(|(client, name, wait_ms)| Step::Acquire { client, name, wait_ms }),
        2 => (0..4usize, 0u8..3).prop_map(|(client, name)| Step::Unlock { client, name }),
        2 => (0..4usize).prop_map(|client| Step::KeepAlive { client }),
        1 => (0..4usize).prop_map(|client| Step::Repeat { client }),
        1 => (0..4usize).prop_map(|client| Step::Reopen { client }),
        1 => (0..4usize).prop_map(|client| Step::FreeOrphans { client }),
        5 => (0..9usize, parts()).prop_map(|(nth, parts)| Step::AddChild { nth, parts }),
        2 => (0..9usize).prop_map(|nth| Step::FreeChildren { nth }),
        2 => (0..9usize).prop_map(|nth| Step::Resend { nth }),
        1 => Just(Step::Recode),
    ]
}

/// One to four parts. Only the last one may end inside a block.
fn parts() -> impl Strategy<Value = Vec<(u32, u64)>> {
    let whole = (0..3u32, (1..6u64).prop_map(|blocks| blocks * BLOCK_SIZE));
    let last = (0..3u32, prop_oneof![1u64..200, 1u64..20_000]);
    (prop::collection::vec(whole, 0..4), last)
        .prop_map(|(parts, last)| [parts, vec![last]].concat())
}

/// An allocation in the model.
#[derive(Clone, Debug, PartialEq)]
struct ModelAllocation {
    size: u64,
    generation: u64,
    lease: Option<(Uuid, u64)>,
    owner: Option<usize>,
    is_orphan: bool,
    is_split: bool,
    name: Option<String>,
    /// In the order of their creation.
    children: Vec<Allocation>,
}

/// A soft reference in the model.
#[derive(Debug)]
struct ModelReference {
    client: usize,
    taken_by: u64,
    allocation: Allocation,
    generation: u64,
}

/// A command that holds a lock or waits for it.
#[derive(Debug)]
struct InQueue {
    client: usize,
    number: u64,
    deadline_ms: u64,
}

/// A command and its reply, if it had one at once.
type SentCommand = (Command, Option<Result<CommandReply, CommandError>>);

struct Model {
    harness: Harness,
    clients: Vec<(TestClient, u64)>,
    last: Vec<Option<SentCommand>>,
    allocations: BTreeMap<u64, ModelAllocation>,
    /// By the name of the lock: the holder, then those that wait, in order.
    locks: BTreeMap<u8, Vec<InQueue>>,
    fence: u64,
    references: Vec<ModelReference>,
    /// The commands that have added or freed children.
    executed: Vec<Command>,
}

const TTL_MS: u64 = 2500;

impl Model {
    fn new() -> Model {
        let mut harness = Harness::new();
        let clients = (0..4)
            .map(|_| (harness.open(TTL_MS), harness.now_ms + TTL_MS))
            .collect();
        Model {
            harness,
            clients,
            last: vec![None; 4],
            allocations: BTreeMap::new(),
            locks: BTreeMap::new(),
            fence: 0,
            references: Vec::new(),
            executed: Vec::new(),
        }
    }

    fn is_alive(&self, client: usize) -> bool {
        self.clients[client].1 > self.harness.now_ms
    }

    /// Sends a command; `None` if it waits.
    fn request(
        &mut self,
        client: usize,
        command: Command,
    ) -> Option<Result<CommandResult, Status>> {
        let alive = self.is_alive(client);
        let reply = self.clients[client]
            .0
            .send(&mut self.harness, command.clone());
        self.last[client] = Some((command, reply.clone()));
        if alive {
            self.clients[client].1 = self.harness.now_ms + TTL_MS;
        } else {
            assert_eq!(
                reply.clone().unwrap().unwrap_err().status,
                Status::NoSession
            );
        }
        reply.map(|reply| {
            reply
                .map(|reply| reply.result)
                .map_err(|error| error.status)
        })
    }

    fn step(&mut self, step: Step) {
        let addr_of = |allocations: &BTreeMap<u64, ModelAllocation>, nth: usize| {
            allocations
                .keys()
                .nth(nth % allocations.len().max(1))
                .copied()
        };
        match step {
            Step::Wait(ms) => self.wait(ms),
            Step::Allocate {
                client,
                size,
                lease_ms,
                name,
            } => self.allocate(
                client,
                AllocationSpec {
                    lease_ms,
                    ..bytes(size)
                },
                name,
            ),
            Step::Place {
                client,
                parts,
                name,
                flexible,
            } => {
                let size = parts.iter().map(|(_, size)| size).sum();
                self.allocate(
                    client,
                    AllocationSpec {
                        parts,
                        flexible,
                        ..bytes(size)
                    },
                    name,
                )
            }
            Step::RetainSoftly { client, name } => {
                self.retain_softly(client, format!("name-{name}"))
            }
            Step::Unretain { nth } => {
                if nth < self.references.len() {
                    let ModelReference {
                        client, taken_by, ..
                    } = self.references.remove(nth);
                    let reply = self.request(client, Command::Unretain { taken_by });
                    assert_eq!(reply, Some(Ok(CommandResult::Done)));
                }
            }
            Step::Free { nth } => {
                let Some(addr) = addr_of(&self.allocations, nth) else {
                    return;
                };
                let Some(client) = (0..4).find(|client| self.is_alive(*client)) else {
                    return;
                };
                let generation = Some(self.allocations[&addr].generation);
                let reply = self
                    .request(client, Command::Free { addr, generation })
                    .unwrap();
                match self.allocations[&addr].lease {
                    Some(_) => assert_eq!(reply, Err(Status::Fenced)),
                    None => {
                        let freed = self.allocations.remove(&addr).unwrap();
                        assert_eq!(
                            reply,
                            Ok(CommandResult::Freed {
                                allocations: 1,
                                bytes: freed.size
                            })
                        );
                    }
                }
            }
            Step::Resize { nth, size } => {
                let Some(addr) = addr_of(&self.allocations, nth) else {
                    return;
                };
                let Some(client) = (0..4).find(|client| self.is_alive(*client)) else {
                    return;
                };
                let allocation = &self.allocations[&addr];
                let is_foreign = allocation.lease.is_some() && allocation.owner != Some(client);
                let is_split = allocation.is_split;
                let has_children = !allocation.children.is_empty();
                let shrinks = size < allocation.size;
                match self
                    .request(
                        client,
                        Command::Resize {
                            addr,
                            size,
                            generation: None,
                        },
                    )
                    .unwrap()
                {
                    reply if is_split => assert_eq!(reply, Err(Status::Invalid)),
                    reply if is_foreign => assert_eq!(reply, Err(Status::Fenced)),
                    reply if has_children && (shrinks || reply.is_err()) => {
                        assert_eq!(reply, Err(Status::Locked))
                    }
                    Ok(CommandResult::Allocation(allocation)) => {
                        assert_eq!((allocation.addr, allocation.size), (addr, size));
                        let model = self.allocations.get_mut(&addr).unwrap();
                        assert_eq!(
                            allocation.generation != model.generation,
                            size < model.size,
                            "only if it shrinks"
                        );
                        model.size = size;
                        model.generation = allocation.generation;
                        self.references
                            .retain(|reference| reference.allocation.addr != addr);
                        self.forget_revoked();
                    }
                    reply => assert_eq!(reply, Err(Status::Full)),
                }
            }
            Step::Publish {
                nth,
                name,
                replaces,
            } => {
                let Some(addr) = addr_of(&self.allocations, nth) else {
                    return;
                };
                let old = replaces.and_then(|nth| addr_of(&self.allocations, nth));
                self.publish(addr, format!("name-{name}"), old);
            }
            Step::Rename { from, to } => self.rename(format!("name-{from}"), format!("name-{to}")),
            Step::Renew { nth, lease_ms } => {
                let Some(addr) = addr_of(&self.allocations, nth) else {
                    return;
                };
                let Some(client) = (0..4).find(|client| self.is_alive(*client)) else {
                    return;
                };
                let Some((lease, _)) = self.allocations[&addr].lease else {
                    return;
                };
                assert!(
                    self.request(client, Command::Renew { lease, lease_ms })
                        .unwrap()
                        .is_ok()
                );
                self.allocations.get_mut(&addr).unwrap().lease =
                    Some((lease, self.harness.now_ms + lease_ms));
            }
            Step::Release { nth } => {
                let Some(addr) = addr_of(&self.allocations, nth) else {
                    return;
                };
                let Some(client) = (0..4).find(|client| self.is_alive(*client)) else {
                    return;
                };
                let Some((lease, _)) = self.allocations[&addr].lease else {
                    return;
                };
                assert!(
                    self.request(client, Command::Release { lease })
                        .unwrap()
                        .is_ok()
                );
                self.allocations.remove(&addr);
            }
            Step::Acquire {
                client,
                name,
                wait_ms,
            } => self.acquire(client, name, wait_ms),
            Step::Unlock { client, name } => self.unlock(client, name),
            Step::KeepAlive { client } => drop(self.request(client, Command::KeepAlive)),
            Step::Repeat { client } => self.repeat(client),
            Step::Reopen { client } => self.reopen(client),
            Step::FreeOrphans { client } => self.free_orphans(client),
            Step::AddChild { nth, parts } => {
                if let Some(addr) = addr_of(&self.allocations, nth) {
                    self.add_child(addr, parts);
                }
            }
            Step::FreeChildren { nth } => {
                if let Some(addr) = addr_of(&self.allocations, nth) {
                    self.free_children(addr);
                }
            }
            Step::Resend { nth } => {
                if let Some(command) = self.executed.iter().nth_back(nth).cloned() {
                    let _ = self.without_session(command);
                }
            }
            Step::Recode => {
                let encoded = self.harness.state.encode();
                self.harness.state =
                    MetadataState::decode(&encoded, self.harness.state.space()).unwrap();
                assert_eq!(self.harness.state.encode(), encoded);
            }
        }
        self.compare();
    }

    fn allocate(&mut self, client: usize, spec: AllocationSpec, name: Option<u8>) {
        let AllocationSpec {
            size,
            lease_ms,
            parts,
            flexible,
            ..
        } = spec.clone();
        let name = name.map(|name| format!("name-{name}"));
        let is_name_taken = name.is_some()
            && self
                .allocations
                .values()
                .any(|allocation| allocation.name == name);
        let spec = AllocationSpec {
            name: name.clone(),
            ..spec
        };
        let alive = self.is_alive(client);
        let free_blocks = self.free_blocks();
        let reply = self.request(client, Command::Allocate(spec)).unwrap();
        self.forget_reclaimed();
        let allocation = match reply {
            Ok(CommandResult::Allocation(allocation)) => *allocation,
            Err(Status::Exists) => return assert!(is_name_taken),
            Err(Status::Full | Status::ExceedsCluster) => {
                return assert!(!flexible || size > free_blocks * BLOCK_SIZE);
            }
            other => return assert!(!alive, "{other:?}"),
        };
        assert!(!is_name_taken);
        self.check_place(&allocation, if flexible { &[] } else { &parts });
        assert!(
            self.allocations
                .values()
                .all(|earlier| earlier.generation < allocation.generation)
        );
        let lease = lease_ms.map(|lease_ms| {
            (
                allocation.lease.as_ref().unwrap().id,
                self.harness.now_ms + lease_ms,
            )
        });
        let (generation, is_split) = (allocation.generation, allocation.is_split());
        let new = ModelAllocation {
            size,
            generation,
            lease,
            owner: Some(client),
            is_orphan: false,
            is_split,
            name,
            children: Vec::new(),
        };
        self.allocations.insert(allocation.addr, new);
    }

    fn without_session(&mut self, command: Command) -> Result<CommandResult, Status> {
        let mut nobody = TestClient {
            session: Uuid::nil(),
            number: 0,
        };
        nobody.request(&mut self.harness, command)
    }

    fn parent_id(&self, addr: u64) -> ParentId {
        ParentId {
            addr,
            generation: self.allocations[&addr].generation,
        }
    }

    /// Returns the version of an allocation's list of children, and the list.
    fn query_children(&self, addr: u64) -> (u64, Vec<Allocation>) {
        let query = Query::Children {
            parent: self.parent_id(addr),
            from: 0,
        };
        match self.harness.state.query(&query) {
            QueryResult::Children(Some(page)) => (page.version, page.children),
            other => panic!("{other:?}"),
        }
    }

    fn add_child(&mut self, addr: u64, parts: Vec<(u32, u64)>) {
        let size = parts.iter().map(|(_, size)| size).sum();
        let command = Command::AddChild {
            parent: self.parent_id(addr),
            version: self.query_children(addr).0,
            spec: AllocationSpec {
                parts: parts.clone(),
                ..bytes(size)
            },
        };
        let reply = self.without_session(command.clone());
        self.forget_reclaimed();
        let Ok(CommandResult::Allocation(child)) = reply else {
            return assert_eq!(reply, Err(Status::Full));
        };
        self.check_place(&child, &parts);
        self.allocations
            .get_mut(&addr)
            .unwrap()
            .children
            .push(*child);
        self.executed.push(command);
    }

    fn free_children(&mut self, addr: u64) {
        let parent = self.parent_id(addr);
        let children = std::mem::take(&mut self.allocations.get_mut(&addr).unwrap().children);
        let first = children.first().map_or(0, |first| first.generation);
        let command = Command::FreeChildren { parent, first };
        assert_eq!(
            self.without_session(command.clone()),
            Ok(CommandResult::Done)
        );
        self.executed.push(command);
    }

    /// Counts the blocks that no allocation touches. Those that only readers keep count as free.
    fn free_blocks(&self) -> u64 {
        let mut taken = BTreeSet::new();
        for allocation in self.harness.state.all_allocations() {
            for (addr, len) in allocation.reserved_ranges() {
                taken.extend(addr / BLOCK_SIZE..(addr + len).div_ceil(BLOCK_SIZE));
            }
        }
        3 * K_BYTES / BLOCK_SIZE - taken.len() as u64
    }

    fn retain_softly(&mut self, client: usize, name: String) {
        if !self.is_alive(client) {
            return;
        }
        let addr = self.addr_named(&name);
        match self
            .request(client, Command::RetainSoftly { name })
            .unwrap()
        {
            Ok(CommandResult::RetainedSoftly {
                allocation,
                generation,
            }) => {
                assert_eq!(Some(allocation.addr), addr);
                self.references.push(ModelReference {
                    client,
                    taken_by: self.clients[client].0.number,
                    allocation: *allocation,
                    generation,
                });
            }
            reply => assert_eq!((reply, addr), (Err(Status::NotFound), None)),
        }
    }

    /// Drops the references that the last entry has revoked, which must be to freed allocations.
    fn forget_reclaimed(&mut self) {
        for effect in &self.harness.last.effects {
            if let MemoryEffect::End { addr, .. } = effect {
                assert!(!self.allocations.contains_key(addr), "{effect:?}");
            }
        }
        self.forget_revoked();
    }

    /// Drops the references that the last entry has revoked.
    fn forget_revoked(&mut self) {
        for effect in &self.harness.last.effects {
            if let MemoryEffect::End { generation, .. } = effect {
                self.references
                    .retain(|reference| reference.generation != *generation);
            }
        }
    }

    /// Checks that servers accept exactly the generations of the allocations and references.
    fn compare_generations(&self) {
        let mut accepted = BTreeSet::new();
        for effect in self.harness.state.guards() {
            if let MemoryEffect::Begin(generation) = effect {
                accepted.insert(generation);
            }
        }
        let of_allocations = self
            .allocations
            .values()
            .map(|allocation| allocation.generation);
        let of_references = self.references.iter().map(|reference| reference.generation);
        let of_children = self
            .allocations
            .values()
            .flat_map(|allocation| &allocation.children)
            .map(|child| child.generation);
        assert_eq!(
            accepted,
            of_allocations
                .chain(of_references)
                .chain(of_children)
                .collect()
        );
    }

    /// Checks that a new allocation overlaps no other one, is where its parts demand, and is found
    /// by its addresses.
    fn check_place(&self, new: &Allocation, parts: &[(u32, u64)]) {
        let state = &self.harness.state;
        let others: Vec<Allocation> = state
            .all_allocations()
            .filter(|other| other.addr != new.addr)
            .chain(
                self.references
                    .iter()
                    .map(|reference| reference.allocation.clone()),
            )
            .collect();
        for (addr, len) in new.reserved_ranges() {
            let overlaps =
                |(start, other_len): &(u64, u64)| *start < addr + len && addr < start + other_len;
            assert_eq!(
                others
                    .iter()
                    .flat_map(Allocation::reserved_ranges)
                    .find(overlaps),
                None,
                "{new:?}"
            );
            let found = state.query(&Query::At {
                addr: addr + len - 1,
            });
            assert!(matches!(
                found,
                QueryResult::Allocation(Some(found)) if found.generation == new.generation
            ));
        }
        let on_one_server = |(addr, size): (u64, u64)| {
            assert_eq!(addr / K_BYTES, (addr + size - 1) / K_BYTES, "{new:?}");
            ((addr / K_BYTES) as u32, size)
        };
        assert!(
            parts.is_empty() || new.ranges().map(on_one_server).eq(parts.iter().copied()),
            "{new:?}"
        );
    }

    fn addr_named(&self, name: &str) -> Option<u64> {
        self.allocations
            .iter()
            .find(|(_, allocation)| allocation.name.as_deref() == Some(name))
            .map(|(addr, _)| *addr)
    }

    /// Publishes on the condition that the allocation at `old` has the name, or without `old` that
    /// the name is free.
    fn publish(&mut self, addr: u64, name: String, old: Option<u64>) {
        let new = self.allocations[&addr].clone();
        let Some(client) = new.owner else { return };
        let replaces = old.map_or(Replaces::Nothing, |old| {
            Replaces::Generation(self.allocations[&old].generation)
        });
        let expected = match self.addr_named(&name) {
            _ if new.name.is_some() || new.lease.is_some() => Err(Status::Invalid),
            None if old.is_some() => Err(Status::NotFound),
            present if present != old => Err(Status::Exists),
            Some(present) if self.allocations[&present].lease.is_some() => Err(Status::Fenced),
            _ => Ok(()),
        };
        let (generation, labels) = (new.generation, Vec::new());
        let publication = Publication {
            addr,
            generation,
            name: name.clone(),
            labels,
            replaces,
        };
        let reply = self.request(client, Command::Publish(vec![publication]));
        assert_eq!(reply.unwrap().map(drop), expected);
        if expected.is_ok() {
            self.allocations.retain(|addr, _| Some(*addr) != old);
            self.allocations.insert(
                addr,
                ModelAllocation {
                    name: Some(name),
                    owner: None,
                    ..new
                },
            );
        }
    }

    fn rename(&mut self, from: String, to: String) {
        let Some(client) = (0..4).find(|client| self.is_alive(*client)) else {
            return;
        };
        let source = self.addr_named(&from);
        let target = self.addr_named(&to).filter(|_| from != to);
        let reply = self
            .request(
                client,
                Command::Rename {
                    from,
                    to: to.clone(),
                },
            )
            .unwrap();
        let Some(source) = source else {
            return assert_eq!(reply, Err(Status::NotFound));
        };
        if target.is_some_and(|target| self.allocations[&target].lease.is_some()) {
            return assert_eq!(reply, Err(Status::Fenced));
        }
        assert!(reply.is_ok());
        self.allocations.retain(|addr, _| Some(*addr) != target);
        self.allocations.get_mut(&source).unwrap().name = Some(to);
    }

    fn acquire(&mut self, client: usize, name: u8, wait_ms: u64) {
        let alive = self.is_alive(client);
        let reply = self.request(
            client,
            Command::Acquire {
                name: format!("lock-{name}"),
                permits: 1,
                wait_ms,
            },
        );
        if !alive {
            return;
        }
        let queue = self.locks.entry(name).or_default();
        let number = self.clients[client].0.number;
        match reply {
            Some(Ok(CommandResult::Locked { fence, .. })) => {
                assert!(queue.is_empty() && fence > self.fence);
                self.fence = fence;
                queue.push(InQueue {
                    client,
                    number,
                    deadline_ms: u64::MAX,
                });
            }
            Some(Err(Status::Locked)) => assert!(wait_ms == 0 && !queue.is_empty()),
            None => {
                assert!(!queue.is_empty());
                queue.push(InQueue {
                    client,
                    number,
                    deadline_ms: self.harness.now_ms + wait_ms,
                });
            }
            other => panic!("{other:?}"),
        }
    }

    fn unlock(&mut self, client: usize, name: u8) {
        let alive = self.is_alive(client);
        let at = self
            .locks
            .get(&name)
            .and_then(|queue| queue.iter().position(|entry| entry.client == client));
        let taken_by = at.map_or(FIRST_WAIT, |at| self.locks[&name][at].number);
        let reply = self
            .request(
                client,
                Command::Unlock {
                    name: format!("lock-{name}"),
                    taken_by,
                },
            )
            .unwrap();
        assert_eq!(reply.is_ok(), alive && at.is_some());
        if let Some(at) = at.filter(|_| alive) {
            self.locks.get_mut(&name).unwrap().remove(at);
        }
    }

    fn repeat(&mut self, client: usize) {
        let Some((command, first)) = self.last[client].clone() else {
            return;
        };
        if !self.is_alive(client) || matches!(command, Command::KeepAlive) {
            return;
        }
        let reply = self.clients[client].0.repeat(&mut self.harness, command);
        self.clients[client].1 = self.harness.now_ms + TTL_MS;
        if first.is_some() {
            assert_eq!(reply, first, "a repeated command gets its first reply");
        }
    }

    fn reopen(&mut self, client: usize) {
        if self.is_alive(client) {
            self.request(client, Command::CloseSession)
                .unwrap()
                .unwrap();
            self.end_session(client, false);
        }
        self.last[client] = None;
        self.clients[client] = (self.harness.open(TTL_MS), self.harness.now_ms + TTL_MS);
    }

    fn free_orphans(&mut self, client: usize) {
        let alive = self.is_alive(client);
        let reply = self.request(client, Command::FreeOrphans).unwrap();
        if alive {
            let gone: Vec<u64> = self
                .allocations
                .iter()
                .filter(|(_, h)| h.is_orphan && h.lease.is_none())
                .map(|(addr, _)| *addr)
                .collect();
            let bytes = gone
                .iter()
                .map(|addr| self.allocations.remove(addr).unwrap().size)
                .sum();
            assert_eq!(
                reply,
                Ok(CommandResult::Freed {
                    allocations: gone.len() as u64,
                    bytes
                })
            );
        }
    }

    fn end_session(&mut self, client: usize, died: bool) {
        self.references
            .retain(|reference| reference.client != client);
        for allocation in self
            .allocations
            .values_mut()
            .filter(|allocation| allocation.owner == Some(client))
        {
            (allocation.owner, allocation.is_orphan) = (None, died);
        }
        for queue in self.locks.values_mut() {
            queue.retain(|entry| entry.client != client);
        }
    }

    fn wait(&mut self, ms: u64) {
        let was_alive: Vec<bool> = (0..4).map(|client| self.is_alive(client)).collect();
        let until_ms = self.harness.now_ms + ms;
        // Millisecond by millisecond, because locks are granted in the order of the deadlines.
        for now_ms in self.harness.now_ms + 1..=until_ms {
            let dies = |client: &usize| was_alive[*client] && self.clients[*client].1 == now_ms;
            for client in (0..4).filter(dies).collect::<Vec<_>>() {
                self.end_session(client, true);
            }
            for queue in self.locks.values_mut() {
                let mut at = 0;
                queue.retain(|entry| {
                    at += 1;
                    at == 1 || entry.deadline_ms > now_ms
                });
            }
        }
        self.harness.wait(ms);
        self.allocations.retain(|_, allocation| {
            allocation
                .lease
                .is_none_or(|(_, deadline_ms)| deadline_ms > until_ms)
        });
    }

    /// Compares the state with the model.
    fn compare(&mut self) {
        for queue in self.locks.values_mut() {
            if let Some(first) = queue.first_mut() {
                first.deadline_ms = u64::MAX;
            }
        }
        let now_ms = self.harness.now_ms;
        self.allocations.retain(|_, allocation| {
            allocation
                .lease
                .is_none_or(|(_, deadline_ms)| deadline_ms > now_ms)
        });
        let actual: Vec<_> = self
            .harness
            .state
            .all_allocations()
            .filter(|r| r.parent().is_none())
            .map(|r| (r.addr, r.size, r.generation, r.name))
            .collect();
        let expected: Vec<_> = self
            .allocations
            .iter()
            .map(|(a, h)| (*a, h.size, h.generation, h.name.clone()))
            .collect();
        assert_eq!(actual, expected);
        for (addr, allocation) in &self.allocations {
            assert_eq!(self.query_children(*addr).1, allocation.children);
        }
        self.compare_generations();
        let QueryResult::Locks { locks, .. } = self.harness.state.query(&Query::Locks {
            from: String::new(),
        }) else {
            panic!()
        };
        let actual: Vec<_> = locks
            .iter()
            .map(|l| (l.name.clone(), l.holders[0].0, l.waiting))
            .collect();
        let queues = self.locks.iter().filter(|(_, queue)| !queue.is_empty());
        let queues = queues.map(|(name, q)| {
            (
                format!("lock-{name}"),
                self.clients[q[0].client].0.session,
                q.len() as u64 - 1,
            )
        });
        assert_eq!(actual, queues.collect::<Vec<_>>());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn random_histories_match_the_model(steps in prop::collection::vec(step(), 1..120)) {
        let mut model = Model::new();
        for step in steps {
            model.step(step);
        }
        // After all leases have expired and all owners are gone, no memory is leaked.
        model.wait(5000);
        let mut last = model.harness.open(60_000);
        for addr in model.allocations.keys().copied().collect::<Vec<_>>() {
            last.request(&mut model.harness, Command::Free { addr, generation: None }).unwrap();
        }
        prop_assert!(last.allocate(&mut model.harness, bytes(3 * K_BYTES)).is_ok());
    }
}
