//! The snapshot process's HTTP endpoint, which serves `/metrics` and `/healthz`.
//! docs/reference/metrics.md lists the metrics.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use mcomp_net::http::{HttpResponse, HttpTimeouts, MetricsPage, MonitorEndpoint};
use mcomp_net::{KeptListeners, ListenError, ListenScope};

use crate::SnapshotError;
use crate::service::Service;

/// Starts the HTTP endpoint, or returns `None` if mcomp.cfg configures no address for it.
pub(crate) fn serve(
    service: &Arc<Service>,
    kept: &KeptListeners,
    spawn: impl FnOnce(&'static str, Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>>,
) -> Result<Option<MonitorEndpoint>, SnapshotError> {
    let config = &service.config;
    let id = service.id;
    let Some(address) = &config.servers()[id as usize].snapshot_http else {
        return Ok(None);
    };
    let scope = ListenScope::new(service.tls.is_some());
    let listener = kept
        .open_tcp(address.as_str(), scope)
        .map_err(|error| match error {
            ListenError::Exposed => SnapshotError::config(format!(
                "snapshot_http of server {id} is {address}, which is not a loopback address, and \
                 there is no secret: write \"127.0.0.1:PORT\", or make a secret with `mcomp \
                 secret create`"
            )),
            ListenError::Io(source) => SnapshotError::Listen {
                id,
                address: address.to_string(),
                source,
            },
        })?;

    let timeouts = HttpTimeouts {
        receive: config.limits().handshake_timeout,
        send: config.limits().write_timeout,
    };
    let service = Arc::clone(service);
    let respond = move |path: &str| match path {
        "/metrics" => page(&service).into(),
        "/healthz" => HttpResponse::text(200, "this snapshot process is alive"),
        _ => HttpResponse::text(404, "no such endpoint: use /metrics or /healthz"),
    };
    MonitorEndpoint::start(listener, timeouts, spawn, respond)
        .map(Some)
        .map_err(SnapshotError::Thread)
}

fn page(service: &Service) -> MetricsPage {
    let mut page = MetricsPage::default();
    let config = &service.config;
    let counts = service.stats.counts();
    let id = service.id.to_string();
    let build = [
        ("version", env!("CARGO_PKG_VERSION")),
        ("cluster", config.name()),
        ("server", &id),
    ];
    page.gauge(
        "snapshotter_build_info",
        "Version and id of the snapshot process",
    )
    .info(&build);
    let is_master = config.snapshot().master == service.id;
    page.gauge("snapshotter_master", "Whether the process is the master")
        .value(u8::from(is_master));
    let interval = config.snapshot().every.unwrap_or_default();
    page.gauge(
        "snapshotter_interval_seconds",
        "Time between scheduled snapshots",
    )
    .value(interval.as_secs_f64());
    let outcomes = [("ok", counts.ok), ("aborted", counts.aborted)];
    page.counter(
        "snapshotter_snapshots_total",
        "Snapshots that the process has made",
    )
    .by("outcome", outcomes);
    let has_failed = |is_disk_error| {
        u64::from(!counts.last_error.is_empty() && counts.is_disk_error == is_disk_error)
    };
    let copies = service.backups.status().unwrap_or_default();
    let backup = u64::from(!copies.error.is_empty());
    let causes = [
        ("disk", has_failed(true)),
        ("backup", backup),
        ("other", has_failed(false)),
    ];
    page.gauge("snapshotter_failing", "Whether the last attempt failed")
        .by("cause", causes);
    let freshness = service.schedule.freshness();
    let is_overdue =
        service
            .schedule
            .is_overdue(&freshness, &counts, service.master.is_advancing());
    page.gauge("snapshotter_age_seconds", "Age of the newest snapshot")
        .value(freshness.unsaved.as_secs_f64());
    page.gauge(
        "snapshotter_overdue",
        "Whether that age is too high for the schedule",
    )
    .value(u8::from(is_overdue));
    let newest = freshness.newest.unwrap_or_default();
    let time = newest.created_us as f64 / 1e6;
    let took = counts.last_took_us as f64 / 1e6;
    page.gauge("snapshotter_last_time_seconds", "Time of the last snapshot")
        .value(time);
    page.gauge(
        "snapshotter_last_duration_seconds",
        "Duration of the last snapshot",
    )
    .value(took);
    page.gauge(
        "snapshotter_last_size_bytes",
        "File size of the last snapshot",
    )
    .value(newest.file_bytes);
    page.gauge(
        "snapshotter_last_poisoned_blocks",
        "Poisoned blocks of the last snapshot",
    )
    .value(newest.poisoned_blocks);
    let is_unreadable = u8::from(service.unreadable().is_some());
    page.gauge(
        "snapshotter_unreadable",
        "Whether a snapshot file cannot be read",
    )
    .value(is_unreadable);
    let has_backup = config.snapshot().backup.is_some();
    page.gauge("snapshotter_backup", "Whether mcomp.cfg has a backup")
        .value(u8::from(has_backup));
    let verified = copies.verified_us.unwrap_or(0) as f64 / 1e6;
    page.gauge(
        "snapshotter_verified_copy_time_seconds",
        "Time of the newest snapshot with a verified copy",
    )
    .value(verified);
    page.gauge(
        "snapshotter_missing_copies",
        "Snapshots without a verified copy",
    )
    .value(copies.missing);
    let recovery = service.recovery.status();
    let is_waiting = u8::from(!recovery.blockers.is_empty());
    page.gauge(
        "snapshotter_restore_waiting",
        "Whether the automatic restore of lost memory waits",
    )
    .value(is_waiting);
    let (time_us, age) = recovery
        .rollback
        .map_or((0, 0), |rollback| (rollback.time_us, rollback.age_seconds));
    page.gauge(
        "snapshotter_rollback_time_seconds",
        "Time of the last automatic restore",
    )
    .value(time_us / 1_000_000);
    page.gauge(
        "snapshotter_rollback_age_seconds",
        "Age of the snapshot at the last automatic restore",
    )
    .value(age);
    let rejected = service.rejections.counts();
    page.counter(
        "snapshotter_rejected_total",
        "Rejected requests and connections",
    )
    .by("cause", rejected);
    page
}
