package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const (
	nativeGroup = "native"
	// sessionTimeout is how long a dead member keeps its ranges or partitions.
	sessionTimeout = 6 * time.Second
	// Members join at intervals of joinInterval, and each works for three of them.
	joinInterval = 1500 * time.Millisecond
	// workTime is how long one of several members takes for a record.
	workTime = 400 * time.Millisecond
)

func kafkaGroup(t *model.Topic) string { return "kafka/" + t.Name }

// process checks the records that a member has received, and commits them unless commit is nil.
// Any goroutine may call it.
func (r *run) process(t *model.Topic, reader model.Reader, seen []model.Seen, commit func() error) error {
	if len(seen) == 0 {
		return nil
	}
	read := model.Read{Reader: reader, Records: seen, Partial: true}
	r.members.Lock()
	err := t.Check(read)
	if commit != nil {
		t.Commit(read, false)
	}
	r.members.Unlock()
	committed := commit != nil && commit() == nil
	r.members.Lock()
	defer r.members.Unlock()
	r.checked[reader] += len(seen)
	if commit != nil {
		t.Commit(read, committed)
	}
	if !committed && reader == model.KafkaGroup {
		// The commit can take effect later. And only now does a member learn that it was replaced.
		t.Rewind(reader, false)
		if v, failed := errors.AsType[*model.Violation](err); failed && v.Kind == "duplicate" {
			return nil
		}
	}
	return err
}

// commitAlone is the commit of a group's only member, which only a fault can fail.
func (r *run) commitAlone(commit func(context.Context) error) func() error {
	return func() error {
		err := commit(r.newContext())
		if err != nil && r.isCalm() {
			r.violate("commit", "a commit has failed without a fault: %v", err)
		}
		return err
	}
}

// consumeInGroup commits each record.
func (r *run) consumeInGroup(s step) string {
	t, ctx, received := r.model.Topic(s[1]), r.newContext(), 0
	member, err := r.client.ConsumeGroup(t.Name, nativeGroup,
		client.GroupConfig{Name: "member0", Session: sessionTimeout, ExitAtEnd: true, Commit: client.CommitExplicit})
	r.must(err)
	defer member.Leave(ctx) // if that fails, the next member replaces it
	began := time.Now()
	for record, err := range member.Records(ctx) {
		r.must(r.checkTime("a group's next record", began, callTime, err))
		began = time.Now()
		r.must(r.process(t, model.Group, []model.Seen{toSeen(record)}, r.commitAlone(member.Commit)))
		if received++; received == number(s[2]) {
			return ""
		}
	}
	r.compare(t, model.Read{Reader: model.Group})
	return ""
}

// skipInGroup skips the record that a member holds. The model takes that for a commit, so the group
// must not deliver it again, and must deliver all others.
func (r *run) skipInGroup(s step) string {
	t, ctx := r.model.Topic(s[1]), r.newContext()
	member, err := r.client.ConsumeGroup(t.Name, nativeGroup, client.GroupConfig{
		Name: "member0", Session: sessionTimeout, ExitAtEnd: true, Commit: client.CommitExplicit, IDs: true,
	})
	r.must(err)
	defer member.Leave(ctx) // if that fails, the next member replaces it
	began := time.Now()
	for record, err := range member.Records(ctx) {
		r.must(r.checkTime("a group's next record", began, callTime, err))
		r.must(r.process(t, model.Group, []model.Seen{toSeen(record)}, func() error {
			// Compaction can remove the record first.
			_, err := r.client.Groups().ResetGroup(r.newContext(), &v1.ResetGroupRequest{
				Topic: t.Name, Group: nativeGroup, To: &v1.ResetGroupRequest_Skip{Skip: record.ID}, Force: true,
			})
			return err
		}))
		return ""
	}
	return "the group has no record to skip"
}

// runMembers lets three members overlap. The first can die instead of leaving, while it has a
// record that the group must deliver again.
func (r *run) runMembers(s step, work func(ctx context.Context, name string, dies bool) error) {
	var members errgroup.Group
	for i := range 3 {
		members.Go(func() error {
			r.world.Sleep(time.Duration(i) * joinInterval)
			ctx, cancel := context.WithTimeout(r.t.Context(), 3*joinInterval)
			defer cancel()
			return work(ctx, fmt.Sprint("member", i), i == 0 && s[2] == "die")
		})
	}
	r.must(members.Wait())
}

// shareGroup rebalances a group while its members have records in hand. One then reads the rest.
// In a healthy cluster, a member commits before it releases a range, so nothing is redelivered.
func (r *run) shareGroup(s step) string {
	t, healthy := r.model.Topic(s[1]), s[2] == "healthy"
	if healthy {
		r.heal(nil)
	}
	r.send(t, r.newRecords(t, "k0", 24, model.Native)...)
	var delivered sync.Map
	r.runMembers(s, func(ctx context.Context, name string, dies bool) error {
		member, err := r.client.ConsumeGroup(t.Name, nativeGroup,
			client.GroupConfig{Name: name, Session: sessionTimeout, Commit: client.CommitExplicit})
		if err != nil {
			return err
		}
		if !dies {
			defer member.Leave(r.newContext()) // if that fails, its session expires
		}
		death := time.Now().Add(2 * joinInterval)
		for record, err := range member.Records(ctx) {
			seen := toSeen(record)
			if err == nil && dies && time.Now().After(death) {
				return r.process(t, model.Group, []model.Seen{seen}, nil)
			} else if err == nil {
				err = r.process(t, model.Group, []model.Seen{seen}, func() error {
					r.world.Sleep(workTime)
					return member.Commit(r.newContext())
				})
			}
			if other, again := delivered.LoadOrStore(seen.ID, name); again && healthy && len(record.Value) > 0 {
				return model.Violate("rebalance", "%s and %s both get record %d of %s", other, name, seen.ID, t.Name)
			}
			if err != nil && !errors.Is(err, ctx.Err()) {
				return err
			}
		}
		return nil
	})
	r.must(r.retry("the end of all sessions", sessionTimeout+callTime, func(ctx context.Context) error {
		group, err := r.client.Groups().DescribeGroup(ctx, &v1.DescribeGroupRequest{Topic: t.Name, Group: nativeGroup})
		if len(group.GetMembers()) > 0 {
			return fmt.Errorf("%w: %v", errNotYet, group.Members)
		}
		return ignoreNotFound(err)
	}))
	return r.consumeInGroup(step{"", t.Name, "all"})
}

// newKafkaMember rebalances eagerly. In a cooperative rebalance, a commit would wait for a mutex of
// the client, and stop the clock. The options can select the consumer protocol, which has no such
// mutex.
func (r *run) newKafkaMember(topic, group string, options ...kgo.Opt) *kgo.Client {
	return r.newKafka(append([]kgo.Opt{
		kgo.ConsumeTopics(topic), kgo.KeepControlRecords(),
		kgo.ConsumerGroup(group), kgo.Balancers(kgo.RoundRobinBalancer()), kgo.DisableAutoCommit(),
		kgo.BlockRebalanceOnPoll(), kgo.SessionTimeout(sessionTimeout), kgo.RebalanceTimeout(sessionTimeout),
		kgo.HeartbeatInterval(sessionTimeout / 12),
	}, options...)...)
}

func (r *run) consumeInKafkaGroup(s step) string {
	t := r.pickTopic(s[1], isPartitioned)
	if t == nil {
		return allElastic
	}
	r.catchUpKafkaGroup(t)
	return ""
}

// catchUpKafkaGroup may have to wait for a dead member, and then for a rebalance.
func (r *run) catchUpKafkaGroup(t *model.Topic, options ...kgo.Opt) {
	k := r.newKafkaMember(t.Name, kafkaGroup(t), options...)
	defer k.CloseAllowingRebalance()
	r.pollToEnd(t, k, kafkaTime+2*sessionTimeout, func(seen []model.Seen) {
		r.must(r.process(t, model.KafkaGroup, seen, r.commitAlone(k.CommitUncommittedOffsets)))
		k.AllowRebalance()
	})
	r.compare(t, model.Read{Reader: model.KafkaGroup})
}

// shareKafkaGroup is shareGroup for Kafka consumers. In a mixed group, the second member converts
// the group, and the third joins it with the classic protocol.
func (r *run) shareKafkaGroup(s step) string {
	t := r.pickTopic(s[1], isPartitioned)
	if t == nil {
		return allElastic
	}
	r.sendWithKafka(t, r.newRecords(t, "k0", 24, model.Murmur2)...)
	r.runMembers(s, func(ctx context.Context, name string, dies bool) (err error) {
		var options []kgo.Opt
		if dies { // a static member does not leave
			options = append(options, kgo.InstanceID(name))
		}
		if s[3] == "consumer" || (s[3] == "mixed" && name == "member1") {
			options = append(options, kgo.ServerSideBalancer(), kgo.Balancers(kgo.StickyBalancer()))
		}
		k := r.newKafkaMember(t.Name, kafkaGroup(t), options...)
		defer k.CloseAllowingRebalance()
		for death := time.Now().Add(2 * joinInterval); err == nil && ctx.Err() == nil; k.AllowRebalance() {
			records, failed := takeRecords(k.PollRecords(ctx, 1))
			if failed != nil || (dies && time.Now().After(death)) {
				return errors.Join(failed, r.process(t, model.KafkaGroup, fromKafka(records), nil))
			}
			err = r.process(t, model.KafkaGroup, fromKafka(records), func() error {
				r.world.Sleep(workTime)
				return k.CommitUncommittedOffsets(r.newContext())
			})
		}
		return err
	})
	r.catchUpKafkaGroup(t)
	return ""
}

// awaitIdleKafkaGroup waits for the end of the sessions of members that could not leave.
func (r *run) awaitIdleKafkaGroup(t *model.Topic) {
	req := &kmsg.DescribeGroupsRequest{Groups: []string{kafkaGroup(t)}}
	r.must(request(r, req, func(res *kmsg.DescribeGroupsResponse) []int16 {
		if len(res.Groups[0].Members) > 0 {
			return []int16{kerr.CoordinatorLoadInProgress.Code} // any code that is retried
		}
		return unless(res.Groups[0].ErrorCode, kerr.GroupIDNotFound)
	}))
}

// commitLate uses the offsets of a deleted topic in its successor, in a consumer and in a commit.
// Both must get all records, although they do not reset an offset that is out of range.
func (r *run) commitLate(s step) string {
	t := r.pickTopic(s[1], func(t *model.Topic) bool { return isPartitioned(t) && !t.Protected })
	if t == nil {
		return "all topics are elastic or protected"
	}
	r.sendWithKafka(t, r.newRecords(t, "k0", 4, model.Murmur2)...)
	topic, saved := kmsg.OffsetCommitRequestTopic{Topic: t.Name}, map[int32]kgo.Offset{}
	for n, end := range r.listOffsets(t, latest) {
		next := kmsg.OffsetCommitRequestTopicPartition{Partition: int32(n), Offset: end, LeaderEpoch: -1}
		topic.Partitions, saved[int32(n)] = append(topic.Partitions, next), kgo.NewOffset().At(end)
	}
	r.must(r.delete(t.Name))
	if s[2] == "after-split" {
		r.heal(nil)
		r.moveToNewShard(t.Name)
	}
	t = r.createLike(t)
	r.sendWithKafka(t, r.newRecords(t, "k0", 8, model.Murmur2)...)
	noReset := kgo.ConsumeResetOffset(kgo.NoResetOffset())
	r.compare(t, r.readWithKafka(t, kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{t.Name: saved}), noReset))
	r.awaitIdleKafkaGroup(t)
	req := &kmsg.OffsetCommitRequest{
		Group: kafkaGroup(t), Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{topic},
	}
	r.must(request(r, req, func(res *kmsg.OffsetCommitResponse) (codes []int16) {
		for _, p := range res.Topics[0].Partitions {
			codes = append(codes, p.ErrorCode)
		}
		return codes
	}))
	r.catchUpKafkaGroup(t, noReset)
	return ""
}

// rewindGroups resets or deletes the groups of a topic, after it has made sure that there is one.
func (r *run) rewindGroups(s step) string {
	t := r.model.Topic(s[1])
	r.consumeInGroup(step{"", t.Name, "2"})
	r.awaitIdleKafkaGroup(t)
	groups := call(r, r.client.Groups().ListGroups, &v1.ListGroupsRequest{Topic: t.Name}).GetGroups()
	isLeftAlone := func(g *v1.GroupSummary) bool {
		return (g.Kafka && isElastic(t)) || strings.HasPrefix(g.Name, followerPrefix)
	}
	for _, g := range slices.DeleteFunc(groups, isLeftAlone) {
		switch {
		case s[2] == "reset":
			r.must(r.retry("reset group "+g.Name, callTime, func(ctx context.Context) error {
				to := client.GroupReset{To: client.Earliest(), Force: true}
				_, err := r.client.ResetGroup(ctx, t.Name, g.Name, to)
				return err
			}))
		case s[2] == "kafka" && g.Kafka:
			req := &kmsg.DeleteGroupsRequest{Groups: []string{g.Name}}
			r.must(request(r, req, func(res *kmsg.DeleteGroupsResponse) []int16 {
				return unless(res.Groups[0].ErrorCode, kerr.GroupIDNotFound)
			}))
		case s[2] == "kafka-offsets" && g.Kafka:
			r.deleteKafkaOffsets(t, g.Name)
		default:
			req := &v1.DeleteGroupRequest{Topic: t.Name, Group: g.Name, Force: true}
			_, err := try(r, r.client.Groups().DeleteGroup, req)
			r.must(ignoreNotFound(err))
		}
		t.Rewind(map[bool]model.Reader{false: model.Group, true: model.KafkaGroup}[g.Kafka], true)
	}
	return ""
}

// deleteKafkaOffsets deletes a group's offsets one partition at a time.
func (r *run) deleteKafkaOffsets(t *model.Topic, group string) {
	for n := range int32(t.Partitions) {
		req := &kmsg.OffsetDeleteRequest{Group: group, Topics: []kmsg.OffsetDeleteRequestTopic{
			{Topic: t.Name, Partitions: []kmsg.OffsetDeleteRequestTopicPartition{{Partition: n}}},
		}}
		r.must(request(r, req, func(res *kmsg.OffsetDeleteResponse) []int16 {
			if res.ErrorCode != 0 {
				return unless(res.ErrorCode, kerr.GroupIDNotFound)
			}
			return []int16{res.Topics[0].Partitions[0].ErrorCode}
		}))
	}
}

// fetchOffsets returns the stable offsets of a topic's Kafka group, by partition.
func (r *run) fetchOffsets(t *model.Topic) map[int32]kmsg.OffsetFetchResponseTopicPartition {
	return r.fetchOffsetsOf(kafkaGroup(t), t)
}

func (r *run) fetchOffsetsOf(group string, t *model.Topic) map[int32]kmsg.OffsetFetchResponseTopicPartition {
	topic := kmsg.OffsetFetchRequestTopic{Topic: t.Name}
	for n := range int32(t.Partitions) {
		topic.Partitions = append(topic.Partitions, n)
	}
	req := &kmsg.OffsetFetchRequest{
		Group: group, Topics: []kmsg.OffsetFetchRequestTopic{topic}, RequireStable: true,
	}
	found := map[int32]kmsg.OffsetFetchResponseTopicPartition{}
	r.must(request(r, req, func(res *kmsg.OffsetFetchResponse) []int16 {
		codes := []int16{res.ErrorCode}
		for _, topic := range res.Topics {
			for _, p := range topic.Partitions {
				found[p.Partition], codes = p, append(codes, unless(p.ErrorCode, kerr.UnstableOffsetCommit)...)
			}
		}
		return codes
	}))
	return found
}
