# Prometheus alert rules. They expect one scrape job per cluster, with a name that starts with
# `quorate`. See docs/operating/monitoring.md.
groups:
  - name: quorate
    rules:
      # This fires unless at least one replica reports that writes work, so it also covers replicas
      # that are down, and targets that disappeared from service discovery within the last day.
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
          summary: No replica reports that the cluster accepts writes.
          action: >-
            Run `quorate status`. Usually a majority of replicas is down, memory or disk space has
            run out, or clients cannot connect. If it finds no problem, check that Prometheus can
            scrape the replicas.

      - alert: QuorateNotSafeToStop
        expr: max by (job) (quorate_safe_to_stop) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A voter is unavailable, so one more failure may stop the cluster.
          action: Do not stop any replica. Run `quorate status` to see which voter it is and what to do.

      - alert: QuorateReplicaDown
        expr: up{job=~"quorate.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not responding."
          action: Start the replica with its existing data directory.

      - alert: QuorateReplicaUnhealthy
        expr: quorate_healthy == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports a problem."
          action: Run `quorate status` to see the problem and what to do.

      - alert: QuorateLogFailed
        expr: quorate_log_blocked == 1
        labels: {severity: critical}
        annotations:
          summary: "The log on {{ $labels.instance }} has failed or cannot grow."
          action: Run `quorate status`. Check the disk and its free space.

      - alert: QuorateReplicaLags
        expr: quorate_peer_lag_slots > 1000
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Replica {{ $labels.peer }} is {{ $value }} slots behind."
          action: Do not stop another replica. Check the lagging replica's load and disk.

      - alert: QuoratePeerDisconnected
        expr: quorate_peer_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no connection to replica {{ $labels.peer }}."
          action: Check the replica, its `peer` address and the network.

      - alert: QuorateTransportFallback
        expr: quorate_peer_transport_fallback == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches replica {{ $labels.peer }} over TCP instead of RDMA."
          action: Run `quorate status` to see why, then run `quorate doctor` on both hosts.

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
          summary: "The disk on {{ $labels.instance }} has only {{ $value | humanizePercentage }} free."
          action: Free up disk space. If the disk fills up, this replica cannot write any more.

      - alert: QuorateMemoryNearLimit
        expr: quorate_store_bytes / (quorate_store_max_bytes > 0) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The data set uses {{ $value | humanizePercentage }} of maxmemory."
          action: Delete keys, or raise the limit with `CONFIG SET maxmemory`.

      - alert: QuorateClockSkew
        expr: abs(quorate_clock_skew_seconds) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock on {{ $labels.instance }} is off by {{ $value }} seconds."
          action: Check time synchronization (NTP) on that host.

      - alert: QuorateTimeAhead
        expr: max by (job) (quorate_time_skew_seconds) > 5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Replicated time is {{ $value }} seconds ahead of the clocks, so keys expire early."
          action: Check that the clocks are right, then run `quorate reset-time`.

      - alert: QuorateClientsLockedOut
        expr: quorate_clients_locked_out == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "New client connections to {{ $labels.instance }} keep failing, and none succeeds."
          action: Open that replica's status page, which says why they failed.

      - alert: QuorateConnectionsRejected
        expr: increase(quorate_client_connections_rejected_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached its connection limit and is rejecting clients."
          action: Find clients that leak connections, or raise the limit that the replica's log names.

      - alert: QuorateCertificateExpires
        expr: quorate_certificate_expiry_time_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate in {{ $labels.key }} on {{ $labels.instance }} expires within 14 days."
          action: Renew it. The replica loads the new files without a restart.

      - alert: QuorateUsersDiffer
        expr: max by (job) (quorate_users_differ) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The replicas have different ACL users.
          action: Copy the same users file to every replica, and run `ACL LOAD` on each.

      # The metric resets to 0 when a replica restarts, so we look back a week. If there was no
      # backup at all in that time, we assume that the cluster has no scheduled backups.
      - alert: QuorateBackupStale
        expr: time() - max by (job) (max_over_time(quorate_backup_last_success_time_seconds[7d]) > 0) > 26 * 3600
        labels: {severity: warning}
        annotations:
          summary: The last successful backup is more than 26 hours old.
          action: Check the job that runs `quorate backup`.
