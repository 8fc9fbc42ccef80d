//! Keeps track of the addresses of the cluster's other processes.
//!
//! The server list in the metadata log is authoritative. Its *records* contain each process's
//! address and the ID of its disk. The addresses in mcomp.cfg are only *seeds*, which a server uses
//! until it has obtained a list.
//!
//! A seed can still be better than the recorded address: a server may have changed its address but
//! kept its disk, or this machine may reach it by a different route than the others do. So we
//! prefer the seed if it leads to the same disk ID as the recorded address does. If the recorded
//! address doesn't answer, we compare with the disk ID in the list instead.
//!
//! A server that loses its log needs the seeds again, but all addresses in its mcomp.cfg might be
//! obsolete by then. Each server therefore also saves the addresses from its latest list in its
//! segment. We call these the *kept seeds*.

use std::collections::BTreeMap;
use std::path::PathBuf;

use mcomp_config::{Config, HostPort, Search};
use mcomp_shm::SEEDS_MAX_BYTES;
use mcomp_wire::control::Identify;
use mcomp_wire::limits;
use mcomp_wire::members::{MemberState, address_checksum};
use mcomp_wire::meta::MembersReport;
use parking_lot::Mutex;

/// The addresses at which this server can find the cluster's other processes.
#[derive(Debug)]
pub(crate) struct AddressBook {
    own: u32,
    own_address: String,
    /// The path of mcomp.cfg.
    path: PathBuf,
    /// The addresses that we have learned so far. No other lock is acquired while this one is held.
    known: Mutex<KnownAddresses>,
}

#[derive(Debug, Default)]
struct KnownAddresses {
    /// The addresses in mcomp.cfg, indexed by server ID.
    seeds: Vec<String>,
    /// The newest server list that we have seen, from our own log or from another server.
    list: MembersReport,
    /// A checksum of the addresses in `list`, or in `seeds` until we have a list.
    checksum: u32,
    /// For servers whose address in mcomp.cfg differs from the one in the log: the address in the
    /// log, and whether both turned out to reach the same process.
    tried: BTreeMap<u32, (String, bool)>,
    /// The server IDs and addresses that we save in the segment, to find the cluster again if we
    /// lose our log.
    kept: Vec<(u32, String)>,
}

/// The address that mcomp.cfg lists for a server, when the metadata log records a different one.
#[derive(Debug)]
pub(crate) struct OtherSeed {
    pub(crate) address: String,
    /// The disk ID that the log records for this server.
    pub(crate) disk: Option<u64>,
    /// Whether this address reaches the same process as the recorded one, or `None` if we don't
    /// know yet.
    pub(crate) is_same: Option<bool>,
}

impl AddressBook {
    /// Creates the address book of server `own`. `kept` contains the addresses saved by an earlier
    /// run, in the format that [`AddressBook::keep`] returns. Invalid lines are ignored.
    pub(crate) fn new(config: &Config, own: u32, kept: &str) -> AddressBook {
        let seeds = seeds_of(config);
        let own_address = seeds.get(own as usize).cloned().unwrap_or_default();
        let known = Mutex::new(KnownAddresses {
            checksum: address_checksum(&seeds),
            seeds,
            ..KnownAddresses::default()
        });
        let book = AddressBook {
            own,
            own_address,
            path: config.path().to_owned(),
            known,
        };
        let lines = kept.lines().filter_map(|line| line.split_once(' '));
        book.keep(
            lines.filter_map(|(server, address)| Some((server.parse().ok()?, address.to_owned()))),
        );
        book
    }

    /// Adopts a server list if it is newer than the one we have, and returns whether it was.
    pub(crate) fn learn(&self, list: &MembersReport) -> bool {
        let mut known = self.known.lock();
        let is_newer = list.position > known.list.position;
        if is_newer {
            known.list = list.clone();
            known.checksum = list.address_checksum();
        }
        is_newer
    }

    /// Returns our server list if it is newer than `list`.
    pub(crate) fn newer_than(&self, list: &MembersReport) -> Option<MembersReport> {
        let known = self.known.lock();
        (known.list.position > list.position).then(|| known.list.clone())
    }

    /// Replaces the fallback addresses that we would use after losing our log. Returns the text to
    /// save in the segment, with one line per address for as many as fit.
    pub(crate) fn keep(&self, seeds: impl IntoIterator<Item = (u32, String)>) -> String {
        let mut kept = Vec::new();
        let mut text = String::new();
        for seed in seeds {
            let (server, address) = &seed;
            let line = format!("{server} {address}\n");
            let is_own = *server == self.own && *address == self.own_address;
            let is_valid = *server < limits::MAX_SERVERS && address.parse::<HostPort>().is_ok();
            let fits = text.len() + line.len() <= SEEDS_MAX_BYTES;
            if is_valid && fits && !is_own && !kept.contains(&seed) {
                text += &line;
                kept.push(seed);
            }
        }
        self.known.lock().kept = kept;
        text
    }

    /// Returns the fallback addresses that are saved in the segment, the most promising first.
    pub(crate) fn kept(&self) -> Vec<(u32, String)> {
        self.known.lock().kept.clone()
    }

    /// Returns a checksum of the servers' addresses. We send it in the handshake, so that a client
    /// can tell whether its server list matches ours.
    pub(crate) fn checksum(&self) -> u32 {
        self.known.lock().checksum
    }

    /// Returns this process's address according to mcomp.cfg.
    pub(crate) fn own_address(&self) -> &str {
        &self.own_address
    }

    /// Returns the server ID and address of every other process in the cluster. During a move, two
    /// processes share a server ID, so we recognize our own entry by `own_disk`.
    pub(crate) fn processes(&self, own_disk: u64) -> Vec<(u32, String)> {
        let known = self.known.lock();
        let mut all: Vec<(u32, String)> = if known.list.servers.is_empty() {
            (0..).zip(known.seeds.clone()).collect()
        } else {
            let others = known
                .list
                .processes()
                .filter(|(id, _, record)| (*id, record.disk) != (self.own, Some(own_disk)));
            others
                .map(|(server, _, record)| (server, record.location.address.clone()))
                .collect()
        };
        all.retain(|(server, address)| *server != self.own || *address != self.own_address);
        all
    }

    /// Returns every address worth asking for the server list: those from
    /// [`AddressBook::processes`], from mcomp.cfg, and the fallback addresses saved in the segment.
    pub(crate) fn seeds(&self, own_disk: u64) -> Vec<(u32, String)> {
        let mut all = self.processes(own_disk);
        all.extend(
            (0..)
                .zip(self.known.lock().seeds.clone())
                .filter(|(server, _)| *server != self.own),
        );
        all.extend(self.kept());
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Whether the process at `address` currently acts as `server`, as opposed to being the target
    /// of a move or a process that has been replaced. Also true if we have no address for that
    /// server.
    pub(crate) fn is_current(&self, server: u32, address: &str) -> bool {
        self.known
            .lock()
            .list
            .address(server)
            .is_none_or(|present| present == address)
    }

    /// Whether our server list records this disk ID for `server`.
    pub(crate) fn has_disk(&self, server: u32, disk: u64) -> bool {
        self.known
            .lock()
            .list
            .servers
            .get(server as usize)
            .is_some_and(|record| record.disk == Some(disk))
    }

    /// Returns the address that mcomp.cfg lists for `server`, as an alternative to its recorded
    /// `address`. Returns `None` if `address` is not the server's current one, or if the log
    /// already has the mcomp.cfg address for one of that server's processes.
    pub(crate) fn other_seed(&self, server: u32, address: &str) -> Option<OtherSeed> {
        let known = self.known.lock();
        let seed = known.seeds.get(server as usize)?;
        if seed == address || server == self.own {
            return None;
        }
        let records = || known.list.processes().filter(|(id, ..)| *id == server);
        let (_, _, record) =
            records().find(|(_, member_state, _)| *member_state == MemberState::Present)?;
        if record.location.address != address
            || records().any(|(.., record)| record.location.address == *seed)
        {
            return None;
        }
        let tried = known
            .tried
            .get(&server)
            .filter(|(tried, _)| tried == address);
        Some(OtherSeed {
            address: seed.clone(),
            disk: record.disk,
            is_same: tried.map(|(_, is_same)| *is_same),
        })
    }

    /// Remembers whether the mcomp.cfg address of `server` reaches the same process as its recorded
    /// `address`. See [`OtherSeed::is_same`].
    pub(crate) fn note_seed(&self, server: u32, address: &str, is_same: Option<bool>) {
        let tried = &mut self.known.lock().tried;
        match is_same {
            Some(is_same) => tried.insert(server, (address.to_owned(), is_same)),
            None => tried.remove(&server),
        };
    }

    /// Returns the address that mcomp.cfg currently lists for the server that a peer claims to be,
    /// provided that the claimed disk ID matches the log. We re-read the file, because that server
    /// may have changed its address since we started.
    pub(crate) fn reload_seed(&self, claim: &Identify) -> Option<String> {
        if claim.server == self.own || !self.has_disk(claim.server, claim.disk) {
            return None;
        }
        let listed = Config::load(&Search::of_process(Some(self.path.clone()))).ok();
        let listed =
            listed.and_then(|listed| seeds_of(&listed).into_iter().nth(claim.server as usize));
        let mut known = self.known.lock();
        let seed = known.seeds.get_mut(claim.server as usize)?;
        let address = listed.unwrap_or_else(|| seed.clone());
        if *seed != address {
            seed.clone_from(&address);
            known.tried.remove(&claim.server);
        }
        Some(address)
    }
}

fn seeds_of(config: &Config) -> Vec<String> {
    config
        .servers()
        .iter()
        .map(|server| server.address.to_string())
        .collect()
}
