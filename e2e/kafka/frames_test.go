package kafka

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/flate"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage/batch/compression"
	"github.com/malachilog/malachi/storage/batch/compression/compressiontest"
)

// damageFrame flips a few bits, mostly near the ends, where the headers and tables are.
func damageFrame(rng *rand.Rand, f compressiontest.Frame) compressiontest.Frame {
	f.Data = bytes.Clone(f.Data)
	for range 1 + rng.IntN(3) {
		at := rng.IntN(1 + rng.IntN(len(f.Data)))
		if rng.IntN(2) == 0 {
			at = len(f.Data) - 1 - at
		}
		f.Data[at] ^= 1 << rng.IntN(8)
	}
	if f.Codec == compression.Gzip { // or its checksum would hide every other fault
		plain, _ := io.ReadAll(flate.NewReader(bytes.NewReader(f.Data[10:])))
		f.Data = binary.LittleEndian.AppendUint32(f.Data[:len(f.Data)-8], crc32.ChecksumIEEE(plain))
		f.Data = binary.LittleEndian.AppendUint32(f.Data, uint32(len(plain)))
	}
	return f
}

func writeLines(t *testing.T, lines []string) string {
	path := filepath.Join(t.TempDir(), "lines")
	check(t, os.WriteFile(path, []byte(strings.Join(lines, "\n")+"\n"), 0o600))
	return path
}

func TestJavaDecodesEveryStandardFrame(t *testing.T) {
	inv.Covers(t, "INV-W15")
	java, rng := findJava(t, "kafka-java"), rand.New(rand.NewPCG(testseed.For(t), 0))
	var lines, want []string
	buffer := make([]byte, 1<<20)
	for _, records := range []int{1, 5, 40, 400} {
		plain := compressiontest.MakeRecords(records)
		for _, intact := range append(compressiontest.ListStandard(plain), compressiontest.ListNonstandard(plain)...) {
			for i, f := 0, intact; i < 3000; i, f = i+1, damageFrame(rng, intact) {
				if n, err := f.Codec.Decode(buffer, f.Data); err == nil && f.Codec.Check(f.Data, buffer[:n]) == nil {
					lines = append(lines, fmt.Sprintf("%s %x", f.Codec, f.Data))
					want = append(want, fmt.Sprint(crc32.ChecksumIEEE(buffer[:n])))
				}
			}
		}
	}
	t.Logf("%d frames are standard", len(lines))
	// These show that Java is stricter than Go's libraries, and that the comparison can fail.
	plain := compressiontest.MakeRecords(40)
	controls := compressiontest.ListNonstandard(plain)
	for _, f := range controls {
		lines = append(lines, fmt.Sprintf("%s %x", f.Codec, f.Data))
	}
	got := strings.Split(launch(t, java, "testdata/Frames.java", "decode", writeLines(t, lines)).finish(t), "\n")
	for i := range want {
		if got[i] != want[i] {
			t.Errorf("got %s, want the checksum %s for %s", got[i], want[i], lines[i])
		}
	}
	tolerated := []string{"gzip with two members", "xerial of version 0", "zstd with two frames"}
	for i, f := range controls {
		isRead := got[len(want)+i] == fmt.Sprint(crc32.ChecksumIEEE(plain))
		if want := slices.Contains(tolerated, f.Name); isRead != want {
			t.Errorf("Java reads %s: %t, want %t", f.Name, isRead, want)
		}
	}
}

func requestFrame(topic string, f compressiontest.Frame, records int32) *kmsg.ProduceRequest {
	return requestEncoded(topic, kmsg.RecordBatch{
		Attributes: int16(f.Codec), ProducerID: -1, FirstTimestamp: 1000, NumRecords: records, Records: f.Data,
	})
}

func TestConsumersReadWhateverAProducerCanStore(t *testing.T) {
	inv.Covers(t, "INV-W15")
	const records = 10
	java, rng := findJava(t, "kafka-java"), rand.New(rand.NewPCG(testseed.For(t), 0))
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 1)
	w, plain := c.dial(0), compressiontest.MakeRecords(records)
	for _, f := range append(compressiontest.ListStandard(plain), compressiontest.ListNonstandard(plain)...) {
		if err := w.produce(requestFrame("t", f, records)); err != nil {
			t.Errorf("%s is refused: %v", f.Name, err)
		}
		for range 1000 {
			w.produce(requestFrame("t", damageFrame(rng, f), records)) // most are refused
		}
	}
	var want strings.Builder
	stored := c.read("t")
	t.Logf("%d batches were stored", len(stored)/records)
	for _, r := range stored {
		fmt.Fprintf(&want, "%d %d %s", r.Offset, r.Time.UnixMilli(), r.Value)
	}
	for _, command := range [][]string{
		append(java, "testdata/Frames.java", "consume", c.seeds[0], "t", fmt.Sprint(len(stored))),
		{"kcat", "-b", c.seeds[0], "-t", "t", "-C", "-e", "-X", "check.crcs=true", "-f", "%o %T %s"},
	} {
		if got := launch(t, command).finish(t); got != want.String() {
			t.Errorf("%s prints %d bytes that differ from the Go SDK's %d", command[0], len(got), want.Len())
		}
	}
}

// A batch that was not standard would be rebuilt, and reach the consumer uncompressed.
func TestFramesOfJavaAndLibrdkafkaAreStandard(t *testing.T) {
	java := findJava(t, "kafka-java")
	c := start(t, testcluster.New(t, 1))
	var values []string
	for i := range 2000 { // several blocks of each codec
		values = append(values, fmt.Sprintf("%x%0300d", i*i*7919, i))
	}
	file, want := writeLines(t, values), map[string]compression.Codec{}
	for codec := compression.Gzip; codec <= compression.Zstd; codec++ {
		for _, topic := range []string{"java-" + codec.String(), "kcat-" + codec.String()} {
			c.createPartitioned(topic, 1)
			want[topic] = codec
		}
		launch(t, []string{"kcat", "-b", c.seeds[0], "-P", "-t", "kcat-" + codec.String()},
			"-X", "compression.codec="+codec.String(), "-l", file).finish(t)
	}
	launch(t, java, "testdata/Frames.java", "produce", c.seeds[0], file).finish(t)
	for topic, codec := range want {
		c.wantValues(c.connect(kgo.ConsumeTopics(topic)), values, codec)
	}
}
