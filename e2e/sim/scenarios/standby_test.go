package scenarios

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror"
)

// The waits for a copier's next look at settings, and at deletions.
const settingsRound, deletionsRound = 70 * time.Second, 310 * time.Second

// standby is a cluster that mirrors the topic of another one through the command.
type standby struct {
	*fixture
	source *fixture
	// from is the flag that names the source, and properties is its file.
	from, properties string
	// first are the source's first records: ten in each partition.
	first []*kgo.Record
}

// newStandby creates the topic in f, and returns a single broker that has no mirror yet.
func (f *fixture) newStandby(partitions int) *standby {
	s := &standby{fixture: f.newCluster(setup{brokers: 1}), source: f, properties: f.writeProperties()}
	s.from = " --from " + s.properties
	f.newTeam(int32(partitions))
	for i := range 10 * partitions {
		s.first = append(s.first, &kgo.Record{Key: fmt.Append(nil, i), Value: []byte("v"), Partition: int32(i / 10)})
	}
	f.sendWithKafka(s.first)
	return s
}

// simulateStandby runs a test with a mirror of one partition that has caught up.
func simulateStandby(t *testing.T, test func(*standby)) {
	skipIfShort(t)
	simulate(t, setup{brokers: 1}, func(source *fixture) {
		s := source.newStandby(1)
		s.catchUp(0, "")
		test(s)
	})
}

// catchUp runs a copier to the end, and requires its exit code and parts of its output.
func (s *standby) catchUp(code int, flags string, parts ...string) string {
	s.t.Helper()
	return s.expect(code, "mirror run --exit-at-end --topics t"+s.from+" "+flags, parts...)
}

// open gives access to the mirror through the API.
func (s *standby) open() *mirrored {
	m := &mirrored{fixture: s.fixture}
	m.uid = m.describe().GetUid()
	return m
}

func (f *fixture) tryCommit(name string, offset int64) error {
	res := ask[*kmsg.OffsetCommitResponse](f, f.Running()[0], &kmsg.OffsetCommitRequest{
		Group: name, Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{
			{Topic: topic, Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: offset}}},
		},
	})
	return kerr.ErrorForCode(res.Topics[0].Partitions[0].ErrorCode)
}

// commitOffset commits in partition 0 of a single broker, without joining the groups.
func (f *fixture) commitOffset(offset int64, names ...string) {
	f.t.Helper()
	for _, name := range names {
		f.await("the offset is committed", func() error { return f.tryCommit(name, offset) })
	}
}

func (f *fixture) requireGroups(want ...string) {
	f.t.Helper()
	var got []string
	for _, g := range call(f, f.Client.Groups().ListGroups, &v1.ListGroupsRequest{Topic: topic}).GetGroups() {
		got = append(got, g.GetName())
	}
	if !slices.Equal(got, want) {
		f.t.Fatalf("the groups are %v, want %v", got, want)
	}
}

func (f *fixture) requireOffsets(name, want string) {
	f.t.Helper()
	if got := f.showGroup(name); got != want {
		f.t.Fatalf("group %s has the offsets %s, want %s", name, got, want)
	}
}

func (f *fixture) trimBefore(offset int64) {
	call(f, f.admin().TrimTopic,
		&v1.TrimTopicRequest{Topic: topic, BeforeKafkaOffsets: map[int32]int64{0: offset}, BucketOptional: true})
}

func (f *fixture) requireStart(want int64) {
	f.t.Helper()
	if got := f.findOffset(0, earliest); got != want {
		f.t.Fatalf("the partition starts at %d, want %d", got, want)
	}
}

func (f *fixture) override(name, value string) {
	call(f, f.admin().UpdateTopic, &v1.UpdateTopicRequest{Name: topic, Overrides: map[string]string{name: value}})
}

func (f *fixture) requireOverride(name, want string) {
	f.t.Helper()
	described := call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic})
	if got := described.GetTopic().GetOverrides()[name]; got != want {
		f.t.Fatalf("%s is %q, want %q", name, got, want)
	}
}

func (s *scenario) requireText(text string, parts ...string) {
	s.t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			s.t.Fatalf("%q is missing in:\n%s", part, text)
		}
	}
}

func TestCopierFollowsOnlySettingsThatKeepMore(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{brokers: 1}, func(source *fixture) {
		s := source.newStandby(1)
		source.override("retention.ms", "3600000")
		stop := s.startCopier(s.properties)
		defer stop()
		s.awaitCopy(10)
		s.requireOverride("retention.ms", "3600000")
		source.override("retention.ms", "7200000")
		source.override("max.message.bytes", "2000000")
		s.Sleep(settingsRound)
		s.requireOverride("max.message.bytes", "2000000")
		source.override("retention.ms", "1800000")
		s.Sleep(settingsRound)
		s.requireOverride("retention.ms", "7200000")
		s.requireText(stop().Stderr, "copied max.message.bytes=2000000", "topic override t retention.ms=1800000")
	})
}

func TestMirrorExpiresAsOfTheLastReadingOfItsSource(t *testing.T) {
	inv.Covers(t, "INV-B35")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		retain := func(millis string) {
			k.change(func(state *fakeState) {
				state.settings = map[string]string{"cleanup.policy": "delete", "retention.ms": millis}
			})
		}
		retain("120000")
		s.catchUp(0, "")
		s.roll()
		retain("420000") // while no copier runs
		s.Sleep(4 * time.Minute)
		s.requireStart(0)
		defer s.startCopier(s.properties)()
		s.Sleep(2 * time.Minute)
		s.requireStart(0)
		s.Sleep(4 * time.Minute)
		s.requireStart(3)
	})
}

func TestMirrorStopsCompactingWithItsSource(t *testing.T) {
	inv.Covers(t, "INV-B35")
	skipIfShort(t)
	simulate(t, setup{brokers: 1, bucket: true}, func(source *fixture) {
		s := source.newStandby(1)
		source.override("cleanup.policy", "compact")
		source.override("retention.ms", "3600000")
		s.catchUp(0, "")
		s.requireOverride("cleanup.policy", "compact")
		source.override("cleanup.policy", "delete")
		source.sendWithKafka([]*kgo.Record{{Key: s.first[0].Key, Value: []byte("second")}})
		s.catchUp(0, "", "copied cleanup.policy=delete retention.ms=-1", "topic override t retention.ms=3600000")
		described := call(s.fixture, s.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic})
		if got := described.GetTopic().GetKeeps(); got != "all records" {
			s.t.Errorf("the mirror keeps %s, want all records", got)
		}
		s.expect(0, "mirror status --compare"+s.from, "11 equal")
	})
}

func TestCopierComparesTheRetentionThatAMirrorInherits(t *testing.T) {
	inv.Covers(t, "INV-B35")
	simulateStandby(t, func(s *standby) {
		s.setDefaults(&v1.PolicySettings{RetentionMaxAge: maxAge(2 * time.Hour)})
		s.override("retention.ms", "inherit")
		s.source.override("retention.ms", "3600000")
		s.catchUp(0, "")
		s.requireOverride("retention.ms", "")
		s.source.override("retention.ms", "10800000")
		s.catchUp(0, "")
		s.requireOverride("retention.ms", "10800000")
	})
}

func TestPromotionWaitsForATransactionOfAMalachiSource(t *testing.T) {
	inv.Covers(t, "INV-B36")
	skipIfShort(t)
	simulate(t, setup{brokers: 1}, func(source *fixture) {
		s := source.newStandby(2)
		defer s.startCopier(s.properties)()
		s.awaitCopy(20)
		k := source.connectKafkaProducer(kgo.TransactionalID("sink"), kgo.TransactionTimeout(10*time.Minute))
		source.must(source.stageKafka(k, 1, "staged"))
		const obstacle = `partition t/1 has an open transaction ("sink")`
		s.expect(8, "mirror promote t --dry-run --groups="+s.from, obstacle)
		s.expect(5, "mirror promote t --yes"+s.from, obstacle, "nothing was promoted")

		source.must(k.EndTransaction(source.within(time.Minute), kgo.TryCommit))
		s.expect(0, "mirror promote t --yes"+s.from)
		s.requireSameRecords(s.fetchAll(2), source.fetchAll(2))

		source.must(source.stageKafka(k, 1, "late"))
		s.expect(0, "mirror status"+s.from, obstacle, "cannot be turned off")
		s.expect(7, "mirror promote t --yes"+s.from, obstacle)
	})
}

// poseAsMalachi makes the fake a Malachi source that responds to DescribeProducers with a code.
// With a nil code, it lacks that API.
func (k *fakeKafka) poseAsMalachi(code *kerr.Error) {
	k.change(func(state *fakeState) { state.clusterID = strings.Repeat("a", 32) })
	k.intercept(func(_ kmsg.Request, res kmsg.Response) {
		switch res := res.(type) {
		case *kmsg.ApiVersionsResponse:
			res.FinalizedFeatures = []kmsg.ApiVersionsResponseFinalizedFeature{{Name: "group.version"}}
			if code != nil {
				res.ApiKeys = append(res.ApiKeys,
					kmsg.ApiVersionsResponseApiKey{ApiKey: kmsg.DescribeProducers.Int16()})
			}
		case *kmsg.DescribeProducersResponse:
			res.Topics = []kmsg.DescribeProducersResponseTopic{
				{Topic: topic, Partitions: []kmsg.DescribeProducersResponseTopicPartition{{ErrorCode: code.Code}}},
			}
		}
	})
}

func TestPromotionAsksIfTheSourceHidesItsTransactions(t *testing.T) {
	for name, code := range map[string]*kerr.Error{"lacks": nil, "refuses": kerr.TopicAuthorizationFailed} {
		t.Run(name, func(t *testing.T) {
			simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
				k.poseAsMalachi(code)
				s.catchUp(0, "")
				const obstacle = "does not show its open transactions"
				s.expect(2, "mirror promote t --groups="+s.from, obstacle, "nothing was promoted")
				s.expect(0, "mirror promote t --yes --groups="+s.from, obstacle)
				s.expect(8, "mirror promote t --dry-run --groups="+s.from, obstacle)
			})
		})
	}
}

func TestPromotionFailsWhileTheSourcesTransactionsAreUnavailable(t *testing.T) {
	inv.Covers(t, "INV-B36")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.poseAsMalachi(kerr.NotLeaderForPartition)
		s.catchUp(0, "")
		s.expect(6, "mirror promote t --yes --groups="+s.from, "read the open transactions", "nothing was promoted")
	})
}

func TestChangedCleanupPolicyIsShownAndNeedsConfirmation(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{brokers: 1, bucket: true}, func(source *fixture) {
		s := source.newStandby(1)
		s.catchUp(0, "")
		if out := s.expect(0, "mirror status --compare"+s.from); strings.Contains(out, "settings differ") {
			s.t.Errorf("got:\n%s\nwant it without %q", out, "settings differ")
		}
		source.override("cleanup.policy", "compact")
		s.expect(0, "mirror status"+s.from, "cleanup.policy=delete", "malachi topic override t cleanup.policy=compact")
		s.expect(2, "mirror promote t"+s.from, "cleanup.policy=compact", "nothing was promoted")

		s.trimBefore(4) // as its retention would
		s.expect(8, "mirror status --compare"+s.from, "t/0 lacks the offsets 0 to 3")
		s.expect(0, "mirror promote t --yes"+s.from, "has deleted records that the source keeps")
	})
}

func TestRunningCopierFollowsDeletedRecordsAndGroups(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		s.source.commitOffset(5, "deleted", "kept")
		stop := s.startCopier(s.properties, "--delete-groups")
		defer stop()
		s.Sleep(10 * time.Second)
		s.requireGroups("deleted", "kept")
		s.source.trimBefore(4)
		s.source.expect(0, "group delete t deleted")
		s.Sleep(deletionsRound)
		s.requireStart(4)
		s.requireGroups("kept")
		s.requireText(stop().Stderr, "deleted group deleted in topic t", "malachi group reset t deleted --to 0@5",
			"the grant `group deleted`")
		s.expect(0, "group reset t deleted --to 0@5")
		s.requireOffsets("deleted", "0@5")
	})
}

func TestCopierFollowsDeletionsBeforeItExitsAtTheEnd(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		s.source.commitOffset(5, "deleted", "kept")
		s.catchUp(0, "")
		s.source.trimBefore(4)
		s.source.expect(0, "group delete t deleted")
		const advice = "`malachi group delete t deleted`"
		s.catchUp(0, "", advice)
		s.expect(0, "mirror status"+s.from, advice)
		s.requireGroups("deleted", "kept")
		s.catchUp(0, "--delete-groups", "deleted group deleted")
		s.requireStart(4)
		s.requireGroups("kept")
	})
}

func TestPromotionFollowsDeletedRecordsAndGroups(t *testing.T) {
	inv.Covers(t, "INV-B6")
	simulateStandby(t, func(s *standby) {
		s.source.commitOffset(10, "deleted", "g", "kept", "moved", "unselected")
		s.catchUp(0, "")
		s.commitOffset(10, "moved")
		members := &team{fixture: s.fixture} // they have nothing to commit
		defer members.add()()
		members.awaitMembers(1)
		for _, name := range []string{"deleted", "g", "moved", "unselected"} {
			s.source.expect(0, "group delete t "+name)
		}
		s.catchUp(0, "--delete-groups --groups deleted,g,kept,moved", "deleted group deleted", "in use here")
		s.source.trimBefore(4)
		s.expect(0, "mirror promote t"+s.from, "the source no longer has group unselected")
		s.requireGroups("g", "kept", "moved", "unselected")
		s.requireOffsets("g", "0@10")
		s.requireStart(4)
	})
}

func TestMovedGroupKeepsItsOffsetsInAQuietTopic(t *testing.T) {
	inv.Covers(t, "INV-B6")
	simulateStandby(t, func(s *standby) {
		call(s.source, s.source.admin().CreateTopic,
			&v1.CreateTopicRequest{Name: other, Nonce: other, KafkaPartitions: 1})
		s.source.commitOffset(5, "g")
		s.catchUp(0, "--topics t,"+other+",t.*", "--topics t.*: no topic", "not regular expressions")
		s.expect(0, "group reset "+other+" g --to 0@0") // the group moves, and commits only there
		s.source.expect(0, "group delete t g")
		s.catchUp(0, "--delete-groups", "in use here")
		s.expect(0, "mirror promote --yes "+other+s.from)
		s.catchUp(0, "--delete-groups", "in use here")
		s.expect(0, "mirror promote t --yes"+s.from, "the source no longer has group g")
		s.requireOffsets("g", "0@5")
	})
}

func TestStatusShowsASourceThatGrowsAfterThePromotion(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		s.Sleep(20 * time.Second)
		if out := s.expect(0, "mirror status -o json"+s.from); !strings.Contains(strings.ReplaceAll(out, " ", ""),
			`"lagSeconds":0,`) {
			s.t.Errorf("got %+v, want a lag of 0", out)
		}
		s.expect(0, "mirror promote t --groups="+s.from)
		s.sendWithKafka(numbered(10, 20, 1)) // the topic's own records must not hide the source's
		if out := s.expect(0, "mirror status"+s.from); strings.Contains(out, "were not copied") {
			s.t.Errorf("got:\n%s\nwant it without %q", out, "were not copied")
		}
		s.source.sendWithKafka(numbered(10, 12, 1))
		s.expect(0, "mirror status"+s.from, "records that were not copied", "0@10 to 11")
		s.expect(7, "mirror promote t"+s.from, "topic t is already promoted")
	})
}

// A new partition splits a range, so the copied records of partition 0 are in two ranges.
func TestStatusCountsRecordsThatWereCopiedAfterANewPartition(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		s.source.expect(0, "topic update t --kafka-partitions 2 --accept moved-keys")
		s.catchUp(0, "")
		s.source.sendWithKafka(numbered(10, 20, 1))
		s.catchUp(0, "")
		s.expect(0, "mirror promote t --yes"+s.from)
		if out := s.expect(0, "mirror status"+s.from); strings.Contains(out, "its source") {
			s.t.Errorf("got:\n%s\nwant it without %q", out, "its source")
		}
	})
}

func TestDeletionProtectionKeepsRecordsThatTheSourceDeletes(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		const note = "keeps records that the source has deleted"
		s.expect(0, "topic update t --deletion-protection")
		s.source.trimBefore(4)
		s.catchUp(0, "", note)
		s.expect(0, "mirror promote t --groups="+s.from, note)
		s.requireSameRecords(s.fetchAll(1), s.first)
	})
}

func TestSourceThatHasLostRecordsDeletesNoGroup(t *testing.T) {
	inv.Covers(t, "INV-B5", "INV-B6")
	simulateStandby(t, func(s *standby) {
		s.source.commitOffset(5, "g")
		s.catchUp(0, "")
		// The source now looks as if it was restored to a time before a record and the group.
		s.open().copy(0, 10, 11, copied(10, "a", "lost"))
		s.source.expect(0, "group delete t g")
		s.catchUp(7, "--delete-groups", "it has lost records")
		s.expect(5, "mirror promote t --yes"+s.from, "it has lost records")
		s.requireOffsets("g", "0@5")

		// No client can erase the stored stop.
		s.expect(2, "group delete t "+mirror.ReportGroup, "holds the reports")
		if err := s.tryCommit(mirror.ReportGroup, 1); err == nil || kerr.IsRetriable(err) {
			s.t.Errorf("a commit to the reports gives %v", err)
		}
		s.expect(0, "mirror status", "SOURCE_BEHIND")
	})
}

func TestMirrorOutlivesItsDeletedSource(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		s.source.commitOffset(5, "g")
		s.catchUp(0, "")
		s.source.deleteTopic()
		s.catchUp(7, "", "the source has deleted the topic")
		s.expect(0, "mirror status", "SOURCE_DELETED")
		s.expect(5, "mirror promote t --yes"+s.from, "--source-lost")
		s.expect(0, "mirror promote t --source-lost --yes")
		s.requireSameRecords(s.fetchAll(1), s.first)
		s.requireOffsets("g", "0@5")
	})
}

func TestDeletedMirrorIsCopiedAgainOnlyWithConsent(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		recopy := "mirror recopy t" + s.from
		s.expect(5, recopy+" --yes", "delete it first")
		s.expect(3, "mirror recopy missing --yes"+s.from, "shows no topic missing")
		s.deleteTopic()
		s.catchUp(7, "", "malachi mirror recopy")
		defer s.startCopier(s.properties)()
		s.expect(2, recopy)
		s.expect(0, recopy+" --yes", "created mirror t")
		s.awaitCopy(10)
		s.requireSameRecords(s.fetchAll(1), s.first)

		s.deleteTopic()
		s.Sleep(2 * time.Minute)
		s.expect(3, "mirror status t")
	})
}

func TestFailbackAfterTheSourceWasLost(t *testing.T) {
	inv.Covers(t, "INV-B5")
	simulateStandby(t, func(s *standby) {
		s.source.sendWithKafka(numbered(10, 15, 1)) // these are lost
		s.expect(0, "mirror promote t --source-lost --yes", "from these offsets on: 0@10\n")
		s.expect(0, "mirror status"+s.from, "records that were not copied", "0@10 to 14")
		s.expect(7, "mirror promote t"+s.from, "t/0 was copied up to offset 10, but its source now ends at 15")
		saved := s.source.RunCommand(s.ctx, "consume", topic, "--from", "0@10", "--exit-at-end", "-o", "json")
		if strings.Count(saved.Stdout, "\n") != 5 {
			s.t.Errorf("the saved records are %+v", saved)
		}
		all := append(s.first, s.sendWithKafka(numbered(20, 30, 1))...)
		next := all[len(all)-2].Offset
		s.commitOffset(next, "g")

		back := &standby{fixture: s.source, source: s.fixture, from: " --from " + s.writeProperties()}
		back.catchUp(7, "", "a topic that is not a mirror has this name")
		back.deleteTopic()
		back.expect(0, "mirror recopy --yes --topics *"+back.from)
		back.catchUp(0, "")
		back.expect(0, "mirror status --compare"+back.from, "20 equal, 0 different")
		back.expect(0, "mirror promote t"+back.from)
		own := back.sendWithKafka(numbered(30, 31, 1))
		if own[0].Offset != next+2 {
			s.t.Errorf("the first new record is at %d, want %d", own[0].Offset, next+2)
		}
		back.requireSameRecords(back.poll(back.newKafka(kgo.ConsumeTopics(topic)), 21), append(all, own...))
		back.requireOffsets("g", fmt.Sprint("0@", next))
	})
}

func TestShortDiskPausesOnlyTheCopy(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		b := s.Brokers()[0]
		s.createTopic(other, 1, "")
		s.addBallast(b, b.Config.DiskReserve*7/4)
		s.source.sendWithKafka(numbered(10, 20, 1))
		stop := s.startCopier(s.properties)
		defer stop()
		s.Sleep(30 * time.Second)
		s.requireSameRecords(s.fetchAll(1), s.first)
		s.writeValue(other, "a", 1)

		s.must(b.Data.FS().Remove("ballast"))
		s.awaitCopy(20)
		s.requireSameRecords(s.fetchAll(1), s.source.fetchAll(1))
		s.requireText(stop().Stderr, "the free disk space is kept for topics that are not mirrors")
	})
}

func TestPromotionRefusesAnotherLastRecord(t *testing.T) {
	inv.Covers(t, "INV-B5")
	simulateStandby(t, func(s *standby) {
		s.open().copy(0, 10, 11, copied(10, "a", "lost"))
		s.source.sendWithKafka(numbered(10, 11, 1))
		s.expect(5, "mirror promote t --yes"+s.from, "nothing was promoted", "another record at offset 10")
		s.expect(0, "mirror status", "copying")
	})
}

func TestPromotionAsksBeforeItLeavesOutAGroup(t *testing.T) {
	inv.Covers(t, "INV-B6")
	simulateStandby(t, func(s *standby) {
		s.source.commitOffset(5, "ahead", "behind")
		s.commitOffset(8, "ahead")
		s.commitOffset(3, "behind")
		out := s.expect(2, "mirror promote t"+s.from, "group behind has other offsets", "nothing was promoted")
		if strings.Contains(out, "group ahead") {
			s.t.Errorf("got:\n%s\nwant it without %q", out, "group ahead")
		}
		s.expect(0, "mirror promote t --yes"+s.from)
		s.requireOffsets("ahead", "0@8")
		s.requireOffsets("behind", "0@3")
	})
}

func TestRepeatedPromotionCopiesGroupsOrSaysWhyNot(t *testing.T) {
	inv.Covers(t, "INV-B6")
	simulateStandby(t, func(s *standby) {
		promote := "mirror promote t" + s.from
		s.expect(0, promote+" --yes")
		s.expect(7, promote, "may hide its groups", "add --yes")
		s.source.commitOffset(5, "g")
		s.expect(0, promote)
		s.requireOffsets("g", "0@5")

		s.source.commitOffset(5, "moved")
		s.commitOffset(3, "moved")
		s.expect(7, promote, "group moved has other offsets", "add --yes")
		s.expect(0, promote+" --yes", "group moved has other offsets", "accepted because of --yes")
		s.commitOffset(8, "moved")
		s.expect(0, promote)

		s.source.commitOffset(6, "g")
		s.sendWithKafka(numbered(10, 11, 1))
		s.expect(0, promote, "topic t: its group offsets are not copied again, because it has been written to")
		s.source.sendWithKafka(numbered(10, 12, 1))
		s.expect(7, promote, "t/0 was copied up to offset 10, but its source now ends at 12", "not copied again")
		s.requireOffsets("g", "0@5")
	})
}

func TestRepeatedPromotionSeesNoLossInAConvertedTopic(t *testing.T) {
	simulateStandby(t, func(s *standby) {
		s.expect(0, "mirror promote --all --groups="+s.from)
		for _, partitions := range []int32{0, 1} {
			s.setPartitions(partitions)
			s.expect(0, "mirror promote --all"+s.from, "can no longer be checked")
			s.expect(0, "mirror status"+s.from, "the ends of the copy are unknown")
		}
	})
}

func TestComparisonAndPromotionSurviveTheLossOfASourceBroker(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{}, func(source *fixture) {
		s := source.newStandby(6)
		s.catchUp(0, "")
		b := source.Brokers()[2]
		source.PowerLoss(b)
		s.expect(0, "mirror status --compare"+s.from, "60 equal, 0 different")
		source.start(b)
		s.expect(0, "mirror promote t --groups="+s.from)
		source.Kill(b)
		s.expect(0, "mirror promote t --yes"+s.from)
	})
}
