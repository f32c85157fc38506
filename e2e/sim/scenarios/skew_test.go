package scenarios

import (
	"fmt"
	"math"
	"regexp"
	"strconv"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	partitioning "github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

// writeSkewed writes 100 records to a topic, of which hot have the key "hot".
func (f *fixture) writeSkewed(name string, hot int) {
	for i := range 100 {
		r := client.Record{Key: fmt.Append(nil, f.rng.Uint32()), Value: []byte("value")}
		if i < hot {
			r.Key = []byte("hot")
		}
		f.must(f.Client.ProduceAsync(f.ctx, name, r, nil))
	}
	f.must(f.Client.Flush(f.ctx))
}

// sumMetrics adds up the series of all brokers whose name and labels match a pattern.
func (f *fixture) sumMetrics(pattern string) (sum float64) {
	pages, err := f.Census().ScrapeAll(f.within(callTimeout))
	f.must(err)
	for _, match := range regexp.MustCompile("(?m)^"+pattern+` (\S+)$`).FindAllStringSubmatch(pages, -1) {
		value, err := strconv.ParseFloat(match[1], 64)
		f.must(err)
		sum += value
	}
	return sum
}

func (f *fixture) readTopicStats(name string) *v1.TopicStats {
	req := &v1.GetTopicStatsRequest{Topics: []string{name}, WithRanges: true}
	return call(f, f.admin().GetTopicStats, req).GetTopics()[0]
}

func TestHotRangeIsNamedWhilePrimariesChange(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 8, "")
		f.createTopic("even", 8, "")
		f.expect(0, "topic create kafka --kafka-partitions 3 --partitioner murmur2")
		hotRange := storage.PositionOfKey([]byte("hot")) >> 61
		hotPartition := partitioning.Topic{Count: 3, Partitioner: partitioning.Murmur2}.HomeOf([]byte("hot"))
		for second := range 45 {
			next := time.Now().Add(time.Second)
			f.writeSkewed(topic, 90)
			f.writeSkewed("kafka", 100)
			f.writeSkewed("even", 0)
			if second%4 == 0 {
				f.roll()
			}
			f.Sleep(time.Until(next))
			if second < 25 {
				f.sumMetrics("none") // the health is assessed only while metrics are collected
				continue
			}
			stats := f.readTopicStats(topic)
			hot := stats.GetHotRange()
			isRight := math.Abs(hot.GetShare()-0.91) < 0.03 && math.Abs(hot.GetProduced().GetRecordsPerSecond()-88) < 12
			if !isRight || hot.GetRange().GetSeq() != uint32(hotRange) || len(stats.GetRanges()) != 8 {
				f.t.Fatalf("second %d: got %v, want 91%% in range %d of 8", second, stats, hotRange)
			}
		}
		for pattern, want := range map[string]float64{
			fmt.Sprintf(`{range="%d",topic="t"}`, hotRange):             91,
			fmt.Sprintf(`{partition="%d",topic="kafka"}`, hotPartition): 100,
			`.*topic="even".*`: 0,
		} {
			if got := f.sumMetrics("malachi_topic_hot_range_percent" + pattern); math.Abs(got-want) > 3 {
				f.t.Errorf("%s: got %v%%, want %v%%", pattern, got, want)
			}
		}
		f.Sleep(time.Minute)
		if got := f.sumMetrics("malachi_topic_hot_range_percent.*"); got != 0 {
			f.t.Errorf("after the writes, got %v%%, want no hot range", got)
		}
	})
}

func TestGroupThatIsBehindOnOneRangeIsNamed(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		for name, hot := range map[string]int{topic: 95, "even": 0} {
			f.createTopic(name, 4, "")
			f.writeSkewed(name, hot)
			f.expect(0, "group reset "+name+" stopped --to earliest")
			member, err := f.Client.ConsumeGroup(name, "slow", client.GroupConfig{Session: 10 * time.Minute})
			f.must(err)
			for _, err := range member.Records(f.ctx) {
				f.must(err)
				break
			}
		}
		const series = `malachi_group_stuck_range_lag_seconds`
		f.requireMetrics(`malachi_group_members{group="slow",topic="t"} 1`)
		if got := f.sumMetrics(series + ".*"); got != 0 {
			f.t.Errorf("got a stuck group with a lag of %v s, want none within a minute", got)
		}
		f.Sleep(time.Minute)
		hotRange := storage.PositionOfKey([]byte("hot")) >> 62
		f.requireMetrics(series+".*", fmt.Sprintf(`%s{group="slow",range="%d",topic="t"} \d+`, series, hotRange))
		f.expect(0, "group describe t slow", fmt.Sprint("most of the lag is in range ", hotRange))
		health := call(f, f.admin().GetClusterStatus, &v1.GetClusterStatusRequest{IncludeHealth: true}).GetHealth()
		if len(health.GetLaggingGroups()) != 2 {
			f.t.Fatalf("got %v, want two lagging groups", health)
		}
		for _, g := range health.GetLaggingGroups() {
			if want := g.GetTopic() == topic; (g.GetStuckRange() != nil) != want {
				f.t.Errorf("got %v, want stuck to be %t", g, want)
			}
		}
	})
}

func TestStoredBytesOfTopicsAndUsers(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		f.addAdmin()
		operator := f.accessAt(f.Running()[0], adminKey)
		for _, name := range []string{topic, "t2", "other", "empty"} {
			f.createTopic(name, 4, "")
		}
		team := &v1.User{Name: "team", Grants: &v1.Grants{Manage: []string{"t*"}, Read: []string{"other"}}}
		call(f, operator.PutUser, &v1.PutUserRequest{User: team})
		for range 3 { // leaves sealed and open segments
			f.roll()
			for _, name := range []string{topic, "t2", "other"} {
				f.writeSkewed(name, 0)
			}
		}
		var total uint64
		for _, name := range []string{topic, "t2"} {
			want := f.readTopicStats(name).GetBytes()
			total += want
			// A primary counts neither the header nor the producer table of an open segment.
			got := f.sumMetrics(`malachi_topic_(?:sealed|open)_bytes{topic="` + name + `"}`)
			if got > float64(want) || got < 0.85*float64(want) {
				f.t.Errorf("the metrics of %s add up to %v bytes, want about %d", name, got, want)
			}
		}
		if got := f.sumMetrics(`malachi_topic_(?:sealed|open)_bytes{topic="empty"}`); got != 0 {
			f.t.Errorf("the empty topic has %v bytes, want 0", got)
		}
		req := &v1.ListUsersRequest{Name: "team", WithStoredBytes: true}
		if got := call(f, operator.ListUsers, req).GetStoredBytes(); got != total {
			f.t.Errorf("the user stores %d bytes, want %d", got, total)
		}
	})
}
