package scenarios

import (
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/inv"
)

func TestMirrorCompactsAsOfTheLastReadingOfItsSource(t *testing.T) {
	inv.Covers(t, "INV-B35")
	skipIfShort(t)
	simulate(t, setup{brokers: 1, bucket: true}, func(source *fixture) {
		target := source.newCluster(setup{brokers: 1, bucket: true})
		s := &standby{fixture: target, from: " --from " + source.writeProperties()}
		source.newTeam(1)
		source.override("cleanup.policy", "compact")
		source.override("max.compaction.lag.ms", "1200000")
		key := []byte("k")
		source.sendWithKafka([]*kgo.Record{{Key: key, Value: []byte("a")}, {Key: key, Value: []byte("b")}})
		s.catchUp(0, "")
		s.Sleep(25 * time.Minute)
		s.requireRecordsAt(0, 1)
		s.catchUp(0, "")
		s.Sleep(2 * time.Minute)
		s.requireRecordsAt(1)
	})
}
