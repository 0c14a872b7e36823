# Alert rules for Prometheus. The manual's page "Operating" explains the metrics. Route by `severity`: `page` should
# wake someone, and `ticket` can wait until morning. Scrape at least every 30 seconds.
#
# Where a rule on an increase has a `for`, its range is shorter than the `for`. Otherwise one event would fire it.
groups:
  - name: redlock-fifo
    rules:
      - alert: LockWithoutQuorum
        expr: sum by (job) (increase(redlock_fifo_refusals_total{reason="no_quorum"}[1m])) > 0
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }} cannot acquire locks because too few nodes can vote"
          description: "Find the `locks are unavailable` warning in the log. Its `error` gives the cause."

      - alert: LockNodeUnreachable
        expr: sum by (job, node) (redlock_fifo_node_connections) == 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }} cannot reach the node {{ $labels.node }}"
          description: "Restore the node. The `node not reachable` warning in the log gives the cause."

      - alert: LockClientStopped
        expr: sum by (job, instance) (increase(redlock_fifo_refusals_total{reason="stopped"}[5m])) > 0
        labels:
          severity: page
        annotations:
          summary: "A lock client in {{ $labels.instance }} has stopped, and all its requests fail"
          description: "Restart the process. Create the client on a runtime that lives as long as the process."

      - alert: LockLeaseLost
        expr: sum by (job, mode, cause) (increase(redlock_fifo_leases_lost_total[5m])) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }} lost a lease ({{ $labels.mode }}, {{ $labels.cause }})"
          description: "Find the `lease lost` warning in the log, and read `cause`, `overdue_ms` and `faults`."

      - alert: LockWaitersGiveUp
        expr: sum by (job, mode) (increase(redlock_fifo_refusals_total{reason=~"timed_out|queue_full"}[5m])) > 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "Requests from {{ $labels.job }} keep timing out or finding the queue full ({{ $labels.mode }})"
          description: "A holder hangs, or the lock is overloaded. Run `redlock-fifo top` to see the holders."

      # Prometheus 3 stores le="1" as le="1.0". A fraction such as 0.33 has the same spelling in versions 2 and 3.
      - alert: LockRenewalsLate
        expr: >-
          sum by (job) (rate(redlock_fifo_renewal_margin_ratio_bucket{le="0.33"}[5m]))
          / sum by (job) (rate(redlock_fifo_renewal_margin_ratio_count[5m])) > 0.05
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "Over 5% of the renewals in {{ $labels.job }} succeed with less than a third of the lease left"
          description: "Any further delay can cost a lease. Look for slow nodes, or for calls that block the runtime."

      - alert: LockOnBareQuorum
        expr: sum by (job) (redlock_fifo_bare_quorum_holders) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }} holds leases that one more node failure could end"
          description: "Run `redlock-fifo show NAME` to see which node lacks the lease."

      - alert: LockNodeFailedOver
        expr: sum by (job, node) (increase(redlock_fifo_failovers_total[5m])) > 0
        labels:
          severity: ticket
        annotations:
          summary: "The node {{ $labels.node }} has a new primary, so new locks in {{ $labels.job }} may pause"
          description: "If the pause was long, read `recovery` in the log event `locks resume`."
