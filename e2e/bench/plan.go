package main

import (
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/workload"
)

// defaultPlan measures the published comparisons in every round, and the other targets once.
const defaultPlan = "w1,w2,w3,w4:malachi,loop,kafka,kafka-fsync,nats,nats-fsync " +
	"lz4,zstd:malachi,malachi-kafka,kafka " +
	"members,trickle:malachi,malachi-kafka elastic:malachi " +
	"w2:malachi-tls,malachi-headers,malachi-otlp " +
	"rate,topics:malachi,nats-fsync w1,w2:malachi-kafka keyed:malachi-kafka,kafka " +
	"feeds-10,feeds-4k,feeds-key:malachi,nats-fsync feeds-10k,rooms-4k:malachi " +
	"idle,feeds-idle,rooms-idle,feeds-kill:malachi@1"

// system is a target on the command line.
type system struct {
	kind  string
	build string // of Malachi: a file or a commit; empty for the -malachi flag
}

// name identifies the system in results. It has no directory, because results are published.
func (s system) name() string {
	if s.build == "" {
		return s.kind
	}
	return s.kind + "=" + filepath.Base(s.build)
}

func (s system) isMalachi() bool { return strings.HasPrefix(s.kind, report.Malachi) }

// step is one run.
type step struct {
	round    int // from 1
	workload workload.Workload
	system   system
}

func (s step) needsBucket() bool {
	return s.workload.Events && s.system.isMalachi()
}

// parsePlan returns the runs in order. Each group has the form WORKLOADS:TARGETS. A round runs each
// workload on all of its targets in turn, and each round starts with another target. A target
// with fewer rounds takes part in the last ones, in which Kafka is warmest.
func parsePlan(groups []string, rounds int) ([]step, error) {
	entries := map[string][]entry{}
	builds := map[string]string{}
	for _, group := range groups {
		names, targets, found := strings.Cut(group, ":")
		if !found {
			return nil, fmt.Errorf("argument %q: use WORKLOADS:TARGETS, such as w1,w2:malachi,loop, "+
				"after all flags", group)
		}
		for name := range strings.SplitSeq(names, ",") {
			for text := range strings.SplitSeq(targets, ",") {
				e, err := parseEntry(name, text, rounds)
				if err != nil {
					return nil, err
				}
				if other, found := builds[e.name()]; found && other != e.build {
					return nil, fmt.Errorf("builds %s and %s have the same file name: rename one", other, e.build)
				}
				if slices.ContainsFunc(entries[name], func(o entry) bool { return o.system == e.system }) {
					return nil, fmt.Errorf("target %s is listed twice for %s: remove one", e.name(), name)
				}
				builds[e.name()], entries[name] = e.build, append(entries[name], e)
			}
		}
	}
	var steps []step
	for round := 1; round <= rounds; round++ {
		for _, w := range workload.All() {
			due := slices.DeleteFunc(
				slices.Clone(entries[w.Name]),
				func(e entry) bool { return e.rounds <= rounds-round },
			)
			for i := range due {
				steps = append(steps, step{round, w, due[(i+round-1)%len(due)].system})
			}
		}
	}
	return steps, nil
}

type entry struct {
	system
	rounds int
}

// parseEntry parses KIND[=BUILD][@ROUNDS], and checks that it can run the workload.
func parseEntry(workloadName, text string, rounds int) (entry, error) {
	e := entry{rounds: rounds}
	spec, limit, limited := strings.Cut(text, "@")
	if limited {
		var err error
		if e.rounds, err = strconv.Atoi(limit); err != nil || e.rounds < 1 {
			return e, fmt.Errorf("target %q: use a positive number of rounds after @", text)
		}
	}
	e.kind, e.build, _ = strings.Cut(spec, "=")
	var names []string
	for _, w := range workload.All() {
		names = append(names, w.Name)
	}
	i := slices.Index(names, workloadName)
	if i < 0 {
		return e, fmt.Errorf("workload %q: use one of %s", workloadName, strings.Join(names, ", "))
	}
	switch w := workload.All()[i]; {
	case !slices.Contains(report.Targets(), e.kind):
		return e, fmt.Errorf("target %q: use one of %s", text, strings.Join(report.Targets(), ", "))
	case e.build != "" && !e.isMalachi():
		return e, fmt.Errorf("target %q: only the malachi targets take a build", text)
	case w.Partitions && !strings.Contains(e.kind, report.Kafka):
		return e, fmt.Errorf("target %q: only malachi-kafka, kafka and kafka-fsync can run %s", text, w.Name)
	case w.Transactions && !e.isMalachi() && !strings.Contains(e.kind, report.Kafka):
		return e, fmt.Errorf("target %q: only Malachi and Kafka can run %s", text, w.Name)
	case w.Targets != nil && !slices.Contains(w.Targets, e.kind):
		return e, fmt.Errorf("target %q: only %s can run %s", text, strings.Join(w.Targets, ", "), w.Name)
	case w.Reads && e.kind == report.Loop:
		return e, fmt.Errorf("target %q cannot run %s: use it with w1 to w4", text, w.Name)
	}
	return e, nil
}
