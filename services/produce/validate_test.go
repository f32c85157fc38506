package produce

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// validating is a cluster that validates all values with a function.
type validating recordCheck

func (validating) CachedState() *root.State {
	policy := root.Policy{ValidateValues: true}
	return &root.State{
		Level: storage.CurrentLevel, Policy: policy,
		Policies: []root.NamedPolicy{{Name: root.DefaultPolicy, Policy: policy}},
	}
}

func (v validating) ReadState(context.Context) (*root.State, error) { return v.CachedState(), nil }

func (v validating) NewValidator(context.Context, string, bool, bool) recordCheck { return v }

func (validating) NewEncoder(context.Context, string, string, bool, bool) (recordCheck, error) {
	return nil, nil
}

// behind has not yet learned of any policy.
type behind struct{ validating }

func (behind) CachedState() *root.State { return &root.State{Level: storage.CurrentLevel} }

func TestPolicyThatIsNotCachedStillValidates(t *testing.T) {
	inv.Covers(t, "INV-Y4")
	w, refusal := newWorld(t, 1), errors.New("refused")
	s, cluster := w.service(), behind{func(*batch.Record) error { return refusal }}
	s.deps.Cluster, s.deps.Schemas = cluster, cluster
	if err := s.ValidateBatch(t.Context(), &metadata.Topic{}, w.batch("k", "k"), 0); !errors.Is(err, refusal) {
		t.Errorf("got %v", err)
	}
}

func TestAbsenceOfAPolicyIsReadOnce(t *testing.T) {
	w, topic := newWorld(t, 1), &metadata.Topic{}
	topic.Policy = "deleted"
	s := w.service()
	s.deps.Schemas = validating(nil)
	waits := s.isValidated(topic)
	if err := s.ValidateBatch(t.Context(), topic, w.batch("k", "k"), 0); err != nil || !waits || s.isValidated(topic) {
		t.Errorf("the first write waits: %v, the next: %v; %v", waits, s.isValidated(topic), err)
	}
}

func TestItemThatWaitsForASchemaDelaysNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, answered := newWorld(t, 1), make(chan struct{})
		w.roll(w.rangeAt(0))
		w.append = func(a appending) error { a.done(nil); return nil }
		cluster := validating(func(r *batch.Record) error {
			if string(r.Key) == "held" {
				<-answered
			}
			return nil
		})
		s := w.service()
		s.deps.Cluster, s.deps.Schemas, s.deps.ObserveValidation = cluster, cluster, func(int, int) {}
		items := []Item{
			{Topic: "t", Request: Request{Batches: [][]byte{w.batch("held", "held")}}},
			{Topic: "t", Request: Request{Batches: [][]byte{w.batch("free", "free")}}},
		}
		s.AppendEach(t.Context(), admission.Internal(), items, func(some []int) {
			if some[0] == 1 {
				close(answered)
			}
		})
		if items[0].Err != nil || items[1].Err != nil {
			t.Errorf("got %+v", items)
		}
	})
}

func TestRefusalIsDefiniteOnlyIfNoPartIsStored(t *testing.T) {
	stored, absent := &write{state: written}, &write{state: rejected, err: errNotStored}
	for _, c := range []struct {
		other   *write
		want    v1.Reason
		unknown bool
	}{
		{absent, v1.Reason_INVALID_RECORD, false},
		{stored, v1.Reason_INVALID_RECORD, true},
		{&write{state: rejected, err: errOtherRecords}, v1.Reason_INVALID_RECORD, true},
		{&write{state: rejected, err: wrapBlocked(errNoOpenSegment)}, v1.Reason_RANGE_BLOCKED, false},
	} {
		probes := []*write{{parts: []*write{absent, c.other}}}
		err := judgeProbes(probes, true, rpc.Fail(v1.Reason_INVALID_RECORD, nil, "invalid"))
		if _, _, d, _ := rpc.Describe(err); d.GetReason() != c.want || d.GetOutcomeUnknown() != c.unknown {
			t.Errorf("a part with the error %v: got %v", c.other.err, d)
		}
	}
}

func TestRefusalListsTheRecordsWithoutAPartition(t *testing.T) {
	w := newWorld(t, 1)
	s, missing := w.service(), &v1.Record{ToPartition: new(int32(7))}
	topic, _ := s.deps.Topics.CachedTopic("t")
	_, err := s.checkNamed(t.Context(), topic, &Request{named: []*v1.Record{missing, missing, {}, missing}})
	if _, _, d, _ := rpc.Describe(err); d.GetMetadata()[invalidRecordsKey] != "0-1,3-3" {
		t.Errorf("got %v: %v", d, err)
	}
}
