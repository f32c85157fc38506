package scenarios

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// writeProperties returns the path of a file with which a copier connects to the cluster.
func (f *fixture) writeProperties() string {
	var listeners []string
	for _, b := range f.Brokers() {
		listeners = append(listeners, b.Config.Kafka)
	}
	path := filepath.Join(f.t.TempDir(), "kafka.properties")
	f.must(os.WriteFile(path, []byte("bootstrap.servers="+strings.Join(listeners, ",")+"\n"), 0o600))
	return path
}

// startCopier runs `mirror run` until stop, which returns its result.
func (f *fixture) startCopier(from string, flags ...string) (stop func() world.Result) {
	ctx, cancel := context.WithCancel(f.ctx)
	done := make(chan world.Result, 1)
	args := append([]string{"mirror", "run", "--from", from, "--topics", "t*"}, flags...)
	go func() { done <- f.RunCommand(ctx, args...) }()
	return sync.OnceValue(func() world.Result {
		cancel()
		return <-done
	})
}

// awaitCopy waits until the mirror has a number of offsets.
func (f *fixture) awaitCopy(offsets int) {
	f.t.Helper()
	f.until("the mirror has caught up", func() bool {
		var sum int64
		for _, m := range call(f, f.Client.Mirrors().ListMirrors, &v1.ListMirrorsRequest{}).GetMirrors() {
			for _, p := range m.GetPartitions() {
				sum += p.GetEndOffset()
			}
		}
		return sum >= int64(offsets)
	})
}

func TestGroupMovesToAnotherClusterThroughFaults(t *testing.T) {
	inv.Covers(t, "INV-B5", "INV-B6")
	skipIfShort(t)
	simulate(t, setup{}, func(source *fixture) {
		target, from := source.newCluster(setup{}), source.writeProperties()
		members := source.newTeam(2)
		leave := members.add()
		members.pass(numbered(0, 100, 2))
		leave()
		first, second := target.startCopier(from), target.startCopier(from)
		defer first()
		defer second()
		var unread []*kgo.Record
		for i, f := range []*fixture{target, source, target} {
			b := f.pickAny()
			f.PowerLoss(b)
			source.setPartitions(int32(2 + i))
			unread = append(unread, source.sendWithKafka(numbered(100+i*50, 150+i*50, 2+i))...)
			f.start(b)
		}
		target.awaitCopy(250)
		target.expect(0, "mirror status --compare --from "+from)
		source.must(first().Err())

		target.expect(0, "mirror promote t --yes --from "+from)
		target.requireSameRecords(target.fetchAll(4), source.fetchAll(4))
		members = &team{fixture: target}
		leave = members.add()
		defer leave()
		target.until("the group has consumed the rest", func() bool {
			members.mu.Lock()
			defer members.mu.Unlock()
			return len(members.got) >= len(unread)
		})
		members.mu.Lock()
		target.requireSameRecords(members.got, unread)
		members.got = nil
		members.mu.Unlock()
		members.pass(numbered(250, 300, 4))
	})
}

func TestCopierStopsAtRecordsThatTheSourceHasDeleted(t *testing.T) {
	inv.Covers(t, "INV-B5")
	skipIfShort(t)
	simulate(t, setup{brokers: 1}, func(source *fixture) {
		target, from := source.newCluster(setup{brokers: 1}), source.writeProperties()
		source.newTeam(1)
		kept := source.sendWithKafka(numbered(0, 10, 1))
		run := "mirror run --exit-at-end --topics t --from " + from
		target.expect(0, run)
		source.sendWithKafka(numbered(10, 20, 1))
		call(source, source.admin().TrimTopic,
			&v1.TrimTopicRequest{Topic: topic, BeforeKafkaOffsets: map[int32]int64{0: 15}, BucketOptional: true})
		stop := target.startCopier(from)
		source.Sleep(6 * time.Minute) // it would copy the start by now
		stop()
		status := target.RunCommand(source.ctx, "mirror", "status")
		if !strings.Contains(status.Stdout, "mirror accept-gap t") {
			source.t.Errorf("the status is %+v", status)
		}
		target.requireSameRecords(target.fetchAll(1), kept)
		stop = target.startCopier(from)
		target.expect(2, "mirror accept-gap t", "t/0 lacks the offsets 10 to 14")
		target.expect(0, "mirror accept-gap t --yes")
		source.Sleep(20 * time.Second)
		stop()
		target.requireSameRecords(target.fetchFrom(0, 15), source.fetchAll(1))

		source.sendWithKafka(numbered(20, 30, 1))
		source.trimBefore(25)
		target.expect(7, run, "before offset 25")
	})
}

func TestStandbyTakesOverFromALostCluster(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{brokers: 1}, func(source *fixture) {
		target := source.newCluster(setup{brokers: 1})
		source.newTeam(2)
		copied := source.sendWithKafka(numbered(0, 40, 2))
		stop := target.startCopier(source.writeProperties())
		defer stop()
		target.awaitCopy(40)
		source.PowerLoss(source.Running()...)
		target.expect(0, "mirror promote --all --source-lost --yes")
		own := target.sendWithKafka(numbered(40, 50, 2))
		target.requireSameRecords(target.fetchAll(2), append(copied, own...))
	})
}
