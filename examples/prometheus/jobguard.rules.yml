# Alerts about jobs. Copy this file next to your prometheus.yml, and name it there under `rule_files`.
#
# Whenever `jobguard status` fails, one of these rules has an alert. The rules about jobs have an alert for each job,
# so that you can route by `schedule`. With `group_by: [alertname]`, Alertmanager makes one message of them.
#
# `without (instance)` makes one alert of those that several web UIs would give.
#
# A gap in the metrics resolves no alert, because each rule ends with `or … jobguard:kept`. Unlike `keep_firing_for`,
# that needs no Prometheus 2.42. If you add labels to the alerts, also add them to each `(alertstate, severity)`.

groups:
  - name: jobguard
    rules:
      # These problems delay all jobs, and have alerts of their own.
      - record: jobguard:nothing_is_sent
        expr: max without (instance, kind, trouble) (jobguard_problems{kind=~"down|no leader|no broker|cannot plan"})

      # An unreadable schedule stops only the runs that your own scheduler sends. It has an alert of its own, too.
      - record: jobguard:waits_for_scheduler
        expr: >-
          max without (instance, state) (jobguard_schedule_trouble{state="not published"})
          and ignoring (schedule) max without (instance, kind, trouble) (jobguard_problems{kind="unreadable"})

      # Hanging runs can fill the pool, so that another job's run is dropped. The hang has an alert of its own. It may
      # also be unrelated, so it delays a new alert about that job by at most ten minutes.
      - record: jobguard:dropped_during_hang
        expr: >-
          max without (instance) (jobguard_schedule_trouble{state="late"})
          and ignoring (schedule, state) max without (instance, schedule, state) (jobguard_schedule_trouble{state="hanging"})
          unless max without (instance) (jobguard_schedule_trouble{state="late"} offset 10m)
          unless max without (alertname, alertstate, severity) (ALERTS{alertname="JobguardJobLate", alertstate="firing"})

      # No web UI answers, as during its restart. After ten minutes, only JobguardSilent is left.
      - record: jobguard:gap
        expr: >-
          max without (instance) (max_over_time(jobguard_beat_has_leader[10m]))
          unless max without (instance) (jobguard_beat_has_leader)

      # These firing alerts continue, because it is unknown whether their problems are over. The three rules that are
      # named here also lose sight of their problems while the leader changes.
      - record: jobguard:kept
        expr: >-
          max without (alertstate, severity) (ALERTS{alertname=~"Jobguard.*", alertstate="firing"})
          and ignoring (alertname, schedule, state, kind) jobguard:gap
          or
          max without (alertstate, severity)
          (ALERTS{alertname=~"JobguardJobLate|JobguardJobDidNotRun|JobguardNeedsAttention", alertstate="firing"})
          and ignoring (alertname, schedule, state, kind) max without (instance) (changes(jobguard_beat_has_leader[2m])) > 0

      # The web UI is down, or the store has no majority, or Prometheus cannot reach them. Nobody knows how the
      # jobs stand.
      - alert: JobguardSilent
        expr: absent(jobguard_beat_has_leader)
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: Nothing is known of the jobs
          description: Check that the web UI runs and that Prometheus reaches it. Then run jobguard status with its settings.

      - alert: JobguardNoBeatLeads
        expr: >-
          max without (instance) (jobguard_beat_has_leader) == 0
          unless ignoring (instance, kind, trouble) jobguard_problems{kind="down"}
          or max without (alertname) (jobguard:kept{alertname="JobguardNoBeatLeads"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No beat leads, so no job is planned
          description: Start a beat. If one runs, its log says why it does not lead.

      - alert: JobguardJobFailed
        expr: >-
          max without (instance) (jobguard_schedule_trouble{state=~"failed|subtasks failed|subtasks lost|lost"}) == 1
          or max without (alertname) (jobguard:kept{alertname="JobguardJobFailed"})
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.schedule }}: its last run {{ if eq $labels.state \"lost\" }}was lost{{ else }}failed{{ end }}"
          description: "jobguard status says why, and how to start it again."

      - alert: JobguardJobHangs
        expr: >-
          max without (instance) (jobguard_schedule_trouble{state="hanging"}) == 1
          or max without (alertname) (jobguard:kept{alertname="JobguardJobHangs"})
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.schedule }} takes far longer than usual"
          description: "jobguard status says where it runs, and how to stop it."

      - alert: JobguardJobStuck
        expr: >-
          max without (instance) (jobguard_schedule_trouble{state=~"blocked|crashing"}) == 1
          or max without (alertname) (jobguard:kept{alertname="JobguardJobStuck"})
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.schedule }} is {{ $labels.state }}"
          description: "jobguard status says what is in its way."

      # Overdue, or five minutes late. After a takeover, or while a worker restarts, a run may be late for a moment.
      - alert: JobguardJobLate
        expr: >-
          max without (instance) (
            jobguard_fire_lag_seconds > 240
            or jobguard_fire_lag_seconds
            and ignoring (state) jobguard_schedule_trouble{state=~"not planned|not published|not started"}
          )
          unless ignoring (schedule) jobguard:nothing_is_sent
          unless jobguard:waits_for_scheduler
          or max without (instance) (max_over_time(jobguard_fire_lag_seconds[15m]))
          and ignoring (alertname) jobguard:kept{alertname="JobguardJobLate"}
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.schedule }} is {{ $value | humanizeDuration }} late"
          description: "jobguard status says whether a beat, the broker or a worker is in the way."

      # The run was dropped at its deadline. A dead worker drops the runs of frequent jobs while those of other jobs
      # still wait. So this rule has the same name as the one above, and Alertmanager groups their alerts.
      - alert: JobguardJobLate
        expr: >-
          max without (instance) (jobguard_schedule_trouble{state="late"}) == 1
          unless ignoring (schedule, state) jobguard:nothing_is_sent
          unless jobguard:dropped_during_hang
          or max without (alertname) (jobguard:kept{alertname="JobguardJobLate", state="late"})
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.schedule }}: its last run was dropped, because it did not start in time"
          description: "jobguard status says why, and how to start it again."

      # These runs were given up for another reason.
      - alert: JobguardJobDidNotRun
        expr: >-
          max without (instance)
          (jobguard_schedule_trouble{state=~"missed|expired|unclaimed|unrecorded"}) == 1
          unless ignoring (schedule, state) jobguard:nothing_is_sent
          or max without (alertname) (jobguard:kept{alertname="JobguardJobDidNotRun"})
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.schedule }}: its last run was {{ $labels.state }}"
          description: "jobguard status says why, and how to start it again."

      # All other problems, also those that a later release adds. Each line leaves out the kinds of one rule above.
      # A roll-out may leave different schedules for ten minutes. What a leader reports about itself is kept for a
      # minute, because a new leader must first find it again, and a quick takeover does not show in the metrics.
      - alert: JobguardNeedsAttention
        expr: >-
          max without (instance, trouble) (jobguard_problems{
            trouble="true",
            kind!~"no leader",
            kind!~"failed|subtasks failed|subtasks lost|lost|abandoned",
            kind!~"hanging|subtasks hanging",
            kind!~"blocked|crashing",
            kind!~"not planned|not published|unconfirmed|not started|stranded|no host",
            kind!~"missed|restored|late|gave up|replaced|never sent|expired|unclaimed|unrecorded"
          })
          unless max without (instance, trouble) (
            jobguard_problems{kind="different schedules"}
            unless max_over_time(jobguard_problems{kind="different schedules"}[2m] offset 9m)
          )
          or max without (instance, trouble) (max_over_time(jobguard_problems{
            kind=~"no broker|cannot plan|unreadable|not sent|stale policy|different schedulers|different schedules"
          }[1m]))
          and ignoring (alertname)
          max without (alertstate, severity) (ALERTS{alertname="JobguardNeedsAttention", alertstate="firing"})
          or max without (alertname) (jobguard:kept{alertname="JobguardNeedsAttention"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "jobguard reports a problem: {{ $labels.kind }}"
          description: "jobguard status says what is wrong, and what to do."

      - alert: JobguardJobSlower
        expr: >-
          max without (instance) (jobguard_schedule_trouble{state="slower"}) == 1
          or max without (alertname) (jobguard:kept{alertname="JobguardJobSlower"})
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.schedule }} takes at least twice as long as last month"
          description: "The job's page in the web UI shows the last 90 days."

      - alert: JobguardJobPausedForLong
        expr: >-
          min without (instance) (jobguard_schedule_paused) == 1
          or max without (alertname) (jobguard:kept{alertname="JobguardJobPausedForLong"})
        for: 1d
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.schedule }} has been paused for a day"
          description: "jobguard schedules list says by whom and why."

      # For a job whose result you rely on, also say how old its last success may be:
      #
      # - alert: DigestTooOld
      #   expr: time() - max without (instance) (jobguard_schedule_last_success_timestamp_seconds{schedule="digest"}) > 26 * 3600
