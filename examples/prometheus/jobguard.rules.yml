# Alerts about jobs. Copy this file next to your prometheus.yml, and name it there under `rule_files`.
#
# Whenever `jobguard status` fails, one of these rules has an alert. The rules about jobs have an alert for each job,
# so that you can route by `schedule`. With `group_by: [alertname]`, Alertmanager makes one message of them.
#
# `without (instance)` makes one alert of those that several web UIs would give.

groups:
  - name: jobguard
    rules:
      # These problems delay all jobs, and have alerts of their own.
      - record: jobguard:nothing_is_sent
        expr: max without (instance, kind, trouble) (jobguard_problems{kind=~"down|no leader|no broker|cannot plan"})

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
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No beat leads, so no job is planned
          description: Start a beat. If one runs, its log says why it does not lead.

      - alert: JobguardJobFailed
        expr: max without (instance) (jobguard_schedule_trouble{state=~"failed|subtasks failed|subtasks lost|lost"}) == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.schedule }}: its last run {{ if eq $labels.state \"lost\" }}was lost{{ else }}failed{{ end }}"
          description: "jobguard status says why, and how to start it again."

      - alert: JobguardJobHangs
        expr: max without (instance) (jobguard_schedule_trouble{state="hanging"}) == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.schedule }} takes far longer than usual"
          description: "jobguard status says where it runs, and how to release it."

      - alert: JobguardJobStuck
        expr: max without (instance) (jobguard_schedule_trouble{state=~"blocked|crashing"}) == 1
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
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.schedule }} is {{ $value | humanizeDuration }} late"
          description: "jobguard status says whether a beat, the broker or a worker is in the way."

      # These runs were given up: missed, late, expired, unclaimed or unrecorded.
      - alert: JobguardJobDidNotRun
        expr: >-
          max without (instance)
          (jobguard_schedule_trouble{state=~"missed|late|expired|unclaimed|unrecorded"}) == 1
          unless ignoring (schedule, state) jobguard:nothing_is_sent
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.schedule }}: its last run was {{ $labels.state }}"
          description: "jobguard status says why, and how to start it again."

      # All other problems, also those that a later release adds. Each line leaves out the kinds of one rule above.
      - alert: JobguardNeedsAttention
        expr: >-
          max without (instance, trouble) (jobguard_problems{
            trouble="true",
            kind!~"no leader",
            kind!~"failed|subtasks failed|subtasks lost|lost|abandoned",
            kind!~"hanging|subtasks hanging",
            kind!~"blocked|crashing",
            kind!~"not planned|not published|unconfirmed|not started|stranded|no host",
            kind!~"missed|restored|late|replaced|never sent|expired|unclaimed|unrecorded"
          })
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "jobguard reports a problem: {{ $labels.kind }}"
          description: "jobguard status says what is wrong, and what to do."

      - alert: JobguardJobSlower
        expr: max without (instance) (jobguard_schedule_trouble{state="slower"}) == 1
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.schedule }} takes at least twice as long as last month"
          description: "The job's page in the web UI shows the last 90 days."

      - alert: JobguardJobPausedForLong
        expr: min without (instance) (jobguard_schedule_paused) == 1
        for: 1d
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.schedule }} has been paused for a day"
          description: "jobguard schedules list says by whom and why."

      # For a job whose result you rely on, also say how old its last success may be:
      #
      # - alert: DigestTooOld
      #   expr: time() - max without (instance) (jobguard_schedule_last_success_timestamp_seconds{schedule="digest"}) > 26 * 3600
