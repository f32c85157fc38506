# promtool test rules deploy/prometheus/alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: everything is wrong, and each alert fires
    interval: 1m
    input_series:
      - {series: 'up{job="malachi", instance="a"}', values: '0x120'}
      - {series: 'malachi_ready_ratio{instance="a"}', values: '0x120'}
      - {series: 'malachi_brokers_offline{instance="b"}', values: '2x120'}
      - {series: 'malachi_storage_failed_ratio{instance="a"}', values: '1x120'}
      - {series: 'malachi_ranges_blocked{instance="a"}', values: '1x120'}
      - {series: 'malachi_metadata_leaderless{instance="a"}', values: '1x120'}
      - {series: 'malachi_produce_batches_total{outcome="ok"}', values: '0+100x120'}
      - {series: 'malachi_produce_batches_total{outcome="NO_QUORUM"}', values: '0+5x120'}
      - {series: 'malachi_produce_batches_total{outcome="THROTTLED"}', values: '0+100000x120'}
      - {series: 'malachi_segments_short{instance="a"}', values: '3x120'}
      - {series: 'malachi_redundancy_improvable{instance="a", kind="raft_group"}', values: '2x120'}
      - {series: 'malachi_quorum_wait_seconds_bucket{le="1"}', values: '0+90x120'}
      - {series: 'malachi_quorum_wait_seconds_bucket{le="2.5"}', values: '0+100x120'}
      - {series: 'malachi_quorum_wait_seconds_bucket{le="+Inf"}', values: '0+100x120'}
      - {series: 'malachi_disk_full_ratio{instance="a"}', values: '1x120'}
      - {series: 'malachi_disk_left_seconds{instance="a"}', values: '40000x120'}
      - {series: 'malachi_tier_backup_age_seconds{instance="a"}', values: '20000x120'}
      - {series: 'malachi_tier_oldest_waiting_seconds{instance="a"}', values: '20000x120'}
      - {series: 'malachi_tier_oldest_waiting_seconds{instance="b"}', values: '20000x120'}
      - {series: 'malachi_bucket_request_duration_seconds_count{operation="put", outcome="ok"}', values: '0+1000x120'}
      - {series: 'malachi_bucket_request_duration_seconds_count{operation="delete", outcome="denied"}', values: '0+2x120'}
      - {series: 'malachi_tier_backlog_growth_bytes_per_second{instance="a"}', values: '1000000x114 0 1000000x4'}
      - {series: 'malachi_tier_missing{instance="a"}', values: '1x120'}
      - {series: 'malachi_tier_failing_backups{instance="a"}', values: '1x120'}
      - {series: 'malachi_tier_failing_adoptions{instance="a"}', values: '1x120'}
      - {series: 'malachi_compaction_failing_topics{instance="a"}', values: '1x120'}
      - {series: 'malachi_compaction_lag_seconds{instance="a"}', values: '90000x120'}
      - {series: 'malachi_erasure_oldest_incomplete_seconds{instance="a"}', values: '90000x120'}
      - {series: 'malachi_erasure_failures_total{instance="a"}', values: '_x100 1x19'}
      - {series: 'malachi_retention_held_topics{instance="a"}', values: '1x120'}
      - {series: 'malachi_tier_oldest_drain_seconds{instance="a"}', values: '0x100 60+60x19'}
      - {series: 'malachi_transactions_oldest_commit_seconds{instance="a"}', values: '0x100 60+60x19'}
      - {series: 'malachi_transactions_oldest_commit_seconds{instance="b"}', values: '0x120'}
      - {series: 'malachi_transactions_staged_bytes{instance="a"}', values: '9000000000x120'}
      - {series: 'malachi_group_lag_seconds{topic="orders", group="bills"}', values: '4000x98 stale 4000x20'}
      - {series: 'malachi_group_expired_records{topic="orders", group="bills"}', values: '0x100 90 0x18'}
      - {series: 'malachi_mirror_stopped{topic="orders"}', values: '2x120'}
      - {series: 'malachi_copier_skipped_topics{instance="copier"}', values: '1x120'}
      - {series: 'malachi_iceberg_lag_seconds{instance="writer"}', values: '4000x120'}
      - {series: 'malachi_iceberg_erasure_age_seconds{instance="writer"}', values: '4000x120'}
      - {series: 'malachi_mirror_lag_seconds{topic="orders"}', values: '4000x120'}
      - {series: 'malachi_ingest_rejected_records_total{cause="too_large"}', values: '0x100 1x19'}
      - {series: 'malachi_ingest_refused_requests_total{cause="not_found"}', values: '0x100 1x19'}
      - {series: 'malachi_job_panics_total{instance="a", name="upload"}', values: '_x100 1x19'}
      - {series: 'malachi_admission_shortages_total{instance="a", budget="responses"}', values: '0+1x120'}
      - {series: 'malachi_client_connections_refused_total{instance="a"}', values: '0+1x120'}
      - {series: 'malachi_clock_trusted_ratio{instance="a"}', values: '0x120'}
      - {series: 'malachi_tls_certificate_end_seconds{instance="a"}', values: '100000x120'}
      - {series: 'malachi_access_mode{instance="a", mode="audit"}', values: '1x120'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 110m
        exp_samples:
          - {labels: '{alertname="MalachiAccessNotEnforced"}', value: 1}
          - {labels: '{alertname="MalachiAdoptionFails"}', value: 1}
          - {labels: '{alertname="MalachiBackupIncomplete"}', value: 1}
          - {labels: '{alertname="MalachiBackupOld"}', value: 1}
          - {labels: '{alertname="MalachiBrokerDown"}', value: 1}
          - {labels: '{alertname="MalachiBrokerMissing"}', value: 1}
          - {labels: '{alertname="MalachiBrokerNotReady"}', value: 1}
          - {labels: '{alertname="MalachiBucketBehind"}', value: 1}
          - {labels: '{alertname="MalachiBucketFails"}', value: 1}
          - {labels: '{alertname="MalachiCertificateEnds"}', value: 1}
          - {labels: '{alertname="MalachiClockWrong"}', value: 1}
          - {labels: '{alertname="MalachiClusterDown"}', value: 1}
          - {labels: '{alertname="MalachiCompactionBehind"}', value: 1}
          - {labels: '{alertname="MalachiCompactionFails"}', value: 1}
          - {labels: '{alertname="MalachiConnectionsRefused"}', value: 1}
          - {labels: '{alertname="MalachiCopiesMissing"}', value: 1}
          - {labels: '{alertname="MalachiDeletionHeld"}', value: 1}
          - {labels: '{alertname="MalachiDiskFillsSoon"}', value: 1}
          - {labels: '{alertname="MalachiDiskFull"}', value: 1}
          - {labels: '{alertname="MalachiDrainStuck"}', value: 1}
          - {labels: '{alertname="MalachiErasureFailed"}', value: 1}
          - {labels: '{alertname="MalachiErasureIncomplete"}', value: 1}
          - {labels: '{alertname="MalachiGroupBehind"}', value: 1}
          - {labels: '{alertname="MalachiGroupRecordsExpired"}', value: 1}
          - {labels: '{alertname="MalachiIngestRefusesRequests"}', value: 1}
          - {labels: '{alertname="MalachiIngestRejectsRecords"}', value: 1}
          - {labels: '{alertname="MalachiJobPanics"}', value: 1}
          - {labels: '{alertname="MalachiMemoryBudgetExhausted"}', value: 1}
          - {labels: '{alertname="MalachiMirrorBehind"}', value: 1}
          - {labels: '{alertname="MalachiMirrorStopped"}', value: 1}
          - {labels: '{alertname="MalachiNoLeader"}', value: 1}
          - {labels: '{alertname="MalachiObjectsMissing"}', value: 1}
          - {labels: '{alertname="MalachiQuorumSlow"}', value: 1}
          - {labels: '{alertname="MalachiRangesBlocked"}', value: 1}
          - {labels: '{alertname="MalachiRedundancyLow"}', value: 1}
          - {labels: '{alertname="MalachiStagingLarge"}', value: 1}
          - {labels: '{alertname="MalachiStorageFailed"}', value: 1}
          - {labels: '{alertname="MalachiTableBehind"}', value: 1}
          - {labels: '{alertname="MalachiTableErasurePending"}', value: 1}
          - {labels: '{alertname="MalachiTopicsNotCopied"}', value: 1}
          - {labels: '{alertname="MalachiTransactionStuck"}', value: 1}
          - {labels: '{alertname="MalachiUploadBacklogGrows"}', value: 1}
          - {labels: '{alertname="MalachiWritesFail"}', value: 1}
  - name: all is well, callers make mistakes, and no alert fires
    interval: 1m
    input_series:
      - {series: 'up{job="malachi", instance="a"}', values: '1x120'}
      - {series: 'malachi_ready_ratio{instance="a"}', values: '1x120'}
      - {series: 'malachi_storage_failed_ratio{instance="a"}', values: '0x120'}
      - {series: 'malachi_ranges_blocked{instance="a"}', values: '0x120'}
      - {series: 'malachi_metadata_leaderless{instance="a"}', values: '0x120'}
      - {series: 'malachi_produce_batches_total{outcome="ok"}', values: '0+100x120'}
      - {series: 'malachi_produce_batches_total{outcome="INVALID_RECORD"}', values: '0+5x120'}
      - {series: 'malachi_segments_short{instance="a"}', values: '0x120'}
      - {series: 'malachi_access_mode{instance="a", mode="enforce"}', values: '1x120'}
      - {series: 'malachi_access_mode{instance="a", mode="open"}', values: '0x120'}
      - {series: 'malachi_redundancy_improvable{instance="a", kind="open_segment"}', values: '0x80 40x12 0x27'}
      - {series: 'malachi_quorum_wait_seconds_bucket{le="1"}', values: '0+100x120'}
      - {series: 'malachi_quorum_wait_seconds_bucket{le="2.5"}', values: '0+100x120'}
      - {series: 'malachi_quorum_wait_seconds_bucket{le="+Inf"}', values: '0+100x120'}
      - {series: 'malachi_disk_full_ratio{instance="a"}', values: '0x120'}
      - {series: 'malachi_disk_left_seconds{instance="a"}', values: '31536000x120'}
      - {series: 'malachi_tier_backup_age_seconds{instance="a"}', values: '3700x120'}
      - {series: 'malachi_tier_oldest_waiting_seconds{instance="a"}', values: '3600x120'}
      - {series: 'malachi_bucket_request_duration_seconds_count{operation="put", outcome="ok"}', values: '0+10x120'}
      - {series: 'malachi_bucket_request_duration_seconds_count{operation="put", outcome="not_found"}', values: '0+10x120'}
      - {series: 'malachi_tier_backlog_growth_bytes_per_second{instance="a"}', values: '0x114 1000000x5'}
      - {series: 'malachi_tier_missing{instance="a"}', values: '0x120'}
      - {series: 'malachi_tier_failing_backups{instance="a"}', values: '0x120'}
      - {series: 'malachi_tier_failing_adoptions{instance="a"}', values: '0x120'}
      - {series: 'malachi_compaction_failing_topics{instance="a"}', values: '0x120'}
      - {series: 'malachi_compaction_lag_seconds{instance="a"}', values: '600x120'}
      - {series: 'malachi_erasure_oldest_incomplete_seconds{instance="a"}', values: '600x120'}
      - {series: 'malachi_erasure_failures_total{instance="a"}', values: '0x10 1x109'}
      - {series: 'malachi_retention_held_topics{instance="a"}', values: '0x120'}
      - {series: 'malachi_tier_oldest_drain_seconds{instance="a"}', values: '0x100 60 120 0x17'}
      - {series: 'malachi_transactions_oldest_commit_seconds{instance="a"}', values: '30x120'}
      - {series: 'malachi_transactions_staged_bytes{instance="a"}', values: '2147483648x120'}
      - {series: 'malachi_group_lag_seconds{topic="orders", group="bills"}', values: '5x120'}
      - {series: 'malachi_group_expired_records{topic="orders", group="bills"}', values: '0x120'}
      - {series: 'malachi_mirror_stopped{topic="orders"}', values: '0x120'}
      - {series: 'malachi_copier_skipped_topics{instance="copier"}', values: '0x120'}
      - {series: 'malachi_iceberg_lag_seconds{instance="writer"}', values: '70x120'}
      - {series: 'malachi_iceberg_erasure_age_seconds{instance="writer"}', values: '300x120'}
      - {series: 'malachi_mirror_lag_seconds{topic="orders"}', values: '60x120'}
      - {series: 'malachi_ingest_rejected_records_total{cause="invalid"}', values: '0x10 7x109'}
      - {series: 'malachi_ingest_refused_requests_total{cause="temporary"}', values: '0+5x120'}
      - {series: 'malachi_clock_trusted_ratio{instance="a"}', values: '1x120'}
      - {series: 'malachi_tls_certificate_end_seconds{instance="a"}', values: '1000000x120'}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 110m
        exp_samples: []
  - name: writes fail for a minute, as a broker is killed, and a bucket for five, and no alert fires when that is over
    interval: 15s
    input_series:
      - {series: 'malachi_ready_ratio{instance="a"}', values: '1x40 0x4 1x100'}
      - {series: 'malachi_produce_batches_total{outcome="ok"}', values: '0+1000x40 40000x4 40000+1000x100'}
      - {series: 'malachi_produce_batches_total{outcome="NO_QUORUM"}', values: '0x40 0+500x4 2000x100'}
      - {series: 'malachi_bucket_request_duration_seconds_count{operation="put", outcome="ok"}', values: '0+10x40 400x20 400+10x84'}
      - {series: 'malachi_bucket_request_duration_seconds_count{operation="put", outcome="unavailable"}', values: '0x40 0+50x20 1000x84'}
    promql_expr_test:
      - expr: max_over_time(count(ALERTS{alertstate="firing"})[35m:15s])
        eval_time: 35m
        exp_samples: []
  - name: denied ingestion requests fire an alert only if they continue
    interval: 1m
    input_series:
      - {series: 'malachi_ingest_refused_requests_total{malachi_cluster="once", cause="denied"}', values: '0x10 1x29'}
      - {series: 'malachi_ingest_refused_requests_total{malachi_cluster="always", cause="denied"}', values: '0+1x40'}
    promql_expr_test:
      - expr: count by (malachi_cluster) (max_over_time(ALERTS{alertname="MalachiIngestRefusesRequests"}[40m]))
        eval_time: 40m
        exp_samples:
          - {labels: '{malachi_cluster="always"}', value: 1}
  - name: mirrors alert without a copier and across a change of coordinator, but not after a brief fault
    interval: 1m
    input_series:
      - {series: 'malachi_mirror_lag_seconds{topic="no copier"}', values: '0+60x15'}
      - {series: 'malachi_mirror_lag_seconds{topic="restarted"}', values: '0+60x6 30x8'}
      - {series: 'malachi_mirror_stopped{topic="restarted"}', values: '0x5 1 0x8'}
      - {series: 'malachi_mirror_stopped{topic="moved", instance="a"}', values: '1x10 stale'}
      - {series: 'malachi_mirror_stopped{topic="moved", instance="b"}', values: '_x12 1x3'}
    promql_expr_test:
      - expr: count by (alertname, topic) (max_over_time(ALERTS{alertname=~"MalachiMirror.*", alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MalachiMirrorBehind", topic="no copier"}', value: 1}
          - {labels: '{alertname="MalachiMirrorStopped", topic="moved"}', value: 1}
      - expr: count by (topic) (ALERTS{alertname="MalachiMirrorStopped", alertstate="firing"})
        eval_time: 14m
        exp_samples:
          - {labels: '{topic="moved"}', value: 1}
  - name: a healthy cluster hides no fault of another
    interval: 1m
    input_series:
      - {series: 'up{job="malachi", malachi_cluster="healthy"}', values: '1x30'}
      - {series: 'malachi_ready_ratio{malachi_cluster="healthy"}', values: '1x30'}
      - {series: 'malachi_brokers_offline{malachi_cluster="healthy"}', values: '0x30'}
      - {series: 'malachi_produce_batches_total{malachi_cluster="healthy", outcome="ok"}', values: '0+100000x30'}
      - {series: 'malachi_bucket_request_duration_seconds_count{malachi_cluster="healthy", outcome="ok"}', values: '0+1000x30'}
      - {series: 'up{job="malachi", malachi_cluster="down"}', values: '0x30'}
      - {series: 'up{job="malachi"}', values: '0x30'}
      - {series: 'up{job="malachi", malachi_cluster="no targets"}', values: '1x5 stale'}
      - {series: 'malachi_ready_ratio{malachi_cluster="no targets"}', values: '1x5 stale'}
      - {series: 'up{job="malachi", malachi_cluster="degraded"}', values: '1x30'}
      - {series: 'malachi_ready_ratio{malachi_cluster="degraded"}', values: '1x30'}
      - {series: 'malachi_brokers_offline{malachi_cluster="degraded"}', values: '1x30'}
      - {series: 'malachi_produce_batches_total{malachi_cluster="degraded", outcome="NO_QUORUM"}', values: '0+5x30'}
      - {series: 'malachi_bucket_request_duration_seconds_count{malachi_cluster="degraded", outcome="denied"}', values: '0+5x30'}
    promql_expr_test:
      - expr: count by (alertname, malachi_cluster) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="MalachiBrokerDown"}', value: 1}
          - {labels: '{alertname="MalachiBrokerDown", malachi_cluster="down"}', value: 1}
          - {labels: '{alertname="MalachiBrokerMissing", malachi_cluster="degraded"}', value: 1}
          - {labels: '{alertname="MalachiBucketFails", malachi_cluster="degraded"}', value: 1}
          - {labels: '{alertname="MalachiClusterDown"}', value: 1}
          - {labels: '{alertname="MalachiClusterDown", malachi_cluster="down"}', value: 1}
          - {labels: '{alertname="MalachiClusterDown", malachi_cluster="no targets"}', value: 1}
          - {labels: '{alertname="MalachiWritesFail", malachi_cluster="degraded"}', value: 1}
  - name: over OTLP, which has neither up nor staleness markers, only the faults themselves alert
    interval: 15s
    input_series:
      - {series: 'malachi_ready_ratio{malachi_cluster="silent", instance="a"}', values: '1x4'}
      - {series: 'malachi_ready_ratio{malachi_cluster="dead", instance="a"}', values: '1x40'}
      - {series: 'malachi_brokers_offline{malachi_cluster="dead", instance="a"}', values: '0x4 1x35'}
      - {series: 'malachi_broker_online{malachi_cluster="dead", instance="a", broker_name="b"}', values: '1x4 0x35'}
      - {series: 'malachi_broker_online{malachi_cluster="dead", instance="b", broker_name="b"}', values: '1x4'}
      - {series: 'malachi_ranges_blocked{malachi_cluster="dead", instance="b"}', values: '0x3 1'}
      - {series: 'malachi_metadata_leaderless{malachi_cluster="dead", instance="b"}', values: '0x3 1'}
      - {series: 'malachi_transactions_oldest_commit_seconds{malachi_cluster="dead", instance="b"}', values: '0x3 70'}
      - {series: 'malachi_ready_ratio{malachi_cluster="cut off", instance="a"}', values: '1x40'}
      - {series: 'malachi_brokers_offline{malachi_cluster="cut off", instance="a"}', values: '1x40'}
      - {series: 'malachi_broker_online{malachi_cluster="cut off", instance="a", broker_name="b"}', values: '0x40'}
      - {series: 'malachi_broker_online{malachi_cluster="cut off", instance="b", broker_name="b"}', values: '1x40'}
    promql_expr_test:
      - expr: count by (alertname, malachi_cluster, broker_name) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: &otlp
          - {labels: '{alertname="MalachiBrokerDown", malachi_cluster="dead", broker_name="b"}', value: 1}
          - {labels: '{alertname="MalachiBrokerMissing", malachi_cluster="cut off"}', value: 1}
          - {labels: '{alertname="MalachiClusterDown", malachi_cluster="silent"}', value: 1}
      - expr: count by (alertname, malachi_cluster, broker_name) (max_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples: *otlp
