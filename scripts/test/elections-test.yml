# Tests of the panels' queries during elections, with a sample each minute and the worst timing. test-tiles.sh writes
# the queries to panels.yml as recording rules. A tile is red at any evaluation that has no value.
rule_files: [panels.yml]
evaluation_interval: 10s

tests:
  - name: pushed; the leader is killed just before its next sample, and the successor wins just after its own
    interval: 10s
    input_series:
      - { series: 'pflex_mdm_raft_term{instance="mdm1"}', values: "1" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm1"}', values: "1" }
      - { series: 'pflex_cluster_health{instance="mdm1"}', values: "0" }
      - { series: 'pflex_mdm_raft_term{instance="mdm2"}', values: "_ 1 _x5 1 _x5 2" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm2"}', values: "_ 0 _x5 0 _x5 1" }
      - { series: 'pflex_cluster_health{instance="mdm2"}', values: "_x13 1" }
    promql_expr_test:
      - &never_red { expr: "count_over_time(Health[1h])", eval_time: 130s, exp_samples: [{ labels: "{}", value: 14 }] }
      - &degraded { expr: Health, eval_time: 130s, exp_samples: [{ labels: Health, value: 1 }] }
      - &successor { expr: Leader == 1, eval_time: 130s, exp_samples: [{ labels: 'Leader{instance="mdm2"}', value: 1 }] }
      # No further sample: the quorum is lost.
      - { expr: "count_over_time(Health[10s] offset 5s) or Leader == 1", eval_time: 280s, exp_samples: [] }

  - name: scraped; a failed scrape ends the leader's series at once
    interval: 10s
    input_series:
      - { series: 'pflex_mdm_raft_term{instance="mdm1"}', values: "1 _x5 stale" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm1"}', values: "1 _x5 stale" }
      - { series: 'pflex_cluster_health{instance="mdm1"}', values: "0 _x5 stale" }
      - { series: 'pflex_mdm_raft_term{instance="mdm2"}', values: "_ 1 _x5 1 _x5 2" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm2"}', values: "_ 0 _x5 0 _x5 1" }
      - { series: 'pflex_cluster_health{instance="mdm2"}', values: "_x13 1" }
    promql_expr_test: [*never_red, *degraded, *successor]

  - name: a transfer; the former leader reports the new term first, and its worse health does not outlast it
    interval: 10s
    input_series:
      - { series: 'pflex_mdm_raft_term{instance="mdm1"}', values: "1 _x5 2 _x5 2" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm1"}', values: "1 _x5 0 _x5 0" }
      - { series: 'pflex_cluster_health{instance="mdm1"}', values: "2" }
      - { series: 'pflex_mdm_raft_term{instance="mdm2"}', values: "_x5 1 _x5 2" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm2"}', values: "_x5 0 _x5 1" }
      - { series: 'pflex_cluster_health{instance="mdm2"}', values: "_x11 1" }
    promql_expr_test: [*never_red, *degraded, *successor]

  - name: the store shows the successor's new series later than its known ones
    interval: 10s
    input_series:
      - { series: 'pflex_mdm_raft_term{instance="mdm1"}', values: "1" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm1"}', values: "1" }
      - { series: 'pflex_cluster_health{instance="mdm1"}', values: "0" }
      - { series: 'pflex_cluster_device_count{instance="mdm1", pflex_state="out_of_service"}', values: "0" }
      - { series: 'pflex_mdm_raft_term{instance="mdm2"}', values: "1 _x5 2" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm2"}', values: "0 _x5 1" }
      - { series: 'pflex_cluster_health{instance="mdm2"}', values: "_x7 1" }
      - { series: 'pflex_cluster_device_count{instance="mdm2", pflex_state="out_of_service"}', values: "_x8 0" }
    promql_expr_test:
      - *never_red
      - *degraded
      - { expr: "count_over_time(Devices_down[1h])", eval_time: 130s, exp_samples: [{ labels: "{}", value: 14 }] }
