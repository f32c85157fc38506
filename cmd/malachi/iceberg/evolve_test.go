package main

// This file has the property test of typed columns. The other files evolve_*_test.go generate its
// schemas and records, and compute the columns that they must give.

import (
	"bytes"
	"flag"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/cmd/malachi/cli"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/testutil/testseed"
)

var (
	evolveCases = flag.Int("evolve-cases", 20, "number of random subjects in each format")
	evolveTopic = flag.String("evolve-topic", "", "run only the case of this `TOPIC`, such as avro_3")
)

// evolveRounds is how often each topic gets versions and records, and is then checked.
const evolveRounds = 4

func TestEachFieldIsOneColumnThroughCompatibleChanges(t *testing.T) {
	findTool(t, "iceberg-readers")
	f := newFixture(t)
	var topics []*evolvingTopic
	for _, format := range []schemaFormat{formatAvro, formatProtobuf, formatJSON} {
		for n := range *evolveCases {
			name := fmt.Sprint(strings.ToLower(string(format)), "_", n)
			if *evolveTopic == "" || *evolveTopic == name {
				topics = append(topics, f.newEvolvingTopic(name, format, testseed.For(t, name)))
			}
		}
	}
	passing := slices.Clone(topics)
	for round := 1; round <= evolveRounds && len(passing) > 0; round++ {
		passing = f.runRound(passing, round == evolveRounds)
	}
	logChanges(t, topics)
}

// exportRun is the outcome of `malachi export`.
type exportRun struct {
	directory string
	isFresh   bool
	code      int
	messages  string
}

// runRound returns the topics that have passed. The others would only repeat their failures.
func (f *fixture) runRound(topics []*evolvingTopic, isLast bool) (passed []*evolvingTopic) {
	var directories, names []string
	exports := map[*evolvingTopic][]exportRun{}
	for _, e := range topics {
		e.advance()
		names = append(names, e.name)
		exports[e] = []exportRun{e.export(false)}
		if isLast {
			exports[e] = append(exports[e], e.export(true))
		}
		directories = append(directories, filepath.Join(f.lake, e.name))
		for _, run := range exports[e] {
			directories = append(directories, run.directory)
		}
	}
	sync := f.command(f.t.Context(), "sync", strings.Join(names, ","), "--to", f.lake)
	if out, err := sync.CombinedOutput(); err != nil {
		lines := slices.Collect(strings.Lines(string(out)))
		f.t.Errorf("sync: got %v, want success; its last lines are:\n%s", err, lines[max(0, len(lines)-3):])
	}
	found := f.readColumns(directories...)
	stopped := 0
	for _, e := range topics {
		differences := e.checkTable(found[filepath.Join(f.lake, e.name)])
		for _, run := range exports[e] {
			differences = append(differences, e.checkExport(run, found[run.directory])...)
			if run.code != exit.OK {
				stopped++
			}
		}
		if len(differences) == 0 {
			passed = append(passed, e)
			continue
		}
		f.t.Errorf("-evolve-topic %s:\n%s\nafter these steps:\n%s",
			e.name, strings.Join(differences, "\n"), strings.Join(e.history, "\n"))
	}
	f.t.Logf("%d of %d topics have passed, and %d exports have stopped", len(passed), len(topics), stopped)
	return passed
}

// export continues the topic's export, or makes a fresh one.
func (e *evolvingTopic) export(isFresh bool) exportRun {
	directory := filepath.Join(filepath.Dir(e.lake), "export of "+e.name)
	if isFresh {
		directory += ", fresh"
	}
	var out bytes.Buffer
	root := cli.NewRoot(cli.Deps{Streams: terminal.Streams{In: strings.NewReader(""), Out: &out, Err: &out}})
	args := []string{"export", e.name, "--to", directory, "--decode", "--server", e.server}
	code := cli.Run(e.t.Context(), root, args)
	return exportRun{directory: directory, isFresh: isFresh, code: code, messages: out.String()}
}

func (e *evolvingTopic) checkTable(got foundRows) []string {
	if differences := checkRows("table", got, e.records); differences != nil {
		return differences
	}
	want := e.newOracle().describeRows(e.listSpans(e.records, looksNowhere))
	differences := columnComparer{}.compareFields("table: ", got.Fields, want.fields)
	return append(differences, checkErrors("table", got, want)...)
}

func (e *evolvingTopic) checkExport(run exportRun, got foundRows) []string {
	label := "export"
	looks := looksAtExisting
	if run.isFresh {
		label = "fresh export"
		looks = looksAtAll
	}
	held := e.records
	switch {
	case run.code == exit.Conflict && e.canStopExport(run.isFresh):
		held = held[:min(len(got.Labels), len(held))]
	case run.code != exit.OK:
		return []string{fmt.Sprintf("%s: got the exit code %d, want 0: %s", label, run.code, run.messages)}
	}
	spans := e.listSpans(held, looks)
	if differences := checkRows(label, got, held); differences != nil || len(spans) == 0 {
		return differences
	}
	want := e.newOracle().describeRows(spans)
	differences := columnComparer{isExport: true}.compareFields(label+": ", got.Fields, want.fields)
	return append(differences, checkErrors(label, got, want)...)
}

// checkRows wants each record once.
func checkRows(label string, got foundRows, records []modelRecord) []string {
	var labels []string
	for _, record := range records {
		labels = append(labels, record.label)
	}
	switch {
	case got.Failure != "":
		return []string{fmt.Sprintf("%s: got %s, want rows", label, got.Failure)}
	case !slices.Equal(got.Labels, labels):
		return []string{fmt.Sprintf("%s: got the rows %v, want %v", label, got.Labels, labels)}
	}
	return nil
}

// checkErrors wants an error only in the rows with a value that does not fit its column.
func checkErrors(label string, got foundRows, want *wantedColumn) (differences []string) {
	misfits := map[string]bool{}
	want.collectMisfits(misfits)
	for _, row := range got.Labels {
		problem := got.Errors[row]
		switch isCertain, isPossible := misfits[row]; {
		case problem != "" && !isPossible:
			differences = append(differences, fmt.Sprintf("%s: got the error %q in %s, want none", label, problem, row))
		case problem == "" && isCertain:
			differences = append(differences, fmt.Sprintf("%s: got no error in %s, want one", label, row))
		}
	}
	return differences
}

func (e *evolvingTopic) newOracle() columnOracle {
	oracle := columnOracle{format: e.generator.format}
	for _, version := range e.versions {
		oracle.roots = append(oracle.roots, version.root)
	}
	return oracle
}

// logChanges shows how often the registry has accepted each change.
func logChanges(t *testing.T, topics []*evolvingTopic) {
	counts := map[string]int{}
	for _, e := range topics {
		for _, version := range e.versions {
			for _, change := range version.changes {
				counts[fmt.Sprintf("%s: %s", e.generator.format, change.name)]++
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(counts)) {
		t.Logf("%s: %d times", name, counts[name])
	}
}
