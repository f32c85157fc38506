package fetch

import (
	"context"
	"slices"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// Offsets 2 to 4 are a lost batch, and those from 7 on a lost tail.
func TestReadLastReportsEachLossOnce(t *testing.T) {
	f := newFakes(t)
	f.add(t, 2)
	data := batch.Lost(2, 3, 1, 200)
	h, err := batch.ParseHeader(data)
	if err != nil {
		t.Fatal(err)
	}
	f.batches = append(f.batches, reader.Batch{Header: h, Data: data})
	f.add(t, 2)
	f.written = 7
	f.apply(t, &metadata.SealSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{3}, End: 11, DataBytes: 900,
		Digest: 1, Holders: []storage.BrokerID{1}, Time: 2, Reason: metadata.SealSize,
	})
	f.apply(t, &metadata.ResolveSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{4}, LostFrom: 7, DataBytes: 600,
		Digest: 2, Time: 3,
	})
	for _, count := range []int32{1, 2, 100} {
		var values []string
		var lost []uint64
		req := &v1.ReadLastRequest{Topic: "t", Count: count}
		for more := true; more; {
			page, err := f.service().ReadLast(t.Context(), req)
			if err != nil {
				t.Fatal(err)
			}
			for _, r := range slices.Backward(page.GetRecords()) {
				values = append(values, string(r.GetValue().GetData()))
			}
			for _, gap := range page.GetGaps() {
				lost = append(lost, gap.GetOffsets())
			}
			req.Before, more = page.GetStartCursor(), page.GetHasOlder()
		}
		if !slices.Equal(values, []string{"6", "5", "1", "0"}) || !slices.Equal(lost, []uint64{4, 3}) {
			t.Errorf("pages of %d: values %q, gaps %d", count, values, lost)
		}
	}
}

// boundedReplicas limits the size of a read, as real replicas do.
type boundedReplicas struct{ *fakes }

func (r boundedReplicas) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(int) []byte,
) ([]reader.Batch, storage.End, error) {
	got, limit, err := r.fakes.Read(ctx, seg, from, maxBytes, alloc)
	for i, b := range got {
		if maxBytes -= len(b.Data); maxBytes < 0 {
			return got[:max(i, 1)], limit, err
		}
	}
	return got, limit, err
}

func TestReadLastCrossesShadowTombstonesInFewReads(t *testing.T) {
	const shadows, later = 1000, 900
	f := newFakes(t)
	f.add(t, 1)
	data, err := batch.BuildShadow([]byte("k"), 1, 0, 1)
	if err != nil {
		t.Fatal(err)
	}
	h, err := batch.ParseHeader(data)
	if err != nil {
		t.Fatal(err)
	}
	for h.Base = 1; h.Base <= shadows; h.Base++ {
		f.batches = append(f.batches, reader.Batch{Header: h, Data: data})
	}
	f.add(t, later) // far fewer bytes per offset
	f.committed, f.written = 1+shadows+later, 1+shadows+later
	s := f.service()
	s.deps.Replicas = boundedReplicas{f}
	for _, req := range []*v1.ReadLastRequest{
		{Topic: "t", Count: later + 1},
		{Topic: "t", Count: later + 1, Filter: &v1.Filter{Contains: textPayload("0")}},
	} {
		f.reads = 0
		page, err := s.ReadLast(t.Context(), req)
		if err != nil || string(page.GetRecords()[0].GetValue().GetData()) != "0" || f.reads > 20 {
			t.Errorf("%v: %d records in %d reads, %v", req, len(page.GetRecords()), f.reads, err)
		}
	}
}

func TestReadLastSkipsUncommittedRecords(t *testing.T) {
	f := newFakes(t)
	for range 1000 {
		f.add(t, 1)
	}
	f.committed, f.written = 900, 1000
	page, err := f.service().ReadLast(t.Context(), &v1.ReadLastRequest{Topic: "t"})
	if err != nil || len(page.GetRecords()) != 100 || string(page.GetRecords()[99].GetValue().GetData()) != "899" {
		t.Fatal(page, err)
	}
	if f.reads > 10 {
		t.Errorf("%d reads for 100 small batches", f.reads)
	}
}
