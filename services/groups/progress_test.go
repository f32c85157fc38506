package groups

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func TestIdleGroupsAreNotSampled(t *testing.T) {
	c, s, _ := startBacklog(t)
	changes := newSampler(c)
	s.sampleProgress(t.Context(), changes)
	c.lookups, c.now = 0, c.now.Add(time.Minute)
	s.sampleProgress(t.Context(), changes)
	if c.lookups > 0 {
		t.Errorf("%d lookups of an unchanged group", c.lookups)
	}
	if got := describeBills(t, s).GetMembers()[0].GetStalledMs(); got != time.Minute.Milliseconds() {
		t.Errorf("stalled for %d ms", got)
	}
}

// A stall shows only once a member's positions are sampled, so every change must lead to a sample.
func TestKafkaMemberIsSampledAfterEachChange(t *testing.T) {
	c, s := newCluster(t, 1)
	uid := storage.TopicUID{2}
	c.apply(&metadata.CreateTopic{Nonce: metadata.Nonce{5}, UID: uid, Name: "k", InitialRanges: 1, Partitions: 1})
	first, changes := c.machine.View().TopicByUID(uid).Ranges()[0].ID, newSampler(c)
	s.sampleProgress(t.Context(), changes)
	assign := func(assignment string) {
		old := c.CachedKafkaGroup("g")
		c.apply(&metadata.PutKafkaGroup{Name: "g", Expect: old.Stamp, Record: classic.Record{
			Stamp: old.Stamp + 1, Generation: old.Generation + 1, ProtocolType: classic.ConsumerType,
			Members: []classic.Member{{ID: "m", Assignment: assignment}},
		}})
	}
	expectSample := func(after string, want bool) {
		t.Helper()
		c.now = c.now.Add(time.Second)
		s.sampleProgress(t.Context(), changes)
		stored, _ := s.progress.byTopic.Load(uid)
		members, _ := stored.(samples)
		fresh := false
		for _, m := range members {
			fresh = fresh || m.since.Equal(c.now)
		}
		if fresh != want || (!want && len(members) > 0) {
			t.Errorf("after %s, the samples are %v", after, members)
		}
		c.lookups = 0
		s.sampleProgress(t.Context(), changes)
		if c.lookups > 0 {
			t.Errorf("after %s, %d lookups without a change", after, c.lookups)
		}
	}
	const partitionZero = "\x00\x00" + "\x00\x00\x00\x01" + "\x00\x01k" + "\x00\x00\x00\x01" + "\x00\x00\x00\x00"
	assign(partitionZero)
	expectSample("an assignment", true)
	assign("")
	expectSample("a revocation", false)
	assign(partitionZero)
	expectSample("another assignment", true)

	c.openSegment(first, 0, 0)
	c.apply(&metadata.SealSegment{
		TopicName: "k", Topic: uid, Segment: storage.SegmentID{Range: first}, Nonce: metadata.Nonce{3}, End: 2,
		DataBytes: 5000, Digest: 1, Holders: []storage.BrokerID{1}, Time: 2, Reason: metadata.SealSize,
	})
	c.apply(&metadata.AdvanceStart{TopicName: "k", Topic: uid, Range: first, Start: 2, Time: 3})
	expectSample("retention", true)

	commit := group.Change{Kind: group.Store, Offsets: group.Offsets{{Next: 3}}}
	c.apply(&metadata.ChangeGroups{Changes: []metadata.GroupChange{
		{TopicName: "k", Topic: uid, Group: "g", Change: commit},
	}})
	expectSample("a commit", true)
	c.apply(&metadata.DeleteTopic{Name: "k", Nonce: metadata.Nonce{6}, Time: 4})
	expectSample("the topic's deletion", false)
}
