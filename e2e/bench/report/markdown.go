package report

import (
	"fmt"
	"slices"
	"strings"
)

type table struct {
	title  string
	header []string
	rows   [][]string
}

func (t table) String() string {
	if len(t.rows) == 0 {
		return ""
	}
	text := "\n### " + t.title + "\n\n"
	for _, row := range slices.Concat([][]string{t.header, slices.Repeat([]string{"---"}, len(t.header))}, t.rows) {
		text += "| " + strings.Join(row, " | ") + " |\n"
	}
	return text
}

type column struct{ title, workload, metric string }

func mainColumns() (all []column) {
	for _, l := range writeLoads() {
		all = append(all, column{l.name + ", " + l.unit, l.workload, l.metric})
	}
	return all
}

func eventColumns() (all []column) {
	for _, codec := range []string{"lz4", "zstd"} {
		all = append(all, column{codec + ": write and three groups", codec, CPUPerGB},
			column{"replay", codec, ReplayCPUPerGB}, column{"upload", codec, UploadCPUPerGB},
			column{"stored bytes per byte", codec, StoredShare})
	}
	return all
}

func writeColumns(metric string) (all []column) {
	for _, l := range writeLoads() {
		all = append(all, column{l.name, l.workload, metric})
	}
	return all
}

// tabulate has a row per target. It omits empty rows and columns.
func (rs Results) tabulate(title string, columns []column, cell func(target string, c column) summary) table {
	t, targets := table{title: title, header: []string{"system"}}, rs.targets()
	columns = slices.DeleteFunc(columns, func(c column) bool {
		return !slices.ContainsFunc(targets, func(target string) bool { return cell(target, c).rounds > 0 })
	})
	for _, c := range columns {
		t.header = append(t.header, c.title)
	}
	for _, target := range targets {
		var cells []string
		for _, c := range columns {
			cells = append(cells, cell(target, c).String())
		}
		if strings.Join(cells, "") != "" {
			t.rows = append(t.rows, append([]string{describeTarget(target)}, cells...))
		}
	}
	return t
}

func (rs Results) failureTable() table {
	t := table{title: "Failed runs", header: []string{"system", "workload", "round", "error"}}
	for _, r := range rs {
		if r.Error != "" {
			reason := strings.NewReplacer("\n", " ", "|", `\|`).Replace(r.Error)
			t.rows = append(t.rows, []string{
				describeTarget(r.Target), describeWorkload(r.Workload), fmt.Sprint(r.Round), reason,
			})
		}
	}
	return t
}

// Markdown returns the tables for which there are runs.
func (rs Results) Markdown() string {
	figures := func(title string, columns []column) table {
		return rs.tabulate(title, columns, func(target string, c column) summary {
			return rs.figure(c.workload, target, c.metric)
		})
	}
	ratios := func(title, target string, columns []column) table {
		return rs.tabulate(title, columns, func(base string, c column) summary {
			if base == target {
				return summary{}
			}
			return rs.ratio(c.workload, target, base, c.metric)
		})
	}
	text := "Figures are medians, with the minimum and maximum if there was more than one round. Ratios are\n" +
		"computed within each round.\n\n"
	for _, l := range writeLoads() {
		text += "- " + l.name + ": " + l.title + "\n"
	}
	for _, t := range []table{
		rs.goalTable(),
		figures("Latency and throughput", mainColumns()),
		ratios("Malachi's figure divided by that of each system", Malachi, mainColumns()),
		figures("Compressed JSON: CPU seconds of the servers per GB", eventColumns()),
		ratios("Compressed JSON: Malachi with a Kafka client, divided by each system", MalachiKafka, eventColumns()),
		figures("Consumer groups: CPU seconds of the servers per GB", []column{
			{"four members", "members", CPUPerGB}, {"single batches", "trickle", CPUPerGB},
			{"elastic topic", "elastic", CPUPerGB},
		}),
		figures("Acknowledgement p99, ms", writeColumns(P99)),
		figures("Device bytes per payload byte", writeColumns(Amplification)),
		figures("CPU time of the servers per record, µs", writeColumns(CPUPerRecord)),
		figures("Idle topics", []column{
			{"resident MB", "idle", ResidentMB}, {"cores", "idle", ServerCores},
			{"creating the topics, s", "idle", CreateSeconds},
		}),
		figures("Fixed rate, ms", []column{
			{"acknowledgement p50", "rate", P50}, {"acknowledgement p99", "rate", P99},
			{"delivery p99", "rate", Delivery + P99}, {"acknowledgement p99, many topics", "topics", P99},
			{"servers' CPU per delivered record, µs", "rate", CPUPerRecord},
		}),
		figures("Failover", []column{{"longest write after the leader is killed, s", "failover", PauseSeconds}}),
		figures("Many partitions", []column{
			{"keyed records/s", "keyed", Records}, {"acknowledgement p99, ms", "keyed", P99},
			{"CPU per record, µs", "keyed", CPUPerRecord}, {"until the group has caught up, s", "keyed", BehindSeconds},
			{"failover, s", "ranges", Seconds}, {"CPU per failed partition, ms", "ranges", CPUPerRange},
		}),
		figures("Transactions", []column{
			{"one record, p50 in ms", "t1", P50}, {"a commit every 100 ms, MB/s", "t2", Megabytes},
			{"50 producers, commits/s", "t5", Records}, {"their plain writes/s", "w5", Records},
			{"large commit, s", "commit", Seconds}, {"peak MB of a broker", "commit", PeakMB},
			{"longest pause after a kill, s", "commit-kill", PauseSeconds},
		}),
		figures("Live feeds", []column{
			{"CPU per write with 10 feeds, ms", "feeds-10", CPUPerWrite}, {"4,000 feeds", "feeds-4k", CPUPerWrite},
			{"10,000 feeds", "feeds-10k", CPUPerWrite}, {"500 recipients of 4,000", "feeds-4k", CPUPerWideWrite},
			{"500 feeds of one key", "feeds-key", CPUPerWrite},
			{"KiB per feed", "feeds-idle", KiBPerFeed}, {"cores of 4,000 idle feeds", "feeds-idle", FeedCores},
			{"CPU per reconnection, ms", "feeds-kill", CPUPerPage},
		}),
		figures("Cores used by the kernel's threads and unrelated processes", writeColumns(OtherCores)),
		figures("Cores used by the JIT compiler", writeColumns(JITCores)),
		rs.failureTable(),
	} {
		text += t.String()
	}
	return text
}
