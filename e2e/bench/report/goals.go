package report

import (
	"fmt"
	"strings"
)

// goal is a limit for a figure, or for its ratio to the same figure of a base, which is a
// target or WORKLOAD:TARGET.
type goal struct {
	what                           string
	workload, metric, target, base string
	relation                       relation
	limit                          float64
}

type relation string

const (
	atMost  relation = "at most"
	atLeast relation = "at least"
	above   relation = "above"
)

func goals() []goal {
	return []goal{
		{"p50 against the bare loop", "w1", P50, Malachi, Loop, atMost, 1.3},
		{"p99 against the bare loop", "w1", P99, Malachi, Loop, atMost, 2.5},
		{"p50 against NATS with fsync", "w1", P50, Malachi, NATSFsync, atMost, 0.7},
		{"against the bare loop", "w2", Megabytes, Malachi, Loop, atLeast, 0.7},
		{"against Kafka without fsync", "w2", Megabytes, Malachi, Kafka, atLeast, 1.3},
		{"against NATS without fsync", "w2", Megabytes, Malachi, NATS, above, 1},
		{"against the bare loop", "w3", Megabytes, Malachi, Loop, atLeast, 0.6},
		{"against Kafka without fsync", "w3", Megabytes, Malachi, Kafka, atLeast, 1.2},
		{"against NATS without fsync", "w3", Megabytes, Malachi, NATS, above, 1},
		{"against the bare loop", "w4", Records, Malachi, Loop, atLeast, 0.8},
		{"device bytes per payload byte", "w4", Amplification, Malachi, "", atMost, 4.5},
		{"p50 against one record at a time", "rate", P50, Malachi, "w1:" + Malachi, atMost, 1.4},
		{"with TLS and authorization, against without", "w2", Megabytes, MalachiTLS, Malachi, atLeast, 0.75},
		{"with OTLP and 1% of traces, against without", "w2", Megabytes, MalachiOTLP, MalachiHeaders, atLeast, 0.97},
		{"Kafka client's p50 against the Go SDK's", "w1", P50, MalachiKafka, Malachi, atMost, 1.2},
		{"Kafka client against the Go SDK", "w2", Megabytes, MalachiKafka, Malachi, atLeast, 0.8},
		{"Kafka client against Kafka with fsync", "w2", Megabytes, MalachiKafka, KafkaFsync, above, 1},
		{"against Kafka without fsync", "keyed", Records, MalachiKafka, Kafka, atLeast, 1},
		{"CPU against Kafka without fsync", "lz4", CPUPerGB, MalachiKafka, Kafka, atMost, 0.5},
		{"CPU of a replay against Kafka", "lz4", ReplayCPUPerGB, MalachiKafka, Kafka, atMost, 2},
		{"CPU with the Go SDK against a Kafka client", "lz4", CPUPerGB, Malachi, MalachiKafka, atMost, 1.25},
		{"CPU with the Go SDK against Kafka without fsync", "lz4", CPUPerGB, Malachi, Kafka, atMost, 0.65},
		{"CPU with the Go SDK against a Kafka client", "members", CPUPerGB, Malachi, MalachiKafka, atMost, 1.6},
		{"CPU with the Go SDK against a Kafka client", "trickle", CPUPerGB, Malachi, MalachiKafka, atMost, 1.6},
		{"stored bytes against Kafka", "lz4", StoredShare, MalachiKafka, Kafka, atMost, 1.05},
		{"CPU against Kafka without fsync", "zstd", CPUPerGB, MalachiKafka, Kafka, atMost, 0.5},
		{"CPU of a replay against Kafka", "zstd", ReplayCPUPerGB, MalachiKafka, Kafka, atMost, 2},
		{"CPU with the Go SDK against a Kafka client", "zstd", CPUPerGB, Malachi, MalachiKafka, atMost, 1},
		{"stored bytes against Kafka", "zstd", StoredShare, MalachiKafka, Kafka, atMost, 1.05},
		{"seconds until all are writable", "ranges", Seconds, MalachiKafka, "", atMost, 15},
		{"CPU per failed partition, ms", "ranges", CPUPerRange, MalachiKafka, "", atMost, 2},
		{"p50 against a plain write", "t1", P50, Malachi, "w1:" + Malachi, atMost, 8},
		{"against plain writes", "t2", Megabytes, MalachiKafka, "w2:" + MalachiKafka, atLeast, 0.4},
		{"against Kafka with fsync", "t2", Megabytes, MalachiKafka, KafkaFsync, atLeast, 1},
		{"commits a second", "t5", Records, MalachiKafka, "", atLeast, 500},
		{"against Kafka with fsync", "t5", Records, MalachiKafka, KafkaFsync, atLeast, 1},
		{"seconds until all is published", "commit", Seconds, MalachiKafka, "", atMost, 30},
		{"seconds until the publication resumes", "commit-kill", PauseSeconds, MalachiKafka, "", atMost, 10},
		{"resident MB", "idle", ResidentMB, Malachi, "", atMost, 250},
		{"cores", "idle", ServerCores, Malachi, "", atMost, 0.05},
		{"CPU per write against 10 feeds", "feeds-4k", CPUPerWrite, Malachi, "feeds-10:" + Malachi, atMost, 1.5},
		{"CPU per write against 10 feeds", "feeds-10k", CPUPerWrite, Malachi, "feeds-10:" + Malachi, atMost, 1.5},
		{"CPU per write against NATS with fsync", "feeds-4k", CPUPerWrite, Malachi, NATSFsync, atMost, 2},
		{"the same with 500 recipients", "feeds-4k", CPUPerWideWrite, Malachi, NATSFsync, atMost, 0.5},
		{"CPU per write against NATS with fsync", "feeds-key", CPUPerWrite, Malachi, NATSFsync, atMost, 1},
		{"resident KiB per feed", "feeds-idle", KiBPerFeed, Malachi, "", atMost, 64},
		{"added cores", "feeds-idle", FeedCores, Malachi, "", atMost, 0.03},
		{
			"CPU per write against feeds of one key",
			"rooms-4k",
			CPUPerWrite,
			Malachi,
			"feeds-4k:" + Malachi,
			atMost,
			1.2,
		},
		{"memory against feeds of one key", "rooms-idle", KiBPerFeed, Malachi, "feeds-idle:" + Malachi, atMost, 1.5},
		{"CPU per page, ms", "feeds-kill", CPUPerPage, Malachi, "", atMost, 2},
	}
}

func (g goal) accepts(v float64) bool {
	switch g.relation {
	case atMost:
		return v <= g.limit
	case atLeast:
		return v >= g.limit
	}
	return v > g.limit
}

// judge goes by the median, and says so if the rounds disagree.
func (g goal) judge(s summary) string {
	if s.rounds == 0 {
		return "not measured"
	}
	verdict := "**missed**"
	if g.accepts(s.median) {
		verdict = "met"
	}
	if g.accepts(s.min) != g.accepts(s.max) {
		verdict += ", within the spread"
	}
	return verdict
}

// goalTable has no rows if no goal was measured.
func (rs Results) goalTable() table {
	t := table{title: "Targets", header: []string{"workload", "figure", "measured", "rounds", "target", "result"}}
	measured := false
	for _, g := range goals() {
		s := rs.figure(g.workload, g.target, g.metric)
		if workload, base, found := strings.Cut(g.base, ":"); found {
			s = rs.ratioAcross(g.workload, g.target, workload, base, g.metric)
		} else if g.base != "" {
			s = rs.ratio(g.workload, g.target, g.base, g.metric)
		}
		measured = measured || s.rounds > 0
		limit := fmt.Sprintf("%s %g", g.relation, g.limit)
		t.rows = append(t.rows, []string{
			describeWorkload(g.workload), g.what, s.String(), fmt.Sprint(s.rounds), limit, g.judge(s),
		})
	}
	if !measured {
		t.rows = nil
	}
	return t
}
