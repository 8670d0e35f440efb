# Tests of the dashboards' annotation queries. test-telemetry.sh writes them to annotations.yml as recording rules.
rule_files: [annotations.yml]
evaluation_interval: 15s

tests:
  - name: pushed once a minute; the leader is killed while a server is down, and its last values remain
    interval: 1m
    input_series:
      - { series: 'pflex_mdm_raft_term{instance="mdm1"}', values: "1x2" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm1"}', values: "1x2" }
      - { series: 'pflex_mdm_raft_term{instance="mdm2"}', values: "1x2 2x9" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm2"}', values: "0x2 1x9" }
      - series: 'pflex_cluster_component_count{instance="mdm1", pflex_component_kind="sds", pflex_state="down"}'
        values: "0 0 1"
      - series: 'pflex_cluster_component_count{instance="mdm2", pflex_component_kind="sds", pflex_state="down"}'
        values: "_x3 1 0x8"
    promql_expr_test:
      - { expr: "count_over_time(Leader_changes[1h])", eval_time: 12m, exp_samples: [{ labels: '{instance="mdm2"}', value: 1 }] }
      # Two minutes of 15 s steps: the former leader's value does not prolong the outage.
      - { expr: "count_over_time(Servers_down[1h])", eval_time: 12m, exp_samples: [{ labels: "{}", value: 8 }] }

  - name: scraped; the leader is killed, nobody leads for a while, and the same MDM wins again
    interval: 15s
    input_series:
      - { series: 'pflex_mdm_raft_term{instance="mdm1"}', values: "1x3 stale _x3 2 3x9" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm1"}', values: "1x3 stale _x3 0 1x9" }
    promql_expr_test:
      - { expr: "count_over_time(Leader_changes[1h])", eval_time: 4m, exp_samples: [{ labels: '{instance="mdm1"}', value: 1 }] }

  - name: a failed scrape, a follower's higher term and a client that is down are not annotated
    interval: 15s
    input_series:
      - { series: 'pflex_mdm_raft_term{instance="mdm1"}', values: "1x3 stale 1x11" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm1"}', values: "1x3 stale 1x11" }
      - { series: 'pflex_mdm_raft_term{instance="mdm2"}', values: "1x7 2x8" }
      - { series: 'pflex_mdm_raft_leading{instance="mdm2"}', values: "0x16" }
      - series: 'pflex_cluster_component_count{instance="mdm1", pflex_component_kind="sdc", pflex_state="down"}'
        values: "1x16"
    promql_expr_test:
      - { expr: "count_over_time(Leader_changes[1h]) or count_over_time(Servers_down[1h])", eval_time: 4m, exp_samples: [] }
