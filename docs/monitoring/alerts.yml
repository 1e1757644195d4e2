# Alerts for Prometheus, based on the metrics in docs/metrics.md. Each says why it's worth a page, or just a ticket.
groups:
  # For programs that use the library. The node alerts, TenureStoreFailsClaims and TenureHoldOutlasted need the `metrics` Cargo feature.
  # Without it, TenureHoldLost also fires for `max_hold`.
  - name: tenure
    rules:
      - alert: TenureHoldLost
        expr: sum by (job, kind, outcome) (increase(tenure_lost_total{outcome!="max_hold"}[10m])) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }} lost a lock that it was using ({{ $labels.outcome }})"
          reason: Another process may already hold the lock. Only resources that check fencing tokens are safe from the old holder's writes.

      - alert: TenureHoldOutlasted
        expr: sum by (job, kind) (increase(tenure_lost_total{outcome="max_hold"}[1h])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }} held a lock until max_hold ran out"
          reason: The holder is hung, has leaked its guard, or needs a longer max_hold.

      - alert: TenureRenewalsInDoubt
        expr: sum by (job) (rate(tenure_suspect_total[10m])) > 0.01
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Lock renewals keep failing in {{ $labels.job }}, though no lock has been lost so far"
          reason: This often comes a few minutes before locks are lost. The store is slow, or the TTL is too short for it.

      - alert: TenureCommitsUnknown
        expr: sum by (job) (increase(tenure_commits_unknown_total[10m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }} doesn't know whether some commits went through"
          reason: Each commit wrote everything or nothing, and only `resolve` can tell which. Without that call, the work may be done twice or never.

      - alert: TenureNodeDown
        expr: min by (job, node) (tenure_node_up) == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Node {{ $labels.node }} isn't responding to {{ $labels.job }}"
          reason: Held locks expire within their TTL, and no new ones are granted. In a quorum, one more failed node may be too many.

      - alert: TenureNodeSlow
        expr: max by (job, node) (tenure_node_latency_seconds) > 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Node {{ $labels.node }} takes more than a second to respond to {{ $labels.job }}"
          reason: Three renewal attempts have to fit within the TTL. They no longer do once latency reaches a sixth of it.

      - alert: TenureDegraded
        expr: sum by (job, outcome) (increase(tenure_degraded_total[10m])) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }} is running on its fallback instead of the real lock ({{ $labels.outcome }})"
          reason: Another process may be doing the same work concurrently. The fallback is deliberate, but it shouldn't last.

      - alert: TenureStoreFailsClaims
        expr: sum by (job) (rate(tenure_failed_total{outcome="store"}[5m])) > 0.1 * sum by (job) (rate(tenure_acquired_total[5m]))
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "Store failures exceed a tenth of the successful acquisitions in {{ $labels.job }}"
          reason: Work that needs a lock is being skipped or delayed.

      # This counts the waits above a bucket boundary: 30 s in `Metrics::SECONDS`, 33.6 s in `client.metrics()`. histogram_quantile
      # would interpolate, and mistake 17 s waits for 33 s waits. The last line is for exporters that emit summaries.
      - alert: TenureWaitsLong
        expr: >-
          sum by (job) (rate(tenure_wait_seconds_bucket{le="+Inf"}[10m])
            - ignoring (le) rate(tenure_wait_seconds_bucket{le=~"30|30[.]0|33[.]554432"}[10m]))
          / sum by (job) (rate(tenure_wait_seconds_bucket{le="+Inf"}[10m])) > 0.01
          or max by (job) (tenure_wait_seconds{quantile="0.99"}) > 30
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "More than 1% of lock waits in {{ $labels.job }} take over 30 s"
          reason: Locks are held too long or contended too heavily. The default TTL is also 30 s, so a crashed holder may be the cause.

      - alert: TenureEventsDropped
        expr: sum by (job) (increase(tenure_events_dropped_total[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "The on_event callback in {{ $labels.job }} is missing events"
          reason: Anything built on the events, such as an audit log or a dashboard, has gaps. Locks aren't affected.

  # For `tenure exporter`.
  - name: tenure-exporter
    rules:
      # A target counts as an exporter if it reported tenure_store_up in the last week, so the job can have any name. The second half
      # covers a job whose last exporter is no longer a target, so it fires for a day after you remove that exporter.
      - alert: TenureExporterDown
        expr: >-
          group by (job, instance) (up == 0 and on (job, instance) max_over_time(tenure_store_up[1w]))
          or on (job) (group by (job) (max_over_time(tenure_store_up[1d])) unless on (job) tenure_store_up)
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "An exporter in {{ $labels.job }} isn't responding{{ with $labels.instance }} at {{ . }}{{ end }}"
          reason: Without it, no alert fires for a store that is down, or for a job that fails or is overdue.

      # tenure_store_up stays 1 if SQLite or a quorum's Postgres nodes refuse writes, or if Redis is out of memory and the exporter lacks
      # `+info`. For a quorum, refused writes only count if half of the nodes or more refuse them, even with a higher `votes=` or with
      # other nodes down.
      - alert: TenureStoreDown
        expr: min by (instance) (tenure_store_up) == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "The exporter at {{ $labels.instance }} cannot read its store"
          reason: The exporter checks the store independently of your programs, so this fires even if they report nothing.

      - alert: TenureWaitsForOneHolder
        expr: tenure_lock_oldest_wait_seconds > 600 and tenure_lock_oldest_hold_seconds > 600
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.lock }} has been held, with a waiter in its queue, for more than ten minutes"
          reason: The holder may be hung, or it may be a lease that nobody released. `tenure show` tells you who holds it.

      - alert: TenureExporterSeesNotAll
        expr: group by (instance) (tenure_store_locks_unread > 0 or tenure_store_lists_locks == 0)
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "The exporter at {{ $labels.instance }} cannot read some locks"
          reason: Its metrics leave those locks out. `tenure ls` tells you why.

      # No `for`: each success sets the metric to 0, so a job that fails every other minute would never fire.
      - alert: TenureJobFailed
        expr: max by (instance, name) (max_over_time(tenure_job_failed[5m])) == 1
        labels: { severity: ticket }
        annotations:
          summary: "The job {{ $labels.name }} failed"
          reason: A run ended with an error, or its machine died. `tenure jobs history` shows the machine and the cause.

      - alert: TenureJobOverdue
        expr: max by (instance, name) (tenure_job_overdue) == 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "The job {{ $labels.name }} is overdue"
          reason: No machine has started it, or an earlier run is hung. If that's intended, run `tenure jobs pause` or `tenure jobs forget`.

      - alert: TenureJobMissesSlots
        expr: max by (instance, name) (tenure_job_missing_slots) == 1
        labels: { severity: ticket }
        annotations:
          summary: "The job {{ $labels.name }} keeps missing slots"
          reason: Its runs may take longer than its period. `tenure jobs history` shows the cause of each gap.

      - alert: TenureJobNameConflict
        expr: max by (instance, name) (tenure_job_name_conflict) == 1
        labels: { severity: ticket }
        annotations:
          summary: "The job {{ $labels.name }} has a name conflict"
          reason: Two applications share it, or its line also runs under another name. `tenure jobs --check` says which.

      - alert: TenureNoJobs
        expr: tenure_store_jobs + tenure_store_jobs_unread == 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "The exporter at {{ $labels.instance }} sees no jobs"
          reason: It may be reading the wrong store, or the store has lost its data. If you have no jobs, pass `--disable jobs` to the exporter.

      - alert: TenureJobSlow
        expr: max by (instance, name) (tenure_job_slow) == 1
        labels: { severity: ticket }
        annotations:
          summary: "The job {{ $labels.name }} is taking too long"
          reason: Its attempt is over --warn-after and still running. `tenure jobs logs` shows its output, and `tenure jobs stop` ends it.

      - alert: TenureJobsUnread
        expr: tenure_store_jobs_unread > 0 or tenure_store_lists_jobs == 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "The exporter at {{ $labels.instance }} cannot read all jobs"
          reason: No alert fires if those jobs fail. `tenure jobs` tells you why they are unreadable. If you have no jobs, pass `--disable jobs` to the exporter.

      # Ephemeral machines are expected to disappear. `for` allows for a reboot.
      - alert: TenureMachineDown
        expr: max by (instance, host, application, file) (tenure_machine_up == 0 unless tenure_machine_ephemeral == 1) == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "tenure cron isn't running {{ $labels.file }} on {{ $labels.host }}"
          reason: Its --each-host jobs aren't running, and the other jobs have one machine fewer. If you retired the host, run `tenure machines forget`.

      # `for` allows for a rollout.
      - alert: TenureCrontabDiffers
        expr: max by (instance, host, application, file) (tenure_machine_crontab_differs) == 1
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "The crontab {{ $labels.file }} on {{ $labels.host }} differs from the others of its application"
          reason: It missed a deployment or failed to reload, so it may be running outdated commands. `tenure machines` shows each crontab's digest.

      - alert: TenureMachinesUnread
        expr: tenure_store_lists_machines == 0 unless tenure_store_lists_jobs == 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "The exporter at {{ $labels.instance }} cannot list the machines"
          reason: No alert fires if a daemon dies. `tenure machines` tells you why. If you don't use `tenure cron`, pass `--disable machines` to the exporter.
