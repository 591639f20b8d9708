# promtool test rules deploy/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: one replica that accepts writes is enough, and the alert waits out an election
    interval: 15s
    input_series:
      - {series: 'up{job="quorate", instance="a"}', values: 1x12}
      - {series: 'quorate_accepts_writes{job="quorate", instance="a"}', values: 1 0 0 0 0 0 0 0 0 0}
      - {series: 'quorate_accepts_writes{job="quorate", instance="b"}', values: 1 1 1 1 0 1 0 0 0 0}
    alert_rule_test:
      - {eval_time: 45s, alertname: QuorateWritesUnavailable}
      - {eval_time: 105s, alertname: QuorateWritesUnavailable}
      - eval_time: 120s
        alertname: QuorateWritesUnavailable
        exp_alerts: &outage
          - exp_labels: {severity: critical, job: quorate}
            exp_annotations: &outage_text
              summary: No replica reports that the cluster accepts writes.
              action: >-
                Run `quorate status`. Usually a majority of replicas is down, memory or disk space
                has run out, or clients cannot connect. If it finds no problem, check that
                Prometheus can scrape the replicas.

  - name: all replicas are down, and never were up
    interval: 15s
    input_series:
      - {series: 'up{job="quorate", instance="a"}', values: 0x8}
    alert_rule_test:
      - {eval_time: 1m, alertname: QuorateWritesUnavailable, exp_alerts: *outage}

  - name: one cluster's targets disappear while another cluster is healthy
    interval: 1m
    input_series:
      - {series: 'up{job="quorate", instance="a"}', values: 1 1 stale}
      - {series: 'quorate_accepts_writes{job="quorate", instance="a"}', values: 1 1 stale}
      - {series: 'up{job="quorate-other", instance="b"}', values: 1x60}
      - {series: 'quorate_accepts_writes{job="quorate-other", instance="b"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 1m, alertname: QuorateWritesUnavailable}
      - {eval_time: 50m, alertname: QuorateWritesUnavailable, exp_alerts: *outage}

  - name: nothing is scraped at all
    interval: 1m
    input_series:
      - {series: 'up{job="node", instance="a"}', values: 1x5}
    alert_rule_test:
      - eval_time: 2m
        alertname: QuorateWritesUnavailable
        exp_alerts: [{exp_labels: {severity: critical}, exp_annotations: *outage_text}]

  - name: a voter that stays unavailable for longer than a restart
    interval: 1m
    input_series:
      - {series: 'quorate_safe_to_stop{job="quorate", instance="a"}', values: 0 0 1 0x8}
    alert_rule_test:
      - {eval_time: 7m, alertname: QuorateNotSafeToStop}
      - eval_time: 9m
        alertname: QuorateNotSafeToStop
        exp_alerts:
          - exp_labels: {severity: warning, job: quorate}
            exp_annotations:
              summary: A voter is unavailable, so one more failure may stop the cluster.
              action: Do not stop any replica. Run `quorate status` to see which voter it is and what to do.

  - name: a disk with less than a tenth left for five minutes
    interval: 1m
    input_series:
      - {series: 'quorate_disk_available_bytes{instance="a"}', values: 5x10}
      - {series: 'quorate_disk_available_bytes{instance="b"}', values: 15x10}
      - {series: 'quorate_disk_size_bytes{instance="a"}', values: 100x10}
      - {series: 'quorate_disk_size_bytes{instance="b"}', values: 100x10}
    alert_rule_test:
      - {eval_time: 4m, alertname: QuorateDiskNearlyFull}
      - eval_time: 6m
        alertname: QuorateDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: The disk on a has only 5% free.
              action: Free up disk space. If the disk fills up, this replica cannot write any more.

  - name: a store without a limit is never near it
    interval: 1m
    input_series:
      - {series: 'quorate_store_bytes{instance="a"}', values: 95x10}
      - {series: 'quorate_store_bytes{instance="b"}', values: 95x10}
      - {series: 'quorate_store_max_bytes{instance="a"}', values: 100x10}
      - {series: 'quorate_store_max_bytes{instance="b"}', values: 0x10}
    alert_rule_test:
      - eval_time: 6m
        alertname: QuorateMemoryNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: The data set uses 95% of maxmemory.
              action: Delete keys, or raise the limit with `CONFIG SET maxmemory`.

  - name: a certificate with less than 14 days left
    interval: 1m
    input_series:
      - {series: 'quorate_certificate_expiry_time_seconds{instance="a", key="k"}', values: 1209720x5}
    alert_rule_test:
      - {eval_time: 1m, alertname: QuorateCertificateExpires}
      - eval_time: 3m
        alertname: QuorateCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, key: k}
            exp_annotations:
              summary: The certificate in k on a expires within 14 days.
              action: Renew it. The replica loads the new files without a restart.

  - name: replicated time that stays ahead of the clocks
    interval: 1m
    input_series:
      - {series: 'quorate_time_skew_seconds{job="quorate", instance="a"}', values: 0 3600x5}
      - {series: 'quorate_time_skew_seconds{job="quorate", instance="b"}', values: 0x6}
    alert_rule_test:
      - {eval_time: 1m, alertname: QuorateTimeAhead}
      - eval_time: 3m
        alertname: QuorateTimeAhead
        exp_alerts:
          - exp_labels: {severity: critical, job: quorate}
            exp_annotations:
              summary: Replicated time is 3600 seconds ahead of the clocks, so keys expire early.
              action: Check that the clocks are right, then run `quorate reset-time`.

  - name: a link that stays on TCP, and not one that returns to RDMA
    interval: 1m
    input_series:
      - {series: 'quorate_peer_transport_fallback{instance="a", peer="2"}', values: 1x5}
      - {series: 'quorate_peer_transport_fallback{instance="a", peer="3"}', values: 1 1 0x3}
    alert_rule_test:
      - eval_time: 3m
        alertname: QuorateTransportFallback
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, peer: "2"}
            exp_annotations:
              summary: a reaches replica 2 over TCP instead of RDMA.
              action: Run `quorate status` to see why, then run `quorate doctor` on both hosts.

  - name: a backup from any replica counts even after a restart, and a cluster without backups does not alert
    interval: 1h
    input_series:
      - {series: 'quorate_backup_last_success_time_seconds{job="quorate", instance="a"}', values: 0 3600x30}
      - {series: 'quorate_backup_last_success_time_seconds{job="quorate", instance="b"}', values: 0 0 0 10800 0x27}
      - {series: 'quorate_backup_last_success_time_seconds{job="quorate-cache", instance="c"}', values: 0x31}
    alert_rule_test:
      - {eval_time: 28h, alertname: QuorateBackupStale}
      - eval_time: 30h
        alertname: QuorateBackupStale
        exp_alerts:
          - exp_labels: {severity: warning, job: quorate}
            exp_annotations:
              summary: The last successful backup is more than 26 hours old.
              action: Check the job that runs `quorate backup`.

  - name: a lasting lockout alerts, and a short one does not
    interval: 15s
    input_series:
      - {series: 'quorate_clients_locked_out{instance="a"}', values: 1x8}
      - {series: 'quorate_clients_locked_out{instance="b"}', values: 0 0 0 0 1 1 1 0 0}
    alert_rule_test:
      - eval_time: 90s
        alertname: QuorateClientsLockedOut
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: New client connections to a keep failing, and none succeeds.
              action: Open that replica's status page, which says why they failed.
