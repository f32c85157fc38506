package produce

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce/retrydedup"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

// placedTopic is a topic with murmur2, and a loader with its own clock.
type placedTopic struct {
	retrydedup.Topics
	w       *world
	uid     storage.TopicUID
	now     time.Time
	history flakyHistory
	loader  *retrydedup.Loader
}

func newPlacedTopic(t *testing.T, partitions int) *placedTopic {
	p := &placedTopic{w: newWorld(t, 1), uid: storage.TopicUID{9}, now: time.Unix(1e9, 0)}
	p.w.must(&metadata.CreateTopic{
		Nonce: p.w.nonce(), UID: p.uid, Name: "p", InitialRanges: 1, Partitions: partitions,
		Partitioner: partition.Murmur2, Time: 1,
	})
	p.restart()
	return p
}

func (p *placedTopic) topic() *metadata.Topic { return p.w.view().TopicByUID(p.uid) }

func (p *placedTopic) CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error) {
	return p.topic(), nil
}

func (p *placedTopic) restart() {
	p.loader = retrydedup.New(retrydedup.Deps{History: &p.history, Topics: p, Now: func() time.Time { return p.now }})
}

// addSegment gives the first range a sealed segment.
func (p *placedTopic) addSegment() {
	id, now := storage.RangeID{Topic: p.uid}, storage.Time(p.now.UnixNano())
	p.w.must(&metadata.OpenSegment{
		TopicName: "p", Topic: p.uid, Range: id, Nonce: p.w.nonce(), Header: []byte("h"),
		Replicas: []storage.BrokerID{self}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Time: now,
	})
	seg := p.topic().Range(id).Open
	p.w.must(&metadata.SealSegment{
		TopicName: "p", Topic: p.uid, Segment: seg.ID, Nonce: p.w.nonce(), End: storage.EndAfter(seg.Base, 1),
		DataBytes: 100, Digest: 1, Holders: seg.Replicas, Time: now, Reason: metadata.SealSize,
	})
}

// update changes another setting, and the partitioner unless it is nil.
func (p *placedTopic) update(to *partition.Partitioner) *metadata.Topic {
	p.w.must(&metadata.UpdateTopic{
		Name: "p", UID: p.uid, Nonce: p.w.nonce(), ExpectVersion: p.topic().MetaVersion, Partitioner: to,
		DeletionProtection: new(true),
	})
	return p.topic()
}

// needsAllRanges reports whether a write now reads producer tables.
func (p *placedTopic) needsAllRanges(t *testing.T) bool {
	before := p.history.reads.Load()
	if _, err := p.loader.Load(t.Context(), p.topic(), false); err != nil {
		t.Fatal(err)
	}
	return p.history.reads.Load() > before
}

func (p *placedTopic) beginCall(t *testing.T) *call {
	p.needsAllRanges(t)
	return &call{s: &Service{deps: Deps{Former: p.loader}}, placedBy: p.topic()}
}

func TestWriteDoesNotOutlastItsPlacement(t *testing.T) {
	p := newPlacedTopic(t, 2)
	p.addSegment()
	c := p.beginCall(t)
	for _, to := range []partition.Partitioner{partition.CRC32, partition.Murmur2, partition.CRC32} {
		if err := c.checkPlacement(p.update(&to)); !errors.Is(err, ErrConverted) {
			t.Errorf("after a change to %s: %v", to, err)
		}
		if next := p.beginCall(t); to == partition.CRC32 { // the last change returns to this partitioner
			c = next
		}
	}
}

func TestWriteDoesNotOutlastThePartitionerOfAnEmptyTopic(t *testing.T) {
	p := newPlacedTopic(t, 2)
	if err := p.beginCall(t).checkPlacement(p.update(new(partition.CRC32))); !errors.Is(err, ErrConverted) {
		t.Errorf("a write that the former partitioner has placed: %v", err)
	}
}

func TestUnrelatedUpdateDoesNotDisturbWrites(t *testing.T) {
	for _, partitions := range []int{1, 6} {
		p := newPlacedTopic(t, partitions)
		p.addSegment()
		check := func(when string) {
			if err := p.beginCall(t).checkPlacement(p.update(nil)); err != nil || p.needsAllRanges(t) {
				t.Errorf("%d partitions, %s: the update counts as a change of placement: %v", partitions, when, err)
			}
		}
		check("with the first partitioner")
		p.update(new(partition.CRC32))
		if !p.needsAllRanges(t) {
			t.Errorf("%d partitions: a change of the partitioner is ignored", partitions)
		}
		check("with the second partitioner")
		p.restart()
		if p.needsAllRanges(t) {
			t.Errorf("%d partitions: a restart counts as a change of placement", partitions)
		}
	}
}

func TestBlockedRangeStopsWritesOnlyWithinTheWindow(t *testing.T) {
	for _, restarts := range []bool{false, true} {
		p := newPlacedTopic(t, 2)
		p.addSegment()
		p.needsAllRanges(t)
		p.w.must(&metadata.ReplaceRanges{ // the new partition gets no segment
			TopicName: "p", Topic: p.uid, Ranges: []storage.RangeID{{Topic: p.uid}}, Partitions: new(uint32(3)),
		})
		p.history.failing.Store(&p.topic().Owners()[0].ID)
		for _, blocked := range []bool{true, true, false} {
			if restarts {
				p.restart()
			}
			if _, err := p.loader.Load(t.Context(), p.topic(), false); (err != nil) != blocked {
				t.Errorf("at %v (restarts: %t): %v", p.now, restarts, err)
			}
			p.now = p.now.Add(31 * time.Minute)
		}
	}
}

// flakyHistory fails to read the table of one range.
type flakyHistory struct {
	retrydedup.History
	failing atomic.Pointer[storage.RangeID]
	reads   atomic.Int32
}

func (*flakyHistory) Window() time.Duration { return time.Hour }

func (h *flakyHistory) LoadTable(
	_ context.Context, _ *metadata.Topic, next storage.SegmentID,
) (*producers.Table, error) {
	if id := h.failing.Load(); id != nil && *id == next.Range {
		return nil, storage.ErrUnavailable
	}
	h.reads.Add(1)
	return producers.NewTable(), nil
}

func TestFailedLoadKeepsTheTablesOfTheOtherRanges(t *testing.T) {
	const partitions = 40
	p := newPlacedTopic(t, partitions)
	p.addSegment()
	p.needsAllRanges(t)
	topic, history, loader := p.update(new(partition.CRC32)), &p.history, p.loader
	history.failing.Store(&topic.Owners()[0].ID)
	if _, err := loader.Load(t.Context(), topic, false); !errors.Is(err, storage.ErrUnavailable) {
		t.Fatalf("a load without one range: %v", err)
	}
	history.failing.Store(nil)
	if _, err := loader.Load(t.Context(), topic, false); err != nil || history.reads.Load() != partitions {
		t.Errorf("%d ranges took %d reads: %v", partitions, history.reads.Load(), err)
	}
}

// thinHistory has one batch that is on too few replicas.
type thinHistory struct {
	retrydedup.History
	thin storage.Offset
}

func (h thinHistory) CheckDurable(_ context.Context, at producers.Location, quorum int) error {
	if at.Last == h.thin && quorum > 1 {
		return storage.ErrOutcomeUnknown
	}
	return nil
}

func TestBatchOfAFormerPlacementSupersedesOnlyOnceDurable(t *testing.T) {
	resent := batch.Header{
		Kind: batch.KindData, Producer: storage.ProducerID{1}, Sequence: 1, Records: 1, Base: 10, AppendTime: 100,
	}
	newer := resent
	newer.Sequence, newer.Base, newer.AppendTime = 2, 11, 200
	table, marks := producers.NewTable(), retrydedup.NewMarks(2)
	table.Record(storage.RangeID{}, &resent)
	table.Record(storage.RangeID{}, &newer)
	marks.Add(table, 0)
	resend := func(h thinHistory) error {
		s := New(Deps{Former: retrydedup.New(retrydedup.Deps{History: h})})
		return s.findResend(t.Context(), nil, marks, &Request{placedBy: &metadata.Topic{}}, &write{header: resent})
	}
	if err := resend(thinHistory{thin: newer.Base}); isSuperseded(err) || !errors.Is(err, storage.ErrOutcomeUnknown) {
		t.Errorf("while the newer batch can still be lost: %v", err)
	}
	err := resend(thinHistory{})
	if proof, ok := errors.AsType[*storage.SupersededError](err); !ok || proof.AppendTime != resent.AppendTime {
		t.Errorf("once the newer batch is durable: %#v, %v", proof, err)
	}
}

func TestChangeThatWasUndoneUnseenStillCounts(t *testing.T) {
	p := newPlacedTopic(t, 2)
	change := func(all ...partition.Partitioner) {
		for _, to := range all {
			p.w.must(&metadata.UpdateTopic{
				Name: "p", UID: p.uid, Nonce: p.w.nonce(), ExpectVersion: p.topic().MetaVersion, Partitioner: &to,
				Time: 1,
			})
		}
	}
	p.addSegment()
	change(partition.XXHash)
	c := p.beginCall(t)
	change(partition.CRC32, partition.XXHash)
	if err := c.checkPlacement(p.topic()); !errors.Is(err, ErrConverted) || !p.needsAllRanges(t) {
		t.Errorf("the changes are ignored: %v", err)
	}
}

func TestOnlyARecentConversionDelaysKafkaWrites(t *testing.T) {
	p := newPlacedTopic(t, 0)
	p.addSegment()
	for i, want := range []bool{true, false} { // the conversion, and then an added partition
		p.loader.HasRecentConversion(p.topic())
		p.w.must(&metadata.ReplaceRanges{
			TopicName: "p", Topic: p.uid, Ranges: []storage.RangeID{p.topic().Owners()[0].ID},
			Partitions: new(uint32(i + 1)), Time: storage.Time(p.now.UnixNano()),
		})
		for restarts := range 2 {
			if s := (&Service{deps: Deps{Former: p.loader}}); s.isJustConverted(p.topic()) != want {
				t.Errorf("with %d partitions, after %d restarts: want %t", i+1, restarts, want)
			}
			p.restart()
		}
		p.now = p.now.Add(2 * time.Hour)
	}
}
