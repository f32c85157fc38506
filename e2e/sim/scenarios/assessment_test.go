package scenarios

import (
	"maps"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
)

func TestEveryCheckNamesATopicThatIsNotCopied(t *testing.T) {
	inv.Covers(t, "INV-B30")
	simulateStandby(t, func(s *standby) {
		s.source.commitOffset(5, "g")
		for _, name := range []string{"x-new", "x-taken", "x-used"} {
			s.source.expect(0, "topic create --kafka-partitions 1 "+name)
		}
		s.source.expect(0, "topic create x-elastic")
		s.expect(0, "topic create x-taken")
		s.catchUp(0, "--topics x-used")
		s.expect(0, "topic delete x-used --yes")
		causes := []string{"x-new", "is elastic", "not a mirror has this name", "mirror recopy"}
		s.catchUp(0, "--topics * --dry-run", causes...)
		s.catchUp(0, "--topics x-new --dry-run --policy missing", "skip", "missing")
		s.expect(0, "mirror status"+s.from, append(causes, "4 obstacles")...)
		s.expect(8, "mirror status --topics * --compare"+s.from, causes...)
		s.expect(8, "mirror promote --all --dry-run"+s.from, causes...)
		s.expect(2, "mirror promote --topics *"+s.from, causes...)
		s.catchUp(7, "--topics *", "3 topics skipped")

		selected := " --topics !x-*" + s.from
		s.expect(0, "mirror status --compare"+selected)
		s.expect(0, "mirror promote --dry-run"+selected, "can be promoted")
		s.expect(0, "mirror promote"+selected, "promoted topic t")
		s.expect(0, "mirror promote --dry-run"+selected, "No obstacle was found")
		s.expect(0, "mirror status x-new", "copying")
		s.expect(8, "mirror promote --dry-run --topics misspelled"+s.from, "check --topics")

		s.source.deleteTopic()
		s.source.expect(0, "topic create --kafka-partitions 1 t") // as a forgotten producer would
		s.expect(8, "mirror promote --dry-run"+selected, "from an earlier topic")
	})
}

func TestPartialMirrorIsComparedAndPromotedWithoutPatterns(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		s.source.commitOffset(5, "g")
		s.source.expect(0, "topic create --kafka-partitions 1 stays")
		const named = "topic stays: it is not copied"
		s.expect(0, "mirror status --compare"+s.from, named, "cannot be turned off")
		s.expect(0, "mirror promote --all"+s.from, named, "promoted topic t")
		s.expect(8, "mirror promote --all --dry-run"+s.from, named)
	})
}

func TestEarlierPromotionDoesNotHoldUpTheNext(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		s.source.commitOffset(5, "g")
		s.expect(0, "mirror promote --all"+s.from, "promoted topic t")
		s.sendWithKafka(numbered(10, 20, 1))
		s.commitOffset(0, "g") // the group replays the topic here
		s.source.expect(0, "topic create --kafka-partitions 1 next")
		s.catchUp(0, "--topics next")
		s.expect(0, "mirror promote --all"+s.from, "promoted topic next")
	})
}

// Kafka before 2.6 lists its groups without their states.
func TestRunningGroupIsFoundInASourceThatListsNoStates(t *testing.T) {
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		describeAs := func(described kmsg.DescribeGroupsResponseGroup) {
			k.intercept(func(_ kmsg.Request, res kmsg.Response) {
				switch res := res.(type) {
				case *kmsg.ApiVersionsResponse:
					for i, api := range res.ApiKeys {
						if api.ApiKey == kmsg.ListGroups.Int16() {
							res.ApiKeys[i].MaxVersion = 3
						}
					}
					res.ApiKeys = append(res.ApiKeys,
						kmsg.ApiVersionsResponseApiKey{ApiKey: kmsg.DescribeGroups.Int16(), MaxVersion: 5})
				case *kmsg.DescribeGroupsResponse:
					res.Groups = append(res.Groups, described)
				}
			})
		}
		k.change(func(state *fakeState) { state.offsets["g"] = 1 })
		describeAs(kmsg.DescribeGroupsResponseGroup{Group: "g", State: "Stable"})
		s.catchUp(0, "")
		s.expect(0, "mirror promote t"+s.from, "group g still runs")
		k.change(func(state *fakeState) { state.offsets["g"] = 2 })
		move := "mirror move-group g" + s.from
		s.expect(5, move, "still runs")
		describeAs(kmsg.DescribeGroupsResponseGroup{Group: "g", ErrorCode: kerr.GroupAuthorizationFailed.Code})
		s.expect(5, move, "still runs")
		s.requireOffsets("g", "0@1")
		describeAs(kmsg.DescribeGroupsResponseGroup{Group: "g", State: "Empty"})
		s.expect(0, move)
		s.requireOffsets("g", "0@2")
	})
}

func TestRefusedPromotionListsEveryObstacle(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		s.source.expect(0, "topic create --kafka-partitions 1 gone")
		s.catchUp(0, "--topics *")
		s.source.expect(0, "topic delete gone --yes")
		s.source.override("retention.ms", "3600000")
		s.source.sendWithKafka(numbered(10, 20, 1))
		s.source.commitOffset(5, "tried")
		s.commitOffset(3, "tried")
		all := []string{"has deleted the topic", "retention.ms=3600000", "t/0 is behind", "group tried", "4 obstacles"}
		s.expect(8, "mirror promote --all --dry-run"+s.from, all...)
		s.expect(5, "mirror promote --all --yes"+s.from, all...)

		s.source.trimBefore(15)
		s.catchUp(7, "")
		s.expect(8, "mirror status t --compare"+s.from, "has stopped (GAP)")
	})
}

func TestDryRunFindsASourceThatStillGrows(t *testing.T) {
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		s.catchUp(0, "")
		k.intercept(func(kmsg.Request, kmsg.Response) {
			k.change(func(state *fakeState) { state.millis = append(state.millis, 4) })
		})
		s.expect(8, "mirror promote t --dry-run --groups="+s.from, "is still growing", "1 obstacle")
	})
}

func TestPromotedTopicHasItsSourcesSettingsAndTimestamps(t *testing.T) {
	inv.Covers(t, "INV-B34")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		kept := map[string]string{
			"cleanup.policy": "compact", "max.compaction.lag.ms": "86400000", "compression.type": "zstd",
			"message.timestamp.type": "LogAppendTime", "message.timestamp.after.max.ms": "3600000",
			"confluent.key.schema.validation": "true",
		}
		k.change(func(state *fakeState) {
			state.settings = maps.Clone(kept)
			state.settings["retention.bytes"] = "5000"
			state.settings["confluent.value.schema.validation"] = "true"
			state.settings["confluent.value.subject.name.strategy"] = "RecordNameStrategy"
		})
		s.catchUp(0, "")
		const highest = -3
		if got := s.findOffset(0, highest); got != 2 {
			s.t.Errorf("the highest timestamp is at offset %d", got)
		}
		s.expect(0, "mirror promote t --yes"+s.from, "retention.bytes=5000", "only TopicNameStrategy")
		for name, value := range kept {
			s.requireOverride(name, value)
		}
		began := time.Now().Add(-time.Minute)
		s.sendWithKafka([]*kgo.Record{{Value: []byte("v"), Timestamp: time.UnixMilli(1)}})
		all := s.fetchAll(1)
		for offset, r := range all {
			isRight := r.Timestamp.UnixMilli() == int64(offset+1) || (offset == 3 && r.Timestamp.After(began))
			if len(all) != 4 || !isRight || r.Attrs.TimestampType() != 1 {
				s.t.Errorf("record %d of %d has the timestamp %v", offset, len(all), r.Timestamp)
			}
			if got := s.findOffset(0, int64(offset+1)); got != int64(offset) {
				s.t.Errorf("a search for the timestamp of offset %d finds %d", offset, got)
			}
		}
	})
}

func TestTimestampsOutOfRangeAreClamped(t *testing.T) {
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) { state.millis = []int64{-5, 2, 1_700_000_000_000_000} })
		s.catchUp(0, "", "timestamps are clamped")
		s.catchUp(0, "") // the next copier's report must keep that
		s.expect(0, "mirror status --compare"+s.from, "3 equal")
		s.expect(8, "mirror promote t --dry-run --groups="+s.from, "clamped")
		s.expect(2, "mirror promote t --groups="+s.from, "clamped", "nothing was promoted")
		s.expect(0, "mirror promote t --yes --groups="+s.from)
		k.change(func(state *fakeState) { state.millis = append(state.millis, -5) })
		s.expect(7, "mirror append-late t --yes"+s.from, "appended 1 late record", "clamped")
	})
}

func TestPromotionAsksIfTheSourceMayHideGroups(t *testing.T) {
	inv.Covers(t, "INV-B30")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) { state.offsets["visible"] = 1 })
		s.catchUp(0, "")
		k.intercept(func(_ kmsg.Request, res kmsg.Response) {
			if described, ok := res.(*kmsg.DescribeClusterResponse); ok {
				described.ClusterAuthorizedOperations = 0
			}
		})
		s.expect(2, "mirror promote t"+s.from, "DESCRIBE on the cluster", "nothing was promoted")
		s.expect(0, "mirror promote t --yes"+s.from)
		s.expect(0, "mirror status -o json"+s.from, `"noObstacleFound": false`)
		s.expect(0, "mirror status -o json --groups="+s.from, `"noObstacleFound": true`)
		k.intercept(nil)
		s.expect(0, "mirror status -o json"+s.from, `"noObstacleFound": true`)
	})
}

func TestRestartedFirstCopyFollowsTheSourcesStart(t *testing.T) {
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) { state.millis = make([]int64, 1000) })
		stop := s.startCopier(s.properties)
		s.Sleep(10 * time.Second)
		stop()
		k.change(func(state *fakeState) { state.start = 998 })
		s.catchUp(0, "", "so the copy continues without them")
		s.requireRecordsAt(998, 999)
	})
}

// The source has no topic IDs, and replaces the topic while a fetch is delayed.
func TestPausedCopierChecksATopicThatItFetchesByName(t *testing.T) {
	inv.Covers(t, "INV-B5")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) { state.topicID = [16]byte{} })
		defer s.startCopier(s.properties)()
		s.awaitCopy(3)
		s.Sleep(10 * time.Second)
		var isReplaced atomic.Bool
		k.intercept(func(req kmsg.Request, _ kmsg.Response) {
			if req.Key() == kmsg.Fetch.Int16() && !isReplaced.Swap(true) {
				s.Sleep(10 * time.Second)
				k.change(func(state *fakeState) { state.millis = []int64{5, 6, 7, 8} })
			}
		})
		s.Sleep(30 * time.Second)
		s.expect(0, "mirror status", "DIVERGED")
		s.requireRecordsAt(0, 1, 2)
	})
}
