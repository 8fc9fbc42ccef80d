//! Mapped memory beside a plain shared mapping: loads, stores and atomic adds, the first use, and
//! what a request of a client costs if a program has stored to the block.

use std::hint::black_box;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::{Duration, Instant};

use mcomp_client::Cluster;
use mcomp_pager::{Backing, CacheId, LeaseRules, MapOptions, MappedMemory, Pager, Source};
use mcomp_shm::{BLOCK_BYTES, Segment, SegmentSpec, Staging};
use mcomp_wire::mapping::MappingSpec;

use crate::bench::{Bench, System};
use crate::case::{Group, size_word};
use crate::measure::{self, Sample};
use crate::memory::Places;
use crate::peer::Transport;
use crate::placement::Placement;
use crate::result::{CaseResult, Unit};
use crate::servers::Servers;

/// Name of the rows that mapped memory is compared with.
const PLAIN: &str = "plain memory";
/// Name of the rows of mapped memory.
const MAPPED: &str = "mcomp mapping";
/// Name of the row of a block that a program has stored to.
const EXPORTED: &str = "exported block";

/// Memory of the cases with single words: more than the caches have.
const WORDS_BYTES: usize = 64 << 20;
/// Blocks that are taken back in one round.
const TAKEN_BLOCKS: u64 = 256;

/// Measures all cases.
pub(crate) fn run(bench: &mut Bench) -> anyhow::Result<()> {
    if ["map/load", "map/store", "map/add"]
        .iter()
        .any(|id| bench.wants(id))
    {
        with_own_segment(bench, WORDS_BYTES as u64, words)?;
    }
    if bench.wants("map/whole") {
        let large_bytes = bench.settings.large_bytes;
        bench.cores.enter_server(Placement::Free)?;
        let servers = Servers::start(&bench.scratch, 1, large_bytes)?;
        bench.cores.enter_client(Placement::Free)?;
        let cluster = servers.client(Transport::Segment, 1)?;
        whole(bench, &cluster, large_bytes)?;
    }
    if bench.wants("map/take-back") {
        with_own_segment(bench, TAKEN_BLOCKS * BLOCK_BYTES as u64, take_back)?;
    }
    Ok(())
}

/// Measures with a segment and a pager in this process, and with a mapping of all of it.
fn with_own_segment(
    bench: &mut Bench,
    k_bytes: u64,
    measure: impl FnOnce(&mut Bench, &Segment, &MappedMemory) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let segment_spec = SegmentSpec {
        cluster: bench.scratch.unique("map"),
        id: 0,
        n: 1,
        k_bytes,
        registers: false,
        is_on_demand: false,
    };
    let segment = Arc::new(Segment::open(&segment_spec)?.0);
    let measured = (|| {
        let rules = LeaseRules {
            lease: Duration::from_secs(5),
            give_up: Duration::from_secs(5),
            accepts_loss: false,
        };
        let pager = Pager::start(
            &segment,
            rules,
            Vec::new(),
            &mcomp_net::KeptListeners::default(),
        )?;
        pager.set_check(|_| Ok::<_, std::convert::Infallible>(()));
        let backing = Backing::Segment {
            id: CacheId {
                server: 0,
                segment_id: segment.segment_id(),
            },
            file: segment.file_id()?,
            owner: mcomp_net::own_user(),
            path: segment.path().to_owned(),
        };
        let spec = MappingSpec {
            bytes: 0..k_bytes,
            fence: None,
            is_allocation: false,
            tag: 0,
        };
        measure(
            bench,
            &segment,
            &MappedMemory::new(&[Source { backing, spec }], MapOptions::default())?,
        )
    })();
    Arc::into_inner(segment)
        .map(Segment::retire_and_unlink)
        .transpose()?;
    measured
}

/// Loads, stores and adds of eight bytes at random places. Both mappings have the same pages,
/// because their place in a virtual machine changes these times by up to a factor of two.
///
/// Both sides have one check of the index, and are inlined. Each further instruction would count as
/// a cost of the memory, because it leaves the processor room for fewer cache misses at a time.
fn words(bench: &mut Bench, segment: &Segment, mapping: &MappedMemory) -> anyhow::Result<()> {
    let (plain, mapped) = (segment.raw_words(), mapping.view::<u64>()?);
    for word in plain.iter() {
        word.store(1, Relaxed);
    }
    for index in 0..mapped.len() {
        mapped.set(index, 1);
    }
    let loads = [
        at_random(PLAIN, move |at| plain[at].load(Relaxed)),
        at_random(MAPPED, move |at| mapped.get(at)),
    ];
    let stores = [
        at_random(PLAIN, move |at| plain[at].store(2, Relaxed)),
        at_random(MAPPED, move |at| mapped.set(at, 2)),
    ];
    let adds = [
        at_random(PLAIN, move |at| plain[at].fetch_add(1, SeqCst)),
        at_random(MAPPED, move |at| mapped.atomic(at).fetch_add(1, SeqCst)),
    ];
    for (id, title, systems) in [
        ("map/load", "load 8 B", loads),
        ("map/store", "store 8 B", stores),
        ("map/add", "atomic add", adds),
    ] {
        if bench.wants(id) {
            let rows = bench.interleave_trips(id, systems.into())?;
            add(
                bench,
                id,
                format!("{title}, random over {}", size_word(WORDS_BYTES)),
                Unit::Nanoseconds,
                rows,
            );
        }
    }
    Ok(())
}

/// A system that calls `access` with the indices of random words.
fn at_random<'a, T>(name: &str, access: impl Fn(usize) -> T + Copy + 'a) -> System<'a> {
    let time = move |window| {
        let mut places = Places::new(8, WORDS_BYTES);
        measure::mean_ns(window, move || {
            black_box(access(places.next() / 8));
            Ok(())
        })
    };
    (name.to_owned(), Box::new(time))
}

/// Maps existing memory, and stores to each page.
fn whole(bench: &mut Bench, cluster: &Cluster, bytes: u64) -> anyhow::Result<()> {
    let (staging, file) = Staging::create(bytes as usize)?;
    drop(staging);
    let time = |act: &dyn Fn() -> anyhow::Result<()>| {
        let since = Instant::now();
        act()?;
        anyhow::Ok(Sample {
            value: since.elapsed().as_secs_f64() * 1e3,
            ..Sample::default()
        })
    };
    let systems: Vec<System<'_>> = vec![
        (
            PLAIN.to_owned(),
            Box::new(|_| time(&|| touch_plain(&file, bytes as usize))),
        ),
        (
            MAPPED.to_owned(),
            Box::new(|_| time(&|| touch_mapped(&*cluster.map_range(0, bytes)?))),
        ),
    ];
    let rows = bench.interleave("map/whole", systems)?;
    add(
        bench,
        "map/whole",
        format!("map {}, store to each page", size_word(bytes as usize)),
        Unit::Milliseconds,
        rows,
    );
    Ok(())
}

/// The mapping has all pages from the start (MAP_POPULATE).
fn touch_plain(file: &OwnedFd, bytes: usize) -> anyhow::Result<()> {
    let plain = Staging::open(file.try_clone()?, bytes)?;
    for at in (0..bytes).step_by(BLOCK_BYTES) {
        plain.put(at, &[1; 8]);
    }
    Ok(())
}

fn touch_mapped(mapping: &MappedMemory) -> anyhow::Result<()> {
    let words = mapping.view::<u64>()?;
    for index in (0..words.len()).step_by(BLOCK_BYTES / 8) {
        words.set(index, 1);
    }
    Ok(())
}

/// A read of 4 KiB in the server, of a block that a program has just stored to, and of one at rest.
fn take_back(bench: &mut Bench, segment: &Segment, mapping: &MappedMemory) -> anyhow::Result<()> {
    let time = |stores: bool, window: Duration| {
        let (mut page, mut taken, mut count, since) =
            ([0; BLOCK_BYTES], Duration::ZERO, 0, Instant::now());
        while since.elapsed() < window {
            if stores {
                touch_mapped(mapping)?;
            }
            let before = Instant::now();
            for block in 0..TAKEN_BLOCKS {
                let span = segment
                    .span(block * BLOCK_BYTES as u64, BLOCK_BYTES as u64)
                    .expect("inside");
                segment.read_into(span, &mut page)?;
            }
            taken += before.elapsed();
            count += TAKEN_BLOCKS;
        }
        Ok(Sample {
            value: taken.as_secs_f64() * 1e6 / count as f64,
            ..Sample::default()
        })
    };
    let systems: Vec<System<'_>> = vec![
        (
            "block at rest".to_owned(),
            Box::new(|window| time(false, window)),
        ),
        (EXPORTED.to_owned(), Box::new(|window| time(true, window))),
    ];
    let rows = bench.interleave("map/take-back", systems)?;
    add(
        bench,
        "map/take-back",
        "read 4 KiB in the server".to_owned(),
        Unit::Microseconds,
        rows,
    );
    Ok(())
}

fn add(bench: &mut Bench, id: &str, title: String, unit: Unit, rows: Vec<crate::result::Row>) {
    let (group, placement) = (Group::Mapped, Placement::Free);
    let mut result = CaseResult {
        group,
        id: id.to_owned(),
        title,
        placement,
        unit,
        rows,
    };
    result.compare(|_| Some(PLAIN.to_owned()));
    bench.results.push(result);
}
