package scenarios

import (
	"fmt"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/schema/schemaclient"
	"github.com/malachilog/malachi/storage"
)

func TestAvroBytesKeepTheirValueInARestoredCluster(t *testing.T) {
	for name, c := range map[string]struct {
		from, to storage.Level
		want     []string
	}{
		"released": {storage.LevelConfluentBytes - 1, storage.LevelConfluentBytes - 1, []string{"YWI=", "YWI="}},
		"upgraded": {storage.LevelConfluentBytes - 1, storage.LevelConfluentBytes, []string{"YWI=", "BGFi"}},
		"new":      {storage.LevelConfluentBytes, storage.LevelConfluentBytes, []string{"BGFi", "BGFi"}},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, setup{brokers: 1, bucket: true, level: c.from}, func(f *fixture) {
				f.createTopic(topic, 1, "")
				value := append(frame(f.register(valueSubject, schemaclient.Schema{Text: `"bytes"`})), "\x04ab"...)
				f.writeBytes(value)
				f.expect(0, fmt.Sprint("cluster level ", c.to))
				f.writeBytes(value)
				f.flush()
				want := []string{`"` + c.want[0] + `"`, `"` + c.want[1] + `"`}

				restored, _ := f.restoreElsewhere(func(*fixture) {})
				restored.writeBytes(value)
				restored.requireTexts(restored.readLastDecoded(nil, 10), append(want, `"BGFi"`)...)
			})
		})
	}
}

func TestClusterInUseRestoresNoAvroBytesThatItWouldMisread(t *testing.T) {
	simulate(t, setup{brokers: 1, bucket: true, level: storage.LevelConfluentBytes - 1}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.writeBytes(append(frame(f.register("blob", schemaclient.Schema{Text: `"bytes"`})), "\x04ab"...))
		f.flush()
		_, result := f.restoreElsewhere(func(next *fixture) {
			next.createTopic("other", 1, "")
			next.produceKeys("other", 1)
		})
		if !strings.Contains(fmt.Sprint(result), "only Avro's bytes") {
			f.t.Errorf("got %+v, want a refusal", result)
		}
	})
}
