package scenarios

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/storage"
)

func TestPatternFailsOnAnElasticTopicAfterTheStatusHasWarned(t *testing.T) {
	simulate(t, setup{level: storage.FloorLevel}, func(f *fixture) {
		f.expect(0, "topic create t --kafka-partitions 1")
		f.expect(0, "topic create t-elastic --ranges 4")
		f.sendWithSDK(numbered(0, 1, 1))
		join := func(group string, options ...kgo.Opt) *kgo.Client {
			k := f.newKafka(append(options, kgo.ConsumerGroup(group), kgo.ClientID(group),
				kgo.MetadataMaxAge(10*time.Second), kgo.DisableAutoCommit())...)
			f.poll(k, 1)
			return k
		}
		affected := []*kgo.Client{
			join("classic", kgo.ConsumeRegex(), kgo.ConsumeTopics("t.*")),
			join("modern", kgo.ConsumeRegex(), kgo.ConsumeTopics("t.*"), kgo.ServerSideBalancer()),
		}
		named := join("named", kgo.ConsumeTopics("t"))
		narrow := join("narrow", kgo.ConsumeRegex(), kgo.ConsumeTopics("^t$"))

		status := f.run("cluster", "status")
		isNamed := map[string]bool{`"modern" (topic t-elastic)`: true, `"classic"`: true, `"named"`: false}
		for text, want := range isNamed {
			if strings.Contains(status, text) != want {
				f.t.Errorf("the status has %s: %t, want %t:\n%s", text, !want, want, status)
			}
		}

		f.run("cluster", "level", fmt.Sprint(storage.LevelElasticPatterns))
		for _, k := range affected {
			err := k.PollFetches(f.within(time.Minute)).Err()
			if !errors.Is(err, kerr.TopicAuthorizationFailed) {
				f.t.Errorf("a pattern that matches an elastic topic gets %v, want an authorization failure", err)
			}
		}
		status = f.run("cluster", "status")
		const advice = "malachi topic update t-elastic --kafka-partitions 1"
		if strings.Contains(status, "pattern") || !strings.Contains(status, advice) {
			f.t.Errorf("the status is %s, want %q and no warning", status, advice)
		}
		f.sendWithSDK(numbered(1, 2, 1))
		f.poll(named, 1)
		f.poll(narrow, 1)
	})
}
