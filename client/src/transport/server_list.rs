//! The one list of servers of a client, and its renewal.
//!
//! The list begins with the addresses of the options. Each WELCOME has a checksum of the server's
//! list, so a client with the right list never asks for it. It asks after another checksum, MOVED,
//! a failed connection, a restart, or an unknown address or server.
//!
//! Two clusters can have the same name, and an mcomp.cfg can list servers of both. So the first
//! renewal asks all addresses, and fails if they name two clusters. Later ones ignore other
//! clusters, which may have taken over an old address.
//!
//! One thread asks at a time, and the others use its result. Calls for memory read only
//! [`ServerList::size`].

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, Guard};
use mcomp_wire::control::Welcome;
use mcomp_wire::meta::MembersReport;

use crate::error::ServerLabel;
use crate::health::now_us;
use crate::records::{Records, ServerAddress};
use crate::transport::connector::Connector;
use crate::transport::seed::{Seed, SeedReply, ask_all, check_one_cluster, is_possible, newest};
use crate::{Error, Options};

/// Age up to which the list counts as present. So a program that repeats a wrong call asks at most
/// 50 times a second.
pub(crate) const PRESENT: Duration = Duration::from_millis(20);
/// Time between two renewals while a server stays down.
const WHILE_DOWN: Duration = Duration::from_millis(500);
/// Maximum time for the reply of a seed.
const SEED_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of lists that end a renewal. One is too few, because a server that is cut off has an old
/// list.
const ENOUGH_LISTS: usize = 2;
/// Interval at which a thread looks whether the renewal of another one has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The present servers, as far as this process knows them.
#[derive(Debug)]
pub(crate) struct ServerList {
    connector: Arc<Connector>,
    /// Shared with the labels of servers.
    records: Arc<ArcSwap<Records>>,
    /// Bytes of the address space. Release and Acquire: a thread that sees a size also sees the
    /// addresses of its servers.
    size: AtomicU64,
    /// Whether the program belongs to the cluster of `records`. Relaxed: an old value costs another
    /// renewal.
    is_bound: AtomicBool,
    /// Whether a thread asks. Release and Acquire: the next thread sees its result.
    is_asking: AtomicBool,
    /// Time at which the last renewal began, or at which it ended without a list. Relaxed:
    /// `is_asking` orders it.
    asked_at_us: AtomicU64,
}

/// Order in which a renewal asks the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeedOrder {
    Any,
    /// This server has just shown that it knows more.
    First(u32),
    /// This server has just had its time.
    Without(u32),
}

/// Reason why a renewal has no list.
#[derive(Debug)]
pub(crate) enum NoList {
    /// No seed has sent one. The old list stays in use.
    NoReply(Error),
    /// The seeds belong to two clusters, or the program has cancelled the call.
    Fatal(Error),
}

impl ServerList {
    pub(crate) fn new(connector: Connector) -> ServerList {
        let records = Records::of_options(&connector.options.servers, connector.options.replicas);
        ServerList::with_records(Arc::new(connector), records, false)
    }

    /// The same list for a forked process.
    pub(crate) fn after_fork(&self) -> ServerList {
        ServerList::with_records(
            Arc::clone(&self.connector),
            self.records().after_fork(),
            self.is_bound.load(Relaxed),
        )
    }

    fn with_records(connector: Arc<Connector>, records: Records, is_bound: bool) -> ServerList {
        ServerList {
            size: AtomicU64::new(u64::from(records.n()) * connector.options.space.k()),
            connector,
            records: Arc::new(ArcSwap::from_pointee(records)),
            is_bound: AtomicBool::new(is_bound),
            is_asking: AtomicBool::new(false),
            asked_at_us: AtomicU64::new(0),
        }
    }

    pub(crate) fn connector(&self) -> &Connector {
        &self.connector
    }

    #[inline]
    pub(crate) fn options(&self) -> &Options {
        &self.connector.options
    }

    /// The present list. The result is not for keeping.
    pub(crate) fn records(&self) -> Guard<Arc<Records>> {
        self.records.load()
    }

    /// Bytes of the address space.
    #[inline(always)]
    pub(crate) fn size(&self) -> u64 {
        self.size.load(Acquire)
    }

    /// A label that has the present address of a server.
    pub(crate) fn label(&self, server: u32) -> ServerLabel {
        ServerLabel::new(server, Arc::clone(&self.records))
    }

    /// Address of a server. Fails if the server was removed.
    pub(crate) fn address(&self, server: u32) -> Result<Arc<ServerAddress>, Error> {
        self.records()
            .listed(server)
            .cloned()
            .ok_or_else(|| self.label(server).removed())
    }

    /// Lets the client accept another cluster.
    pub(crate) fn unbind(&self) {
        self.is_bound.store(false, Relaxed);
    }

    /// Compares the WELCOME from `address` with the list, and renews the list if they differ.
    ///
    /// Fails if the server belongs to another cluster than the others. The caller must look whether
    /// `address` is stale.
    pub(crate) fn check(
        &self,
        server: u32,
        address: &ServerAddress,
        welcome: &Welcome,
    ) -> Result<(), Error> {
        if self.options().has_fixed_servers {
            return Ok(());
        }
        let Some(checksum) = welcome.address_checksum() else {
            return Ok(());
        };
        if self.options().replicas == 1 && address.has_restarted(welcome.incarnation) {
            // It may have been removed or replaced while it was down, and not know that.
            self.renew_since(now_us(), SeedOrder::Without(server), |_| address.is_stale())?;
        }
        address.set_incarnation(welcome.incarnation);
        let cluster_id = welcome.cluster_id();
        // A server with the same list is one that the client means.
        if checksum == self.records().checksum {
            self.bind(cluster_id);
            return Ok(());
        }
        let is_compared = |records: &Records| {
            self.is_own(records, cluster_id)
                && (records.checksum == checksum || address.is_compared(checksum))
        };
        self.renew_since(now_us(), SeedOrder::First(server), is_compared)?;
        address.set_compared(checksum);
        if address.is_stale() || self.is_own(&self.records(), cluster_id) {
            return Ok(());
        }
        if self.is_bound.load(Relaxed) {
            return self.change_cluster(server, cluster_id);
        }
        self.bind(cluster_id);
        Ok(())
    }

    /// Renews the list after a server did not serve at `address`. Further failures there renew it
    /// less often.
    pub(crate) fn renew_after_failure(
        &self,
        address: &ServerAddress,
        order: SeedOrder,
    ) -> Result<(), Error> {
        let since_us = address.record_attempt(false).max(ago_us(WHILE_DOWN));
        self.renew_since(since_us, order, |_| address.is_stale())
    }

    /// Renews the list after all attempts of a round have failed.
    pub(crate) fn renew_while_down(&self) -> Result<(), Error> {
        self.renew(WHILE_DOWN, SeedOrder::Any, |_| false)
    }

    /// Renews a list that is older than `max_age`, unless it is enough. Without a reply, the list
    /// stays.
    pub(crate) fn renew(
        &self,
        max_age: Duration,
        order: SeedOrder,
        is_enough: impl Fn(&Records) -> bool,
    ) -> Result<(), Error> {
        self.renew_since(ago_us(max_age), order, is_enough)
    }

    fn renew_since(
        &self,
        since_us: u64,
        order: SeedOrder,
        is_enough: impl Fn(&Records) -> bool,
    ) -> Result<(), Error> {
        if self.options().has_fixed_servers {
            return Ok(());
        }
        let wait_until = Instant::now() + self.options().timeout / 2;
        loop {
            if is_enough(&self.records()) {
                return Ok(());
            }
            if !self.is_asking.swap(true, Acquire) {
                break;
            }
            if Instant::now() >= wait_until {
                return Ok(());
            }
            self.options().cancellation.sleep(POLL_INTERVAL)?;
        }
        let is_due = self.asked_at_us.load(Relaxed) <= since_us && !is_enough(&self.records());
        let renewed = if is_due {
            self.ask_and_note(order, is_enough)
        } else {
            Ok(())
        };
        self.is_asking.store(false, Release);
        renewed
    }

    fn ask_and_note(
        &self,
        order: SeedOrder,
        is_enough: impl Fn(&Records) -> bool,
    ) -> Result<(), Error> {
        let began_us = now_us();
        let asked_at_us = match self.ask(order, is_enough) {
            Ok(()) => began_us,
            Err(NoList::NoReply(_)) => now_us(),
            Err(NoList::Fatal(error)) => return Err(error),
        };
        self.asked_at_us.store(asked_at_us, Relaxed);
        Ok(())
    }

    /// Asks servers until the list is enough, or until enough of them have sent theirs.
    pub(crate) fn ask(
        &self,
        order: SeedOrder,
        is_enough: impl Fn(&Records) -> bool,
    ) -> Result<(), NoList> {
        let mut lists = 0;
        let mut failure = None;
        let mut groups = if self.is_bound.load(Relaxed) {
            self.later_groups(order)
        } else {
            self.first_groups(order)
        };
        while let Some(group) = groups.next_after(lists) {
            let replies = self.ask_group(&group, &mut failure)?;
            lists += self.adopt(replies)?;
            if lists >= ENOUGH_LISTS || (lists > 0 && is_enough(&self.records())) {
                break;
            }
        }
        let no_log = || {
            self.label(0)
                .unavailable("no server has sent the list of servers: see `mcomp health`")
        };
        if lists > 0 {
            Ok(())
        } else {
            Err(NoList::NoReply(failure.unwrap_or_else(no_log)))
        }
    }

    /// Groups of one responsive server each, so that a renewal usually costs two connections in a
    /// cluster of any size.
    fn later_groups(&self, order: SeedOrder) -> SeedGroups {
        let records = self.records();
        let is_first = |seed: &Seed| order == SeedOrder::First(seed.server);
        let is_responsive = |seed: &Seed| {
            is_first(seed)
                || records
                    .listed(seed.server)
                    .is_some_and(|address| !address.is_unresponsive())
        };
        let (mut responsive, mut last_resort): (Vec<_>, Vec<_>) = self
            .listed_seeds(order)
            .into_iter()
            .partition(is_responsive);
        fastrand::shuffle(&mut responsive);
        responsive.sort_by_key(|seed| !is_first(seed));
        last_resort.extend(responsive.drain(ENOUGH_LISTS.min(responsive.len())..));
        last_resort.extend(self.unlisted_seeds());
        SeedGroups {
            usual: responsive
                .into_iter()
                .rev()
                .map(|seed| vec![seed])
                .collect(),
            last_resort,
        }
    }

    /// Groups of a client that belongs to no cluster yet. The first one has all servers, so that a
    /// mixture is noticed.
    fn first_groups(&self, order: SeedOrder) -> SeedGroups {
        SeedGroups {
            usual: vec![self.listed_seeds(order)],
            last_resort: self.unlisted_seeds(),
        }
    }

    fn listed_seeds(&self, order: SeedOrder) -> Vec<Seed> {
        let records = self.records();
        let servers = (0..records.servers()).filter(|server| order != SeedOrder::Without(*server));
        servers
            .map(|server| Seed {
                server,
                address: records.last_address(server).to_owned(),
            })
            .collect()
    }

    /// Addresses of the options that the list does not have.
    fn unlisted_seeds(&self) -> Vec<Seed> {
        let options = self.options();
        let listed = self.listed_seeds(SeedOrder::Any);
        let all = (0..).zip(&options.servers).chain((0..).zip(&options.seeds));
        let unlisted =
            all.filter(|(_, address)| listed.iter().all(|seed| seed.address != **address));
        unlisted
            .map(|(server, address)| Seed {
                server,
                address: address.clone(),
            })
            .collect()
    }

    /// Asks seeds at once, and returns their replies. `failure` gets the first error.
    fn ask_group(
        &self,
        seeds: &[Seed],
        failure: &mut Option<Error>,
    ) -> Result<Vec<SeedReply>, NoList> {
        let connector = self.connector();
        let timeout = SEED_TIMEOUT.min(self.options().timeout / 4);
        let ask = |seed: &Seed| seed.ask(connector, &seed.hello(connector), timeout);
        let mut replies = Vec::new();
        let results = ask_all(seeds, &self.options().cancellation, ask);
        for (seed, result) in seeds.iter().zip(results) {
            if let Some(address) = self.records().listed(seed.server)
                && address.as_str() == seed.address
            {
                address.record_attempt(result.is_ok());
            }
            match result {
                Ok(reply) => replies.push(reply),
                Err(cancelled @ Error::Cancelled(_)) => return Err(NoList::Fatal(cancelled)),
                Err(error) => {
                    failure.get_or_insert(error);
                }
            }
        }
        Ok(replies)
    }

    /// Takes over the newest list of the client's cluster. Returns the number of lists of this
    /// cluster.
    fn adopt(&self, mut replies: Vec<SeedReply>) -> Result<usize, NoList> {
        if self.is_bound.load(Relaxed) {
            let own = self.records().cluster_id;
            replies.retain(|reply| reply.cluster_id == own);
        }
        check_one_cluster(&replies).map_err(NoList::Fatal)?;
        let Some((reply, report)) = newest(&replies) else {
            return Ok(0);
        };
        self.bind(reply.cluster_id);
        // The address of an earlier record may still work, but only for a while.
        let leads_to = |from: &str, to: &str| {
            self.options().servers.iter().any(|address| address == from)
                && replies
                    .iter()
                    .any(|reply| reply.seed.address == from && reply.introduction.address == to)
        };
        self.update(|records| records.renewed(report, leads_to));
        Ok(replies
            .iter()
            .filter(|reply| reply.report.is_some())
            .count())
    }

    /// Takes over the list in the reply to another request, unless it is older or invalid.
    pub(crate) fn take(&self, report: &MembersReport) {
        let Options {
            space,
            replicas,
            has_fixed_servers,
            ..
        } = *self.options();
        if !has_fixed_servers && is_possible(report, space.k(), replicas) {
            let report = Arc::new(report.clone());
            self.update(|records| records.renewed(&report, |_, _| false));
        }
    }

    /// Handles a server of another cluster than before. All servers of the options must confirm
    /// that it has replaced the old one.
    fn change_cluster(&self, server: u32, cluster_id: Option<u64>) -> Result<(), Error> {
        let seeds = [self.listed_seeds(SeedOrder::Any), self.unlisted_seeds()].concat();
        let replies = self
            .ask_group(&seeds, &mut None)
            .map_err(NoList::into_error)?;
        if let Some(other) = replies
            .iter()
            .find(|reply| reply.cluster_id.is_some() && reply.cluster_id != cluster_id)
        {
            return Err(self.label(server).other_cluster_than(&other.seed.label()));
        }
        let confirms = |address: &String| {
            replies
                .iter()
                .any(|reply| reply.seed.address == *address && reply.cluster_id.is_some())
        };
        if !self.options().servers.iter().all(confirms) {
            return Err(self.label(server).stale_epoch());
        }
        self.bind(cluster_id);
        self.adopt(replies).map(drop).map_err(NoList::into_error)
    }

    /// Whether a server with this id may belong to the program's cluster. A server has no id before
    /// it has a log.
    fn is_own(&self, records: &Records, cluster_id: Option<u64>) -> bool {
        cluster_id.is_none() || (self.is_bound.load(Relaxed) && records.cluster_id == cluster_id)
    }

    fn bind(&self, cluster_id: Option<u64>) {
        if !self.is_own(&self.records(), cluster_id) {
            self.update(|records| records.in_cluster(cluster_id));
            self.is_bound.store(true, Relaxed);
        }
    }

    fn update(&self, change: impl Fn(&Records) -> Records) {
        let before = self.records.rcu(|records| change(records));
        before.mark_stale(&self.records());
        // Another thread may store the size of an earlier list in between.
        loop {
            let n = self.records().n();
            self.size
                .swap(u64::from(n) * self.options().space.k(), SeqCst);
            if self.records().n() == n {
                return;
            }
        }
    }
}

impl NoList {
    pub(crate) fn into_error(self) -> Error {
        let (NoList::NoReply(error) | NoList::Fatal(error)) = self;
        error
    }
}

/// The seeds of a renewal. Those of one group are asked at once.
struct SeedGroups {
    /// The last group comes first.
    usual: Vec<Vec<Seed>>,
    /// They are only asked if no other seed has a list, because each may cost a timeout.
    last_resort: Vec<Seed>,
}

impl SeedGroups {
    /// The next group after this many lists have arrived.
    fn next_after(&mut self, lists: usize) -> Option<Vec<Seed>> {
        match self.usual.pop() {
            None if lists == 0 && !self.last_resort.is_empty() => {
                Some(std::mem::take(&mut self.last_resort))
            }
            next => next,
        }
    }
}

fn ago_us(age: Duration) -> u64 {
    now_us().saturating_sub(age.as_micros() as u64)
}
