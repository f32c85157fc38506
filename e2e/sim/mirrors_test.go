package sim

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// The source of a simulated mirror never ends. Whether an offset has a record follows from the
// offset alone, and so does the record.
const (
	firstCopied = 5000
	// copiedJump begins after firstJump offsets, and has no records.
	firstJump, copiedJump = 40, 1 << 20
)

func hasSourceRecord(offset int64) bool {
	n := offset - firstCopied
	return n%3 != 1 && (n < firstJump || n >= firstJump+copiedJump)
}

func nameSourceRecord(offset int64) string { return fmt.Sprint("copied-", offset) }

// buildCopy returns a batch from an offset on, and its end. Batches of two copiers end differently.
func buildCopy(from, offsets int64) (data []byte, end int64, _ error) {
	end = from + offsets
	var b batch.SparseBuilder
	for o := from; o < end; o++ {
		if !hasSourceRecord(o) {
			continue
		}
		if err := b.AddCopied(&batch.Record{Value: []byte(nameSourceRecord(o))}, 0, storage.Offset(o)); err != nil {
			return nil, 0, err
		}
	}
	if end >= firstCopied+firstJump {
		end = max(end, firstCopied+firstJump+copiedJump)
	}
	data, err := b.Build(nil, batch.SparseOptions{Base: storage.Offset(from), End: storage.End(end)})
	return data, end, err
}

// copyBlindly appends until ctx ends, and returns the highest acknowledged end. Unlike a real
// copier, it continues after a promotion, at whatever end the brokers report.
func (r *run) copyBlindly(ctx context.Context, m *v1.Mirror, offsets int64) (acked int64) {
	for pause.For(ctx, 300*time.Millisecond) == nil {
		listed, err := r.client.Mirrors().ListMirrors(ctx, &v1.ListMirrorsRequest{Topic: m.Topic})
		if err != nil || listed.Mirrors[0].Partitions[0].EndOffset == nil {
			continue
		}
		data, end, err := buildCopy(listed.Mirrors[0].Partitions[0].GetEndOffset(), offsets)
		if err != nil {
			continue
		}
		res, err := r.client.Mirrors().CopyBatches(ctx, &v1.CopyBatchesRequest{
			Topics: []string{m.Topic}, Uids: []string{m.Uid}, Batches: []*v1.CopiedBatch{{Batch: data}},
		})
		if err == nil && len(res.Errors) == 0 {
			acked = max(acked, end)
		}
	}
	return acked
}

// promoteMirror lets two copiers race through faults and a promotion. Every offset must then have
// the source's record, up to the first one that was written here (INV-B5).
func (r *run) promoteMirror(s step) string {
	r.heal(nil)
	name := r.uniqueName("mirror")
	policy := &v1.CreatePolicyRequest{Name: name, Settings: initialPolicies["forever"], Nonce: name}
	call(r, r.admin.CreatePolicy, policy)
	m := call(r, r.client.Mirrors().CreateMirror, &v1.CreateMirrorRequest{
		Topic: name, Nonce: name, Policy: name, SourceCluster: "source", StartOffsets: []int64{firstCopied},
	}).Mirror
	defer func() {
		r.must(r.delete(name))
		_, err := try(r, r.admin.DeletePolicy, &v1.DeletePolicyRequest{Name: name, Force: true})
		r.must(ignoreNotFound(err))
	}()
	ctx, cancel := context.WithCancel(r.t.Context())
	var copiers sync.WaitGroup
	var acked [2]int64
	stop := func() {
		cancel()
		copiers.Wait()
	}
	defer stop()
	for i := range acked {
		copiers.Go(func() { acked[i] = r.copyBlindly(ctx, m, int64(2+3*i)) })
	}
	r.copyGroup(m, &v1.CopiedGroup{Offsets: []*v1.CopiedOffset{{Offset: sourceCommit}}})
	for range 3 {
		r.sleepUpTo(3 * time.Second)
		r.copyGroup(m, &v1.CopiedGroup{Checkpoint: []*v1.CopiedOffset{{Offset: sourceCheckpoint}}})
		r.causeEvent(&model.Topic{Name: name}, "none seal crash fail-over")
	}
	if !r.isRefused(r.write(r.client, name, client.Record{Value: []byte("early")})) {
		r.violate("mirror", "%s has accepted a write", name)
	}
	isSourceLost := s[1] == "lost"
	promote := &v1.PromoteMirrorRequest{Topic: name, Uid: m.Uid, SourceLost: isSourceLost}
	end := call(r, r.client.Mirrors().PromoteMirror, promote).CopiedEndOffsets[0]
	r.must(r.write(r.client, name, client.Record{Value: []byte("own")}))
	r.world.Sleep(time.Second)
	stop()
	if last := max(acked[0], acked[1]); last > end {
		r.violate("mirror", "%s was promoted at %d, but has acknowledged a copy up to %d", name, end, last)
	}
	own := r.checkPromoted(name, end, isSourceLost)
	r.checkLateGroup(m, end, isSourceLost)
	r.checkLateRecords(m, end, own)
	return ""
}

// The source's group, which has the name of its topic, is always ahead of the copy.
const sourceCheckpoint, sourceCommit = firstCopied + 1, firstCopied + 2*copiedJump

func (r *run) copyGroup(m *v1.Mirror, g *v1.CopiedGroup) {
	g.Group = m.Topic
	req := &v1.CopyGroupsRequest{Topic: m.Topic, Uid: m.Uid, Groups: []*v1.CopiedGroup{g}, AfterPromotion: true}
	for ctx := r.newContext(); len(call(r, r.client.Mirrors().CopyGroups, req).Errors) > 0; {
		r.must(pause.For(ctx, time.Second))
	}
}

// checkLateGroup requires that a group moves to the copied end (INV-B31), or after the loss of the
// source to its checkpoint (INV-B33).
func (r *run) checkLateGroup(m *v1.Mirror, want int64, isSourceLost bool) {
	if isSourceLost {
		listed := call(r, r.client.Mirrors().ListMirrors, &v1.ListMirrorsRequest{Topic: m.Topic}).Mirrors[0]
		want = min(max(sourceCheckpoint, listed.Partitions[0].StartOffset), sourceCommit)
	} else {
		r.copyGroup(m, &v1.CopiedGroup{Offsets: []*v1.CopiedOffset{{Offset: sourceCommit}}})
	}
	rewind := &v1.RewindMirrorGroupsRequest{Topic: m.Topic, Uid: m.Uid}
	for ctx := r.newContext(); len(call(r, r.client.Mirrors().RewindMirrorGroups, rewind).Groups) > 0; {
		r.must(pause.For(ctx, time.Second))
	}
	g := call(r, r.client.Groups().DescribeGroup, &v1.DescribeGroupRequest{Topic: m.Topic, Group: m.Topic})
	if got := g.Positions[0].GetKafkaOffset(); got != want {
		r.violate("mirror", "the group of %s is at %d, want %d", m.Topic, got, want)
	}
}

// appendLate returns the topic's late end once that has reached an offset. It abandons most calls
// early, and each attempt finds a longer source.
func (r *run) appendLate(ctx context.Context, m *v1.Mirror, until int64) (end int64) {
	for attempt := int64(0); pause.For(ctx, 100*time.Millisecond) == nil; attempt++ {
		listed, err := r.client.Mirrors().ListMirrors(ctx, &v1.ListMirrorsRequest{Topic: m.Topic})
		if err != nil {
			continue
		}
		end = listed.Mirrors[0].LateEndOffsets[0]
		data, _, err := buildCopy(end, 2+attempt)
		if end >= until || err != nil {
			break
		}
		brief, cancel := context.WithTimeout(ctx, time.Millisecond<<(attempt%14))
		r.client.Mirrors().AppendLateBatch(brief, &v1.AppendLateBatchRequest{Topic: m.Topic, Uid: m.Uid, Batch: data})
		cancel()
	}
	return end
}

// checkLateRecords requires that each late record follows the topic's own record once (INV-B32).
func (r *run) checkLateRecords(m *v1.Mirror, from, own int64) {
	ctx, done := r.newContext(), make(chan int64, 1)
	until := max(from, firstCopied+firstJump+copiedJump) + 50
	go func() { done <- r.appendLate(ctx, m, until) }()
	r.causeEvent(&model.Topic{Name: m.Topic}, "none seal crash fail-over")
	end := <-done
	var want, got []string
	for o := from; o < max(end, until); o++ {
		if hasSourceRecord(o) {
			want = append(want, nameSourceRecord(o))
		}
	}
	r.must(r.write(r.client, m.Topic, client.Record{Value: []byte("last")}))
	k := r.newKafka(kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{m.Topic: {0: kgo.NewOffset().At(own + 1)}}))
	defer k.Close()
	for ctx := r.newContext(); !slices.Contains(got, "last"); {
		fetches := k.PollFetches(ctx)
		r.must(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) { got = append(got, string(record.Value)) })
	}
	if !slices.Equal(got, append(want, "last")) {
		r.violate("mirror", "%s has the late records %v, want %v", m.Topic, got, want)
	}
}

// checkPromoted returns the offset of the topic's own record.
func (r *run) checkPromoted(name string, end int64, isSourceLost bool) int64 {
	want, got := map[int64]string{}, map[int64]string{}
	for o := int64(firstCopied); o < end; o++ {
		if hasSourceRecord(o) {
			want[o] = nameSourceRecord(o)
		}
	}
	k := r.newKafka(kgo.ConsumeTopics(name))
	defer k.Close()
	own := int64(-1)
	for ctx := r.newContext(); own < 0; {
		fetches := k.PollFetches(ctx)
		r.must(fetches.Err())
		for _, record := range fetches.Records() {
			if string(record.Value) == "own" {
				own = record.Offset
			} else {
				got[record.Offset] = string(record.Value)
			}
		}
	}
	isMisplaced := own != end
	if isSourceLost {
		isMisplaced = own < end+1<<40
	}
	if !maps.Equal(got, want) || isMisplaced {
		r.violate("mirror", "%s was promoted at %d, and has %v and its own record at %d", name, end, got, own)
	}
	return own
}
