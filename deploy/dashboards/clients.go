package main

import "fmt"

// The dashboards in this file show the cluster as applications see it.

const refusedCalls = "malachi_calls_refused_total"

// noticeableLag is the lag in seconds from which a group is listed. A group that keeps up still
// lags by its commit interval.
const noticeableLag = 60

func refusalList(matchers ...string) panel {
	labels := []string{"reason", "limit", "method", "user", "topic"}
	expr := sum(countEvents("5m", refusedCalls, matchers...), labels...) + " > 0 and on () " + zero()
	// Either name can be absent, so its position does not tell which one it is.
	for _, label := range []string{"user", "topic"} {
		expr = fmt.Sprintf(`label_replace(%s, %[2]q, "· %[2]s $1", %[2]q, "(.+)")`, expr, label)
	}
	return list("Who was refused in the last 5 minutes", "none", "orange", expr, zero(), labels...)
}

// nameRange merges the labels "range" and "partition", of which a series has one, into "range".
func nameRange(expr string) string {
	expr = fmt.Sprintf(`label_replace(%s, "range", "· range $1", "range", "(.+)")`, expr)
	return fmt.Sprintf(`label_replace(%s, "range", "· partition $1", "partition", "(.+)")`, expr)
}

func hotTopics(matchers ...string) panel {
	expr := highest(nameRange(gauge("malachi_topic_hot_range_percent", matchers...)), "topic", "range")
	return list("Hot keys: one range has too many writes", "percent", "orange", expr, zero(), "topic", "range").
		describe("The range's share of its topic's records. More ranges or consumers do not spread one key. " +
			"See \"Hot keys\" in docs/operate/operations.md.")
}

const stuckRangeLag = "malachi_group_stuck_range_lag_seconds"

func stuckGroups(matchers ...string) panel {
	expr := highest(nameRange(gauge(stuckRangeLag, matchers...)), "group", "topic", "range")
	expr = fmt.Sprintf(`label_replace(%s, "topic", "· topic $1", "topic", "(.+)")`, expr)
	return list("Stuck groups: behind on one range", "s", "orange", expr, zero(), "group", "topic", "range").
		describe("One range has most of the lag, so more members do not help. " +
			"Look for a hot key, a stalled member or a record that always fails.")
}

// storedBytes adds the open segments, of which each primary reports its own, to the sealed ones.
// Either can be absent.
func storedBytes(matchers ...string) query {
	tag := func(expr, state string) string {
		return fmt.Sprintf(`label_replace(%s, "state", %q, "", "")`, expr, state)
	}
	sealed := highest(gauge("malachi_topic_sealed_bytes", matchers...), "topic")
	open := sum(gauge("malachi_topic_open_bytes", matchers...), "topic")
	return sumLines(tag(sealed, "sealed")+" or "+tag(open, "open"), "topic")
}

// listGroups lists the lagging groups whose number of members meets a condition, unless they are
// stuck on one range.
func listGroups(title, condition string, matchers []string) panel {
	expr := fmt.Sprintf("%s >= %d and %s %s",
		highest(gauge("malachi_group_lag_seconds", matchers...), "group", "topic"), noticeableLag,
		highest(gauge("malachi_group_members", matchers...), "group", "topic"), condition)
	expr += " unless on (group, topic) " + gauge(stuckRangeLag, matchers...)
	expr = fmt.Sprintf(`label_replace(%s, "topic", "· topic $1", "topic", "(.+)")`, expr)
	return list(title, "s", "orange", expr, zero(), "group", "topic").
		describe("Groups whose oldest uncommitted record is at least a minute old.")
}

func stoppedGroups(matchers ...string) panel {
	return listGroups("Stopped groups: behind, without members", "== 0", matchers)
}

func slowGroups(matchers ...string) panel {
	return listGroups("Slow groups: behind, with members", "> 0", matchers)
}

func topics() dashboard {
	byTopic := func(metric string) query { return sumLines(rate(metric, ofTopic), "topic") }
	mean := func(total, count string) query {
		return lines(sum(rate(total, ofTopic), "topic")+" / ("+sum(rate(count, ofTopic), "topic")+" > 0)", "topic")
	}
	failures := func(metric string) query { return activeLines(eventRate(metric, ofTopic), "topic") }
	anyTopic := series("",
		`__name__=~"malachi_topic_((produce|fetch)_bytes_total|(sealed|open)_bytes)|`+refusedCalls+`"`)
	return dashboard{
		name: "topics", title: "topics", description: "Errors, throughput, latency and size by topic.",
		variables: []object{multiSelector("topic", "Topic", anyTopic)},
		rows: [][]panel{
			{refusalList(ofTopic)},
			{
				hotTopics(ofTopic),
				graph("Stored bytes", "bytes", storedBytes(ofTopic)).
					describe("Retained segments, local or tiered, after compression and before replication."),
			},
			{
				graph("Refused calls by topic", "reqps",
					activeLines(eventRate(refusedCalls, ofTopic, `topic!=""`), "topic", "reason")),
				graph("Failed batches by topic", "cps", failures("malachi_topic_produce_errors_total")),
			},
			{
				graph("Records written", "cps", byTopic("malachi_topic_produce_records_total")),
				graph("Bytes written", "Bps", byTopic("malachi_topic_produce_bytes_total")),
				graph("Write latency, mean per batch", "s",
					mean("malachi_topic_produce_time_seconds_total", "malachi_topic_produce_batches_total")),
			},
			{
				graph("Records read", "cps", byTopic("malachi_topic_fetch_records_total")),
				graph("Bytes read", "Bps", byTopic("malachi_topic_fetch_bytes_total")),
				graph("Read latency, mean per page", "s",
					mean("malachi_topic_fetch_time_seconds_total", "malachi_topic_fetch_pages_total")).
					describe("Excludes the waits of long polls."),
			},
			{
				graph("Topics of the cluster with a held deletion", "short",
					line("topics", highest(gauge("malachi_retention_held_topics")))),
				graph("Oldest drain of a deleted topic", "s",
					line("age", highest(gauge("malachi_tier_oldest_drain_seconds")))).
					describe("Records that are not uploaded by the deadline are discarded. " +
						"`malachi topic list --deleted` shows the deadline."),
			},
		},
	}
}

func groups() dashboard {
	byGroup := func(metric string) string { return highest(gauge(metric, ofTopic, ofGroup), "group", "topic") }
	draw := func(expr string) query { return lines(expr, "group", "topic") }
	lag := byGroup("malachi_group_lag_seconds")
	members := orNone(byGroup("malachi_group_members")+" and "+top(lag), zero(), "group")
	return dashboard{
		name: "groups", title: "consumer groups", description: "Lag and members by group and topic.",
		variables: []object{
			multiSelector("topic", "Topic", series("malachi_group_lag_records")),
			multiSelector("group", "Group", series("malachi_group_lag_records", ofTopic)),
		},
		rows: [][]panel{
			{stoppedGroups(ofTopic, ofGroup), slowGroups(ofTopic, ofGroup), stuckGroups(ofTopic, ofGroup)},
			{
				graph("Lag (time)", "s", draw(lag)),
				graph("Lag (records)", "short", draw(byGroup("malachi_group_lag_records"))),
			},
			{
				graph("Members of the groups that lag most", "short", query{"{{group}} {{topic}}", members}),
				graph("Lag trend (negative is catching up)", "cps",
					draw(highest("deriv("+series("malachi_group_lag_records", ofTopic, ofGroup)+"[$__rate_interval])",
						"group", "topic"))),
				graph("Records that expired before a commit", "short", draw(byGroup("malachi_group_expired_records"))),
			},
		},
	}
}

func clients() dashboard {
	const (
		calls = "malachi_rpc_duration_seconds"
		kafka = "malachi_kafka_request_duration_seconds"
	)
	shorten := func(expr string) string {
		return `label_replace(` + expr + `, "rpc_method", "$1", "rpc_method", ".*/(.*)")`
	}
	waits := `rpc_method!~".*/(Fetch|Subscribe|Poll)"`
	return dashboard{
		name: "clients", title: "clients", description: "Users, API calls, Kafka clients, live feeds and log shippers.",
		rows: [][]panel{
			heading("Users"),
			{
				graph("Refused calls by user", "reqps",
					activeLines(eventRate(refusedCalls), "user", "reason", "limit")),
				graph("Bytes written by user", "Bps", sumLines(rate("malachi_user_written_bytes_total"), "user")),
				graph("Bytes read by user", "Bps", sumLines(rate("malachi_user_read_bytes_total"), "user")),
			},
			heading("API"),
			{
				graph("Calls", "reqps", activeLines(shorten(rate(calls+"_count")), "rpc_method")),
				graph("API latency, p99", "s", p99Lines(shorten(rate(calls+"_bucket", waits)), "rpc_method")).
					describe("Excludes long polls and streams."),
				graph("Access mode", "short", lines(highest(gauge("malachi_access_mode"), "mode")+" > 0", "mode")),
			},
			{
				graph("Client connections", "short", brokerLines(gauge("malachi_client_connections"))),
				graph("Refused connections", "cps", brokerLines(rate("malachi_client_connections_refused_total"))),
				graph("Calls that lacked memory", "reqps", brokerLines(rate("malachi_admission_shortages_total"))),
			},
			heading("Kafka clients"),
			{
				graph("Refused Kafka requests", "reqps",
					activeLines(eventRate(refusedCalls, `method=~"kafka/.*"`), "reason", "user", "topic")),
				graph("Kafka requests", "reqps", activeLines(rate(kafka+"_count"), "api")),
			},
			{
				graph("Kafka latency, p99", "s",
					p99Lines(rate(kafka+"_bucket", `api!~"Fetch|JoinGroup|SyncGroup"`), "api")).
					describe("Excludes the requests that wait for records or for other members."),
				graph("Kafka connections", "short", sumLines(named(gauge("malachi_kafka_connections")), "broker_name")),
			},
			heading("Live feeds"),
			{
				graph("Open feeds", "short", brokerLines(gauge("malachi_feeds_open"))),
				graph("Bytes that feeds examine", "Bps", sumLines(rate("malachi_feeds_scanned_bytes_total"), "source")).
					describe("A feed reads only its own records from a window, but scans all records in the log."),
				graph("Memory of feed windows", "bytes", brokerLines(gauge("malachi_feeds_window_size_bytes"))),
			},
			heading("Log shippers"),
			{
				graph("Refused ingestion requests", "reqps",
					sumLines(rate("malachi_ingest_refused_requests_total"), "cause")),
				graph("Rejected log records", "cps", sumLines(rate("malachi_ingest_rejected_records_total"), "cause")),
			},
		},
	}
}

func transactions() dashboard {
	value := func(legend, metric string) query { return line(legend, highest(gauge(metric))) }
	return dashboard{
		name: "transactions", title: "transactions", description: "Commits, publication and staged records.",
		rows: [][]panel{
			{
				graph("Age of the oldest unpublished commit", "s",
					value("age", "malachi_transactions_oldest_commit_seconds")),
				graph("Unfinished transactions", "short",
					value("open", "malachi_transactions_open"), value("committing", "malachi_transactions_committing")),
				graph("Ended transactions", "ops", sumLines(eventRate("malachi_transactions_ended_total"), "outcome")),
			},
			{
				graph("Published bytes", "Bps",
					sumLines(named(rate("malachi_transactions_published_bytes_total")), "broker_name")),
				graph("Staged bytes in sealed segments", "bytes", value("staged", "malachi_transactions_staged_bytes")),
				graph("Transactional IDs", "short", value("IDs", "malachi_transactions_ids")),
			},
		},
	}
}

func mirrors() dashboard {
	return dashboard{
		name: "mirrors", title: "mirrors", description: "Lag and stopped partitions by mirror.",
		variables: []object{multiSelector("topic", "Topic", series("malachi_mirror_lag_seconds"))},
		rows: [][]panel{
			{
				graph("Stopped partitions", "short", highestLines(gauge("malachi_mirror_stopped", ofTopic), "topic")).
					describe("Partitions that are not copied until an operator acts. " +
						"`malachi mirror status` gives the cause."),
				graph("Lag", "s", highestLines(gauge("malachi_mirror_lag_seconds", ofTopic), "topic")).
					describe("Time since the slowest partition was last reported to have caught up. " +
						"It grows between reports, by up to a minute, and while no copier runs."),
				graph("Topics that are not copied", "short",
					line("topics", sum(gauge("malachi_copier_skipped_topics")))).
					describe("Selected topics that copiers cannot copy. `malachi mirror status --from` names them. " +
						"It has no data unless a copier reports with this cluster's label."),
			},
		},
	}
}

func tables() dashboard {
	return dashboard{
		name: "tables", title: "tables", description: "Iceberg tables. It has no data unless malachi-iceberg reports.",
		rows: [][]panel{
			{
				graph("Lag", "s", line("slowest table", highest(gauge("malachi_iceberg_lag_seconds")))).
					describe("Time since a table had all records of its topic. It grows between commits."),
				graph(
					"Oldest pending erasure",
					"s",
					line("age", highest(gauge("malachi_iceberg_erasure_age_seconds"))),
				).
					describe("It includes gaps that can hide an erasure. The writer's log names the topic."),
			},
			{
				graph("Rows", "rps", line("committed", sum(rate("malachi_iceberg_records_total"))),
					line("with an error", sum(rate("malachi_iceberg_misfit_records_total")))),
				graph("Tables", "short", line("all", sum(gauge("malachi_iceberg_tables"))),
					line("failing", sum(gauge("malachi_iceberg_failed_tables")))),
			},
		},
	}
}
