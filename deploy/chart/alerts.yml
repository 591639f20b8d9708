# Alert rules for Prometheus. They expect one job `quorate…` for each cluster: see docs/monitoring.md.
groups:
  - name: quorate
    rules:
      # This fires unless some replica shows that writes work, so it also covers replicas that are
      # down, and targets that have disappeared from service discovery within the last day.
      - alert: QuorateWritesUnavailable
        expr: |
          (
            group by (job) (last_over_time(up{job=~"quorate.*"}[1d]))
              or group by (job) (last_over_time(quorate_accepts_writes[1d]))
              or absent(last_over_time(up{job=~"quorate.*"}[1d]) or quorate_accepts_writes)
          ) unless on (job) quorate_accepts_writes == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No replica shows that the cluster accepts writes.
          action: >-
            Run `quorate status`. The usual causes are a majority that is down, and full memory or
            disks. If it reports none, check that Prometheus can scrape the replicas.

      - alert: QuorateNotSafeToStop
        expr: max by (job) (quorate_safe_to_stop) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A voter is unavailable, so one more failure may stop the cluster.
          action: Do not stop a replica. Run `quorate status`, which names the voter and what to do.

      - alert: QuorateReplicaDown
        expr: up{job=~"quorate.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          action: Start the replica with its data directory.

      - alert: QuorateReplicaUnhealthy
        expr: quorate_healthy == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports a problem."
          action: Run `quorate status`, which shows the problem and what to do.

      - alert: QuorateLogFailed
        expr: quorate_log_blocked == 1
        labels: {severity: critical}
        annotations:
          summary: "The log of {{ $labels.instance }} failed or cannot grow."
          action: Run `quorate status`. Check the device and its free space.

      - alert: QuorateReplicaLags
        expr: quorate_peer_lag_slots > 1000
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Replica {{ $labels.peer }} is {{ $value }} slots behind."
          action: Do not stop another replica. Check the load and the disk of this one.

      - alert: QuoratePeerDisconnected
        expr: quorate_peer_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no connection to replica {{ $labels.peer }}."
          action: Check the replica, its `peer` address and the network.

      - alert: QuorateCarrierFallback
        expr: quorate_peer_carrier_fallback == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches replica {{ $labels.peer }} over TCP instead of RDMA."
          action: Run `quorate status`, which shows the reason, and `quorate doctor` on both hosts.

      - alert: QuorateFrequentElections
        expr: increase(quorate_leader_changes_total[10m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} observed {{ $value }} leader changes in 10 minutes."
          action: Check the network and the load, or increase the election timeout.

      - alert: QuorateDiskNearlyFull
        expr: quorate_disk_available_bytes / quorate_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left."
          action: Free disk space. A full disk stops writes at this replica.

      - alert: QuorateMemoryNearLimit
        expr: quorate_store_bytes / (quorate_store_max_bytes > 0) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The data takes {{ $value | humanizePercentage }} of maxmemory."
          action: Delete keys, or raise the limit with `CONFIG SET maxmemory`.

      - alert: QuorateClockSkew
        expr: abs(quorate_clock_skew_seconds) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value }} seconds."
          action: Check the time synchronization of the machine.

      - alert: QuorateTimeAhead
        expr: max by (job) (quorate_time_skew_seconds) > 5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Replicated time is {{ $value }} seconds ahead of the clocks, so keys expire early."
          action: Check that the clocks are right, then run `quorate reset-time`.

      - alert: QuorateConnectionsRejected
        expr: increase(quorate_client_connections_rejected_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects clients at its connection limit."
          action: Find clients that leak connections, or raise `connections_max`.

      - alert: QuorateCertificateExpires
        expr: quorate_certificate_expiry_time_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate in {{ $labels.key }} of {{ $labels.instance }} expires within 14 days."
          action: Renew it. The replica loads the new files without a restart.

      - alert: QuorateUsersDiffer
        expr: max by (job) (quorate_users_differ) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The replicas have different users.
          action: Give all the same file, and send each `ACL LOAD`.

      # The metric restarts at 0 with its replica, so look back. A cluster without any backup in the
      # last week is assumed not to have scheduled ones.
      - alert: QuorateBackupStale
        expr: time() - max by (job) (max_over_time(quorate_backup_last_success_time_seconds[7d]) > 0) > 26 * 3600
        labels: {severity: warning}
        annotations:
          summary: The last successful backup is more than 26 hours old.
          action: Check the job that runs `quorate backup`.
