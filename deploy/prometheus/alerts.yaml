# Prometheus alerts; docs/alerts.md has the runbooks. Each rate window is shorter than the alert's
# `for` duration, so that a brief spike does not fire the alert after it has ended.
# The label malachi_cluster separates clusters that share a Prometheus.
#
# The rules work with OTLP and with scraping, at intervals of up to a minute. OTLP does not mark the
# end of a series, so windows of 90s keep a dead broker's last values from firing an alert. No rule
# needs `up`, but where it exists, it also reveals the targets that have never answered.
groups:
  - name: malachi
    rules:
      - alert: MalachiClusterDown
        # A silent cluster is remembered for an hour. If no other cluster is ready, the alert then
        # fires again without the label.
        expr: >-
          group by (malachi_cluster) (last_over_time(malachi_ready_ratio{malachi_cluster!=""}[1h])
          or up{job="malachi"} or last_over_time(up{job="malachi", malachi_cluster!=""}[1h]))
          unless on (malachi_cluster) (malachi_ready_ratio == 1 and last_over_time(malachi_ready_ratio[90s]))
          or on () absent(malachi_ready_ratio == 1 and last_over_time(malachi_ready_ratio[90s]))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No broker is ready"
          runbook: docs/alerts.md#malachiclusterdown
      - alert: MalachiBrokerDown
        # A live broker reports itself as online, even if it is cut off from its peers.
        expr: >-
          up{job="malachi"} == 0
          or (max by (malachi_cluster, broker, broker_name) (last_over_time(malachi_broker_online[90s])) == 0
          unless on (malachi_cluster) up{job="malachi"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.broker_name $labels.instance }} is down"
          runbook: docs/alerts.md#malachibrokerdown
      - alert: MalachiBrokerMissing
        expr: >-
          max by (malachi_cluster) (last_over_time(malachi_brokers_offline[90s])) > 0
          unless max by (malachi_cluster) (last_over_time(malachi_brokers_offline[90s]))
          <= count by (malachi_cluster) (up{job="malachi"} == 0
          or (max by (malachi_cluster, broker, broker_name) (last_over_time(malachi_broker_online[90s])) == 0
          unless on (malachi_cluster) up{job="malachi"}))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} brokers are offline"
          runbook: docs/alerts.md#malachibrokermissing
      - alert: MalachiBrokerNotReady
        expr: malachi_ready_ratio == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          runbook: docs/alerts.md#malachibrokernotready
      - alert: MalachiStorageFailed
        expr: malachi_storage_failed_ratio == 1
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} has failed"
          runbook: docs/alerts.md#malachistoragefailed
      - alert: MalachiRangesBlocked
        expr: sum by (malachi_cluster) (last_over_time(malachi_ranges_blocked[90s])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} ranges are not accepting writes"
          runbook: docs/alerts.md#malachirangesblocked
      - alert: MalachiNoLeader
        expr: last_over_time(malachi_metadata_leaderless[90s]) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} metadata shards have no leader according to {{ $labels.instance }}"
          runbook: docs/alerts.md#malachinoleader
      - alert: MalachiWritesFail
        expr: sum by (malachi_cluster) (rate(malachi_produce_batches_total{outcome=~"NO_QUORUM|RANGE_BLOCKED|OVERLOADED|DISK_FULL|STORAGE_FAILED|UNAVAILABLE|INTERNAL"}[3m])) / sum by (malachi_cluster) (rate(malachi_produce_batches_total{outcome=~"ok|NO_QUORUM|RANGE_BLOCKED|OVERLOADED|DISK_FULL|STORAGE_FAILED|UNAVAILABLE|INTERNAL"}[3m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of produced batches are failing"
          runbook: docs/alerts.md#malachiwritesfail
      - alert: MalachiCopiesMissing
        expr: sum by (malachi_cluster) (last_over_time(malachi_segments_short[90s])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} segments are under-replicated"
          runbook: docs/alerts.md#malachicopiesmissing
      - alert: MalachiRedundancyLow
        expr: max by (malachi_cluster) (sum by (malachi_cluster, instance) (last_over_time(malachi_redundancy_improvable[90s]))) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} Raft groups and segments are less redundant than the live brokers allow"
          runbook: docs/alerts.md#malachiredundancylow
      - alert: MalachiJobPanics
        # The second term covers a job that has panicked before its first scrape.
        expr: >-
          increase(malachi_job_panics_total[15m]) > 0
          or (malachi_job_panics_total > 0 unless last_over_time(malachi_job_panics_total[1h] offset 15m))
        labels: {severity: warning}
        annotations:
          summary: "The background job {{ $labels.name }} has panicked on {{ $labels.instance }}"
          runbook: docs/alerts.md#malachijobpanics
      - alert: MalachiMemoryBudgetExhausted
        expr: increase(malachi_admission_shortages_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks memory for {{ $labels.budget }}"
          runbook: docs/alerts.md#malachimemorybudgetexhausted
      - alert: MalachiConnectionsRefused
        expr: increase(malachi_client_connections_refused_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses new connections"
          runbook: docs/alerts.md#malachiconnectionsrefused
      - alert: MalachiQuorumSlow
        expr: histogram_quantile(0.99, sum by (malachi_cluster, le) (rate(malachi_quorum_wait_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 quorum latency is {{ $value | humanizeDuration }}"
          runbook: docs/alerts.md#malachiquorumslow
      - alert: MalachiDiskFull
        expr: malachi_disk_full_ratio == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          runbook: docs/alerts.md#malachidiskfull
      - alert: MalachiDiskFillsSoon
        expr: malachi_disk_left_seconds < 86400
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full in {{ $value | humanizeDuration }}"
          runbook: docs/alerts.md#malachidiskfillssoon
      - alert: MalachiBucketBehind
        expr: max by (malachi_cluster) (last_over_time(malachi_tier_oldest_waiting_seconds[90s])) > 14400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Uploads are {{ $value | humanizeDuration }} behind"
          runbook: docs/alerts.md#malachibucketbehind
      - alert: MalachiBackupOld
        # The automatic backup interval is at most an hour.
        expr: max by (malachi_cluster) (last_over_time(malachi_tier_backup_age_seconds[90s])) > 4500
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A restore could lack the last {{ $value | humanizeDuration }}"
          runbook: docs/alerts.md#malachibackupold
      - alert: MalachiUploadBacklogGrows
        # The backlog grows by whole segments, so some samples are 0.
        expr: quantile_over_time(0.5, malachi_tier_backlog_growth_bytes_per_second[10m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The upload backlog of {{ $labels.instance }} grows by {{ $value | humanize1024 }}B/s"
          runbook: docs/alerts.md#malachiuploadbackloggrows
      - alert: MalachiBucketFails
        expr: sum by (malachi_cluster, operation, outcome) (rate(malachi_bucket_request_duration_seconds_count{outcome=~"denied|no_bucket|throttled|unavailable|corrupt"}[5m])) / ignoring (outcome) group_left sum by (malachi_cluster, operation) (rate(malachi_bucket_request_duration_seconds_count[5m])) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of {{ $labels.operation }} requests to a bucket fail with {{ $labels.outcome }}"
          runbook: docs/alerts.md#malachibucketfails
      - alert: MalachiObjectsMissing
        expr: sum by (malachi_cluster) (last_over_time(malachi_tier_missing[90s])) > 0
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} objects are missing from the bucket"
          runbook: docs/alerts.md#malachiobjectsmissing
      - alert: MalachiBackupIncomplete
        expr: sum by (malachi_cluster) (last_over_time(malachi_tier_failing_backups[90s])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} metadata objects cannot be backed up"
          runbook: docs/alerts.md#malachibackupincomplete
      - alert: MalachiAdoptionFails
        # After a change of leader, two brokers can report the same topics.
        expr: max by (malachi_cluster) (last_over_time(malachi_tier_failing_adoptions[90s])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The adoption of {{ $value }} restored or undeleted topics is failing"
          runbook: docs/alerts.md#malachiadoptionfails
      - alert: MalachiCompactionFails
        expr: sum by (malachi_cluster) (last_over_time(malachi_compaction_failing_topics[90s])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Compaction or erasure is failing in {{ $value }} topics"
          runbook: docs/alerts.md#malachicompactionfails
      - alert: MalachiCompactionBehind
        expr: max by (malachi_cluster) (last_over_time(malachi_compaction_lag_seconds[90s])) > 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A compaction pass has been due for {{ $value | humanizeDuration }}"
          runbook: docs/alerts.md#malachicompactionbehind
      - alert: MalachiErasureIncomplete
        expr: max by (malachi_cluster) (last_over_time(malachi_erasure_oldest_incomplete_seconds[90s])) > 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "An erasure is incomplete after {{ $value | humanizeDuration }}"
          runbook: docs/alerts.md#malachierasureincomplete
      - alert: MalachiErasureFailed
        # The second term covers a search that has failed before its broker's first scrape.
        expr: >-
          sum by (malachi_cluster) (increase(malachi_erasure_failures_total[1h]) > 0
          or (malachi_erasure_failures_total > 0 unless last_over_time(malachi_erasure_failures_total[1h] offset 1h)))
        labels: {severity: warning}
        annotations:
          summary: "An erasure has failed, and may have left records of its key"
          runbook: docs/alerts.md#malachierasurefailed
      - alert: MalachiDeletionHeld
        expr: max by (malachi_cluster) (last_over_time(malachi_retention_held_topics[90s])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An unconfirmed change that deletes records is held in {{ $value }} topics"
          runbook: docs/alerts.md#malachideletionheld
      - alert: MalachiDrainStuck
        # The records are discarded after an hour, or sooner with a short delete_grace.
        expr: max by (malachi_cluster) (last_over_time(malachi_tier_oldest_drain_seconds[90s])) > 120
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A deleted topic is still being uploaded after {{ $value | humanizeDuration }}"
          runbook: docs/alerts.md#malachidrainstuck
      - alert: MalachiTransactionStuck
        expr: max by (malachi_cluster) (last_over_time(malachi_transactions_oldest_commit_seconds[90s])) > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A committed transaction is not published after {{ $value | humanizeDuration }}"
          runbook: docs/alerts.md#malachitransactionstuck
      - alert: MalachiStagingLarge
        expr: max by (malachi_cluster) (last_over_time(malachi_transactions_staged_bytes[90s])) > 8 * 2^30
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Transactions hold {{ $value | humanize1024 }}B of staged records"
          runbook: docs/alerts.md#malachistaginglarge
      - alert: MalachiGroupBehind
        expr: max by (malachi_cluster, topic, group) (last_over_time(malachi_group_lag_seconds[5m])) > 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} is {{ $value | humanizeDuration }} behind in {{ $labels.topic }}"
          runbook: docs/alerts.md#malachigroupbehind
      - alert: MalachiGroupRecordsExpired
        expr: max by (malachi_cluster, topic, group) (max_over_time(malachi_group_expired_records[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Retention deleted {{ $value }} records of {{ $labels.topic }} before group {{ $labels.group }} committed them"
          runbook: docs/alerts.md#malachigrouprecordsexpired
      - alert: MalachiMirrorStopped
        # The window bridges a change of the topic's coordinator.
        expr: max by (malachi_cluster, topic) (max_over_time(malachi_mirror_stopped[3m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The mirror {{ $labels.topic }} has stopped in {{ $value }} partitions"
          runbook: docs/alerts.md#malachimirrorstopped
      - alert: MalachiMirrorBehind
        # The lag includes the time since a copier's last report, which can be a minute.
        expr: max by (malachi_cluster, topic) (max_over_time(malachi_mirror_lag_seconds[3m])) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The mirror {{ $labels.topic }} is {{ $value | humanizeDuration }} behind its source"
          runbook: docs/alerts.md#malachimirrorbehind
      - alert: MalachiTopicsNotCopied
        # Only a copier sees the source, so this needs its metrics, over OTLP or from --metrics.
        expr: max by (malachi_cluster, instance) (last_over_time(malachi_copier_skipped_topics[90s])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The copier {{ $labels.instance }} cannot copy {{ $value }} of its topics"
          runbook: docs/alerts.md#malachitopicsnotcopied
      - alert: MalachiTableBehind
        # This and the next need the metrics of malachi-iceberg, over OTLP or from --metrics.
        expr: max by (malachi_cluster, instance) (last_over_time(malachi_iceberg_lag_seconds[90s])) > 1800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An Iceberg table of {{ $labels.instance }} is {{ $value | humanizeDuration }} behind its topic"
          runbook: docs/alerts.md#malachitablebehind
      - alert: MalachiTableErasurePending
        # The window bridges a restart of the writer, and keeps the alert for a while if it stays down.
        expr: max by (malachi_cluster) (max_over_time(malachi_iceberg_erasure_age_seconds[10m])) > 3600
        labels: {severity: warning}
        annotations:
          summary: "An Iceberg table may have held erased rows for {{ $value | humanizeDuration }}"
          runbook: docs/alerts.md#malachitableerasurepending
      - alert: MalachiIngestRejectsRecords
        expr: sum by (malachi_cluster, cause) (increase(malachi_ingest_rejected_records_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Brokers left out records of log shippers ({{ $labels.cause }})"
          runbook: docs/alerts.md#malachiingestrejectsrecords
      - alert: MalachiIngestRefusesRequests
        # Anyone who reaches the port can cause a denial, so denials count only if they continue.
        expr: >-
          sum by (malachi_cluster, cause) (increase(malachi_ingest_refused_requests_total{cause!~"temporary|denied"}[15m])) > 0
          or (sum by (malachi_cluster, cause) (increase(malachi_ingest_refused_requests_total{cause="denied"}[5m])) > 0
          and sum by (malachi_cluster, cause) (increase(malachi_ingest_refused_requests_total{cause="denied"}[10m] offset 5m)) > 0)
        labels: {severity: warning}
        annotations:
          summary: "Brokers refused requests of log shippers ({{ $labels.cause }})"
          runbook: docs/alerts.md#malachiingestrefusesrequests
      - alert: MalachiClockWrong
        expr: malachi_clock_trusted_ratio == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} disagrees with the others"
          runbook: docs/alerts.md#malachiclockwrong
      - alert: MalachiCertificateEnds
        expr: malachi_tls_certificate_end_seconds - time() < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/alerts.md#malachicertificateends
      - alert: MalachiAccessNotEnforced
        expr: max by (malachi_cluster, mode) (last_over_time(malachi_access_mode{mode!="enforce"}[90s])) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The access mode is {{ $labels.mode }}, so every caller can read and delete topics"
          runbook: docs/alerts.md#malachiaccessnotenforced
