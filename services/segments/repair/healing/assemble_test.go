package healing

import (
	"bytes"
	"errors"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
)

func TestReplicasWithDisjointDamageHealEachOther(t *testing.T) {
	inv.Covers(t, "INV-R4", "INV-R5")
	made, at := buildNestedSegment(t, 32)
	all := brokers(t, 3)
	seg := sealedOn(t, made, all...)
	for i, b := range all {
		corruptByte(t, b, at[8*(i+1)].pos+8)
		corruptByte(t, b, at[8*(i+1)+1].pos+batch.HeaderSize) // and in the payload of the next one
		if b.CheckCopy(seg, nil) == nil {
			t.Fatal("the fault did not happen")
		}
	}
	for _, b := range all {
		if err := b.Heal(t.Context(), seg); err != nil {
			t.Errorf("broker %s: %v", b.id, err)
		}
		if err := b.CheckCopy(seg, nil); err != nil {
			t.Error(err)
		}
	}
}

type discard struct{}

func (discard) WriteAt(p []byte, _ int64) (int, error) { return len(p), nil }

// An unreachable object is not evidence of loss.
func TestObjectIsUsedAsRepairSource(t *testing.T) {
	inv.Covers(t, "INV-R5", "INV-R13")
	made := segmenttest.Build(t, id, 0, 5)
	seg := &metadata.Segment{
		ID: id, State: metadata.SegmentSealed, End: made.End, DataBytes: uint64(made.Bytes), Digest: made.Digest,
		Object: &metadata.Object{Attempt: 1},
	}
	whole := rangelog.Recorded{End: made.End, Bytes: made.Bytes, Digest: made.Digest}
	b := brokers(t, 1)[0]
	b.deps.Objects = inBucket{data: made.File}
	if got, err := b.Assemble(t.Context(), seg); err != nil || got.Recorded != whole {
		t.Errorf("%+v, %v; the object holds %+v", got, err, whole)
	}
	rotten := bytes.Clone(made.File)
	rotten[made.Bytes-10] ^= 1
	b.deps.Objects = inBucket{data: rotten}
	if got, err := b.Assemble(t.Context(), seg); err != nil || got.End != made.End-7 {
		t.Errorf("%+v, %v; the last batch of 7 records has rotted", got, err)
	}
	for i := range rotten { // of the file only its batches are whole
		rotten[i] = made.File[i]
		if i < segment.FirstBatch(made.File, 0) || i >= int(made.Bytes) {
			rotten[i] ^= 0x55
		}
	}
	if got, err := b.Assemble(t.Context(), seg); err != nil || got.Recorded != whole || len(got.Lost) > 0 {
		t.Errorf("%+v, %v; all batches are there", got, err)
	}
	if _, err := b.assemble(t.Context(), seg, discard{}); !errors.Is(err, storage.ErrCorrupt) {
		t.Errorf("a copy without a header was made: %v", err)
	}
	b.deps.Objects = inBucket{err: storage.ErrUnavailable}
	if _, err := b.Assemble(t.Context(), seg); !errors.Is(err, storage.ErrUnavailable) {
		t.Errorf("the bucket does not answer: %v", err)
	}
	seg.Object = nil
	if _, err := b.Assemble(t.Context(), seg); !errors.Is(err, storage.ErrCorrupt) {
		t.Errorf("without any source: %v", err)
	}
}

func TestImpairedBrokerIsTheLastSource(t *testing.T) {
	all := brokers(t, 3)
	paused, spare := all[0], all[2]
	seg := sealedOn(t, segmenttest.Build(t, id, 0, 5), paused, all[1])
	spare.deps.Impaired = func(b storage.BrokerID) bool { return b == paused.id }
	spare.deps.Peer = func(b storage.BrokerID) (Peer, error) {
		if b == paused.id {
			t.Error("the repair waits for the impaired broker")
		}
		return all[b-1], nil
	}
	if err := spare.Heal(t.Context(), seg); err != nil {
		t.Fatal(err)
	}
}
