//! Addresses of the other processes of the cluster.
//!
//! The records in the log are the truth, and the addresses in mcomp.cfg are *seeds*. A server
//! without a list uses the seeds. Afterwards it uses a seed in place of a record's address only if
//! the recorded disk is there. The server has then changed its address with its disk, or this
//! machine reaches it in another way than the others.
//!
//! All addresses in mcomp.cfg may be gone when a server loses its log. So its segment has *kept
//! seeds*: addresses from its last list.

use std::collections::BTreeMap;
use std::path::PathBuf;

use mcomp_config::{Config, HostPort, Search};
use mcomp_shm::SEEDS_MAX_BYTES;
use mcomp_wire::control::Identify;
use mcomp_wire::limits;
use mcomp_wire::members::{MemberState, address_checksum};
use mcomp_wire::meta::MembersReport;
use parking_lot::Mutex;

/// The addresses that one server knows.
#[derive(Debug)]
pub(crate) struct AddressBook {
    own: u32,
    own_address: String,
    /// Path of mcomp.cfg.
    path: PathBuf,
    /// Taken last.
    known: Mutex<KnownAddresses>,
}

#[derive(Debug, Default)]
struct KnownAddresses {
    /// The addresses in mcomp.cfg, by server id.
    seeds: Vec<String>,
    /// The newest list, from this server's log or from a seed.
    list: MembersReport,
    /// Checksum of the addresses of `list`, or of the seeds until there is one.
    checksum: u32,
    /// For each server: the address of its record, and whether its seed has led to the same
    /// process.
    tried: BTreeMap<u32, (String, bool)>,
    /// Server id and address of each kept seed.
    kept: Vec<(u32, String)>,
}

/// A seed that differs from the address of its record.
#[derive(Debug)]
pub(crate) struct OtherSeed {
    pub(crate) address: String,
    /// The recorded disk.
    pub(crate) disk: Option<u64>,
    /// Whether it leads to the process of the record. `None` if that is unknown.
    pub(crate) is_same: Option<bool>,
}

impl AddressBook {
    /// `kept` is a result of [`AddressBook::keep`]. Its invalid lines are ignored.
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

    /// Takes a list if it is newer than the known one, and returns whether it was.
    pub(crate) fn learn(&self, list: &MembersReport) -> bool {
        let mut known = self.known.lock();
        let is_newer = list.position > known.list.position;
        if is_newer {
            known.list = list.clone();
            known.checksum = list.address_checksum();
        }
        is_newer
    }

    /// The known list, if it is newer than this one.
    pub(crate) fn newer_than(&self, list: &MembersReport) -> Option<MembersReport> {
        let known = self.known.lock();
        (known.list.position > list.position).then(|| known.list.clone())
    }

    /// Sets the kept seeds. Returns their text for the segment: a line for each, as many as fit.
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

    /// The kept seeds, the best one first.
    pub(crate) fn kept(&self) -> Vec<(u32, String)> {
        self.known.lock().kept.clone()
    }

    /// The value by which a client sees in the handshake whether its list is this one.
    pub(crate) fn checksum(&self) -> u32 {
        self.known.lock().checksum
    }

    /// Address of this process.
    pub(crate) fn own_address(&self) -> &str {
        &self.own_address
    }

    /// Server id and address of each process except this one, whose disk is `own_disk`.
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

    /// Like [`AddressBook::processes`], with all seeds.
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

    /// Whether the process at `address` is the server itself, and neither the target of its move
    /// nor leaving.
    pub(crate) fn is_present(&self, server: u32, address: &str) -> bool {
        self.known
            .lock()
            .list
            .address(server)
            .is_none_or(|present| present == address)
    }

    /// Whether the record of a server has this disk.
    pub(crate) fn has_disk(&self, server: u32, disk: u64) -> bool {
        self.known
            .lock()
            .list
            .servers
            .get(server as usize)
            .is_some_and(|record| record.disk == Some(disk))
    }

    /// The seed of the server whose record has `address`, unless some record of that server has the
    /// seed's address.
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

    /// Sets [`OtherSeed::is_same`].
    pub(crate) fn note_seed(&self, server: u32, address: &str, is_same: Option<bool>) {
        let tried = &mut self.known.lock().tried;
        match is_same {
            Some(is_same) => tried.insert(server, (address.to_owned(), is_same)),
            None => tried.remove(&server),
        };
    }

    /// The address at which the process of a claim is now according to mcomp.cfg, if it has the
    /// recorded disk. This reads the file again, because that server may have got a new address
    /// since the start of this one.
    pub(crate) fn renew_seed(&self, claim: &Identify) -> Option<String> {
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
