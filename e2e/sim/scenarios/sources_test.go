package scenarios

import (
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func (f *fixture) requireRecordsAt(want ...int64) {
	f.t.Helper()
	var got []int64
	for _, r := range f.fetchAll(1) {
		got = append(got, r.Offset)
	}
	if !slices.Equal(got, want) {
		f.t.Fatalf("the records are at %v, want %v", got, want)
	}
}

func TestRecordThatCannotBeStoredIsSkippedOnlyWithConsent(t *testing.T) {
	inv.Covers(t, "INV-B5")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) { state.millis[1] = unstorable })
		s.catchUp(7, "--skip t/0@0", "offset 1 cannot be stored", "--skip t/0@1")
		s.requireRecordsAt(0)
		s.expect(5, "mirror promote t --yes"+s.from, "--skip t/0@1")
		s.catchUp(0, "--skip t/0@1", "--skip leaves out the offsets 1 to 1")
		s.requireRecordsAt(0, 2)
		s.expect(8, "mirror status --compare"+s.from, "first differs at offset 1")
		s.expect(0, "mirror promote t --groups="+s.from)
	})
}

func TestLossOfTombstonesIsAcceptedOnce(t *testing.T) {
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) {
			state.settings = map[string]string{"cleanup.policy": "compact", "delete.retention.ms": "20000"}
		})
		s.catchUp(0, "")
		for range 2 {
			s.expect(3, "mirror accept-gap t --yes", "no partition has stopped")
			k.change(func(state *fakeState) { state.millis = append(state.millis, 4, 5) })
			s.Sleep(30 * time.Second)
			s.catchUp(7, "", "may have missed tombstones")
			s.expect(0, "mirror accept-gap t --yes", "t/0 may lack tombstones")
			s.catchUp(0, "")
		}
	})
}

func TestOnlyARepartitionTopicWithoutRetentionFollowsItsPurges(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		for name, c := range map[string]struct {
			retention string
			code      int
		}{"a-repartition": {"-1", 0}, "b-repartition": {"86400000", 7}, "other": {"-1", 7}} {
			s.source.expect(0, "topic create --kafka-partitions 1 --override retention.ms="+c.retention+" "+name)
			s.catchUp(0, "--topics "+name)
			s.source.sendWithKafka([]*kgo.Record{{Topic: name, Value: []byte("v")}})
			call(s.source, s.source.admin().TrimTopic,
				&v1.TrimTopicRequest{Topic: name, All: true, BucketOptional: true})
			s.catchUp(c.code, "--topics "+name)
		}
	})
}

// The topic is replaced between the copier's look at its ID, and that at its offsets.
func TestGapIsNotCrossedIntoAnotherTopic(t *testing.T) {
	inv.Covers(t, "INV-B5")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		s.catchUp(0, "")
		k.change(func(state *fakeState) { state.start, state.millis = 50, make([]int64, 50) })
		s.catchUp(7, "")
		s.expect(0, "mirror accept-gap t --yes")
		k.intercept(func(req kmsg.Request, _ kmsg.Response) {
			if req.Key() == kmsg.ListOffsets.Int16() {
				k.change(func(state *fakeState) { state.topicID = [16]byte{2} })
			}
		})
		s.catchUp(7, "", "another cluster ID or topic ID")
		if end := s.findOffset(0, latest); end != 3 {
			s.t.Errorf("the mirror ends at %d", end)
		}
	})
}

func TestMalachiSourceBelowItsFeatureLevelIsRefused(t *testing.T) {
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) { state.clusterID = strings.Repeat("5a", 16) })
		s.catchUp(5, "", "upgrade it to 0.6.0")
		k.intercept(func(_ kmsg.Request, res kmsg.Response) { // Apache Kafka can have such an ID too
			if versions, ok := res.(*kmsg.ApiVersionsResponse); ok {
				versions.ApiKeys = append(versions.ApiKeys,
					kmsg.ApiVersionsResponseApiKey{ApiKey: kmsg.OffsetForLeaderEpoch.Int16()})
			}
		})
		s.catchUp(0, "")
	})
}

func TestGroupThatIsMerelyUnlistedIsNotDeleted(t *testing.T) {
	inv.Covers(t, "INV-B6")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) { state.offsets["g"] = 2 })
		s.catchUp(0, "")
		// hideGroup omits the group from lists, and changes the response to a request for it.
		hideGroup := func(edit func(*kmsg.OffsetFetchResponseGroup)) {
			k.intercept(func(_ kmsg.Request, res kmsg.Response) {
				switch res := res.(type) {
				case *kmsg.ListGroupsResponse:
					res.Groups = nil
				case *kmsg.OffsetFetchResponse:
					edit(&res.Groups[0])
				}
			})
		}
		refuse := func(cause *kerr.Error) func(*kmsg.OffsetFetchResponseGroup) {
			return func(g *kmsg.OffsetFetchResponseGroup) { g.ErrorCode, g.Topics = cause.Code, nil }
		}
		for _, c := range []struct {
			edit func(*kmsg.OffsetFetchResponseGroup)
			code int
			text string
		}{
			{func(*kmsg.OffsetFetchResponseGroup) {}, 0, "did not list it"},
			{refuse(kerr.GroupAuthorizationFailed), 0, "group g is not copied"},
			{refuse(kerr.CoordinatorNotAvailable), 7, "COORDINATOR_NOT_AVAILABLE"},
			{func(g *kmsg.OffsetFetchResponseGroup) { g.Topics = nil }, 7, "no result"},
			{func(g *kmsg.OffsetFetchResponseGroup) { // the source is restored during the request
				g.Topics[0].Partitions[0].Offset = -1
				k.change(func(state *fakeState) { state.millis = state.millis[:2] })
			}, 7, "may have lost groups too"},
		} {
			hideGroup(c.edit)
			s.catchUp(c.code, "--delete-groups", c.text)
			s.requireOffsets("g", "0@2")
		}
	})
}

func TestPromotionAsksAboutGroupsThatTheSourceDenies(t *testing.T) {
	inv.Covers(t, "INV-B6")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) { state.offsets["g1"] = 1 })
		s.catchUp(0, "")
		k.change(func(state *fakeState) { state.offsets["g1"], state.offsets["g2"] = 3, 3 })
		k.intercept(func(_ kmsg.Request, res kmsg.Response) {
			switch res := res.(type) {
			case *kmsg.ListGroupsResponse:
				res.Groups = nil
			case *kmsg.OffsetFetchResponse:
				res.Groups[0].ErrorCode, res.Groups[0].Topics = kerr.GroupAuthorizationFailed.Code, nil
			}
		})
		const noGroup = "the source lists no group"
		flags := " --groups g1*,g2" + s.from
		parts := []string{noGroup, "group g1 is not copied", "group g2 is not copied", "DESCRIBE on the groups"}
		s.catchUp(0, "--plan", noGroup)
		s.catchUp(0, flags, parts...)
		s.expect(0, "mirror status"+flags, parts...)
		s.expect(2, "mirror promote t"+flags, append(parts, "nothing was promoted")...)
		s.expect(2, "mirror promote t --groups other*"+s.from, "may hide its groups", "nothing was promoted")
		s.expect(0, "mirror promote t --yes"+flags, parts...)
		s.expect(7, "mirror promote t"+flags, "group g1 is not copied", "add --yes")
		s.requireOffsets("g1", "0@1")
	})
}

func TestRepeatedPromotionAcceptsOnlyLastingOmissions(t *testing.T) {
	inv.Covers(t, "INV-B6")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		promote := "mirror promote t" + s.from
		k.change(func(state *fakeState) { state.offsets["g"] = 1 })
		s.catchUp(0, "")
		s.expect(0, promote)
		k.change(func(state *fakeState) { state.offsets["g"] = 2 })
		// editLists changes the source's next lists of groups.
		editLists := func(count int32, edit func(*kmsg.ListGroupsResponse)) {
			var lists atomic.Int32
			k.intercept(func(_ kmsg.Request, res kmsg.Response) {
				if listed, ok := res.(*kmsg.ListGroupsResponse); ok && lists.Add(1) <= count {
					edit(listed)
				}
			})
		}
		omit := func(res *kmsg.ListGroupsResponse) { res.Groups = nil }
		requireNothingAccepted := func(out string) {
			s.t.Helper()
			if strings.Contains(out, "accepted because") {
				s.t.Errorf("got:\n%s\nwant it without %q", out, "accepted because")
			}
		}

		editLists(100, func(res *kmsg.ListGroupsResponse) {
			res.Groups, res.ErrorCode = nil, kerr.ClusterAuthorizationFailed.Code
		})
		requireNothingAccepted(s.expect(7, promote+" --yes", "repeat the command"))
		editLists(100, omit)
		s.expect(7, promote, "did not list it", "add --yes")
		s.expect(0, promote+" --yes", "did not list it: accepted because of --yes")
		s.requireOffsets("g", "0@1")
		editLists(1, omit)
		requireNothingAccepted(s.expect(0, promote+" --yes"))
		s.requireOffsets("g", "0@2")
	})
}

func TestPromotedTopicIsComparedWithItsSource(t *testing.T) {
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) { state.offsets["g"] = 1 })
		s.catchUp(0, "")
		s.expect(0, "mirror promote t"+s.from)
		s.commitOffset(3, "own")
		k.intercept(func(_ kmsg.Request, res kmsg.Response) {
			if fetched, ok := res.(*kmsg.OffsetFetchResponse); ok && fetched.Groups[0].Group == "own" {
				fetched.Groups[0].ErrorCode, fetched.Groups[0].Topics = kerr.GroupAuthorizationFailed.Code, nil
			}
		})
		s.expect(0, "mirror promote t"+s.from) // a group that has committed here is not asked for
		k.change(func(state *fakeState) { state.millis = state.millis[:2] })
		out := s.expect(0, "mirror status"+s.from, "has lost records that were copied")
		if strings.Contains(out, "have committed here") {
			s.t.Errorf("got:\n%s\nwant it without %q", out, "have committed here")
		}
	})
}

// The source grows during the first check of the last records, and the mirror gets another record.
func TestPromotionChecksTheLastRecordAgainAfterAnEndHasMoved(t *testing.T) {
	inv.Covers(t, "INV-B5")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		s.catchUp(0, "")
		m := s.open()
		var once sync.Once
		k.intercept(func(req kmsg.Request, _ kmsg.Response) {
			if req.Key() == kmsg.Fetch.Int16() {
				once.Do(func() {
					k.change(func(state *fakeState) { state.millis = append(state.millis, 4) })
					m.copy(0, 3, 4, copied(3, "a", "lost"))
				})
			}
		})
		s.expect(5, "mirror promote t --yes"+s.from, "nothing was promoted", "another record at offset 3")
	})
}

func TestComparisonAndPromotionRepeatFailedReads(t *testing.T) {
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) { state.offsets["g"] = 2 })
		s.catchUp(0, "")
		var fetches, commits, ends atomic.Int32
		k.intercept(func(_ kmsg.Request, res kmsg.Response) {
			switch res := res.(type) {
			case *kmsg.FetchResponse:
				s.Sleep(3 * time.Second)
				if fetches.Add(1)%2 == 1 {
					res.Topics[0].Partitions[0].ErrorCode = kerr.NotLeaderForPartition.Code
				}
			case *kmsg.OffsetFetchResponse:
				if commits.Add(1)%2 == 1 {
					res.Groups[0].Topics[0].Partitions[0].ErrorCode = kerr.UnstableOffsetCommit.Code
				}
				ends.Store(0)
			case *kmsg.ListOffsetsResponse:
				if ends.Add(1) == 1 { // the first after each read of the commits
					res.Topics[0].Partitions[0].ErrorCode = kerr.NotLeaderForPartition.Code
				}
			}
		})
		s.expect(0, "mirror status --compare"+s.from, "3 equal", "comparing topic t: 2 of 3 offsets")
		s.expect(0, "mirror promote t"+s.from)
	})
}

func TestRepeatedReadsEndForALostOrReplacedSource(t *testing.T) {
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		s.catchUp(0, "")
		failFetches := func(topicID [16]byte) {
			k.intercept(func(_ kmsg.Request, res kmsg.Response) {
				if fetched, ok := res.(*kmsg.FetchResponse); ok {
					fetched.Topics[0].Partitions[0].ErrorCode = kerr.NotLeaderForPartition.Code
					k.change(func(state *fakeState) { state.topicID = topicID })
				}
			})
		}
		failFetches([16]byte{1})
		s.expect(6, "mirror status --compare"+s.from, "NOT_LEADER")
		failFetches([16]byte{2})
		s.expect(5, "mirror promote t"+s.from, "nothing was promoted", "another cluster ID or topic ID")
	})
}

func TestOnlyFetchesOfUnknownSizeTakeTurns(t *testing.T) {
	const leaders, turns = 6, 4
	simulateFakeSource(t, leaders, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) { state.millis = nil })
		s.catchUp(0, "")
		var mu sync.Mutex
		active, most := map[int16]int{}, map[int16]int{}
		count := func(key int16, change int) {
			mu.Lock()
			defer mu.Unlock()
			active[key] += change
			most[key] = max(most[key], active[key])
		}
		k.intercept(func(req kmsg.Request, _ kmsg.Response) {
			if req.Key() == kmsg.Fetch.Int16() || req.Key() == kmsg.ListOffsets.Int16() {
				count(req.Key(), 1)
				defer count(req.Key(), -1)
				s.Sleep(2 * time.Second)
			}
		})
		stop := s.startCopier(s.properties)
		defer stop()
		requireMost := func(key kmsg.Key, want int) {
			s.t.Helper()
			mu.Lock()
			defer mu.Unlock()
			if got := most[key.Int16()]; got != want {
				s.t.Errorf("%d leaders have had a %s at a time, want %d", got, key.Name(), want)
			}
		}
		s.Sleep(30 * time.Second)
		requireMost(kmsg.ListOffsets, leaders)
		requireMost(kmsg.Fetch, turns) // all were empty
		k.change(func(state *fakeState) { state.millis = []int64{1} })
		s.Sleep(30 * time.Second)
		requireMost(kmsg.Fetch, leaders)
	})
}
