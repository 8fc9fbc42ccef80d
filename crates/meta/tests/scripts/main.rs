//! Scripts for the metadata: sequences of commands, with their replies and their effects on the
//! memory.
//!
//! `format.rs` describes the format. Sizes are in bytes or with `K`, times with `ms` or `s`. After
//! each command the runner checks the invariants, and that the state stays the same when it is
//! encoded and decoded.
//!
//! | command | |
//! |---|---|
//! | `cluster N` | starts again with N servers of 64K each; without it there are 4 |
//! | `wait TIME` | lets time pass; what ends meanwhile is listed with its time |
//! | `CLIENT open TIME` | opens a session that expires after TIME without heartbeats |
//! | `CLIENT keep-alive`, `close`, `report-copy`, `free-orphans` | |
//! | `CLIENT alloc SIZE` | options: `name=N lease=TIME shared avoid=0,1 label=KEY:VALUE parts=SERVER:SIZE,… flexible` |
//! | `CLIENT free ADDR`, `resize ADDR SIZE`, `replace FROM TO` | option: `generation=N`, for `replace` that of TO |
//! | `CLIENT publish ADDR GENERATION NAME` | each is a list such as `0,4K`; option: `replace` or `replace-only=GENERATION` |
//! | `CLIENT rename FROM TO`, `free-named NAME`, `discard KEY VALUE` | |
//! | `CLIENT retain ADDR GENERATION`, `unretain NUMBER` | option: `size=N`; the number is that of the command `retain` |
//! | `CLIENT retain-softly NAME` | |
//! | `CLIENT add-child SIZE`, `free-children FIRST` | `parent=ADDR generation=N`; `add-child` has `version=N` and the options of `alloc` |
//! | `CLIENT renew LEASE TIME`, `release LEASE`, `transfer LEASE CLIENT` | leases are named L1, L2, … as they appear |
//! | `CLIENT lock NAME`, `barrier NAME PARTIES` | options: `wait=TIME permits=N` |
//! | `CLIENT unlock NAME` | of its last `lock` or `barrier`, or of the one with number `taken-by=N` |
//! | `CLIENT restore PART` | a part of an allocation table: `alloc=ADDR,SIZE,CAPACITY[,NAME] split=ADDR:SIZE,… child=ADDR,PARENT,POSITION last above=N` |
//! | `CLIENT move SERVER ADDRESS`, `add-server SERVER ADDRESS` | the address `-` cancels a move; `replicas=N epoch=N` |
//! | `CLIENT remove-server SERVER` | `discard replicas=N epoch=N` |
//! | `checked SERVER` | a server has searched the memory of the last one: `written=ADDR epoch=N` |
//! | `CLIENT upgrade VERSION` | `describe` and `add-server` have the option `versions=MIN,MAX`, by default 1,1 |
//! | `CLIENT retry` | sends the last request again; all requests may have `number=N acked=N nonce=N` |
//! | `join SERVER MEMORY` | a server has started: `disk=N epoch=N`; memories are named by numbers; the first disks are 1, 2, … |
//! | `admit SERVER ADDRESS DISK`, `describe SERVER ADDRESS DISK`, `forget SERVER DISK` | the leader finds a disk; a server reports its address; Raft removes a disk |
//! | `switch SERVER BACK`, `cancel SERVER BACK` | a decision of the attempt that was announced BACK entries before the latest one |
//! | `received SERVER MEMORY STEP` | a server has received its copies in this step: `replicas=N epoch=N` |
//! | `report SERVER MEMORY` | a server without replicas reports its memory: `restored` or `accept` |
//! | `allocations`, `at ADDR`, `locks`, `members` | queries |
//! | `stop`, `start` | a server stops; later it starts, and zeroes what it missed |

use std::collections::BTreeMap;

use mcomp_meta::mutant::{self, Mutant};
use mcomp_meta::{CommandError, CommandKey, Entry, MemoryEffect, MetadataState, Stamp};
use mcomp_wire::members::{ListPosition, ServerLocation, VersionRange};
use mcomp_wire::meta::{
    Allocation, AllocationSpec, Command, CommandReply, CommandRequest, CommandResult, Extent,
    FIRST_WAIT, Lease, OnLoss, Owner, ParentId, Publication, Query, QueryResult, Replaces,
};
use mcomp_wire::recover::LogReport;
use mcomp_wire::{ClusterSize, Space};
use uuid::Uuid;

use format::Words;

mod format;

const MUTANTS: [Mutant; 4] = [
    Mutant::NoMemory,
    Mutant::AnyNonce,
    Mutant::AnyMember,
    Mutant::EmptyVoter,
];

#[test]
fn scripts_leave_their_traces() {
    format::check(
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts"),
        |broken| {
            let broken = broken.map(|name| {
                MUTANTS
                    .into_iter()
                    .find(|mutant| format!("{mutant:?}") == name)
                    .expect(name)
            });
            let mut runner = Runner::new(4);
            Box::new(move |command| {
                mutant::with(broken.unwrap_or(Mutant::None), || runner.run(command))
            })
        },
    );
}

/// The state, and as much of a leader and of clients as the scripts need.
struct Runner {
    state: MetadataState,
    now_ms: u64,
    /// Index of the last entry before a server stopped.
    stopped_at: u64,
    clients: BTreeMap<String, Client>,
    leases: Vec<Uuid>,
    random: u128,
}

#[derive(Default)]
struct Client {
    session: Uuid,
    number: u64,
    last: Option<CommandRequest>,
    /// Numbers of the last commands for locks and barriers, by name.
    waits: BTreeMap<String, u64>,
}

impl Runner {
    fn new(servers: u32) -> Runner {
        let mut state = MetadataState::new(Space::new(64 << 10, servers).expect("a valid space"));
        let listed: Vec<_> = (0..servers)
            .map(|server| ServerLocation::at(&format!("host{server}:1")))
            .collect();
        let report = |(server, location): (u32, &ServerLocation)| LogReport {
            server,
            location: location.clone(),
            disk: u64::from(server) + 1,
            ..LogReport::default()
        };
        let reports: Vec<_> = (0..).zip(&listed).map(report).collect();
        state
            .bootstrap(
                ListPosition {
                    log_number: 1,
                    index: 1,
                },
                Stamp::default(),
                &listed,
                &reports,
            )
            .expect("all servers are listed");
        let (clients, leases) = (BTreeMap::new(), Vec::new());
        Runner {
            state,
            now_ms: 0,
            stopped_at: 0,
            clients,
            leases,
            random: 0,
        }
    }

    fn run(&mut self, command: &str) -> Vec<String> {
        let words = Words::of(command);
        let trace = match words.at(0) {
            "cluster" => {
                *self = Runner::new(number(words.at(1)) as u32);
                Vec::new()
            }
            "stop" => {
                self.stopped_at = self.state.index();
                Vec::new()
            }
            "start" => self
                .state
                .new_owners_since(self.stopped_at)
                .iter()
                .map(|(_, effect)| show_effect(effect))
                .collect(),
            "wait" => self.wait(time(words.at(1))),
            "allocations" => self
                .state
                .all_allocations()
                .map(|allocation| self.show_allocation(&allocation))
                .collect(),
            "at" => self.show_allocation_at(number(words.at(1))),
            "locks" => self.show_locks(),
            "admit" | "describe" | "forget" | "switch" | "cancel" => self.change_record(&words),
            "members" => self.show_members(),
            "join" => self.join(&words),
            "received" => self.received(&words),
            "report" => self.report(&words),
            "checked" => self.checked(&words),
            client => self.request(client, &words),
        };
        let encoded = self.state.encode();
        self.state =
            MetadataState::decode(&encoded, self.state.space()).expect("a state that was encoded");
        assert_eq!(
            self.state.encode(),
            encoded,
            "the state differs after decoding"
        );
        trace
    }

    /// Applies an entry, and returns its replies and effects.
    fn apply(&mut self, request: Option<CommandRequest>) -> Vec<String> {
        self.random += 1;
        let random = Uuid::from_u128(self.random);
        let stamp = Stamp {
            now_ms: self.now_ms,
            random,
            spread: false,
        };
        let key = request.as_ref().map(CommandKey::of);
        let result = self
            .state
            .apply(self.state.index() + 1, Entry { stamp, request });
        self.state.assert_invariants();
        let mut trace = Vec::new();
        if key.is_some_and(|key| result.replies.iter().all(|(to, _)| *to != key)) {
            trace.push("no reply yet".to_owned());
        }
        for (to, reply) in &result.replies {
            let is_for = |client: &Client| {
                client.session == to.session
                    || client.last.as_ref().map(CommandKey::of) == Some(*to)
            };
            let client = self.clients.iter().find(|(_, client)| is_for(client));
            let client = client.map_or(String::new(), |(name, _)| format!("{name}: "));
            trace.push(client + &self.show_reply(reply));
        }
        trace.extend(result.effects.iter().map(show_effect));
        trace
    }

    /// Lets time pass as a leader does, with an entry at each deadline.
    fn wait(&mut self, ms: u64) -> Vec<String> {
        let until_ms = self.now_ms + ms;
        let mut trace = Vec::new();
        while let Some(next_ms) = self.state.next_expiry_ms()
            && next_ms <= until_ms
        {
            self.now_ms = self.now_ms.max(next_ms);
            trace.extend(
                self.apply(None)
                    .into_iter()
                    .map(|event| format!("at {next_ms}ms {event}")),
            );
        }
        self.now_ms = until_ms;
        trace
    }

    /// Sends the request of a client.
    fn request(&mut self, name: &str, words: &Words<'_>) -> Vec<String> {
        if words.at(1) == "retry" {
            return self.apply(self.clients[name].last.clone());
        }
        let command = self.command(name, words);
        let client = self.clients.entry(name.to_owned()).or_default();
        if let Command::OpenSession { .. } = command {
            *client = Client::default();
        } else {
            client.number = words.option("number").map_or(client.number + 1, number);
        }
        let mut number_sent = client.number;
        if command.may_wait() {
            number_sent += FIRST_WAIT;
            client.waits.insert(words.at(2).to_owned(), number_sent);
        }
        let acked_up_to = words.option("acked").map_or(0, number);
        let nonce = words.option("nonce").map_or(client.number, number);
        client.last = Some(CommandRequest {
            session: client.session,
            number: number_sent,
            acked_up_to,
            command,
            nonce,
        });
        let trace = self.apply(self.clients[name].last.clone());
        if words.at(1) == "open" {
            self.clients
                .get_mut(name)
                .expect("the client exists")
                .session = Uuid::from_u128(self.random);
        }
        trace
    }

    fn generation_at(&self, addr: u64) -> u64 {
        self.state
            .all_allocations()
            .find(|allocation| allocation.addr == addr)
            .map_or(0, |found| found.generation)
    }

    fn command(&self, client: &str, words: &Words<'_>) -> Command {
        let generation = words.option("generation").map(number);
        let wait_ms = words.option("wait").map_or(0, time);
        let parent = || {
            let addr = number(words.option("parent").expect("parent=ADDR"));
            let generation = generation.unwrap_or_else(|| self.generation_at(addr));
            ParentId { addr, generation }
        };
        match words.at(1) {
            "open" => Command::OpenSession {
                token: Uuid::from_u128((1 << 80) | self.random),
                ttl_ms: time(words.at(2)),
            },
            "keep-alive" => Command::KeepAlive,
            "report-copy" => Command::ReportCopy,
            "close" => Command::CloseSession,
            "reclaim" => Command::Reclaim,
            "free-orphans" => Command::FreeOrphans,
            "alloc" => Command::Allocate(spec(words)),
            "add-child" => Command::AddChild {
                parent: parent(),
                version: words.option("version").map_or(0, number),
                spec: spec(words),
            },
            "free-children" => Command::FreeChildren {
                parent: parent(),
                first: number(words.at(2)),
            },
            "free" => Command::Free {
                addr: number(words.at(2)),
                generation,
            },
            "resize" => Command::Resize {
                addr: number(words.at(2)),
                size: number(words.at(3)),
                generation,
            },
            "replace" => {
                let (from, to) = (number(words.at(2)), number(words.at(3)));
                Command::Replace {
                    from,
                    to,
                    generation: generation.unwrap_or_else(|| self.generation_at(to)),
                }
            }
            "publish" => Command::Publish(publications(words)),
            "rename" => Command::Rename {
                from: words.at(2).into(),
                to: words.at(3).into(),
            },
            "free-named" => Command::FreeNamed {
                name: words.at(2).into(),
            },
            "discard" => Command::Discard {
                label: (words.at(2).into(), words.at(3).into()),
            },
            "retain" => Command::Retain {
                addr: number(words.at(2)),
                generation: number(words.at(3)),
                size: words.option("size").map_or(1, number),
            },
            "retain-softly" => Command::RetainSoftly {
                name: words.at(2).into(),
            },
            "unretain" => Command::Unretain {
                taken_by: number(words.at(2)),
            },
            "renew" => Command::Renew {
                lease: self.lease(words.at(2)),
                lease_ms: time(words.at(3)),
            },
            "release" => Command::Release {
                lease: self.lease(words.at(2)),
            },
            "transfer" => Command::Transfer {
                lease: self.lease(words.at(2)),
                to: self.clients[words.at(3)].session,
            },
            "lock" => {
                let permits = words.option("permits").map_or(1, number) as u32;
                Command::Acquire {
                    name: words.at(2).into(),
                    permits,
                    wait_ms,
                }
            }
            "unlock" => {
                let last = || {
                    self.clients[client]
                        .waits
                        .get(words.at(2))
                        .copied()
                        .unwrap_or(FIRST_WAIT)
                };
                let taken_by = words
                    .option("taken-by")
                    .map_or_else(last, |at| FIRST_WAIT + number(at));
                Command::Unlock {
                    name: words.at(2).into(),
                    taken_by,
                }
            }
            "barrier" => Command::Arrive {
                name: words.at(2).into(),
                parties: number(words.at(3)) as u32,
                wait_ms,
            },
            "restore" => Command::ReplaceAllocations {
                part: number(words.at(2)) as u32,
                last: words.has("last"),
                above: words.option("above").map_or(0, number),
                allocations: words
                    .0
                    .iter()
                    .filter_map(|word| word.strip_prefix("alloc="))
                    .map(restored)
                    .chain(words.option("split").map(restored_split))
                    .chain(words.option("child").map(restored_child))
                    .collect(),
            },
            "move" => {
                let location = Some(words.at(3))
                    .filter(|address| *address != "-")
                    .map(ServerLocation::at);
                Command::Move {
                    server: number(words.at(2)) as u32,
                    location,
                }
            }
            "add-server" => Command::AddServer {
                server: number(words.at(2)) as u32,
                location: ServerLocation::at(words.at(3)),
                versions: versions(words),
                replicas: words.option("replicas").map_or(3, number) as u32,
                epoch: self.epoch(words),
            },
            "remove-server" => Command::RemoveServer {
                server: number(words.at(2)) as u32,
                replicas: words.option("replicas").map_or(3, number) as u32,
                discard: words.has("discard"),
                epoch: self.epoch(words),
            },
            "upgrade" => Command::Upgrade {
                version: number(words.at(2)) as u16,
            },
            other => panic!("unknown command {other}"),
        }
    }

    /// The membership epoch of a request: the present one, unless it is given.
    fn epoch(&self, words: &Words<'_>) -> u64 {
        words
            .option("epoch")
            .map_or(self.state.members().epoch, number)
    }

    fn join(&mut self, words: &Words<'_>) -> Vec<String> {
        let server = number(words.at(1)) as u32;
        let command = Command::Join {
            server,
            memory: memory(words.at(2)),
            disk: words.option("disk").map_or(u64::from(server) + 1, number),
            epoch: words.option("epoch").map_or(0, number),
        };
        self.apply(Some(CommandRequest::without_session(command)))
    }

    fn change_record(&mut self, words: &Words<'_>) -> Vec<String> {
        let (server, address) = (number(words.at(1)) as u32, words.at(2));
        let command = match words.at(0) {
            "admit" => Command::AdmitDisk {
                server,
                address: address.into(),
                disk: number(words.at(3)),
            },
            word @ ("switch" | "cancel") => {
                let latest = self
                    .state
                    .members()
                    .moving
                    .as_ref()
                    .map(|moving| moving.attempt);
                let attempt =
                    latest.unwrap_or(self.state.last_switch(server)) - number(words.at(2));
                Command::DecideMove {
                    server,
                    attempt,
                    switches: word == "switch",
                }
            }
            "describe" => {
                let (location, versions) = (ServerLocation::at(address), versions(words));
                Command::Describe {
                    server,
                    disk: number(words.at(3)),
                    location,
                    versions,
                }
            }
            _ => {
                self.state.forget_disk(server, number(words.at(2)));
                return Vec::new();
            }
        };
        self.apply(Some(CommandRequest::without_session(command)))
    }

    fn received(&mut self, words: &Words<'_>) -> Vec<String> {
        let command = Command::CopiesReceived {
            server: number(words.at(1)) as u32,
            memory: memory(words.at(2)),
            shape: ClusterSize {
                n: self.state.members().shape.n,
                step: number(words.at(3)) as u32,
            },
            replicas: words.option("replicas").map_or(3, number) as u32,
            epoch: self.epoch(words),
        };
        self.apply(Some(CommandRequest::without_session(command)))
    }

    fn report(&mut self, words: &Words<'_>) -> Vec<String> {
        let server = number(words.at(1)) as u32;
        let on_loss = match words.0.get(3) {
            Some(&"restored") => OnLoss::Restored,
            Some(&"accept") => OnLoss::Accept,
            _ => OnLoss::Wait,
        };
        let command = Command::ReportMemory {
            server,
            memory: memory(words.at(2)),
            on_loss,
        };
        self.apply(Some(CommandRequest::without_session(command)))
    }

    fn checked(&mut self, words: &Words<'_>) -> Vec<String> {
        let (server, written) = (
            number(words.at(1)) as u32,
            words.option("written").map(number),
        );
        let command = Command::RemovalChecked {
            server,
            epoch: self.epoch(words),
            written,
        };
        self.apply(Some(CommandRequest::without_session(command)))
    }

    fn lease(&self, name: &str) -> Uuid {
        self.leases[number(name.strip_prefix('L').expect("a lease like L1")) as usize - 1]
    }

    fn client(&self, session: Uuid) -> &str {
        self.clients
            .iter()
            .find(|(_, client)| client.session == session)
            .map_or("?", |(name, _)| name)
    }

    fn show_reply(&mut self, reply: &Result<CommandReply, CommandError>) -> String {
        match reply {
            Ok(reply) => self.show_result(&reply.result),
            Err(error) => {
                let mut message = error.message.clone();
                for (name, client) in &self.clients {
                    message = message.replace(&client.session.to_string(), &format!("of {name}"));
                }
                for (lease, at) in self.leases.iter().zip(1..) {
                    message = message.replace(&lease.to_string(), &format!("L{at}"));
                }
                format!("{}: {message}", error.status.word())
            }
        }
    }

    fn show_result(&mut self, result: &CommandResult) -> String {
        match result {
            CommandResult::Done => "done".to_owned(),
            CommandResult::Session { .. } => "session opened".to_owned(),
            CommandResult::Allocation(allocation) => {
                let new = allocation
                    .lease
                    .as_ref()
                    .map(|lease| lease.id)
                    .filter(|id| !self.leases.contains(id));
                self.leases.extend(new);
                self.show_allocation(allocation)
            }
            CommandResult::RetainedSoftly {
                allocation,
                generation,
            } => {
                format!(
                    "{}; readable as generation {generation}",
                    self.show_allocation(allocation)
                )
            }
            CommandResult::Lease(lease) => self.show_lease(lease),
            CommandResult::Freed { allocations, bytes } => {
                format!(
                    "freed {allocations} allocations, {} bytes",
                    show_number(*bytes)
                )
            }
            CommandResult::Locked { fence, .. } => format!("locked, fence {fence}"),
            CommandResult::Passed { round } => format!("barrier open, round {round}"),
            CommandResult::Joined(member) => {
                let memory = if member.lost_memory {
                    "to be rebuilt"
                } else {
                    "complete"
                };
                format!(
                    "joined, incarnation {}, memory {memory}",
                    member.incarnation
                )
            }
            CommandResult::MemoryReported { is_lost: true } => "other memory was lost".to_owned(),
            CommandResult::MemoryReported { is_lost: false } => "recorded".to_owned(),
        }
    }

    fn show_allocation(&self, allocation: &Allocation) -> String {
        let Allocation {
            addr,
            size,
            capacity,
            generation,
            ..
        } = allocation;
        let owner = match allocation.owner {
            Owner::Session(session) => self.client(session),
            Owner::Cluster => "cluster",
            Owner::Orphaned => "orphaned",
            Owner::Parent { addr, position } => &format!("{}[{position}]", show_number(addr)),
        };
        let (addr, size, capacity) = (
            show_number(*addr),
            show_number(*size),
            show_number(*capacity),
        );
        let mut shown =
            format!("{addr}: {size} of {capacity} bytes, generation {generation}, owner {owner}");
        shown += &allocation
            .name
            .as_ref()
            .map_or(String::new(), |name| format!(", name {name}"));
        shown += &allocation.lease.as_ref().map_or(String::new(), |lease| {
            format!(", {}", self.show_lease(lease))
        });
        for (key, value) in &allocation.labels {
            shown += &format!(", {key}={value}");
        }
        for Extent { addr, size } in &allocation.extents {
            shown += &format!(", {} at {}", show_number(*size), show_number(*addr));
        }
        shown
    }

    fn show_allocation_at(&self, addr: u64) -> Vec<String> {
        let QueryResult::Allocation(found) = self.state.query(&Query::At { addr }) else {
            panic!("the query was for an allocation")
        };
        vec![found.map_or("nothing".to_owned(), |allocation| {
            self.show_allocation(&allocation)
        })]
    }

    fn show_lease(&self, lease: &Lease) -> String {
        let at = self
            .leases
            .iter()
            .position(|id| *id == lease.id)
            .expect("a known lease")
            + 1;
        let shared = if lease.shared { ", shared" } else { "" };
        format!(
            "lease L{at} until {}ms, fence {}{shared}",
            lease.deadline_ms, lease.fence
        )
    }

    fn show_locks(&self) -> Vec<String> {
        let QueryResult::Locks { locks, .. } = self.state.query(&Query::Locks {
            from: String::new(),
        }) else {
            panic!("the query was for locks")
        };
        let show = |(session, fence): &(Uuid, u64)| format!("{} ({fence})", self.client(*session));
        let holders =
            |holders: &[(Uuid, u64)]| holders.iter().map(show).collect::<Vec<_>>().join(", ");
        locks
            .iter()
            .map(|l| format!("{}: {}; {} waiting", l.name, holders(&l.holders), l.waiting))
            .collect()
    }

    fn show_members(&self) -> Vec<String> {
        let members = self.state.members();
        let ClusterSize { n, step } = members.shape;
        let mut shown = vec![format!("epoch {}, {n} servers, step {step}", members.epoch)];
        for (server, member) in &members.members {
            let address = members.address(*server).expect("a record");
            let mut line = format!("{server}: incarnation {}, at {address}", member.incarnation);
            line += &members
                .target_address(*server)
                .map_or(String::new(), |to| format!(", moves to {to}"));
            shown.push(line);
        }
        shown.extend(
            members
                .leaving
                .iter()
                .map(|(server, record)| format!("{server}: leaves {}", record.location.address)),
        );
        shown
    }
}

fn show_effect(effect: &MemoryEffect) -> String {
    match effect {
        MemoryEffect::Begin(generation) => format!("begin generation {generation}"),
        MemoryEffect::End {
            generation,
            addr,
            len,
        } => {
            format!(
                "end generation {generation} at {}, {} bytes",
                show_number(*addr),
                show_number(*len)
            )
        }
        MemoryEffect::Free { addr, len } => {
            format!("free {}, {} bytes", show_number(*addr), show_number(*len))
        }
        MemoryEffect::Zero { addr, len } => {
            format!("zero {}, {} bytes", show_number(*addr), show_number(*len))
        }
        MemoryEffect::Seal { addr, len } => {
            format!("seal {}, {} bytes", show_number(*addr), show_number(*len))
        }
        MemoryEffect::Guard {
            addr,
            len,
            fence,
            shared,
            ..
        } => {
            let access = if *shared { "accept" } else { "require" };
            format!(
                "{access} fence {} at {}, {} bytes",
                fence.number,
                show_number(*addr),
                show_number(*len)
            )
        }
        MemoryEffect::Unguard { addr } => format!("require no fence at {}", show_number(*addr)),
        MemoryEffect::Hold(fence) => format!("accept fence {}", fence.number),
        MemoryEffect::LetGo(fence) => format!("reject fence {}", fence.number),
        MemoryEffect::Clear => "forget all generations and fences".to_owned(),
    }
}

fn publications(words: &Words<'_>) -> Vec<Publication> {
    let replaces = match words.option("replace-only") {
        Some(generation) => Replaces::Generation(number(generation)),
        None if words.has("replace") => Replaces::Anything,
        None => Replaces::Nothing,
    };
    let list = |at| words.at(at).split(',');
    let publication = |((addr, generation), name): ((&str, &str), &str)| Publication {
        addr: number(addr),
        generation: number(generation),
        name: name.into(),
        labels: Vec::new(),
        replaces,
    };
    list(2).zip(list(3)).zip(list(4)).map(publication).collect()
}

fn spec(words: &Words<'_>) -> AllocationSpec {
    let label = words
        .option("label")
        .and_then(|label| label.split_once(':'));
    AllocationSpec {
        size: number(words.at(2)),
        name: words.option("name").map(str::to_owned),
        lease_ms: words.option("lease").map(time),
        shared: words.has("shared"),
        flexible: words.has("flexible"),
        labels: label
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect(),
        avoid: words.option("avoid").map_or(Vec::new(), |list| {
            list.split(',').map(|n| number(n) as u32).collect()
        }),
        parts: pairs(words.option("parts").unwrap_or_default())
            .map(|(server, size)| (server as u32, size))
            .collect(),
    }
}

/// A list such as `0:4K,1:100`.
fn pairs(text: &str) -> impl Iterator<Item = (u64, u64)> {
    text.split(',')
        .filter_map(|pair| pair.split_once(':'))
        .map(|(first, second)| (number(first), number(second)))
}

/// A child of 16 bytes in a snapshot: `ADDR,PARENT,POSITION`.
fn restored_child(text: &str) -> Allocation {
    let numbers: Vec<u64> = text.split(',').map(number).collect();
    Allocation {
        addr: numbers[0],
        owner: Owner::Parent {
            addr: numbers[1],
            position: numbers[2] as u32,
        },
        ..restored("0,16,16")
    }
}

/// A split allocation of a snapshot: `ADDR:SIZE,…`.
fn restored_split(text: &str) -> Allocation {
    let extents: Vec<Extent> = pairs(text)
        .map(|(addr, size)| Extent { addr, size })
        .collect();
    let size = extents.iter().map(|extent| extent.size).sum();
    let capacity = extents.iter().map(|extent| extent.capacity()).sum();
    Allocation {
        addr: extents[0].addr,
        size,
        capacity,
        extents,
        ..restored("0,0,0")
    }
}

/// An allocation of a snapshot: `ADDR,SIZE,CAPACITY[,NAME]`.
fn versions(words: &Words<'_>) -> VersionRange {
    let (min, max) = words
        .option("versions")
        .unwrap_or("1,1")
        .split_once(',')
        .expect("MIN,MAX");
    VersionRange {
        min: number(min) as u16,
        max: number(max) as u16,
    }
}

fn restored(text: &str) -> Allocation {
    let mut parts = text.split(',');
    let mut next = || number(parts.next().expect("ADDR,SIZE,CAPACITY[,NAME]"));
    let (addr, size, capacity) = (next(), next(), next());
    let (name, labels) = (parts.next().map(str::to_owned), Vec::new());
    Allocation {
        addr,
        size,
        capacity,
        generation: 7,
        name,
        owner: Owner::Cluster,
        lease: None,
        labels,
        created_ms: 0,
        ready_at: 0,
        extents: Vec::new(),
    }
}

fn number(text: &str) -> u64 {
    let (digits, unit) = text
        .strip_suffix('K')
        .map_or((text, 1), |digits| (digits, 1 << 10));
    digits
        .parse::<u64>()
        .unwrap_or_else(|_| panic!("{text:?} is not a number"))
        * unit
}

fn show_number(number: u64) -> String {
    if number > 0 && number.is_multiple_of(1 << 10) {
        format!("{}K", number >> 10)
    } else {
        number.to_string()
    }
}

fn time(text: &str) -> u64 {
    match text.strip_suffix("ms") {
        Some(digits) => number(digits),
        None => number(text.strip_suffix('s').expect("a time in ms or s")) * 1000,
    }
}

fn memory(text: &str) -> Uuid {
    Uuid::from_u128((1 << 64) | u128::from(number(text)))
}
