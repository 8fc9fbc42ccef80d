# Each case lists all alerts that fire. tests/e2e/monitoring/failures.rs does the same with the metrics of real failures.
rule_files: [alerts.yml]

tests:
  - name: Cut off from its peers
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="no_leader"}', values: 1x70}
      - {series: 'mcomp_voter{instance="a"}', values: 1x70}
      - {series: 'mcomp_voters{instance="a"}', values: 3x70}
      - {series: 'mcomp_voter{instance="b"}', values: 1x70}
      - {series: 'mcomp_voters{instance="b"}', values: 3x70}
      - {series: 'mcomp_replicas{instance="a"}', values: 3x70}
      - {series: 'mcomp_blocks_without_majority{instance="a"}', values: 48x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompCutOff"}', value: 1}

  - name: Other secret
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="no_leader"}', values: 1x70}
      - {series: 'mcomp_voter{instance="a"}', values: 1x70}
      - {series: 'mcomp_voters{instance="a"}', values: 3x70}
      - {series: 'mcomp_voter{instance="b"}', values: 1x70}
      - {series: 'mcomp_voters{instance="b"}', values: 3x70}
      - {series: 'mcomp_replicas{instance="a"}', values: 3x70}
      - {series: 'mcomp_blocks_without_majority{instance="a"}', values: 48x70}
      - {series: 'mcomp_peers_denied{instance="a"}', values: 2x70}
      - {series: 'mcomp_peers_denied{instance="b"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompOtherSecret"}', value: 1}

  - name: Full metadata disk
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="log_failed"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompMetadataDiskFull"}', value: 1}

  - name: Lost memory
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="memory_lost"}', values: 1x70}
      - {series: 'mcomp_replicas{instance="a"}', values: 1x70}
      - {series: 'mcomp_blocks_without_majority{instance="a"}', values: 16x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompMemoryLost"}', value: 1}

  - name: Rebuilding
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="rebuilding"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompRebuilding"}', value: 1}

  - name: Most copies gone
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="memory_lost"}', values: 1x70}
      - {series: 'mcomp_problem{instance="b",kind="rebuilding"}', values: 1x70}
      - {series: 'mcomp_replicas{instance="a"}', values: 3x70}
      - {series: 'mcomp_blocks_without_majority{instance="a"}', values: 48x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompMostCopiesGone"}', value: 1}

  - name: Snapshot disk full
    interval: 1m
    input_series:
      - {series: 'mcomp_snapshotter_failing{instance="a",cause="disk"}', values: 1x70}
      - {series: 'mcomp_problem{instance="b",kind="snapshots"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompSnapshotDiskFull"}', value: 1}

  - name: Dead snapshot master
    interval: 1m
    input_series:
      - {series: 'up{instance="a",job="mcomp-snapshotter"}', values: 0x70}
      - {series: 'mcomp_snapshotter_master{instance="b"}', values: 0x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompSnapshotMasterDead"}', value: 1}

  - name: Frozen server
    interval: 1m
    input_series:
      - {series: 'up{instance="a",job="mcomp"}', values: 0x70}
      - {series: 'scrape_duration_seconds{instance="a",job="mcomp"}', values: 5x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompServerFrozen"}', value: 1}

  - name: Dead server
    interval: 1m
    input_series:
      - {series: 'up{instance="a",job="mcomp"}', values: 0x70}
      - {series: 'scrape_duration_seconds{instance="a",job="mcomp"}', values: 0x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompServerDown"}', value: 1}

  - name: Three of five voters are gone, and most servers run
    interval: 1m
    input_series:
      - {series: 'mcomp_voter{instance="a"}', values: 1x70}
      - {series: 'mcomp_voters{instance="a"}', values: 5x70}
      - {series: 'mcomp_voter{instance="b"}', values: 1x70}
      - {series: 'mcomp_voters{instance="b"}', values: 5x70}
      - {series: 'mcomp_voters_wanted{instance="a"}', values: 5x70}
      - {series: 'mcomp_voter{instance="c"}', values: 0x70}
      - {series: 'mcomp_voter{instance="d"}', values: 0x70}
      - {series: 'mcomp_voter{instance="e"}', values: 0x70}
      - {series: 'mcomp_problem{instance="c",kind="no_leader"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="McompMostVotersGone"}', value: 1}

  - name: A voter without a successor
    interval: 1m
    input_series:
      - {series: 'mcomp_voter{instance="a"}', values: 1x70}
      - {series: 'mcomp_voters{instance="a"}', values: 3x70}
      - {series: 'mcomp_voter{instance="b"}', values: 1x70}
      - {series: 'mcomp_voters{instance="b"}', values: 3x70}
      - {series: 'mcomp_voters_wanted{instance="a"}', values: 3x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="McompTooFewVoters"}', value: 1}

  - name: A voter that stays behind
    interval: 1m
    input_series:
      - {series: 'mcomp_voter{instance="a"}', values: 1x70}
      - {series: 'mcomp_voters{instance="a"}', values: 3x70}
      - {series: 'mcomp_voter{instance="b"}', values: 1x70}
      - {series: 'mcomp_voters{instance="b"}', values: 3x70}
      - {series: 'mcomp_voter{instance="c"}', values: 1x70}
      - {series: 'mcomp_voters{instance="c"}', values: 3x70}
      - {series: 'mcomp_voters_wanted{instance="a"}', values: 3x70}
      - {series: 'mcomp_problem{instance="c",kind="log_behind"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="McompTooFewVoters"}', value: 1}

  - name: A learner takes the vote of a dead server
    interval: 1m
    input_series:
      - {series: 'mcomp_voter{instance="a"}', values: 1x70}
      - {series: 'mcomp_voters{instance="a"}', values: 3x70}
      - {series: 'mcomp_voter{instance="b"}', values: 1x70}
      - {series: 'mcomp_voters{instance="b"}', values: 3x70}
      - {series: 'mcomp_voters_wanted{instance="a"}', values: 3x70}
      - {series: 'mcomp_voter{instance="d"}', values: 0 0 1x68}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: []

  - name: A new cluster has no voters yet
    interval: 1m
    input_series:
      - {series: 'mcomp_voter{instance="a"}', values: 0x70}
      - {series: 'mcomp_voters{instance="a"}', values: 0x70}
      - {series: 'mcomp_voters_wanted{instance="a"}', values: 3x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: []

  - name: Zone with a majority
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="zones"}', values: 1x70}
      - {series: 'mcomp_problem{instance="b",kind="zones"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="McompZoneMajority"}', value: 1}

  - name: Stalled move
    interval: 1m
    input_series:
      - {series: 'mcomp_member_change{instance="a",kind="move"}', values: 1x70}
      - {series: 'mcomp_member_change_progress_ratio{instance="a"}', values: 0+0.1x3 0.4x66}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="McompChangeStalled"}', value: 1}

  - name: A slow move is no failure
    interval: 1m
    input_series:
      - {series: 'mcomp_member_change{instance="a",kind="move"}', values: 1x70}
      - {series: 'mcomp_member_change_progress_ratio{instance="a"}', values: 0x70}
      - {series: 'mcomp_member_change_progress_ratio{instance="b"}', values: 0+0.01x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples: []

  - name: Mixed versions
    interval: 1m
    input_series:
      - {series: 'mcomp_build_info{instance="a",version="0.1.0"}', values: 1x70}
      - {series: 'mcomp_build_info{instance="b",version="0.2.0"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="McompMixedVersions"}', value: 1}

  - name: An upgrade of half an hour is no failure
    interval: 1m
    input_series:
      - {series: 'mcomp_build_info{instance="a",version="0.1.0"}', values: 1x30}
      - {series: 'mcomp_build_info{instance="a",version="0.2.0"}', values: _x31 1x40}
      - {series: 'mcomp_build_info{instance="b",version="0.2.0"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples: []

  - name: No snapshots
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="snapshots"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="McompSnapshotsMissing"}', value: 1}

  - name: Poisoned blocks in the snapshots of the master
    interval: 1m
    input_series:
      - {series: 'mcomp_snapshotter_last_poisoned_blocks{instance="a"}', values: 3x70}
      - {series: 'mcomp_snapshotter_master{instance="a"}', values: 1x70}
      - {series: 'mcomp_snapshotter_last_poisoned_blocks{instance="b"}', values: 3x70}
      - {series: 'mcomp_snapshotter_master{instance="b"}', values: 0x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="McompSnapshotPoisoned"}', value: 1}

  - name: Torn blocks
    interval: 1m
    input_series:
      - {series: 'mcomp_torn_blocks{instance="a"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompTornBlocks"}', value: 1}

  - name: An expired pager with blocks of two servers
    interval: 1m
    input_series:
      - {series: 'mcomp_poisoned_blocks{instance="a"}', values: 3x70}
      - {series: 'mcomp_poisoned_blocks{instance="b"}', values: 1x70}
      - {series: 'mcomp_oldest_store_age_seconds{instance="a"}', values: 0+60x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="McompExpiredPager"}', value: 1}

  - name: An expired pager without poisoned blocks, and a short outage, are no failure
    interval: 1m
    input_series:
      - {series: 'mcomp_pagers{instance="a",state="expired"}', values: 1x70}
      - {series: 'mcomp_poisoned_blocks{instance="a"}', values: 0 0 0 0 0 3 0x60}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 9m
        exp_samples: []

  - name: Slow write-back
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="slow_write_back"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompSlowWriteBack"}', value: 1}

  - name: The last server is not cut off
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="no_leader"}', values: 1x70}
      - {series: 'mcomp_voter{instance="a"}', values: 1x70}
      - {series: 'mcomp_voters{instance="a"}', values: 3x70}
      - {series: 'mcomp_replicas{instance="a"}', values: 3x70}
      - {series: 'mcomp_blocks_without_majority{instance="a"}', values: 48x70}
      - {series: 'up{instance="b",job="mcomp"}', values: 0x70}
      - {series: 'scrape_duration_seconds{instance="b",job="mcomp"}', values: 0x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompMostCopiesGone"}', value: 1}
          - {labels: '{alertname="McompMostVotersGone"}', value: 1}
          - {labels: '{alertname="McompServerDown"}', value: 1}

  - name: Failing backup
    interval: 1m
    input_series:
      - {series: 'mcomp_snapshotter_failing{instance="a",cause="backup"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="McompBackupFailing"}', value: 1}

  - name: Old backup
    interval: 1m
    input_series:
      - {series: 'mcomp_snapshotter_backup{instance="a"}', values: 1x90}
      - {series: 'mcomp_snapshotter_interval_seconds{instance="a"}', values: 60x90}
      - {series: 'mcomp_snapshotter_last_time_seconds{instance="a"}', values: 1+60x90}
      - {series: 'mcomp_snapshotter_verified_copy_time_seconds{instance="a"}', values: 1x90}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 85m
        exp_samples:
          - {labels: '{alertname="McompBackupOld"}', value: 1}

  - name: Waiting restore
    interval: 1m
    input_series:
      - {series: 'mcomp_snapshotter_restore_waiting{instance="a"}', values: 1x70}
      - {series: 'mcomp_snapshotter_rollback_time_seconds{instance="a"}', values: 0x70}
      - {series: 'mcomp_snapshotter_rollback_age_seconds{instance="a"}', values: 0x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompRestoreWaits"}', value: 1}

  - name: Rollback
    interval: 1m
    input_series:
      - {series: 'mcomp_snapshotter_rollback_time_seconds{instance="a"}', values: 60x70}
      - {series: 'mcomp_snapshotter_rollback_age_seconds{instance="a"}', values: 94x70}
    alert_rule_test:
      - alertname: McompRolledBack
        eval_time: 5m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: Lost memory was restored from a snapshot with an age of 1m 34s. Later writes are lost.
              runbook: docs/operate/runbook.md#rollback

  - name: Overdue snapshot
    interval: 1m
    input_series:
      - {series: 'mcomp_snapshotter_master{instance="a"}', values: 1x70}
      - {series: 'mcomp_snapshotter_age_seconds{instance="a"}', values: 600+60x70}
      - {series: 'mcomp_snapshotter_overdue{instance="a"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="McompSnapshotOverdue"}', value: 1}

  - name: A substitute without snapshots is no failure
    interval: 1m
    input_series:
      - {series: 'mcomp_snapshotter_master{instance="a"}', values: 1x70}
      - {series: 'mcomp_snapshotter_age_seconds{instance="a"}', values: 30x70}
      - {series: 'mcomp_snapshotter_overdue{instance="a"}', values: 0x70}
      - {series: 'mcomp_snapshotter_age_seconds{instance="b"}', values: 600+60x70}
      - {series: 'mcomp_snapshotter_overdue{instance="b"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: Unreadable snapshot
    interval: 1m
    input_series:
      - {series: 'mcomp_snapshotter_unreadable{instance="a"}', values: 1x70}
      - {series: 'mcomp_snapshotter_unreadable{instance="b"}', values: 0x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="McompSnapshotUnreadable"}', value: 1}

  - name: Removed segment
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="segment_unlinked"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="McompSegmentRemoved"}', value: 1}

  - name: Nearly full
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="nearly_full"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="McompNearlyFull"}', value: 1}

  - name: Rejected reload
    interval: 1m
    input_series:
      - {series: 'mcomp_problem{instance="a",kind="reload_rejected"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="McompReloadRejected"}', value: 1}

  - name: A short restart is no failure
    interval: 1m
    input_series:
      - {series: 'up{instance="a",job="mcomp"}', values: 1x4 0 1x4}
      - {series: 'scrape_duration_seconds{instance="a",job="mcomp"}', values: 0x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
