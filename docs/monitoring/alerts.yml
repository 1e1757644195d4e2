# Alerts for Prometheus, on the figures of docs/monitoring.md. Each says why it is worth waking somebody, or only worth a look.
groups:
  # For programs with the library. The alerts for nodes, TenureStoreFailsClaims and TenureHoldOutlasted need the Cargo feature `metrics`.
  # Without it, TenureHoldLost also fires for `max_hold`.
  - name: tenure
    rules:
      - alert: TenureHoldLost
        expr: sum by (job, kind, outcome) (increase(tenure_lost_total{outcome!="max_hold"}[10m])) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }} lost a hold that it was using ({{ $labels.outcome }})"
          reason: A hold that is lost may be somebody else's already. Only what checks fences is safe from the work under it.

      - alert: TenureHoldOutlasted
        expr: sum by (job, kind) (increase(tenure_lost_total{outcome="max_hold"}[1h])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }} held a lock for as long as max_hold allows"
          reason: Whatever holds for so long hangs, has leaked its guard, or was given too little time.

      - alert: TenureRenewalsInDoubt
        expr: sum by (job) (rate(tenure_suspect_total[10m])) > 0.01
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Renewals of {{ $labels.job }} keep failing, though holds were kept so far"
          reason: This is what losses look like some minutes before. The store is slow, or the ttl is too short for it.

      - alert: TenureCommitsUnknown
        expr: sum by (job) (increase(tenure_commits_unknown_total[10m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }} does not know of some commits whether they were carried out"
          reason: Each is all written or not at all, and only resolve says which. Who does not ask may do its work twice, or never.

      - alert: TenureNodeDown
        expr: min by (job, node) (tenure_node_up) == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "The node {{ $labels.node }} does not answer {{ $labels.job }}"
          reason: Holds end within their ttl, and nobody gets new ones. Of a quorum, one more may be too many.

      - alert: TenureNodeSlow
        expr: max by (job, node) (tenure_node_latency_seconds) > 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "The node {{ $labels.node }} takes more than a second to answer {{ $labels.job }}"
          reason: Three attempts to renew have to fit into a ttl. At a sixth of it they no longer do.

      - alert: TenureDegraded
        expr: sum by (job, outcome) (increase(tenure_degraded_total[10m])) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }} goes on with less than its lock ({{ $labels.outcome }})"
          reason: Somebody else may be at work at the same time. It was chosen, but it should not last.

      - alert: TenureStoreFailsClaims
        expr: sum by (job) (rate(tenure_failed_total{outcome="store"}[5m])) > 0.1 * sum by (job) (rate(tenure_acquired_total[5m]))
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "The store fails more than a tenth of what {{ $labels.job }} acquires"
          reason: Work that needs a lock is not done, or done late.

      # It counts the waits beyond a bucket's bound: 30 s in `Metrics::SECONDS`, 33.6 s in `client.metrics()`. histogram_quantile
      # would guess, and take waits of 17 s for waits of 33 s. The last line is for exporters that make summaries.
      - alert: TenureWaitsLong
        expr: >-
          sum by (job) (rate(tenure_wait_seconds_bucket{le="+Inf"}[10m])
            - ignoring (le) rate(tenure_wait_seconds_bucket{le=~"30|30[.]0|33[.]554432"}[10m]))
          / sum by (job) (rate(tenure_wait_seconds_bucket{le="+Inf"}[10m])) > 0.01
          or max by (job) (tenure_wait_seconds{quantile="0.99"}) > 30
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "One in a hundred of {{ $labels.job }} waits for more than 30 s"
          reason: Holds are too long or too many. Thirty seconds is a default ttl, so a crashed holder may be behind it, too.

      - alert: TenureEventsDropped
        expr: sum by (job) (increase(tenure_events_dropped_total[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "The on_event callback of {{ $labels.job }} misses events"
          reason: Whatever is built on the events (an audit log, a page) has gaps. Locks are not concerned.

  # For `tenure exporter`.
  - name: tenure-exporter
    rules:
      # A target counts as an exporter if it had tenure_store_up in the last week, so the job may have any name. The second half is for
      # a job whose last exporter is no longer among the targets, so it fires for a day after you remove that one.
      - alert: TenureExporterDown
        expr: >-
          group by (job, instance) (up == 0 and on (job, instance) max_over_time(tenure_store_up[1w]))
          or on (job) (group by (job) (max_over_time(tenure_store_up[1d])) unless on (job) tenure_store_up)
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "An exporter of {{ $labels.job }} does not answer{{ with $labels.instance }} at {{ . }}{{ end }}"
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
          reason: Seen from outside of all programs, and so also where these tell nothing.

      - alert: TenureWaitsForOneHolder
        expr: tenure_lock_oldest_wait_seconds > 600 and tenure_lock_oldest_hold_seconds > 600
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.lock }} has been held and waited for for more than ten minutes"
          reason: Its holder may hang, or it is a lease that nobody has released. `tenure show` says who it is.

      - alert: TenureExporterSeesNotAll
        expr: group by (instance) (tenure_store_locks_unread > 0 or tenure_store_lists_locks == 0)
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "The exporter at {{ $labels.instance }} cannot read some locks"
          reason: Its figures leave them out. `tenure ls` says why.

      # No `for`: each success sets the metric to 0, so a job that fails in every other minute would never fire.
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
          reason: No machine has started it, or an earlier run hangs. If that is intended, run `tenure jobs pause` or `tenure jobs forget`.

      - alert: TenureJobsUnread
        expr: tenure_store_jobs_unread > 0 or tenure_store_lists_jobs == 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "The exporter at {{ $labels.instance }} cannot read all jobs"
          reason: No alert fires if these jobs fail. `tenure jobs` says why. If you have no jobs, give the exporter `--disable jobs`.
