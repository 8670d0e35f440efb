# `promtool test rules pflex-rules-test.yml`: a healthy cluster raises no alert, and each alert fires on its condition.
rule_files: [pflex-rules.yml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster
    interval: 1m
    input_series:
      - { series: 'up{job="pflex", instance="sds1"}', values: "1x60" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm1"}', values: "1x60" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm2"}', values: "0x60" }
      - { series: 'pflex_cluster_health', values: "0x60" }
      - { series: 'pflex_cluster_schedule_count{pflex_state="ok"}', values: "2x60" }
      - { series: 'pflex_cluster_schedule_count{pflex_state="failing"}', values: "0x60" }
      - { series: 'pflex_pool_group_count{pflex_pool_name="p", pflex_state="active"}', values: "64x60" }
      # A node is rebooted in its turn.
      - { series: 'up{job="pflex", instance="sds2"}', values: "1x9 0x20 1x30" }
      - { series: 'pflex_cluster_fault_count{pflex_state="planned"}', values: "0x9 3x20 0x30" }
      - { series: 'pflex_cluster_fault_count{pflex_state="unplanned"}', values: "0x60" }
      # A server restarts: PGs are degraded for 20 minutes.
      - { series: 'pflex_pool_group_count{pflex_pool_name="p", pflex_state="degraded"}', values: "0x9 43x20 0x30" }
      - { series: 'pflex_pool_group_count{pflex_pool_name="p", pflex_state="unavailable"}', values: "0x60" }
      - { series: 'pflex_pool_usage_bytes{pflex_pool_name="p"}', values: "79x60" }
      - { series: 'pflex_pool_limit_bytes{pflex_pool_name="p"}', values: "100x60" }
      - { series: 'pflex_sds_device_count{instance="sds1", pflex_state="in_service"}', values: "2x60" }
      - { series: 'pflex_sds_device_count{instance="sds1", pflex_state="refused"}', values: "0x60" }
      - { series: 'pflex_sds_chunk_unreadable{pflex_device_id="1"}', values: "0x60" }
      - { series: 'pflex_sds_scrub_found_total{pflex_device_id="1", pflex_fault="unreadable"}', values: "0+1x60" }
      - { series: 'pflex_sdc_io_failed_total{pflex_volume_id="1"}', values: "7x60" }
      - { series: 'pflex_sdc_io_duration_seconds_bucket{pflex_operation="write", le="0.5"}', values: "0+100x60" }
      - { series: 'pflex_sdc_io_duration_seconds_bucket{pflex_operation="write", le="+Inf"}', values: "0+100x60" }
      # The link to the peer is down for three minutes.
      - { series: 'pflex_peer_reachable{pflex_peer_name="p"}', values: "1x25 0x2 1x31" }
      - { series: 'pflex_replication_lag_seconds{pflex_replication_name="r"}', values: "10x25 70+60x2 10x31" }
      - { series: 'pflex_replication_objective_seconds{pflex_replication_name="r"}', values: "15x60" }
      - { series: 'pflex_replication_state{pflex_replication_name="r", pflex_state="split_brain"}', values: "0x60" }
      - { series: 'pflex_backup_schedule_overdue{pflex_backup_target="t", pflex_schedule_name="s"}', values: "0x60" }
      - { series: 'pflex_backup_metadata_overdue{pflex_backup_target="t"}', values: "0x60" }
      - { series: 'pflex_backup_job_failed{pflex_backup_target="t", pflex_operation="backup"}', values: "0x60" }
    promql_expr_test:
      - { expr: "count(ALERTS)", eval_time: 9m, exp_samples: [] }
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 28m, exp_samples: [] }
      - { expr: "count(ALERTS)", eval_time: 60m, exp_samples: [] }

  - name: a server that keeps reopening its devices, which briefly clears the stuck gauge
    interval: 15s
    input_series:
      - { series: 'pflex_sds_group_stuck{instance="sds1", pflex_device_id="1"}', values: "1x3 0 1x6 stale 1x9" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm1"}', values: "1x20" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: [{ labels: '{alertname="PflexGroupsStuck"}', value: 1 }]

  - name: the same server, sampled once a minute
    interval: 61s
    input_series:
      - { series: 'pflex_sds_group_stuck{instance="sds1", pflex_device_id="1"}', values: "1 1 0 1 1 1" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm1"}', values: "1x5" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: [{ labels: '{alertname="PflexGroupsStuck"}', value: 1 }]

  - name: everything is wrong at once
    interval: 1m
    input_series:
      - { series: 'up{job="pflex", instance="sds1"}', values: "0x60" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm1"}', values: "0x60" }
      - { series: 'pflex_sds_grace_left_seconds{instance="sds1"}', values: "600x60" }
      - { series: 'pflex_cluster_health', values: "2x60" }
      - { series: 'pflex_cluster_stall_count', values: "1x60" }
      - { series: 'pflex_cluster_finding_count{pflex_finding_code="writers-slowed"}', values: "1x60" }
      - { series: 'pflex_cluster_schedule_count{pflex_state="failing"}', values: "1x60" }
      - { series: 'pflex_cluster_device_count{pflex_state="slow"}', values: "1x60" }
      - { series: 'pflex_pool_group_count{pflex_pool_name="p", pflex_state="degraded"}', values: "43x60" }
      - { series: 'pflex_pool_group_count{pflex_pool_name="p", pflex_state="unavailable"}', values: "1x60" }
      - { series: 'pflex_pool_fullness_ratio{pflex_pool_name="p"}', values: "0.81x60" }
      - { series: 'pflex_pool_usage_bytes{pflex_pool_name="p"}', values: "50x60" }
      - { series: 'pflex_pool_limit_bytes{pflex_pool_name="p"}', values: "100x60" }
      - { series: 'pflex_sds_device_count{instance="sds1", pflex_state="refused"}', values: "1x60" }
      - { series: 'pflex_sds_chunk_unreadable{pflex_device_id="1"}', values: "1x60" }
      - { series: 'pflex_sds_scrub_found_total{pflex_device_id="1", pflex_fault="differ"}', values: "0x50 1x10" }
      - { series: 'pflex_sds_group_stuck{pflex_device_id="1"}', values: "1x60" }
      - { series: 'pflex_sdc_io_failed_total{pflex_volume_id="1"}', values: "0+1x60" }
      - { series: 'pflex_sdc_server_unreached{instance="sdc1"}', values: "1x60" }
      - { series: 'pflex_sdc_io_duration_seconds_bucket{pflex_operation="write", le="0.5"}', values: "0+98x60" }
      - { series: 'pflex_sdc_io_duration_seconds_bucket{pflex_operation="write", le="1"}', values: "0+100x60" }
      - { series: 'pflex_sdc_io_duration_seconds_bucket{pflex_operation="write", le="+Inf"}', values: "0+100x60" }
      - { series: 'pflex_peer_reachable{pflex_peer_name="p"}', values: "0x60" }
      - { series: 'pflex_replication_lag_seconds{pflex_replication_name="r"}', values: "16x60" }
      - { series: 'pflex_replication_objective_seconds{pflex_replication_name="r"}', values: "15x60" }
      - { series: 'pflex_replication_state{pflex_replication_name="r", pflex_state="split_brain"}', values: "1x60" }
      - { series: 'pflex_backup_schedule_overdue{pflex_backup_target="t", pflex_schedule_name="s"}', values: "1x60" }
      - { series: 'pflex_backup_metadata_overdue{pflex_backup_target="t"}', values: "1x60" }
      - { series: 'pflex_backup_job_failed{pflex_backup_target="t", pflex_operation="backup"}', values: "1x60" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="PflexBackupFailed"}', value: 1 }
          - { labels: '{alertname="PflexBackupOverdue"}', value: 2 }
          - { labels: '{alertname="PflexClusterCritical"}', value: 1 }
          - { labels: '{alertname="PflexClusterStalled"}', value: 1 }
          - { labels: '{alertname="PflexCopiesDiffer"}', value: 1 }
          - { labels: '{alertname="PflexDataUnreadable"}', value: 1 }
          - { labels: '{alertname="PflexDeviceLost"}', value: 1 }
          - { labels: '{alertname="PflexDeviceSlow"}', value: 1 }
          - { labels: '{alertname="PflexGroupsDegraded"}', value: 1 }
          - { labels: '{alertname="PflexGroupsStuck"}', value: 1 }
          - { labels: '{alertname="PflexGroupsUnavailable"}', value: 1 }
          - { labels: '{alertname="PflexNoLeader"}', value: 1 }
          - { labels: '{alertname="PflexOnGrace"}', value: 1 }
          - { labels: '{alertname="PflexPeerUnreachable"}', value: 1 }
          - { labels: '{alertname="PflexPoolFilling"}', value: 1 }
          - { labels: '{alertname="PflexProcessDown"}', value: 1 }
          - { labels: '{alertname="PflexReplicationBehind"}', value: 1 }
          - { labels: '{alertname="PflexRequestsFail"}', value: 1 }
          - { labels: '{alertname="PflexScheduleFailing"}', value: 1 }
          - { labels: '{alertname="PflexSealingBehind"}', value: 1 }
          - { labels: '{alertname="PflexServerUnreached"}', value: 1 }
          - { labels: '{alertname="PflexSplitBrain"}', value: 1 }
          - { labels: '{alertname="PflexWritesSlow"}', value: 1 }
