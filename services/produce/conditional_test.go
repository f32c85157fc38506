package produce

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/services/produce/holders"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// staleCluster has a cache that does not know its policy.
type staleCluster struct{ keyIndex bool }

func (staleCluster) CachedState() *root.State { return &root.State{} }

func (c staleCluster) ReadState(context.Context) (*root.State, error) {
	return &root.State{
		Policies: []root.NamedPolicy{{Name: root.DefaultPolicy, Policy: root.Policy{KeyIndex: c.keyIndex}}},
	}, nil
}

// newConditionalService has a primary with an empty segment. Lookups return the pages, and then
// fail.
func newConditionalService(t *testing.T, cluster staleCluster, pages ...*v1.ReadLastResponse) *Service {
	w := newWorld(t, 1)
	w.append = func(a appending) error { a.done(nil); return nil }
	s := w.service()
	s.deps.Cluster = cluster
	s.deps.ReadLast = func(context.Context, *v1.ReadLastRequest) (page *v1.ReadLastResponse, _ error) {
		if len(pages) == 0 {
			return nil, storage.ErrUnavailable
		}
		page, pages = pages[0], pages[1:]
		return page, nil
	}
	s.deps.AppendIf = func(
		_ context.Context, _ *metadata.Segment, req *intrav1.AppendIfRequest,
	) (*intrav1.AppendIfResponse, error) {
		res := &intrav1.AppendIfResponse{Outcome: &intrav1.AppendIfResponse_Appended{}}
		if h := req.GetHistory(); h == nil {
			res.Outcome = &intrav1.AppendIfResponse_HistoryEnd{}
		} else if h.GetLastId() != req.GetLastId() {
			res.Outcome = &intrav1.AppendIfResponse_LastId{LastId: h.GetLastId()}
		}
		return res, nil
	}
	return s
}

func newIfAbsent(keys ...[]byte) *v1.ProduceIfRequest {
	req := &v1.ProduceIfRequest{Topic: "t", Condition: &v1.ProduceIfRequest_IfAbsent{IfAbsent: true}}
	for _, key := range keys {
		req.Records = append(req.Records, &v1.Record{Key: rpc.Payload(key, v1.Encoding_DATA)})
	}
	return req
}

func TestIncompleteLookupIsNeverAbsent(t *testing.T) {
	inv.Covers(t, "INV-K2")
	lost := &v1.ReadLastResponse{HasOlder: true, Gaps: []*v1.Gap{{Kind: v1.Gap_LOST}}} // a declared loss
	for want, pages := range map[string][]*v1.ReadLastResponse{
		"ok":               {{HasOlder: true}, lost, {}},
		"CONDITION_FAILED": {{HasOlder: true}, lost, {Records: []*v1.FetchedRecord{{Id: "old"}}}},
		"RANGE_BLOCKED":    {{HasOlder: true}, lost},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := newConditionalService(t, staleCluster{true}, pages...)
			if _, err := s.ProduceIf(t.Context(), newIfAbsent([]byte("k"))); nameOutcome(err) != want {
				t.Errorf("got %v, want %s", err, want)
			}
		})
	}
}

// staleTopics has a cache that never changes.
type staleTopics struct {
	*world
	cached *metadata.Topic
}

func (s staleTopics) CachedTopic(string) (*metadata.Topic, bool) { return s.cached, true }

func (s staleTopics) CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error) {
	return s.cached, nil
}

func TestConditionKnowsATrimThatTheCacheLacks(t *testing.T) {
	s := newConditionalService(t, staleCluster{true}, &v1.ReadLastResponse{})
	w := s.deps.Topics.(*world)
	w.must(&metadata.ReplaceRanges{
		TopicName: "t", Topic: topicUID, Ranges: []storage.RangeID{w.rangeAt(0)}, Partitions: new(uint32(1)),
	})
	if _, err := s.ProduceIf(t.Context(), newIfAbsent([]byte("k"))); err != nil {
		t.Fatal(err)
	}
	before, _ := w.CachedTopic("t")
	w.must(&metadata.TrimRange{TopicName: "t", Range: before.Owners()[0].ID, Before: 1})
	s.deps.Topics = staleTopics{w, before}
	var trimmed uint64
	s.deps.AppendIf = func(
		_ context.Context, _ *metadata.Segment, req *intrav1.AppendIfRequest,
	) (*intrav1.AppendIfResponse, error) {
		trimmed = req.GetTrimmed()
		return &intrav1.AppendIfResponse{Outcome: &intrav1.AppendIfResponse_Appended{}}, nil
	}
	if _, err := s.ProduceIf(t.Context(), newIfAbsent([]byte("k"))); err != nil || trimmed != 1 {
		t.Errorf("the primary ignores the records before offset %d: %v", trimmed, err)
	}
}

// leaderless has a cache, but no linearizable reads.
type leaderless struct{ *world }

func (leaderless) ReadTopic(context.Context, string) (*metadata.Topic, error) {
	return nil, storage.ErrUnavailable
}

type indexedCluster struct{ staleCluster }

func (c indexedCluster) CachedState() *root.State {
	state, _ := c.ReadState(context.Background())
	return state
}

func TestConditionInAnElasticTopicReadsNoMetadata(t *testing.T) {
	cluster := staleCluster{true}
	s := newConditionalService(t, cluster, &v1.ReadLastResponse{})
	s.deps.Topics, s.deps.Cluster = leaderless{s.deps.Topics.(*world)}, indexedCluster{cluster}
	if _, err := s.ProduceIf(t.Context(), newIfAbsent([]byte("k"))); err != nil {
		t.Error(err)
	}
}

// debtor is a caller with all grants that is above its rate.
type debtor struct{ fakecluster.Caller }

func (*debtor) Authorize(context.Context, access.Need) error { return nil }
func (*debtor) Allowance() (int, time.Duration)              { return 1, time.Second }

func (d *debtor) Admit(ctx context.Context, _ admission.Call) (context.Context, admission.Pass, error) {
	return ctx, d, nil
}

func TestLongLookupEndsWithItsCause(t *testing.T) {
	for _, c := range []struct {
		gate    admission.Gate
		timeout time.Duration
		pages   int
		cause   string
	}{
		{&debtor{}, time.Minute, 2, "write rate"},
		{nil, time.Minute, 5, "time limit"},
		{nil, 2500 * time.Millisecond, 3, "deadline"},
	} {
		synctest.Test(t, func(t *testing.T) {
			s, pages := newConditionalService(t, staleCluster{true}), 0
			s.deps.ReadLast = func(ctx context.Context, _ *v1.ReadLastRequest) (*v1.ReadLastResponse, error) {
				pages++
				<-time.After(time.Second)
				return &v1.ReadLastResponse{
					HasOlder: true, StartCursor: "older", ScannedBytes: new(int64(minLookupBytes / 2)),
				}, ctx.Err()
			}
			ctx, cancel := context.WithTimeout(t.Context(), c.timeout)
			defer cancel()
			ctx, _, _ = admission.New(admission.Config{}, admission.Deps{Gate: c.gate}).
				Admit(ctx, admission.Call{Limit: storage.LimitRequest})
			_, err := s.ProduceIf(ctx, newIfAbsent([]byte("k")))
			if pages != c.pages || nameOutcome(err) != "UNAVAILABLE" || !strings.Contains(err.Error(), c.cause) {
				t.Errorf("%+v: after %d pages: %v", c, pages, err)
			}
		})
	}
}

func TestRetryOfAForgottenProducerIsNotRefusedByItsOwnRecord(t *testing.T) {
	page, req := &v1.ReadLastResponse{}, newIfAbsent([]byte("k"), []byte("k"))
	req.Producer = "a-forgotten-producer"
	s := newConditionalService(t, staleCluster{true}, page, page, page)
	first, err := s.ProduceIf(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	page.Records = []*v1.FetchedRecord{{Id: first.GetIds()[1]}}
	res, err := s.ProduceIf(t.Context(), req)
	if !res.GetDuplicate() || !slices.Equal(res.GetIds(), first.GetIds()) || res.GetAppendTime() != nil {
		t.Errorf("the retry: %v, %v", res, err)
	}
	req.Sequence++
	if _, err := s.ProduceIf(t.Context(), req); nameOutcome(err) != "CONDITION_FAILED" {
		t.Errorf("the next request: %v", err)
	}
}

func TestRetryOfAForgottenProducerFindsItsRecordBehindNewerOnes(t *testing.T) {
	inv.Covers(t, "INV-K2")
	const named = "the-named-record"
	req := newIfAbsent([]byte("k"))
	req.Producer, req.Condition = "a-forgotten-producer", &v1.ProduceIfRequest_IfLastId{IfLastId: named}
	send := func(newestFirst ...string) (*v1.ProduceIfResponse, error) {
		var pages []*v1.ReadLastResponse
		for _, id := range newestFirst {
			pages = append(pages, &v1.ReadLastResponse{HasOlder: true, Records: []*v1.FetchedRecord{{Id: id}}})
		}
		return newConditionalService(t, staleCluster{true}, pages...).ProduceIf(t.Context(), req)
	}
	first, err := send(named)
	if err != nil {
		t.Fatal(err)
	}
	req.Retry = true
	if res, err := send("newer", "newer", first.GetIds()[0]); !slices.Equal(res.GetIds(), first.GetIds()) {
		t.Errorf("the retry of a stored request: %v, %v", res, err)
	}
	if _, err := send("newer", "newer", named); nameOutcome(err) != "CONDITION_FAILED" {
		t.Errorf("the retry of a request that was lost: %v", err)
	}
}

func TestRetryOfIfAbsentReadsOnlyTheOldestRecord(t *testing.T) {
	inv.Covers(t, "INV-K2")
	s := newConditionalService(t, staleCluster{true})
	var oldest []byte
	s.deps.AppendIf = func(
		_ context.Context, _ *metadata.Segment, req *intrav1.AppendIfRequest,
	) (*intrav1.AppendIfResponse, error) {
		if oldest == nil {
			oldest = slices.Clone(req.GetBatch())
			batch.Stamp(oldest, 0, 1, storage.Slice{})
		}
		return &intrav1.AppendIfResponse{Outcome: &intrav1.AppendIfResponse_LastId{LastId: "newer"}}, nil
	}
	s.deps.ReadLast = func(context.Context, *v1.ReadLastRequest) (*v1.ReadLastResponse, error) {
		t.Error("the history is read from its end")
		return &v1.ReadLastResponse{}, nil
	}
	s.holders = holders.New(func(
		_ context.Context, _ *metadata.Topic, _ *metadata.Range, _ storage.Offset, _ []storage.Position,
		visit func([]byte, storage.End, bool) bool,
	) error {
		if visit(oldest, 2, false) {
			t.Error("the scan continues after the oldest record")
		}
		return nil
	})
	req := newIfAbsent([]byte("k"), []byte("k"))
	req.Producer, req.Retry = "a-forgotten-producer", true
	if res, err := s.ProduceIf(t.Context(), req); !res.GetDuplicate() {
		t.Errorf("the retry of a stored request: %v, %v", res, err)
	}
	req.Sequence++
	if _, err := s.ProduceIf(t.Context(), req); nameOutcome(err) != "CONDITION_FAILED" {
		t.Errorf("the retry of a request that was lost: %v", err)
	}
}

func TestInvalidProduceIfSaysWhatToDo(t *testing.T) {
	k, ready := []byte("k"), staleCluster{true}
	ifLast := func(id string) *v1.ProduceIfRequest {
		return &v1.ProduceIfRequest{Condition: &v1.ProduceIfRequest_IfLastId{IfLastId: id}}
	}
	for _, c := range []struct {
		cluster        staleCluster
		req            *v1.ProduceIfRequest
		reason, advice string
	}{
		{staleCluster{false}, newIfAbsent(k), "CONFLICT", "key.index=true"},
		{ready, newIfAbsent(k, []byte("other")), "INVALID_RECORD", "one request per key"},
		{ready, newIfAbsent([]byte{}, nil), "INVALID_RECORD", "needs a key"},
		{ready, newIfAbsent(), "INVALID_ARGUMENT", "no records"},
		{ready, &v1.ProduceIfRequest{}, "INVALID_ARGUMENT", "set if_absent"},
		{ready, ifLast(""), "INVALID_ARGUMENT", "--format %i"},
		{ready, ifLast("null"), "INVALID_ARGUMENT", "--format %i"},
		{ready, ifLast(strings.Repeat("A", 36) + "\n"), "INVALID_ARGUMENT", "--format %i"},
		{ready, ifLast(strings.Repeat("A", 129)), "INVALID_ARGUMENT", "--format %i"},
	} {
		_, err := newConditionalService(t, c.cluster).ProduceIf(t.Context(), c.req)
		if nameOutcome(err) != c.reason || !strings.Contains(err.Error(), c.advice) {
			t.Errorf("got %v, want %s with %q", err, c.reason, c.advice)
		}
	}
}

func TestTombstonesNeedNoValue(t *testing.T) {
	k := []byte("k")
	key, marker := rpc.Payload(k, v1.Encoding_DATA), batch.Record{Key: k, Tombstone: true, Erase: true}
	encode := func(r batch.Record) Request {
		b := builder{write: &write{}}
		if b.Add(&r, 0) != nil || b.buildBatch(batch.Options{}) != nil {
			t.Fatalf("cannot encode %+v", r)
		}
		return Request{Batches: [][]byte{b.write.data}}
	}
	for i, c := range []struct {
		req  Request
		want string
	}{
		{Request{Records: protoRecords{{Key: key, Tombstone: true}}}, "ok"},
		{Request{Records: protoRecords{{Tombstone: true}}}, "ok"},
		{Request{Records: protoRecords{{Key: key, Value: key, Tombstone: true}}}, "INVALID_RECORD"},
		{encode(batch.Record{Key: k, Tombstone: true}), "ok"},
		{encode(batch.Record{Tombstone: true}), "ok"},
		{encode(batch.Record{Headers: []batch.RecordHeader{{Key: k, Null: true}}}), "ok"},
		{encode(marker), "INVALID_BATCH"},
	} {
		s := newConditionalService(t, staleCluster{})
		if _, err := s.Append(t.Context(), admission.Internal(), "t", c.req); nameOutcome(err) != c.want {
			t.Errorf("case %d: got %v, want %s", i, err, c.want)
		}
	}
}

func TestClientCannotUseTheProducerOfEraseMarkers(t *testing.T) {
	b := builder{write: &write{}}
	options := batch.Options{Producer: batch.MarkerProducer([8]byte{1}), Sequence: 1}
	if b.Add(&batch.Record{Key: []byte("k")}, 0) != nil || b.buildBatch(options) != nil {
		t.Fatal("cannot encode the batch")
	}
	if _, err := fromBatches([][]byte{b.write.data}); nameOutcome(err) != "INVALID_BATCH" {
		t.Errorf("got %v", err)
	}
}

func TestAppendDuringAChangeOfPartitionerHasAnUnknownOutcome(t *testing.T) {
	inv.Covers(t, "INV-K2")
	w := newWorld(t, 1)
	uid := storage.TopicUID{9}
	w.must(&metadata.CreateTopic{Nonce: w.nonce(), UID: uid, Name: "p", InitialRanges: 1, Partitions: 2, Time: 1})
	before := w.view().TopicByUID(uid)
	if err := w.service().confirmPlace(t.Context(), before); err != nil {
		t.Errorf("without a change: %v", err)
	}
	w.must(&metadata.UpdateTopic{
		Name: "p", UID: uid, Nonce: w.nonce(), ExpectVersion: before.MetaVersion, Partitioner: new(partition.CRC32),
	})
	if err := w.service().confirmPlace(t.Context(), before); !errors.Is(err, storage.ErrOutcomeUnknown) {
		t.Errorf("after a change: %v", err)
	}
}
