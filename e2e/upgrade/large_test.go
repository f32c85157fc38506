package upgrade

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/storage"
)

func TestLargeRecordsWaitForANewDeclarationAndStopReleasedClients(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-O8", "INV-P14", "INV-C17")
	older, newer := buildRelease(t, "cfaa4112"), testhost.Binary(t)
	b := newSingle(t, older)
	b.Start()
	declare := []string{"topic", "override", "t", "max.message.bytes=4194304", "--yes"}
	b.malachi(older, "topic", "create", "t", "--kafka-partitions", "1")
	b.malachi(older, declare...)
	write := func(value string) error {
		return connect(t, "s2", b).Produce(t.Context(), "t", client.Record{Value: []byte(value)})
	}
	large := strings.Repeat("x", 2<<20)
	requireRefusal := func(when string) {
		t.Helper()
		if err := write(large); !errors.Is(err, client.ErrTooLarge) {
			t.Fatalf("%s, a large record gives %v", when, err)
		}
	}
	requireRefusal("with the released broker")
	b.Stop()
	b.Binary = newer
	b.Start()
	b.malachi(newer, declare...)
	requireRefusal("at the released level")
	c := connect(t, "s2", b)
	testcluster.Call(t, c.Admin().RaiseLevel, &v1.RaiseLevelRequest{Level: int32(storage.LevelLargeRecords)})
	requireRefusal("before the size is declared again")
	if warnings := strings.Join(
		describeTopic(t, c, "t").GetWarnings(),
		"",
	); !strings.Contains(
		warnings,
		"topic upgrade t",
	) {
		t.Errorf("the warnings are %q", warnings)
	}
	b.malachi(newer, declare...)
	if err := errors.Join(write("before"), write(large), write("after")); err != nil {
		t.Fatal(err)
	}

	// The group's second run must not find its position beyond the large record.
	for _, flags := range []string{"", "--group g", "--group g"} {
		args := append([]string{"--server", b.URL(), "consume", "t", "--exit-at-end"}, strings.Fields(flags)...)
		var stderr strings.Builder
		cmd := exec.CommandContext(t.Context(), older, args...)
		cmd.Stderr = &stderr
		got, err := cmd.Output()
		if err == nil || !strings.HasPrefix("before\n", string(got)) || !strings.Contains(stderr.String(), "upgrade") {
			t.Errorf("%v prints %.40q, and ends with %v: %s", args, got, err, &stderr)
		}
	}
}

func TestRepeatedInvalidSizeAllowsNoLargeRecords(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-P14")
	older := buildRelease(t, "cfaa4112")
	b := newSingle(t, older)
	b.Kafka = testport.Reserve(t, 1)[0]
	b.Start()
	b.malachi(older, "topic", "create", "t", "--kafka-partitions", "1")
	b.malachi(older, "topic", "override", "t", "max.message.bytes=8MB", "--yes")
	b.Stop()
	b.Binary = testhost.Binary(t)
	b.Start()
	raise := &v1.RaiseLevelRequest{Level: int32(storage.LevelLargeRecords)}
	testcluster.Call(t, connect(t, "s2", b).Admin().RaiseLevel, raise)

	k := openKafka(t, b, kgo.ProducerBatchMaxBytes(4<<20))
	resource := kmsg.AlterConfigsRequestResource{
		ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "t",
		Configs: []kmsg.AlterConfigsRequestResourceConfig{
			{Name: "max.message.bytes", Value: new("8MB")}, {Name: "segment.ms", Value: new("600000")},
		},
	}
	req := kmsg.AlterConfigsRequest{Resources: []kmsg.AlterConfigsRequestResource{resource}}
	res, err := req.RequestWith(t.Context(), k)
	if err != nil || res.Resources[0].ErrorCode != 0 {
		t.Fatalf("AlterConfigs gives %+v, %v", res, err)
	}
	err = k.ProduceSync(t.Context(), &kgo.Record{Topic: "t", Value: make([]byte, 2<<20)}).FirstErr()
	if !errors.Is(err, kerr.MessageTooLarge) {
		t.Errorf("a well-compressed large record gives %v", err)
	}
}

// Older brokers may still join the target, and could not read the records.
func TestRestoreOfNewerBatchesNeedsTheirLevel(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-O8")
	newer := testhost.Binary(t)
	source := newSingle(t, newer)
	source.Start()
	source.malachi(newer, "policy", "update", "default", "--record-max-bytes", "4MiB", "--yes")
	source.malachi(newer, "topic", "create", "t")
	c := connect(t, "s2", source)
	if err := c.Produce(t.Context(), "t", client.Record{Value: make([]byte, 2<<20)}); err != nil {
		t.Fatal(err)
	}
	source.malachi(newer, "tiering", "flush")
	source.Stop()

	target := newSingle(t, buildRelease(t, "cfaa4112"))
	target.Start()
	target.Stop()
	target.Binary = newer
	target.Start()
	admin := connect(t, "s2", target).Admin()
	plan := &v1.PlanRestoreRequest{From: "dir:" + filepath.Join(source.Dir, "bucket")}
	findObstacle := func() string {
		return testcluster.Call(t, admin.PlanRestore, plan).GetTopics()[0].GetNotRestorable()
	}
	if why := findObstacle(); !strings.Contains(why, "level 22") {
		t.Errorf("at the released level, the plan says %q", why)
	}
	watermarks, err := filepath.Glob(filepath.Join(source.Dir, "bucket", "*", "w1"))
	if err != nil || len(watermarks) != 1 || os.RemoveAll(watermarks[0]) != nil {
		t.Fatalf("cannot remove the watermarks %q: %v", watermarks, err)
	}
	if why := findObstacle(); !strings.Contains(why, "level 22") {
		t.Errorf("without watermarks, the plan says %q", why)
	}
	testcluster.Call(t, admin.RaiseLevel, &v1.RaiseLevelRequest{Level: int32(storage.LevelLargeRecords)})
	if why := findObstacle(); !strings.Contains(why, "level 22") {
		t.Errorf("below the level of verbatim batches, the plan says %q", why)
	}
	testcluster.Call(t, admin.RaiseLevel, &v1.RaiseLevelRequest{Level: int32(storage.LevelVerbatimBatches)})
	testwait.Until(t, "the topic can be restored", func() bool { return findObstacle() == "" })
}
