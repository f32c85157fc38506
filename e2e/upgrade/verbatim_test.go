package upgrade

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/storage"
)

func TestVerbatimBatchesWaitForTheirLevelAndReachReleasedClients(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-O8", "INV-W14")
	older, newer := buildRelease(t, "b399dc72"), testhost.Binary(t)
	b := newSingle(t, older)
	b.Kafka = testport.Reserve(t, 1)[0]
	b.Start()
	b.malachi(older, "topic", "create", "t", "--kafka-partitions", "1")
	restart := func(binary string) {
		b.Stop()
		b.Binary = binary
		b.Start()
	}
	value := strings.Repeat("value ", 100)
	write := func() int64 {
		k := openKafka(t, b, kgo.ProducerBatchCompression(kgo.ZstdCompression()))
		r, err := k.ProduceSync(t.Context(), &kgo.Record{Topic: "t", Value: []byte(value)}).First()
		if err != nil {
			t.Fatal(err)
		}
		return r.Offset
	}
	requireRecords := func(binary string, n int) {
		t.Helper()
		cmd := exec.CommandContext(t.Context(), binary, "--server", b.URL(), "consume", "t", "--exit-at-end")
		if got, err := cmd.Output(); err != nil || string(got) != strings.Repeat(value+"\n", n) {
			t.Fatalf("%s prints %d bytes, want %d records: %v", binary, len(got), n, err)
		}
	}
	restart(newer)
	write()
	restart(older)
	requireRecords(older, 1)

	restart(newer)
	raise := &v1.RaiseLevelRequest{Level: int32(storage.LevelVerbatimBatches)}
	testcluster.Call(t, connect(t, "s2", b).Admin().RaiseLevel, raise)
	last := kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{"t": {0: kgo.NewOffset().At(write())}})
	for _, commit := range []string{"1990f4e", "cfaa4112", "b399dc72"} { // they read versions 1, 2 and 3
		requireRecords(buildRelease(t, commit), 2)
	}
	for library, want := range map[string]kgo.CompressionCodecType{"kgo": kgo.CodecZstd, "librdkafka": kgo.CodecNone} {
		fetches := openKafka(t, b, last, kgo.SoftwareNameAndVersion(library, "1")).PollFetches(t.Context())
		if err := fetches.Err(); err != nil {
			t.Fatal(err)
		}
		if got := fetches.Records()[0].Attrs.CompressionType(); got != uint8(want) {
			t.Errorf("%s gets the codec %d, want %d", library, got, want)
		}
	}
}
