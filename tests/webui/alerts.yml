# For `promtool test rules`, which test_metrics.py runs.

rule_files: [../../examples/prometheus/jobguard.rules.yml]
evaluation_interval: 1m

tests:
  - name: all is well
    interval: 1m
    input_series:
      - series: jobguard_beat_has_leader{instance="ui1", job="jobguard"}
        values: 1x2000
      - series: jobguard_schedule_paused{instance="ui1", job="jobguard", schedule="digest"}
        values: 0x2000
      - series: jobguard_fire_lag_seconds{instance="ui1", job="jobguard", schedule="digest"}
        values: 0x9 31 0x2000
    alert_rule_test:
      - { eval_time: 10m, alertname: JobguardSilent }
      - { eval_time: 10m, alertname: JobguardNoBeatLeads }
      - { eval_time: 10m, alertname: JobguardJobFailed }
      - { eval_time: 10m, alertname: JobguardJobHangs }
      - { eval_time: 10m, alertname: JobguardJobLate }
      - { eval_time: 10m, alertname: JobguardJobDidNotRun }
      - { eval_time: 1600m, alertname: JobguardJobPausedForLong }

  - name: the web UI, or the store behind it, goes away
    interval: 1m
    input_series:
      - series: jobguard_beat_has_leader{instance="ui1", job="jobguard"}
        values: 1x5 stale
    alert_rule_test:
      - { eval_time: 5m, alertname: JobguardSilent }
      - eval_time: 10m
        alertname: JobguardSilent
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: Nothing is known of the jobs
              description: Check that the web UI runs and that Prometheus reaches it. Then run jobguard status with its settings.

  - name: the last beat dies, and two web UIs see it
    interval: 1m
    input_series:
      - series: jobguard_beat_has_leader{instance="ui1", job="jobguard"}
        values: 1x5 0x10
      - series: jobguard_beat_has_leader{instance="ui2", job="jobguard"}
        values: 1x5 0x10
    alert_rule_test:
      - { eval_time: 6m, alertname: JobguardNoBeatLeads }
      - eval_time: 8m
        alertname: JobguardNoBeatLeads
        exp_alerts:
          - exp_labels: { severity: critical, job: jobguard }
            exp_annotations:
              summary: No beat leads, so no job is planned
              description: Start a beat. If one runs, its log says why it does not lead.

  - name: jobs are in trouble
    interval: 1m
    input_series:
      - series: jobguard_schedule_trouble{instance="ui1", schedule="the \"digest\"", state="failed"}
        values: 1x5
      - series: jobguard_schedule_trouble{instance="ui2", schedule="the \"digest\"", state="failed"}
        values: 1x5
      - series: jobguard_schedule_trouble{instance="ui1", schedule="import", state="lost"}
        values: 1x5
      - series: jobguard_schedule_trouble{instance="ui1", schedule="export", state="hanging"}
        values: 1x5
      - series: jobguard_schedule_trouble{instance="ui1", schedule="report", state="missed"}
        values: 1x5
      - series: jobguard_schedule_trouble{instance="ui1", schedule="index", state="slower"}
        values: 1x5
      - series: jobguard_fire_lag_seconds{instance="ui1", schedule="sync"}
        values: 0 60 120 180 240 300 360
    alert_rule_test:
      - eval_time: 5m
        alertname: JobguardJobFailed
        exp_alerts:
          - exp_labels: { severity: critical, schedule: 'the "digest"', state: failed }
            exp_annotations:
              summary: 'the "digest": its last run failed'
              description: jobguard status says why, and how to start it again.
          - exp_labels: { severity: critical, schedule: import, state: lost }
            exp_annotations:
              summary: "import: its last run was lost"
              description: jobguard status says why, and how to start it again.
      - eval_time: 5m
        alertname: JobguardJobHangs
        exp_alerts:
          - exp_labels: { severity: critical, schedule: export, state: hanging }
            exp_annotations:
              summary: export takes far longer than usual
              description: jobguard status says where it runs, and how to stop it.
      - eval_time: 5m
        alertname: JobguardJobDidNotRun
        exp_alerts:
          - exp_labels: { severity: warning, schedule: report, state: missed }
            exp_annotations:
              summary: "report: its last run was missed"
              description: jobguard status says why, and how to start it again.
      - eval_time: 5m
        alertname: JobguardJobSlower
        exp_alerts:
          - exp_labels: { severity: info, schedule: index, state: slower }
            exp_annotations:
              summary: index takes at least twice as long as last month
              description: The job's page in the web UI shows the last 90 days.
      - { eval_time: 5m, alertname: JobguardJobLate }
      - eval_time: 6m
        alertname: JobguardJobLate
        exp_alerts:
          - exp_labels: { severity: critical, schedule: sync }
            exp_annotations:
              summary: sync is 6m 0s late
              description: jobguard status says whether a beat, the broker or a worker is in the way.

  - name: a dead worker fires alerts of one name, which a restart of the web UI does not resolve
    interval: 1m
    input_series:
      - { series: 'jobguard_beat_has_leader{instance="ui1", job="shop"}', values: 1x5 stale _ 1x9 }
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="sync", state="late"}', values: 1x5 stale _ 1x1 stale }
      - { series: 'jobguard_fire_lag_seconds{instance="ui1", job="shop", schedule="digest"}', values: 600x5 stale _ 600x1 0x9 }
    promql_expr_test:
      - expr: count by (alertname, schedule, severity) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: &both
          - { labels: '{alertname="JobguardJobLate", schedule="sync", severity="warning"}', value: 1 }
          - { labels: '{alertname="JobguardJobLate", schedule="digest", severity="critical"}', value: 1 }
      - expr: count by (alertname, schedule, severity) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: *both
      - expr: count by (alertname, schedule, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m

  - name: a hang delays the alert about a dropped run for at most ten minutes, and resolves none
    interval: 1m
    input_series:
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="import", state="hanging"}', values: _x2 1x20 }
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="earlier", state="late"}', values: 1x22 }
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="starved", state="late"}', values: _x4 1x18 }
      - { series: 'jobguard_schedule_trouble{instance="ui2", job="blog", schedule="feed", state="late"}', values: _x4 1x18 }
    promql_expr_test:
      - expr: count by (schedule) (ALERTS{alertname="JobguardJobLate", alertstate="firing"})
        eval_time: 4m
        exp_samples: &not_behind_the_hang
          - { labels: '{schedule="earlier"}', value: 1 }
          - { labels: '{schedule="feed"}', value: 1 }
      - expr: count by (schedule) (ALERTS{alertname="JobguardJobLate", alertstate="firing"})
        eval_time: 13m
        exp_samples: *not_behind_the_hang
      - expr: count(ALERTS{alertname="JobguardJobLate", alertstate="firing", schedule="starved"})
        eval_time: 14m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a dropped run gets its alert as soon as the hang is over
    interval: 1m
    input_series:
      - { series: 'jobguard_beat_has_leader{instance="ui1"}', values: 1x7 }
      - { series: 'jobguard_schedule_trouble{instance="ui1", schedule="import", state="hanging"}', values: 1x3 stale }
      - { series: 'jobguard_schedule_trouble{instance="ui1", schedule="starved", state="late"}', values: _x2 1x5 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{alertname="JobguardJobHangs"}', value: 1 }]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: [{ labels: '{alertname="JobguardJobLate"}', value: 1 }]

  - name: a pause is forgotten
    interval: 1m
    input_series:
      - series: jobguard_schedule_paused{instance="ui1", schedule="digest"}
        values: 1x2000
    alert_rule_test:
      - { eval_time: 1400m, alertname: JobguardJobPausedForLong }
      - eval_time: 1500m
        alertname: JobguardJobPausedForLong
        exp_alerts:
          - exp_labels: { severity: info, schedule: digest }
            exp_annotations:
              summary: digest has been paused for a day
              description: jobguard schedules list says by whom and why.

  - name: a deploy empties the schedule
    interval: 1m
    input_series:
      - { series: 'jobguard_problems{instance="ui1", kind="all gone", trouble="true"}', values: 1x5 }
      - { series: 'jobguard_problems{instance="ui2", kind="all gone", trouble="true"}', values: 1x5 }
      - { series: 'jobguard_problems{instance="ui1", kind="alone", trouble="false"}', values: 1x5 }
    alert_rule_test:
      - { eval_time: 0m, alertname: JobguardNeedsAttention }
      - eval_time: 1m
        alertname: JobguardNeedsAttention
        exp_alerts:
          - exp_labels: { severity: critical, kind: all gone }
            exp_annotations:
              summary: "jobguard reports a problem: all gone"
              description: jobguard status says what is wrong, and what to do.

  - name: a store that accepts no writes is one alert, and hides nothing of another project
    interval: 1m
    input_series:
      - { series: 'jobguard_problems{instance="ui1", job="shop", kind="down", trouble="true"}', values: 1x5 }
      - { series: 'jobguard_problems{instance="ui1", job="shop", kind="no leader", trouble="true"}', values: 1x5 }
      - { series: 'jobguard_beat_has_leader{instance="ui1", job="shop"}', values: 0x5 }
      - { series: 'jobguard_fire_lag_seconds{instance="ui1", job="shop", schedule="sync"}', values: 600x5 }
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="poll", state="late"}', values: 1x5 }
      - { series: 'jobguard_problems{instance="ui2", job="blog", kind="not started", trouble="true"}', values: 1x5 }
      - { series: 'jobguard_fire_lag_seconds{instance="ui2", job="blog", schedule="feed"}', values: 100x5 }
      - { series: 'jobguard_schedule_trouble{instance="ui2", job="blog", schedule="feed", state="not started"}', values: 1x5 }
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{job="shop", alertname="JobguardNeedsAttention"}', value: 1 }
          - { labels: '{job="blog", alertname="JobguardJobLate"}', value: 1 }

  - name: a restart of the web UI resolves no alert, and delays no recovery
    interval: 1m
    input_series:
      - { series: 'jobguard_beat_has_leader{instance="ui1", job="shop"}', values: 1x5 stale _ 1x9 }
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="a", state="failed"}', values: 1x5 stale _ 1x1 stale }
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="b", state="hanging"}', values: 1x5 stale _ 1x1 stale }
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="c", state="blocked"}', values: 1x5 stale _ 1x1 stale }
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="d", state="missed"}', values: 1x5 stale _ 1x1 stale }
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="e", state="slower"}', values: 1x5 stale _ 1x1 stale }
      - { series: 'jobguard_fire_lag_seconds{instance="ui1", job="shop", schedule="f"}', values: 600x5 stale _ 600x1 0x9 }
      - { series: 'jobguard_problems{instance="ui1", job="shop", kind="all gone", trouble="true"}', values: 1x5 stale _ 1x1 stale }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{alertname="JobguardJobFailed"}', value: 1 }
          - { labels: '{alertname="JobguardJobHangs"}', value: 1 }
          - { labels: '{alertname="JobguardJobStuck"}', value: 1 }
          - { labels: '{alertname="JobguardJobLate"}', value: 1 }
          - { labels: '{alertname="JobguardJobDidNotRun"}', value: 1 }
          - { labels: '{alertname="JobguardNeedsAttention"}', value: 1 }
          - { labels: '{alertname="JobguardJobSlower"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="JobguardJobFailed"}', value: 1 }
          - { labels: '{alertname="JobguardJobHangs"}', value: 1 }
          - { labels: '{alertname="JobguardJobStuck"}', value: 1 }
          - { labels: '{alertname="JobguardJobLate"}', value: 1 }
          - { labels: '{alertname="JobguardJobDidNotRun"}', value: 1 }
          - { labels: '{alertname="JobguardNeedsAttention"}', value: 1 }
          - { labels: '{alertname="JobguardJobSlower"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m

  - name: a web UI that stays down leaves only its own alert
    interval: 1m
    input_series:
      - { series: 'jobguard_beat_has_leader{instance="ui1", job="shop"}', values: 0x5 stale }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{alertname="JobguardNoBeatLeads"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples:
          - { labels: '{alertname="JobguardSilent"}', value: 1 }

  - name: a gap starts no alert
    interval: 1m
    input_series:
      - { series: 'jobguard_beat_has_leader{instance="ui1", job="shop"}', values: 1x5 stale _ 1x9 }
      - { series: 'jobguard_problems{instance="ui1", job="shop", kind="no broker", trouble="true"}', values: _x5 1 stale }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m

  - name: a change of leader resolves no alert
    interval: 1m
    input_series:
      - { series: 'jobguard_beat_has_leader{instance="ui1", job="shop"}', values: 1x5 0 1x9 }
      - { series: 'jobguard_problems{instance="ui1", job="shop", kind="no leader", trouble="true"}', values: _x6 1 stale }
      - { series: 'jobguard_problems{instance="ui1", job="shop", kind="not sent", trouble="true"}', values: 1x5 stale _ 1x9 }
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="d", state="missed"}', values: 1x15 }
      - { series: 'jobguard_fire_lag_seconds{instance="ui1", job="shop", schedule="f"}', values: 600x15 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="JobguardJobLate"}', value: 1 }
          - { labels: '{alertname="JobguardJobDidNotRun"}', value: 1 }
          - { labels: '{alertname="JobguardNeedsAttention"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{alertname="JobguardJobLate"}', value: 1 }
          - { labels: '{alertname="JobguardJobDidNotRun"}', value: 1 }
          - { labels: '{alertname="JobguardNeedsAttention"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="JobguardJobLate"}', value: 1 }
          - { labels: '{alertname="JobguardJobDidNotRun"}', value: 1 }
          - { labels: '{alertname="JobguardNeedsAttention"}', value: 1 }

  - name: nor does a takeover between two scrapes
    interval: 30s
    input_series:
      - { series: 'jobguard_beat_has_leader{instance="ui1", job="shop"}', values: 1x30 }
      - { series: 'jobguard_problems{instance="ui1", job="shop", kind="not sent", trouble="true"}', values: 1x11 stale 1x4 stale }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="JobguardNeedsAttention"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m

  - name: a roll-out may leave different schedules for ten minutes
    interval: 1m
    input_series:
      - { series: 'jobguard_problems{instance="ui1", job="shop", kind="different schedules", trouble="true"}', values: 1x15 }
      - { series: 'jobguard_beat_has_leader{instance="ui1", job="shop"}', values: 1x15 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="JobguardNeedsAttention"}', value: 1 }

  - name: an unreadable schedule stands for the runs that it holds up, and for no others
    interval: 1m
    input_series:
      - { series: 'jobguard_beat_has_leader{instance="ui1", job="shop"}', values: 1x5 }
      - { series: 'jobguard_problems{instance="ui1", job="shop", kind="unreadable", trouble="true"}', values: 1x5 }
      - { series: 'jobguard_fire_lag_seconds{instance="ui1", job="shop", schedule="held"}', values: 600x5 }
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="held", state="not published"}', values: 1x5 }
      - { series: 'jobguard_fire_lag_seconds{instance="ui1", job="shop", schedule="other"}', values: 100x5 }
      - { series: 'jobguard_schedule_trouble{instance="ui1", job="shop", schedule="other", state="not started"}', values: 1x5 }
    promql_expr_test:
      - expr: count by (alertname, schedule) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="JobguardNeedsAttention"}', value: 1 }
          - { labels: '{alertname="JobguardJobLate", schedule="other"}', value: 1 }
