# Alert rules for Prometheus. Every metric is on the page "Metrics, logs and alerts" of the manual, with what to do when
# its alert fires. `severity` is what you route by: `page` wakes somebody, `ticket` can wait for the morning.
groups:
  - name: redlock-fifo
    rules:
      - alert: LockLeaseLost
        expr: sum by (job, cause) (increase(redlock_fifo_leases_lost_total[5m])) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }} lost a lease while it worked: {{ $labels.cause }}"
          description: "Find the event `lease lost` in its log. The fields `cause`, `overdue_ms` and `faults` say why."

      - alert: LockWithoutQuorum
        expr: sum by (job) (increase(redlock_fifo_refusals_total{reason="no_quorum"}[5m])) > 0
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }} gets no lock: too few nodes answer"
          description: "Count the nodes that are down or started less than `restart_grace` ago."

      - alert: LockNodeUnreachable
        expr: sum by (job, node) (redlock_fifo_node_connections) == 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "no process of {{ $labels.job }} reaches the node {{ $labels.node }}"
          description: "With three nodes, the next failure stops all locks."

      - alert: LockNodeFailedOver
        expr: sum by (job, node) (increase(redlock_fifo_failovers_total[5m])) > 0
        labels:
          severity: ticket
        annotations:
          summary: "the node {{ $labels.node }} of {{ $labels.job }} has a new primary, and new locks may pause"
          description: "Find the event `failover` in the log. Its field `resumes_in_ms` says when locks resume."

      - alert: LockClientStopped
        expr: sum by (job, instance) (increase(redlock_fifo_refusals_total{reason="stopped"}[5m])) > 0
        labels:
          severity: page
        annotations:
          summary: "a lock client of {{ $labels.instance }} is dead: its runtime has ended"
          description: "None of its leases is renewed. Restart the process; make the client on a runtime that lasts."

      - alert: LockRenewalsLate
        expr: >-
          sum by (job) (rate(redlock_fifo_renewal_margin_ratio_bucket{le="0.33"}[10m]))
          / sum by (job) (rate(redlock_fifo_renewal_margin_ratio_count[10m])) > 0.05
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }} renews one lease in twenty with less than a third of it left"
          description: "The next delay costs leases. Look for slow nodes, or for calls that block the runtime."

      - alert: LockOnBareQuorum
        expr: sum by (job) (redlock_fifo_bare_quorum_holders) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }} has held leases for 15 minutes that one more fault of a node may end"
          description: "`redlock-fifo show NAME` tells which node lacks the lease."

      - alert: LockLineTooLong
        expr: >-
          sum by (job) (increase(redlock_fifo_refusals_total{reason=~"timed_out|queue_full"}[10m])) > 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "callers of {{ $labels.job }} give up before it is their turn"
          description: "There is more work than one holder at a time can do, or a holder hangs: `redlock-fifo top`."

      - alert: LockGrantsUnpolled
        expr: sum by (job) (increase(redlock_fifo_unpolled_grants_total[15m])) > 3
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }} lets its turns pass, and each makes the whole line wait"
          description: "The event `granted, but nobody took it` names the lock. Poll the future, or drop it."
