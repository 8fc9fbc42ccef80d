# These alerts name causes, and try not to fire for the effects of another failure. They depend on
# the job names and the label `cluster` in prometheus.yml. Each `runbook` is a section of the
# manual, which the Debian package installs in /usr/share/doc/mcomp.
#
# Test: promtool test rules alerts.test.yml
groups:
  - name: mcomp
    rules:
      # Servers without a leader, although a majority of the voters replies to Prometheus. Learners do not count.
      - record: mcomp:isolated
        expr: |
          max without (kind) (mcomp_problem{kind="no_leader"} == 1)
          and on (cluster) 2 * sum by (cluster) (mcomp_voter) > max by (cluster) (mcomp_voters)

      # An isolated server misses copies that are still there, so its count is left out.
      - record: mcomp:most_copies_gone
        expr: count by (cluster) (mcomp_blocks_without_majority > 0 and mcomp_replicas > 1 unless mcomp:isolated)

      - alert: McompCutOff
        expr: mcomp:isolated unless mcomp_peers_denied > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Server {{ $labels.instance }} runs, but reaches no leader of the metadata.
          runbook: docs/operate/runbook.md#cut-off-from-its-peers

      - alert: McompOtherSecret
        expr: mcomp:isolated and mcomp_peers_denied > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Server {{ $labels.instance }} and its peers have different secrets.
          runbook: docs/operate/runbook.md#other-secret

      - alert: McompMetadataDiskFull
        expr: mcomp_problem{kind="log_failed"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Server {{ $labels.instance }} cannot write or read its metadata log.
          runbook: docs/operate/runbook.md#full-metadata-disk

      - alert: McompMemoryLost
        expr: mcomp_problem{kind="memory_lost"} == 1 and ignoring (kind) mcomp_replicas == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Server {{ $labels.instance }} has lost its memory, which has no other copy.
          runbook: docs/operate/runbook.md#lost-memory

      - alert: McompRebuilding
        expr: mcomp_problem{kind="rebuilding"} == 1 unless on (cluster) mcomp:most_copies_gone
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Server {{ $labels.instance }} is rebuilding its blocks. Keep all other servers running.
          runbook: docs/operate/runbook.md#rebuilding

      - alert: McompMostCopiesGone
        expr: mcomp:most_copies_gone
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Some memory cannot be used, because most of its copies are gone.
          runbook: docs/operate/runbook.md#most-copies-gone

      - alert: McompSnapshotDiskFull
        expr: mcomp_snapshotter_failing{cause="disk"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Snapshot process {{ $labels.instance }} cannot write to its folder.
          runbook: docs/operate/runbook.md#snapshot-disk-full

      - alert: McompSnapshotMasterDead
        expr: count by (cluster) (up{job="mcomp-snapshotter"}) unless on (cluster) mcomp_snapshotter_master == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The snapshot master does not reply.
          runbook: docs/operate/runbook.md#dead-snapshot-master

      - alert: McompServerFrozen
        expr: up{job="mcomp"} == 0 and scrape_duration_seconds >= 4
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Requests to server {{ $labels.instance }} time out. Its process or its machine is frozen.
          runbook: docs/operate/runbook.md#frozen-server

      - alert: McompServerDown
        expr: up{job="mcomp"} == 0 and scrape_duration_seconds < 4
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Server {{ $labels.instance }} does not run, or its machine cannot be reached.
          runbook: docs/operate/runbook.md#server-down

      - alert: McompMostVotersGone
        expr: 2 * sum by (cluster) (mcomp_voter) <= max by (cluster) (mcomp_voters > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Allocations, leases and locks cannot be used, because half of the voters or more are gone.
          runbook: docs/operate/runbook.md#too-few-voters

      # The leader replaces an unresponsive voter after 30 s. So this fires only if it has no learner for that.
      - alert: McompTooFewVoters
        expr: |
          sum by (cluster) (mcomp_voter unless ignoring (kind) mcomp_problem{kind=~"log_failed|log_behind|no_leader"} == 1)
            < max by (cluster) (mcomp_voters_wanted)
          unless 2 * sum by (cluster) (mcomp_voter) <= max by (cluster) (mcomp_voters)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The metadata has only {{ $value }} healthy voters. Keep all of them running.
          runbook: docs/operate/runbook.md#too-few-voters

      - alert: McompZoneMajority
        expr: count by (cluster) (mcomp_problem{kind="zones"} == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: One zone has a majority of the voters, or of the copies of some memory. `mcomp health` names it.
          runbook: docs/operate/runbook.md#zone-with-a-majority

      # A copy that repeats changed blocks without an end stalls at 100 %.
      - alert: McompChangeStalled
        expr: |
          max by (cluster, kind) (mcomp_member_change) == 1
          unless on (cluster) changes(mcomp_member_change_progress_ratio[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A change of the servers ({{ $labels.kind }}) makes no progress.
          runbook: docs/operate/runbook.md#stalled-change

      - alert: McompMixedVersions
        expr: count by (cluster) (count by (cluster, version) (mcomp_build_info or mcomp_snapshotter_build_info)) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The processes have run {{ $value }} different releases for an hour.
          runbook: docs/operate/runbook.md#mixed-versions

      - alert: McompSnapshotsMissing
        expr: count by (cluster) (mcomp_problem{kind="snapshots"} == 1)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Snapshots have failed for an hour.
          runbook: docs/operate/runbook.md#failing-snapshots

      # The folder of any process may have the newest snapshot. Without the master, its age is unknown.
      - alert: McompSnapshotOverdue
        expr: |
          min by (cluster) (mcomp_snapshotter_age_seconds)
          and on (cluster) min by (cluster) (mcomp_snapshotter_overdue) == 1
          and on (cluster) mcomp_snapshotter_master == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: There was no snapshot for {{ $value | humanizeDuration }}.
          runbook: docs/operate/runbook.md#failing-snapshots

      - alert: McompSnapshotUnreadable
        expr: mcomp_snapshotter_unreadable == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Snapshot process {{ $labels.instance }} cannot read a snapshot file, so it removes no old ones.
          runbook: docs/operate/runbook.md#unreadable-snapshot

      - alert: McompSegmentRemoved
        expr: mcomp_problem{kind=~"segment_unlinked|segment_stranded"} == 1
        labels: {severity: critical}
        annotations:
          summary: The segment of server {{ $labels.instance }} has lost its file. Do not kill the server.
          runbook: docs/operate/runbook.md#removed-segment

      - alert: McompNearlyFull
        expr: count by (cluster) (mcomp_problem{kind="nearly_full"} == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Allocations take 90 % of the memory or more.
          runbook: docs/operate/runbook.md#nearly-full

      - alert: McompSnapshotPoisoned
        expr: mcomp_snapshotter_last_poisoned_blocks > 0 and mcomp_snapshotter_master == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The newest snapshot has {{ $value }} poisoned blocks, which a restore cannot bring back.
          runbook: docs/operate/runbook.md#poisoned-snapshot

      - alert: McompBackupFailing
        expr: mcomp_snapshotter_failing{cause="backup"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Snapshot process {{ $labels.instance }} cannot copy its snapshots to the backup.
          runbook: docs/operate/runbook.md#failing-backup

      - alert: McompBackupOld
        expr: |
          time() - max by (cluster) (mcomp_snapshotter_verified_copy_time_seconds)
            > 2 * max by (cluster) (mcomp_snapshotter_interval_seconds) + 3600
          and max by (cluster) (mcomp_snapshotter_backup * mcomp_snapshotter_interval_seconds * mcomp_snapshotter_last_time_seconds) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The newest verified copy in the backup is {{ $value | humanizeDuration }} old, or there is none.
          runbook: docs/operate/runbook.md#failing-backup

      - alert: McompRestoreWaits
        expr: mcomp_snapshotter_restore_waiting == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Lost memory is not restored yet. `mcomp health` says for what the restore waits.
          runbook: docs/operate/runbook.md#waiting-restore

      - alert: McompRolledBack
        expr: |
          mcomp_snapshotter_rollback_age_seconds
          and mcomp_snapshotter_rollback_time_seconds > 0
          and time() - mcomp_snapshotter_rollback_time_seconds < 86400
        labels: {severity: warning}
        annotations:
          summary: Lost memory was restored from a snapshot with an age of {{ $value | humanizeDuration }}. Later writes are lost.
          runbook: docs/operate/runbook.md#rollback

      - alert: McompTornBlocks
        expr: mcomp_torn_blocks > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Server {{ $labels.instance }} has half-written or lost blocks, which cannot be read.
          runbook: docs/operate/runbook.md#torn-blocks

      - alert: McompExpiredPager
        expr: sum by (cluster) (mcomp_poisoned_blocks) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Expired pagers hold {{ $value }} blocks, whose last stores are lost after mapping.give_up.
          runbook: docs/operate/runbook.md#expired-pager

      - alert: McompSlowWriteBack
        expr: mcomp_problem{kind="slow_write_back"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A pager has not sent stores to server {{ $labels.instance }} for more than 5 minutes.
          runbook: docs/operate/runbook.md#slow-write-back

      - alert: McompReloadRejected
        expr: mcomp_problem{kind="reload_rejected"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Server {{ $labels.instance }} has rejected a reload. A restart would use the rejected files.
          runbook: docs/operate/runbook.md#rejected-reload
