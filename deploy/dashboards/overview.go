package main

const (
	hour = 3600
	day  = 24 * hour
)

func overview() dashboard {
	state := highest(gauge("malachi_health_state"))
	checkLabels := []string{"check", "broker_name", "topic", "group"}
	failing := highest(gauge("malachi_health_failing"), checkLabels...) + " > 0"
	// A broker that is cut off reports all others as offline, so the reports are counted as votes.
	votes := aggregate("avg", gauge("malachi_broker_online"), []string{"broker", "broker_name"})
	offline := aggregate("group", votes+" <= 0.5", []string{"broker_name"})
	failedRequests := sum(countEvents("5m", bucketRequests, bucketFailed)) + " or " + zero()
	fsync := quantile(0.5, named("rate("+series(fsyncBuckets)+"[2m])"), "broker_name")
	return dashboard{
		name: "overview", title: "overview", description: "Is anything wrong, whom does it affect, and why?",
		rows: [][]panel{
			heading("Is anything wrong?"),
			{
				list("Failing checks", "", "red", failing, "0 * "+state, checkLabels...).
					describe("The checks of `malachi cluster status`. Each has a runbook in docs/alerts.md."),
				list("Unreachable brokers", "", "red", offline, zero(), "broker_name").
					describe("Brokers that at least half of the reporting brokers consider offline."),
				list("Slow disks", "ms", "orange", fsync+" * 1000 > 100 and on () "+zero(), zero(), "broker_name").
					describe("Brokers whose median fsync took over 100 ms in the last two minutes."),
			},
			{
				tile("Cluster health", "short", state, base("gray").from(1, "green").from(2, "orange").from(3, "red"),
					"Unknown", "Healthy", "Degraded", "Down"),
				tile("Ready brokers", "short", sum(gauge("malachi_ready_ratio"))+" or vector(0)",
					base("red").from(1, "blue")), // green would claim that all are ready
				tile("Blocked ranges", "short", sum(gauge("malachi_ranges_blocked")), base("green").from(1, "red")),
				tile("Under-replicated segments", "short", sum(gauge("malachi_segments_short")),
					base("green").from(1, "orange")),
			},
			{
				// Adding zero leaves these counts without data when the cluster is silent.
				tile("Refused calls in 5 minutes", "none", sum(countEvents("5m", refusedCalls))+" + "+zero(),
					base("green").from(1, "orange")),
				tile("Maximum consumer lag", "s", highest(gauge("malachi_group_lag_seconds"))+" or "+zero(),
					base("green").from(noticeableLag, "orange").from(hour, "red")),
				tile("Failed bucket requests in 5 minutes", "none", "("+failedRequests+") + "+zero(),
					base("green").from(1, "orange")),
				diskTile("Time until a disk is full", lowest(gauge("malachi_disk_left_seconds"))),
			},
			heading("Whom does it affect?"),
			{refusalList()},
			{stoppedGroups(), slowGroups()},
			{stuckGroups(), hotTopics()},
			{
				graph("Throughput (records)", "cps",
					line("written", sum(rate("malachi_produce_records_total", `outcome="ok"`))+" or "+zero()),
					line("read", sum(rate("malachi_fetch_records_total"))+" or "+zero())),
				graph("Records written by topic", "cps",
					sumLines(rate("malachi_topic_produce_records_total"), "topic")),
				graph("Consumer lag by group and topic", "s",
					highestLines(gauge("malachi_group_lag_seconds"), "group", "topic")),
			},
			heading("Why?"),
			{
				graph("Refused calls by reason", "reqps", activeLines(eventRate(refusedCalls), "reason", "limit")),
				graph("Failed batches", "cps",
					activeLines(eventRate("malachi_produce_batches_total", `outcome!="ok"`), "outcome")),
				failedBucketRequests(),
			},
			{
				quorumLatency(),
				graph("Disk latency (fsync), median", "s",
					lines(quantile(0.5, named(rate(fsyncBuckets)), "broker_name")+" >= 0", "broker_name")),
				graph("CPU cores by broker", "short", brokerLines(rate("process_cpu_seconds_total"))),
			},
			{
				graph("Offline peers, as each broker reports", "short", brokerLines(gauge("malachi_brokers_offline"))),
				certificateExpiry(),
			},
			{graph("History of failing checks", "short", lines(failing, checkLabels...)).stack()},
		},
	}
}

func diskTile(title, expr string) panel {
	p := tile(title, "s", expr, base("red").from(day, "orange").from(7*day, "green"))
	p.defaults["decimals"] = 1 // the maximum would be "0.999 year"
	return p
}

func certificateExpiry() panel {
	q := lowBrokerLines(gauge("malachi_tls_certificate_end_seconds") + " - time()")
	q.expr = orNone(q.expr, zero(), "broker_name")
	return graph("Time until a certificate expires", "s", q).describe("A cluster without TLS shows \"none\".")
}
