package main

// The dashboards in this file show replication, buckets and brokers.

const (
	fsyncBuckets   = "malachi_journal_barrier_duration_seconds_bucket"
	bucketRequests = "malachi_bucket_request_duration_seconds_count"
	bucketFailed   = `outcome!~"ok|not_found|exists"`
)

func percentiles(title, buckets string) panel {
	return graph(title, "s", line("p50", quantile(0.5, buckets)), line("p99", quantile(0.99, buckets)))
}

func quorumLatency() panel {
	return percentiles("Write latency (quorum)", rate("malachi_quorum_wait_seconds_bucket"))
}

func failedBucketRequests() panel {
	return graph("Failed bucket requests", "reqps",
		activeLines(eventRate(bucketRequests, bucketFailed), "operation", "outcome"))
}

func brokerGraph(title, unit, metric string) panel {
	return graph(title, unit, brokerLines(gauge(metric)))
}

func durability() dashboard {
	// The follower may be dead, so its name comes from its peers.
	followerLag := sum(gauge("malachi_replica_lag_bytes"), "broker") + " * on (broker) group_left (broker_name) " +
		"topk by (broker) (1, group by (broker, broker_name) (" + gauge("malachi_broker_online") + "))"
	return dashboard{
		name: "durability", title: "durability", description: "Replication, write latency and disks.",
		rows: [][]panel{
			heading("Replication"),
			{
				brokerGraph("Blocked ranges by coordinator", "short", "malachi_ranges_blocked"),
				brokerGraph("Under-replicated segments by reporter", "short", "malachi_segments_short"),
				brokerGraph("Metadata shards without a leader", "short", "malachi_metadata_leaderless"),
			},
			{
				graph("Missing replica bytes", "bytes", line("missing", sum(gauge("malachi_segments_missing_bytes")))),
				graph("Redundancy to be restored", "short",
					highestLines(gauge("malachi_redundancy_improvable"), "kind")).
					describe("Raft groups and segments that are less redundant " +
						"than their policy and the live brokers allow."),
				graph("Brokers and zones that must not fail", "short",
					highestLines(gauge("malachi_redundancy_critical"), "kind")).
					describe("Their failure would stop a Raft group, a range or reads of a segment. " +
						"`malachi cluster status` names them."),
			},
			heading("Latency"),
			{
				quorumLatency(),
				graph("Disk latency (fsync), p99", "s", p99Lines(named(rate(fsyncBuckets)), "broker_name")),
				graph("Follower lag", "bytes", sumLines(followerLag, "broker_name")),
			},
			heading("Brokers"),
			{
				brokerGraph("Failed disks", "short", "malachi_storage_failed_ratio"),
				brokerGraph("Full disks", "short", "malachi_disk_full_ratio"),
				graph("Free disk space by broker", "bytes", lowBrokerLines(gauge("malachi_disk_free_bytes"))),
			},
			{
				graph("Brokers that are not ready", "short", brokerLines("1 - "+gauge("malachi_ready_ratio"))),
				graph("Wrong clocks", "short", brokerLines("1 - "+gauge("malachi_clock_trusted_ratio"))),
				graph("Panics of background jobs", "cps", brokerLines(eventRate("malachi_job_panics_total"))),
			},
			{
				brokerGraph("Journal apply backlog", "bytes", "malachi_journal_pending_bytes"),
				graph("Traffic by purpose", "Bps", sumLines(rate("malachi_network_bytes_total"), "purpose")),
				graph("Traffic by source and destination zone", "Bps",
					sumLines(rate("malachi_network_bytes_total"), "from_zone", "to_zone")).
					describe(`Most clouds bill traffic between zones. Clients without a zone are "unknown".`),
			},
		},
	}
}

func tiering() dashboard {
	stored := highest(gauge("malachi_tier_stored_bytes"))
	cost := func(class string) query {
		return line(
			class+"s",
			"sum(rate("+series(bucketRequests, `class="`+class+`"`)+"[1h])) * 3.6 * $"+class+"_price",
		)
	}
	return dashboard{
		name:        "tiering",
		title:       "tiered storage",
		description: "Uploads, bucket requests, compaction and estimated cost.",
		variables: []object{
			textbox("write_price", "USD per 1,000 writes", "0.005"),
			textbox("read_price", "USD per 1,000 reads", "0.0004"),
			textbox("storage_price", "USD per GB-month", "0.023"),
		},
		rows: [][]panel{
			heading("Backup"),
			{
				failedBucketRequests(),
				graph("Backup age", "s", line("age", highest(gauge("malachi_tier_backup_age_seconds")))).
					describe("Age of the time until which the buckets are complete. A restore can lack later records."),
				graph("Missing objects and failing backups", "short",
					line("missing objects", sum(gauge("malachi_tier_missing"))),
					line("failing metadata backups", sum(gauge("malachi_tier_failing_backups")))),
			},
			{
				brokerGraph("Upload lag", "s", "malachi_tier_oldest_waiting_seconds"),
				brokerGraph("Upload backlog", "bytes", "malachi_tier_waiting_bytes"),
				brokerGraph("Growth of overdue uploads", "Bps", "malachi_tier_backlog_growth_bytes_per_second"),
			},
			heading("Adoption"),
			{
				graph("Topics to adopt", "short",
					line("unfinished", highest(gauge("malachi_tier_adopting_topics"))),
					line("failing", highest(gauge("malachi_tier_failing_adoptions")))).
					describe("Restored or undeleted topics whose objects the cluster has yet to copy."),
				graph("Bytes in the source of a restore", "bytes",
					line("not adopted", highest(gauge("malachi_tier_foreign_bytes")))).
					describe("Keep the source bucket until this and the topics to adopt are 0."),
			},
			heading("Requests and cost"),
			{
				graph("Requests by operation", "reqps", sumLines(rate(bucketRequests), "operation")),
				graph("Request latency, p99", "s",
					p99Lines(rate("malachi_bucket_request_duration_seconds_bucket"), "operation")),
			},
			{
				graph("Bytes in buckets", "bytes", line("stored", stored)),
				graph("Estimated cost (USD per hour)", "currencyUSD",
					cost("write"), cost("read"), line("storage", stored+" / 1e9 * $storage_price / 730")).
					describe("The default prices are for S3 in us-east-1. Data transfer is not included."),
			},
			heading("Compaction"),
			{
				brokerGraph("Topics whose compaction fails", "short", "malachi_compaction_failing_topics"),
				graph("Compaction and erasure lag", "s",
					line("compaction", highest(gauge("malachi_compaction_lag_seconds"))),
					line("erasure", highest(gauge("malachi_erasure_oldest_incomplete_seconds")))).
					describe("How long a pass has been due, and the age of the oldest incomplete erasure."),
				graph("Failed erasures", "ops", line("failures", sum(eventRate("malachi_erasure_failures_total")))).
					describe("Searches that have found records which they could not erase. Repeat such an erasure."),
				graph("Compaction traffic", "Bps",
					line("read", sum(rate("malachi_compaction_read_bytes_total"))),
					line("written", sum(rate("malachi_compaction_written_bytes_total")))),
			},
		},
	}
}

func broker() dashboard {
	value := func(metric string) string { return highest(onBroker(gauge(metric))) }
	speed := func(metric string) string { return sum(onBroker(rate(metric))) }
	return dashboard{
		name: "broker", title: "broker", description: "Activity and resource usage of one broker.",
		variables: []object{selector("broker", "Broker", series("malachi_broker_online"), "broker_name")},
		rows: [][]panel{
			{
				tile("Ready", "short", value("malachi_ready_ratio")+" or vector(0)",
					base("red").from(1, "green"), "No", "Yes"),
				diskTile("Time until disk is full", value("malachi_disk_left_seconds")),
				tile("Free disk space", "bytes", value("malachi_disk_free_bytes"), base("green")),
				tile("Coordinated topics", "short", value("malachi_topics"), base("green")),
				tile("Primary segments", "short", value("malachi_segments_serving"), base("green")),
				tile("Journal files in use", "short", value("malachi_journal_files_in_use"), base("green")),
			},
			{
				graph("Refused calls", "reqps", activeLines(onBroker(eventRate(refusedCalls)), "reason", "limit")),
				graph("Reserved memory by budget", "bytes",
					sumLines(onBroker(gauge("malachi_admission_reserved_bytes")), "budget")),
				graph("Memory shortages by budget", "reqps",
					sumLines(onBroker(rate("malachi_admission_shortages_total")), "budget")),
			},
			{
				percentiles("Disk latency (fsync)", onBroker(rate(fsyncBuckets))),
				graph("Journal: group commits and batches", "cps",
					line("group commits", speed("malachi_journal_groups_total")),
					line("batches", speed("malachi_journal_entries_total")),
					line("fsyncs", speed("malachi_journal_barriers_total"))),
				graph("Journal throughput", "Bps",
					line("written", speed("malachi_journal_bytes_total")),
					line("written only to segment files", speed("malachi_journal_placed_bytes_total"))),
			},
			{
				graph("CPU", "short", line("cores", speed("process_cpu_seconds_total"))),
				graph("Memory", "bytes",
					line("resident", value("process_resident_memory_bytes")),
					line("heap", value("go_memstats_heap_inuse_bytes"))),
				graph("Open files", "short",
					line("open", value("process_open_fds")), line("limit", value("process_max_fds"))),
				graph("Goroutines", "short", line("goroutines", value("go_goroutines"))),
			},
		},
	}
}
