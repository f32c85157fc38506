// Package report stores the results of runs, and summarizes them as Markdown and as a chart.
package report

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
)

// Metrics are the named figures of one run.
type Metrics map[string]float64

// The metrics that reports show. Runs can have others.
const (
	Seconds       = "seconds"
	Megabytes     = "mb_per_s"
	Records       = "records_per_s"
	P50           = "p50_ms"
	P99           = "p99_ms"
	Delivery      = "delivery_" // a prefix of the latencies
	Amplification = "device_bytes_per_byte"
	CPUPerRecord  = "server_cpu_us_per_record"
	ServerCores   = "server_cores"
	JITCores      = "jit_cores"
	OtherCores    = "other_cores"
	ResidentMB    = "server_resident_mb"
	PeakMB        = "server_peak_mb"
	CreateSeconds = "create_s"
	PauseSeconds  = "longest_write_s"
	BehindSeconds = "group_behind_s"
	CPUPerRange   = "server_cpu_ms_per_range"

	// A GB counts uncompressed keys and values.
	CPUPerGB       = "server_cpu_s_per_gb"
	ReplayCPUPerGB = "replay_cpu_s_per_gb"
	UploadCPUPerGB = "upload_cpu_s_per_gb"
	StoredShare    = "stored_bytes_per_byte"

	CPUPerWrite     = "server_cpu_ms_per_write"
	CPUPerWideWrite = "server_cpu_ms_per_500_recipients"
	CPUPerPage      = "server_cpu_ms_per_page"
	FeedCores       = "added_server_cores"
	KiBPerFeed      = "resident_kib_per_feed"
)

// The targets. Another build of Malachi has "=" and its name appended.
const (
	Malachi        = "malachi"
	MalachiTLS     = "malachi-tls"
	MalachiHeaders = "malachi-headers"
	MalachiOTLP    = "malachi-otlp"
	MalachiKafka   = "malachi-kafka"
	Loop           = "loop"
	Kafka          = "kafka"
	KafkaFsync     = "kafka-fsync"
	NATS           = "nats"
	NATSFsync      = "nats-fsync"
)

// Targets returns the targets in the order of reports.
func Targets() []string {
	return []string{
		Malachi, MalachiTLS, MalachiHeaders, MalachiOTLP, MalachiKafka, KafkaFsync, NATSFsync, Kafka, NATS, Loop,
	}
}

func describeTarget(target string) string {
	kind, build, _ := strings.Cut(target, "=")
	label, known := map[string]string{
		Malachi: "Malachi", MalachiTLS: "Malachi, TLS and authorization",
		MalachiHeaders: "Malachi, trace headers", MalachiOTLP: "Malachi, trace headers and OTLP",
		MalachiKafka: "Malachi, Kafka client", Loop: "bare loop",
		Kafka: "Kafka, no fsync", KafkaFsync: "Kafka, fsync", NATS: "NATS, no fsync", NATSFsync: "NATS, fsync",
	}[kind]
	if !known {
		return target
	}
	return strings.TrimSpace(label + " " + build)
}

// writeLoad describes one of the plain write workloads, and its main figure.
type writeLoad struct {
	workload     string // in plans and results
	name, title  string // in tables, and in the chart
	metric, unit string
}

func writeLoads() []writeLoad {
	return []writeLoad{
		{"w1", "one at a time", "One 1 KiB record at a time", P50, "p50 latency in ms"},
		{"w2", "pipelined", "1 KiB records, 1,000 in flight", Megabytes, "MB/s"},
		{"w3", "batched", "16 producers, batches of 100 × 1 KiB", Megabytes, "MB/s"},
		{"w4", "small records", "100 B records, 1,000 in flight", Records, "records/s"},
	}
}

func describeWorkload(workload string) string {
	for _, l := range writeLoads() {
		if l.workload == workload {
			return l.name
		}
	}
	return workload
}

// Run is one line of a results file.
type Run struct {
	// Started is when the benchmark was invoked. With Round, it identifies a round.
	Started  string  `json:"started"`
	Round    int     `json:"round"`
	Workload string  `json:"workload"`
	Target   string  `json:"target"`
	Metrics  Metrics `json:"metrics,omitempty"`
	// Error says why the run failed. Its metrics are then ignored.
	Error string `json:"error,omitempty"`
}

// Results are the runs of one or more invocations.
type Results []Run

// Read parses JSON lines.
func Read(r io.Reader) (Results, error) {
	var all Results
	lines := bufio.NewScanner(r)
	lines.Buffer(nil, 1<<20)
	for n := 1; lines.Scan(); n++ {
		if strings.TrimSpace(lines.Text()) == "" {
			continue
		}
		var run Run
		if json.Unmarshal(lines.Bytes(), &run) != nil || run.Workload == "" || run.Target == "" {
			return nil, fmt.Errorf("line %d is not a run: use a file that -json wrote", n)
		}
		all = append(all, run)
	}
	if lines.Err() == nil && len(all) == 0 {
		return nil, errors.New("there are no runs: use a file that -json wrote")
	}
	return all, lines.Err()
}
