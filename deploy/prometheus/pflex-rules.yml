# Alerts of a pflex cluster. `critical`: IO is blocked or data is at risk; act now. `warning`: investigate today.
# docs/runbooks/ has a page for each alert, under its name.
#
# The rules also work on metrics pushed by OTLP once a minute: each window spans at least two such intervals, and the
# leader's metrics are aggregated with `max`, because a former leader's pushed values remain for five minutes.
groups:
  - name: pflex-data
    rules:
      - alert: PflexGroupsUnavailable
        expr: max by (pflex_pool_name) (pflex_pool_group_count{pflex_state="unavailable"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} placement groups of pool {{ $labels.pflex_pool_name }} are unavailable; IO is blocked"
          runbook: docs/runbooks/PflexGroupsUnavailable.md

      # A rebuild starts automatically after 10 minutes (rebuild.delay_ms). PGs that stay degraded may need an operator.
      - alert: PflexGroupsDegraded
        expr: max by (pflex_pool_name) (pflex_pool_group_count{pflex_state="degraded"}) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} placement groups of pool {{ $labels.pflex_pool_name }} have been degraded for 30 minutes"
          runbook: docs/runbooks/PflexGroupsDegraded.md

      - alert: PflexDataUnreadable
        expr: sum by (instance, pflex_device_id) (pflex_sds_chunk_unreadable) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} chunks are unreadable on every replica (primary: device {{ $labels.pflex_device_id }})"
          runbook: docs/runbooks/PflexDataUnreadable.md

      - alert: PflexCopiesDiffer
        expr: >-
          max(pflex_cluster_finding_count{pflex_finding_code="replicas-differ"}) > 0
          or sum(increase(pflex_sds_scrub_found_total{pflex_fault="differ"}[1h])) > 0
        labels: { severity: critical }
        annotations:
          summary: "Replicas differ although their checksums are valid; all are kept until you choose one"
          runbook: docs/runbooks/PflexCopiesDiffer.md

      - alert: PflexPoolFilling
        # An MDM of release 0.3 reports no fullness.
        expr: >
          max by (pflex_pool_name) (pflex_pool_fullness_ratio or pflex_pool_usage_bytes / pflex_pool_limit_bytes) > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Pool {{ $labels.pflex_pool_name }} is {{ $value | humanizePercentage }} full; allocating writes fail once a device is full"
          runbook: docs/runbooks/PflexPoolFilling.md

      - alert: PflexSealingBehind
        expr: max(pflex_cluster_finding_count{pflex_finding_code=~"writers-slowed|sealing-blocked"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Writes to an erasure-coded pool wait for sealing to free space; `pflex status` names the pool"
          runbook: docs/runbooks/PflexSealingBehind.md

      - alert: PflexScheduleFailing
        expr: max(pflex_cluster_schedule_count{pflex_state="failing"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} snapshot schedules cannot take their snapshots; `pflex status` names the cause"
          runbook: docs/runbooks/PflexScheduleFailing.md

  - name: pflex-service
    rules:
      - alert: PflexNoLeader
        expr: (sum(pflex_mdm_raft_leading) or vector(0)) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The MDMs have no leader; IO continues for 45 s or the grace, then blocks"
          runbook: docs/runbooks/PflexNoLeader.md

      - alert: PflexOnGrace
        expr: max(pflex_sds_grace_left_seconds) >= 0 and on () (sum(pflex_mdm_raft_leading) or vector(0)) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The servers hear no MDM leader; IO continues for another {{ $value | humanizeDuration }}"
          runbook: docs/runbooks/PflexOnGrace.md

      - alert: PflexClusterCritical
        expr: max(pflex_cluster_health) == 2
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster is in a critical state"
          runbook: docs/runbooks/PflexClusterCritical.md

      - alert: PflexRequestsFail
        expr: sum by (instance, pflex_volume_id) (increase(pflex_sdc_io_failed_total[5m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "Applications received IO errors on volume {{ $labels.pflex_volume_id }} at {{ $labels.instance }}"
          runbook: docs/runbooks/PflexRequestsFail.md

      - alert: PflexServerUnreached
        expr: max by (instance) (pflex_sdc_server_unreached) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Client {{ $labels.instance }} cannot reach {{ $value }} active storage servers"
          runbook: docs/runbooks/PflexServerUnreached.md

      - alert: PflexClusterStalled
        expr: >-
          max(pflex_cluster_stall_count) > 0
          unless on () (max(pflex_cluster_fault_count{pflex_state="planned"}) > 0
          and max(pflex_cluster_fault_count{pflex_state="unplanned"}) == 0)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A map update, request or job is stalled, or an MDM is low on disk space; see `pflex status`"
          runbook: docs/runbooks/PflexClusterStalled.md

      - alert: PflexWritesSlow
        expr: >
          histogram_quantile(0.99, sum by (le, instance)
          (rate(pflex_sdc_io_duration_seconds_bucket{pflex_operation="write"}[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 write latency is {{ $value | humanizeDuration }} at client {{ $labels.instance }}"
          runbook: docs/runbooks/PflexWritesSlow.md

  - name: pflex-offsite
    rules:
      # A paused replication misses its objective too.
      - alert: PflexReplicationBehind
        expr: max by (pflex_replication_name) (pflex_replication_lag_seconds / pflex_replication_objective_seconds) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The lag of replication {{ $labels.pflex_replication_name }} is {{ $value | humanize }} times its objective"
          runbook: docs/runbooks/PflexReplicationBehind.md

      - alert: PflexSplitBrain
        expr: max by (pflex_replication_name) (pflex_replication_state{pflex_state="split_brain"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "Both clusters are primaries of replication {{ $labels.pflex_replication_name }}; nothing is replicated"
          runbook: docs/runbooks/PflexSplitBrain.md

      - alert: PflexPeerUnreachable
        expr: max by (pflex_peer_name) (pflex_peer_reachable) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Peer cluster {{ $labels.pflex_peer_name }} has been unreachable for 5 minutes"
          runbook: docs/runbooks/PflexPeerUnreachable.md

      # The series of a metadata backup has no schedule name.
      - alert: PflexBackupOverdue
        expr: >
          max by (pflex_backup_target, pflex_schedule_name)
          (pflex_backup_schedule_overdue or pflex_backup_metadata_overdue) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: >-
            The backup of {{ with $labels.pflex_schedule_name }}schedule {{ . }}{{ else }}the metadata{{ end }}
            to target {{ $labels.pflex_backup_target }} is overdue
          runbook: docs/runbooks/PflexBackupOverdue.md

      - alert: PflexBackupFailed
        expr: max by (pflex_backup_target, pflex_operation) (pflex_backup_job_failed) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} {{ $labels.pflex_operation }} jobs of target {{ $labels.pflex_backup_target }} failed in the last hour"
          runbook: docs/runbooks/PflexBackupFailed.md

  - name: pflex-parts
    rules:
      # Silent while maintenance explains every fault. A scrape target cannot be matched to a node.
      - alert: PflexProcessDown
        expr: >-
          up{job="pflex"} == 0
          unless on () (max(pflex_cluster_fault_count{pflex_state="planned"}) > 0
          and max(pflex_cluster_fault_count{pflex_state="unplanned"}) == 0)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is down or unreachable (Prometheus cannot scrape it)"
          runbook: docs/runbooks/PflexProcessDown.md

      - alert: PflexDeviceLost
        expr: sum by (instance, pflex_state) (pflex_sds_device_count{pflex_state!="in_service"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} devices on server {{ $labels.instance }} are down ({{ $labels.pflex_state }})"
          runbook: docs/runbooks/PflexDeviceLost.md

      - alert: PflexDeviceSlow
        expr: max(pflex_cluster_device_count{pflex_state="slow"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} devices are much slower than the others in their pool"
          runbook: docs/runbooks/PflexDeviceSlow.md

      # The server keeps reopening its devices, which briefly clears the gauge; max_over_time bridges those gaps.
      - alert: PflexGroupsStuck
        expr: sum by (instance, pflex_device_id) (max_over_time(pflex_sds_group_stuck[2m])) > 0
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} placement groups are stuck until device {{ $labels.pflex_device_id }} is reopened"
          runbook: docs/runbooks/PflexGroupsStuck.md
