//! Limits of a connection.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use mcomp_config::Overrides;
use mcomp_net::{Watchdog, WatchdogLimits};

use super::*;
use mcomp_wire::control::SnapshotCollect;

/// A service for a cluster without segments.
fn service() -> Arc<Service> {
    let server = "[[server]]\naddress = \"127.0.0.1:1\"\nsnapshot = \"127.0.0.1:2\"\n";
    let text = format!(
        "[cluster]\nname = \"copies-{}\"\nk = 4096\nn = 1\n{server}",
        std::process::id()
    );
    let config = Config::parse(
        &text,
        Path::new("/nowhere/mcomp.cfg"),
        &Overrides::default(),
    )
    .unwrap();
    Arc::new(Service {
        recovery: RecoveryReport::default(),
        is_leaving: AtomicBool::new(false),
        schedule: Schedule::new(config.clone()),
        master: Master::new(config.clone()),
        recent_requests: Default::default(),
        backups: Backups::start(config.clone(), 0).unwrap(),
        config,
        id: 0,
        tls: None,
        handshakes: Default::default(),
        stats: SnapshotStats::default(),
        rejections: RejectionCounters::default(),
        copies: CopyLimiter::new(max_copies(1)),
        openers: CopyLimiter::new(max_copies(1)),
    })
}

#[test]
fn parallel_copies_of_a_segment_are_limited() {
    let service = service();
    let limit = Duration::from_secs(60);
    let watchdog = Watchdog::start(WatchdogLimits {
        handshake: limit,
        frame: limit,
        write: limit,
        request: limit,
    })
    .unwrap();
    let stream = Stream::from(UnixStream::pair().unwrap().0);
    let watch = watchdog.watch(&stream, stream.origin().unwrap(), Phase::Idle);
    let mut peer = PeerConnection::new(stream, PeerOrigin::User(0), watch, Arc::clone(&service));
    let request = SnapshotCollect::default();
    let mut collect = || match peer.collect(Header::default(), request.clone()) {
        Err(RequestFailure::Rejected(error)) => error.status,
        _ => panic!("there is no segment to copy"),
    };
    let taken: Vec<_> = std::iter::from_fn(|| service.copies.try_acquire()).collect();
    assert_eq!((taken.len(), collect()), (max_copies(1), Status::Busy));
    drop(taken);
    for _ in 0..=max_copies(1) {
        assert_eq!(
            collect(),
            Status::CutAborted,
            "a copy that has failed returns its permit"
        );
    }
}
