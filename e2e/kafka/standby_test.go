package kafka

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
)

// standby is a cluster that mirrors the topic "t" of another Malachi cluster.
type standby struct {
	*cluster
	source     *cluster
	properties string
}

// startStandby copies 100 records in two partitions, and the offsets of a group that has read 30.
func startStandby(t *testing.T) (standby, *reader) {
	s := standby{cluster: start(t, testcluster.New(t, 1)), source: start(t, testcluster.New(t, 1))}
	s.properties = writeProperties(t, "bootstrap.servers="+s.source.seeds[0])
	s.source.createPartitioned("t", 2)
	s.source.send(spread("t", 0, 100, 2)...)
	group := &reader{group: "g"}
	group.process(s.source, "t", 30)
	s.catchUp()
	return s, group
}

func (s standby) catchUp(flags ...string) {
	s.t.Helper()
	s.run(0, append([]string{"mirror", "run", "--from", s.properties, "--topics", "t", "--exit-at-end"}, flags...)...)
}

func TestPlannedPromotionContinuesAtTheSourcesOffsets(t *testing.T) {
	inv.Covers(t, "INV-B5", "INV-B6")
	t.Parallel()
	s, group := startStandby(t)
	refusal := s.connect().ProduceSync(t.Context(), numbered("t", 0)).FirstErr()
	if refusal == nil {
		t.Fatal("a mirror has accepted a write")
	}
	s.source.roll("t")
	s.source.send(spread("t", 100, 200, 2)...)
	s.catchUp()
	if others := s.wantCopyOf(s.source, "t", 2); others != 0 {
		t.Fatalf("the mirror has %d records that its source lacks", others)
	}
	group.process(s.source, "t", 30) // no copier runs, so only the promotion copies this commit
	ends := s.source.inspect().listOffsets("t", 2, latest)

	s.run(0, "mirror", "promote", "t", "--from", s.properties, "--yes")
	first := s.send(spread("t", 200, 300, 2)...)[0]
	if first.Offset != ends[0] {
		t.Errorf("the first new record has offset %d, want %d", first.Offset, ends[0])
	}
	s.wantNumbered("t", 300)
	group.finish(s.cluster, "t", 2)
}

func TestConsumerThatWasAheadSkipsNothingAfterTheSourceIsLost(t *testing.T) {
	inv.Covers(t, "INV-B5")
	t.Parallel()
	s, group := startStandby(t)
	lost := s.source.send(spread("t", 100, 200, 1)...)
	s.source.Brokers[0].Stop()
	ahead := s.connect(
		kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{"t": {0: kgo.NewOffset().At(lost[99].Offset + 1)}}),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()),
	)

	s.run(0, "mirror", "promote", "--all", "--source-lost", "--yes")
	written := s.send(spread("t", 200, 400, 1)...)
	ledger{}.add(written...).wantEqual(t, s.poll(ahead, len(written)))
	group.finish(s.cluster, "t", 2)
}

func TestMirrorStopsAtRecordsThatTheSourceHasDeleted(t *testing.T) {
	inv.Covers(t, "INV-B5")
	t.Parallel()
	s, _ := startStandby(t)
	records := s.source.send(spread("t", 100, 200, 1)...)
	a, _ := s.source.connectAdmin()
	a.deleteRecords("t", place{0, records[50].Offset})

	copier := s.launchCopier(s.properties)
	copier.await(t, "the partition stops", func() error {
		return wantSubstring(s.findMirror("t").GetPartitions()[0].GetReport().GetStopText(), "mirror accept-gap")
	})
	copier.kill()
	s.wantCount("t", 100)

	s.run(0, "mirror", "accept-gap", "t", "--yes")
	s.catchUp()
	s.wantCopyOf(s.source, "t", 2)
}

// The new topic starts at the mirror's end, so only its ID shows that it is another one.
func TestMirrorGetsNoRecordOfItsSourcesSuccessor(t *testing.T) {
	inv.Covers(t, "INV-B5")
	t.Parallel()
	s, _ := startStandby(t)
	copier := s.launchCopier(s.properties)
	s.source.send(spread("t", 100, 200, 2)...)
	s.awaitCopy(copier, "t", s.source.inspect().listOffsets("t", 2, latest))
	a, _ := s.source.connectAdmin()
	check(t, a.remove("t"))
	check(t, a.create("t", 2))
	s.source.send(spread("t", 0, 100, 2)...)
	copier.await(t, "the partition stops", func() error {
		stop := s.findMirror("t").GetPartitions()[0].GetReport().GetStop()
		return wantSubstring(stop.String(), "SOURCE_REPLACED")
	})
	s.wantNumbered("t", 200)
}

func wantSubstring(text, want string) error {
	if !strings.Contains(text, want) {
		return fmt.Errorf("%q lacks %q", text, want)
	}
	return nil
}

func TestStandbyCopiesSchemasWithTheirIDs(t *testing.T) {
	t.Parallel()
	s, _ := startStandby(t)
	register := func(c *cluster, subject, kind string) {
		file := filepath.Join(t.TempDir(), "schema.avsc")
		check(t, os.WriteFile(file, fmt.Appendf(nil, `{"type": "array", "items": %q}`, kind), 0o600))
		c.run(0, "schema", "register", subject, file)
	}
	register(s.source, "z", "int") // new IDs would follow the order of the names
	register(s.source, "a", "long")
	registry := "--registry=" + s.source.Brokers[0].URL() + "/registry"
	compare := []string{"mirror", "status", "--compare", "--from", s.properties, registry}
	s.wantOutput("a@1, z@1", 8, compare...)
	s.catchUp(registry)
	s.run(0, compare...)

	copier := s.launchCopier(s.properties, registry)
	register(s.source, "m", "string")
	copier.await(t, "the new schema is copied", func() error {
		return wantSubstring(copier.log.String(), "copied 1 schema version")
	})
	copier.kill()
	s.wantOutput(s.source.run(0, "schema", "list"), 0, "schema", "list")

	register(s.cluster, "n", "float")
	register(s.source, "n", "double")
	s.wantOutput("n@1", 8, compare...)
	s.wantOutput("1 conflict", 7, "mirror", "run", "--exit-at-end", "--topics", "t", "--from", s.properties, registry)
}
