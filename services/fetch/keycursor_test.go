package fetch

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// keyedTopic is a topic with real metadata, whose ranges each have their own batches of one record.
type keyedTopic struct {
	*fakes
	t     *testing.T
	logs  map[storage.RangeID][]reader.Batch
	clock storage.Time
	// onlyAsks, if not nil, is the only range whose replicas respond.
	onlyAsks *metadata.Range
}

func newKeyedTopic(t *testing.T, ranges int) (*Service, *keyedTopic) {
	s, slow := newSlowTopic(t, ranges, 0, 0)
	k := &keyedTopic{fakes: slow.fakes, t: t, logs: map[storage.RangeID][]reader.Batch{}, clock: 1}
	s.deps.Replicas = k
	return s, k
}

func (k *keyedTopic) Committed(_ context.Context, seg *metadata.Segment) (storage.End, error) {
	if k.onlyAsks != nil && k.onlyAsks.ID != seg.ID.Range {
		return 0, storage.ErrUnavailable
	}
	return storage.End(len(k.logs[seg.ID.Range])), nil
}

func (k *keyedTopic) Latest(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	return k.Committed(ctx, seg)
}

func (k *keyedTopic) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, _ int, _ func(int) []byte,
) ([]reader.Batch, storage.End, error) {
	end, err := k.Committed(ctx, seg)
	if !end.Holds(from) {
		return nil, end, err
	}
	return slices.Clone(k.logs[seg.ID.Range][from:]), end, nil
}

func (k *keyedTopic) findOwner(key string) *metadata.Range {
	owners := k.topic.Owners()
	holds := func(r *metadata.Range) bool { return r.Slice.Holds(storage.PositionOfKey([]byte(key))) }
	return owners[slices.IndexFunc(owners, holds)]
}

func (k *keyedTopic) write(key, value string) { k.writeTo(k.findOwner(key), key, value) }

func (k *keyedTopic) writeTo(r *metadata.Range, key, value string) {
	k.clock++
	if r.Open == nil {
		k.apply(k.t, &metadata.OpenSegment{
			TopicName: "t", Topic: k.topic.UID, Range: r.ID, Nonce: metadata.Nonce{2}, Replicas: []storage.BrokerID{1},
			Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("h"), Time: k.clock,
		})
	}
	var b batch.Builder
	record := &batch.Record{Key: []byte(key), Value: []byte(value)}
	if err := b.Add(record, storage.PositionOfKey(record.Key)); err != nil {
		k.t.Fatal(err)
	}
	raw, err := b.Build(nil, batch.Options{Slice: r.Slice, Pinned: r.Partition.Pinned})
	if err != nil {
		k.t.Fatal(err)
	}
	batch.Stamp(raw, storage.Offset(len(k.logs[r.ID])), k.clock, r.Slice)
	h, err := batch.ParseHeader(raw)
	if err != nil {
		k.t.Fatal(err)
	}
	k.logs[r.ID] = append(k.logs[r.ID], reader.Batch{Header: h, Data: raw})
}

func (k *keyedTopic) replace(partitions *uint32, ranges ...*metadata.Range) {
	c := &metadata.ReplaceRanges{TopicName: "t", Topic: k.topic.UID, Partitions: partitions}
	for _, r := range ranges {
		c.Ranges = append(c.Ranges, r.ID)
		if r.Open == nil {
			continue
		}
		seal := &metadata.SealSegment{
			TopicName: "t", Topic: k.topic.UID, Segment: r.Open.ID, Nonce: metadata.Nonce{3}, Time: k.clock,
			End: storage.End(len(k.logs[r.ID])), Holders: []storage.BrokerID{1}, Reason: metadata.SealSplit,
		}
		if seal.End > 0 {
			seal.DataBytes, seal.Digest = 5000, 1
		}
		c.Seals = append(c.Seals, seal)
	}
	k.apply(k.t, c)
}

// listReplacements returns the splits, merges and conversions that the topic allows now.
func (k *keyedTopic) listReplacements() (out []func()) {
	add := func(partitions *uint32, ranges ...*metadata.Range) {
		out = append(out, func() { k.replace(partitions, ranges...) })
	}
	owners, count := k.topic.Owners(), k.topic.Partitions.Count
	afterMerge, afterConversion := (*uint32)(nil), uint32(1)
	if k.topic.IsPinned() {
		afterMerge, afterConversion = new(uint32(0)), 0
	}
	if len(owners) == 1 {
		add(&afterConversion, owners[0])
	}
	for i, r := range owners {
		if !k.topic.IsPinned() && len(owners) < 4 {
			add(nil, r)
		}
		if count > 0 && r.Partition.Number == partition.NextToSplit(count) {
			add(new(uint32(count+1)), r)
		}
		if _, areSiblings := r.Slice.MergeWith(owners[max(i-1, 0)].Slice); areSiblings && i > 0 {
			add(afterMerge, owners[i-1], r)
		}
	}
	return out
}

func filterByKey(key string) *v1.Filter { return &v1.Filter{Key: textPayload(key)} }

func listTexts(records []*v1.FetchedRecord) (values []string) {
	for _, r := range records {
		values = append(values, r.GetValue().GetText())
	}
	return values
}

// keyReader reads one key in the property test, and remembers its cursors.
type keyReader struct {
	*rapid.T
	s       *Service
	key     string
	got     []string
	cursors []string
	counts  []int // of the records before each cursor
}

func (r *keyReader) fetch(req *v1.FetchRequest) *v1.FetchResponse {
	req.Topic, req.Filter, req.Encoding = "t", filterByKey(r.key), v1.Encoding_TEXT
	page, err := r.s.Fetch(r.Context(), req)
	if err != nil || len(page.GetGaps()) > 0 {
		r.Fatalf("%v: got %v, %v; want no gaps", req, page, err)
	}
	return page
}

// step reads at most one record, and reports whether the cursor has changed.
func (r *keyReader) step(wantsKeyCursor bool) bool {
	from := r.cursors[len(r.cursors)-1]
	page := r.fetch(&v1.FetchRequest{Cursor: from, MaxRecords: 1, KeyCursor: wantsKeyCursor})
	r.got = append(r.got, listTexts(page.GetRecords())...)
	r.cursors, r.counts = append(r.cursors, page.GetCursor()), append(r.counts, len(r.got))
	return page.GetCursor() != from
}

func (r *keyReader) readBetween(cursor, end string) (values []string) {
	for {
		page := r.fetch(&v1.FetchRequest{Cursor: cursor, End: end})
		if page.GetCursor() == cursor {
			return values
		}
		values, cursor = append(values, listTexts(page.GetRecords())...), page.GetCursor()
	}
}

// checkHistory pages backwards, and reads each page forwards again between its cursors.
func (r *keyReader) checkHistory(want []string, compare func(got, want []string)) {
	var got []string
	req := &v1.ReadLastRequest{
		Topic: "t", Count: 2, Filter: filterByKey(r.key), Encoding: v1.Encoding_TEXT, KeyCursor: true,
	}
	for hasOlder := true; hasOlder; {
		page, err := r.s.ReadLast(r.Context(), req)
		if err != nil {
			r.Fatal(err)
		}
		compare(r.readBetween(page.GetStartCursor(), page.GetCursor()), listTexts(page.GetRecords()))
		got = append(listTexts(page.GetRecords()), got...)
		req.Before, hasOlder = page.GetStartCursor(), page.GetHasOlder()
	}
	compare(got, want)
}

func TestKeyCursorReadsEveryRecordOfItsKeyOnce(t *testing.T) {
	inv.Covers(t, "INV-E1")
	rapid.Check(t, func(rt *rapid.T) {
		s, k := newKeyedTopic(t, rapid.IntRange(1, 2).Draw(rt, "ranges"))
		keys := rapid.SampledFrom([]string{"a", "b", "c", ""})
		r := &keyReader{T: rt, s: s, key: keys.Draw(rt, "key"), cursors: []string{""}, counts: []int{0}}
		var want []string
		isOrdered := true // partitions have no order between them
		write := func(key string) {
			value, to := fmt.Sprint(k.clock), k.findOwner(key)
			if k.topic.IsPinned() {
				to = k.topic.Owners()[rapid.IntRange(0, len(k.topic.Owners())-1).Draw(rt, "partition")]
			}
			if key == r.key {
				want, isOrdered = append(want, value), isOrdered && to == k.findOwner(key)
			}
			k.writeTo(to, key, value)
		}
		rt.Repeat(map[string]func(*rapid.T){
			"write the key": func(*rapid.T) { write(r.key) },
			"write any key": func(*rapid.T) { write(keys.Draw(rt, "key")) },
			"replace":       func(*rapid.T) { rapid.SampledFrom(k.listReplacements()).Draw(rt, "replacement")() },
			"read":          func(*rapid.T) { r.step(rapid.Bool().Draw(rt, "key_cursor")) },
		})
		for moved := true; moved; {
			moved = r.step(true)
		}
		compare := func(got, want []string) {
			rt.Helper()
			if !isOrdered {
				got, want = slices.Sorted(slices.Values(got)), slices.Sorted(slices.Values(want))
			}
			if !slices.Equal(got, want) {
				rt.Fatalf("got %v, want %v", got, want)
			}
		}
		compare(r.got, want)
		i := rapid.IntRange(1, len(r.cursors)-1).Draw(rt, "cursor")
		compare(r.readBetween(r.cursors[i], ""), r.got[r.counts[i]:])
		compare(r.readBetween("", r.cursors[i]), r.got[:r.counts[i]])
		r.checkHistory(want, compare)
		last, err := frontier.ParseAny(r.cursors[len(r.cursors)-1], k.topic.UID)
		if err != nil || (!last.IsNarrow() && !k.topic.IsPinned()) {
			rt.Fatalf("the cursor of an elastic topic is %+v: %v", last, err)
		}
	})
}

func TestKeyCursorIsShortAndNeedsOnlyItsRange(t *testing.T) {
	s, k := newKeyedTopic(t, 256)
	k.write("a", "1")
	k.onlyAsks = k.findOwner("a")
	for _, start := range []*v1.StartPosition{
		nil, {At: &v1.StartPosition_Latest{Latest: true}}, {At: &v1.StartPosition_Time{Time: rpc.Timestamp(1)}},
	} {
		req := &v1.FetchRequest{Topic: "t", Start: start, Filter: filterByKey("a"), KeyCursor: true}
		if page, err := s.Fetch(t.Context(), req); err != nil || len(page.GetCursor()) > 70 {
			t.Errorf("from %v: %v, %v", start, page, err)
		}
	}
}

func TestKeyCursorIsRefusedForAnyOtherRead(t *testing.T) {
	inv.Covers(t, "INV-E1")
	s, k := newKeyedTopic(t, 1)
	k.replace(new(uint32(1)), k.topic.Owners()...)
	ctx := t.Context()
	page, err := s.Fetch(ctx, &v1.FetchRequest{Topic: "t", Filter: filterByKey("a"), KeyCursor: true})
	if err != nil {
		t.Fatal(err)
	}
	cursor := page.GetCursor()
	wantRefusal := func(_ any, err error) {
		t.Helper()
		if reasonOf(err) != v1.Reason_INVALID_CURSOR {
			t.Errorf("got %v", err)
		}
	}
	for _, other := range []*v1.Filter{nil, filterByKey("b"), {KeyPrefix: textPayload("a")}} {
		wantRefusal(s.Fetch(ctx, &v1.FetchRequest{Topic: "t", Cursor: cursor, Filter: other}))
		wantRefusal(s.Fetch(ctx, &v1.FetchRequest{Topic: "t", End: cursor, Filter: other}))
		wantRefusal(s.ReadLast(ctx, &v1.ReadLastRequest{Topic: "t", Before: cursor, Filter: other}))
		wantRefusal(nil, s.stream(ctx, &v1.SubscribeRequest{Topic: "t", Cursor: cursor, Filter: other}, 0,
			func(*v1.FetchResponse) error { return context.Canceled }))
	}
	wantRefusal(s.Fetch(ctx, &v1.FetchRequest{Topic: "t", Cursor: "0@0", End: cursor}))
	// Consumer groups use these two.
	wantRefusal(s.ParseCursor(k.topic, cursor))
	_, _, err = s.ResolveStart(ctx, "t", cursor, nil)
	wantRefusal(nil, err)

	same, err := s.GetCursor(ctx, &v1.GetCursorRequest{Topic: "t", Cursor: cursor})
	if same.GetCursor() != cursor {
		t.Errorf("GetCursor returned %v, %v", same, err)
	}
	_, err = s.Fetch(ctx, &v1.FetchRequest{Topic: "t", KeyCursor: true})
	if reasonOf(err) != v1.Reason_INVALID_ARGUMENT {
		t.Errorf("key_cursor without a key: %v", err)
	}
}

func TestKeyCursorsAreIssuedOnlyOnRequest(t *testing.T) {
	s, k := newKeyedTopic(t, 4)
	page, _ := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Filter: filterByKey("a")})
	last, _ := s.ReadLast(t.Context(), &v1.ReadLastRequest{Topic: "t", Filter: filterByKey("a")})
	for _, cursor := range []string{page.GetCursor(), last.GetCursor(), last.GetStartCursor()} {
		if _, err := frontier.Parse(cursor, k.topic.UID); err != nil {
			t.Errorf("got %q, want a cursor of the whole topic: %v", cursor, err)
		}
	}
}

// restoreHalves replaces the topic with a restored one, whose two ranges were cut at offset 10.
func (k *keyedTopic) restoreHalves(pinned bool) {
	uid := storage.TopicUID{9}
	var cut, active []*metadata.Range
	for i := range uint32(2) {
		r := &metadata.Range{
			ID: storage.RangeID{
				Topic: uid,
				Seq:   i,
			},
			Slice:     storage.Slice{Prefix: i, Depth: 1},
			Start:     10,
			SealedEnd: 10,
			State:     metadata.RangeSealed,
			Restored:  true,
			Partition: partition.Range{Pinned: pinned},
		}
		cut = append(cut, r)
		active = append(active, &metadata.Range{
			ID: storage.RangeID{Topic: uid, Timeline: 77, Seq: i}, Slice: r.Slice, State: metadata.RangeActive,
			Parents: []metadata.Parent{{Range: r.ID, Slice: r.Slice, End: 10}}, Partition: r.Partition,
		})
	}
	k.machine = metadata.New(storage.CurrentLevel)
	k.apply(k.t, &metadata.InitVnode{
		Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}},
	})
	k.apply(k.t, &metadata.ImportTopic{
		Topic:  &metadata.Topic{UID: uid, Name: "t", Nonce: metadata.Nonce{1}, InitialRanges: 2},
		Ranges: slices.Concat(cut, active),
	})
	k.apply(k.t, &metadata.FinishImport{TopicName: "t", Topic: uid, Nonce: metadata.Nonce{1}})
}

func TestKeyCursorResumesAfterRestore(t *testing.T) {
	inv.Covers(t, "INV-E1")
	key := storage.PositionOfKey([]byte("a"))
	half := storage.Slice{Prefix: uint32(key >> 63), Depth: 1}
	const lostRange = 7
	for name, c := range map[string]struct {
		seq    uint32
		offset storage.Offset
		pinned bool
		gaps   int
	}{
		"at the end":                       {half.Prefix, 10, false, 0},
		"past the end":                     {half.Prefix, 11, false, 1},
		"in a lost range":                  {lostRange, 3, false, 1},
		"after a conversion that was lost": {lostRange, 3, true, 1},
	} {
		s, k := newKeyedTopic(t, 1)
		k.restoreHalves(c.pinned)
		if c.pinned {
			k.writeTo(k.topic.Owners()[1-half.Prefix], "a", "new")
		} else {
			k.write("a", "new")
		}
		at := frontier.Frontier{Topic: k.topic.UID, Key: &key, Positions: []frontier.Position{
			{Range: storage.RangeID{Topic: k.topic.UID, Seq: c.seq}, Slice: half, Offset: c.offset},
		}}
		cursor, _ := at.Token()
		records, gaps := 0, 0
		for range 3 {
			page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: cursor, Filter: filterByKey("a")})
			if err != nil {
				t.Fatalf("%s: got %v, want no error", name, err)
			}
			records, gaps, cursor = records+len(page.GetRecords()), gaps+len(page.GetGaps()), page.GetCursor()
		}
		at, _ = frontier.ParseAny(cursor, k.topic.UID)
		if records != 1 || gaps != c.gaps || at.IsNarrow() == c.pinned {
			t.Errorf("%s: %d records and %d gaps, now at %+v", name, records, gaps, at)
		}
	}
}
