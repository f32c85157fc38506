package client

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage/batch"
)

// refusingServer returns its errors in turn, and then stores.
type refusingServer struct {
	distantServer
	errors []error
	stored string
}

func (s *refusingServer) Produce(_ context.Context, r *malachiv1.ProduceRequest) (*malachiv1.ProduceResponse, error) {
	if len(s.errors) > 0 {
		err := s.errors[0]
		s.errors = s.errors[1:]
		return nil, err
	}
	var d batch.Decoder
	h, err := d.Open(r.Batches[0])
	for record := new(batch.Record); d.Next(record); {
		s.stored += string(record.Value)
	}
	return &malachiv1.ProduceResponse{Results: []*malachiv1.ProduceResult{{RecordCount: int32(h.Records)}}}, err
}

func TestInvalidRecordFailsOnlyItsCall(t *testing.T) {
	refuse := func(list string) *Error {
		metadata := map[string]string{"record_index": "2", "invalid_records": list}
		return &Error{Reason: malachiv1.Reason_INVALID_RECORD, Metadata: metadata}
	}
	lost := &Error{Code: connect.CodeUnavailable, OutcomeUnknown: true}
	for name, c := range map[string]struct {
		errors []error
		whole  bool
		want   string
	}{
		"one record":         {errors: []error{refuse("2-2")}, want: "ade"},
		"two runs":           {errors: []error{refuse("2-2,4-99")}, want: "ad"},
		"an incomplete list": {errors: []error{refuse("2-2"), refuse("2-2")}, want: "ad"},
		"no list":            {errors: []error{refuse("")}},
		"a lost request":     {errors: []error{lost, refuse("2-2")}, want: "ade"},
		"a stored attempt":   {errors: []error{lost, withUnknownOutcome(refuse("2-2"))}},
		"FailWholeBatch":     {errors: []error{refuse("2-2")}, whole: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := &refusingServer{errors: c.errors}
			client := open(t, "http://distant", func(cfg *Config) {
				cfg.Linger, cfg.FailWholeBatch, cfg.DisableDiscovery = time.Second, c.whole, true
			})
			client.brokers.all = []*server{{produce: s}}
			calls := []string{"a", "bc", "d", "e"}
			results := make([]error, len(calls))
			for i, values := range calls {
				var records []Record
				for value := range slices.Chunk([]byte(values), 1) {
					records = append(records, Record{Key: []byte("k"), Value: value})
				}
				go func() { results[i] = client.Produce(t.Context(), "t", records...) }()
				synctest.Wait()
			}
			err := client.Flush(t.Context())
			synctest.Wait()
			acknowledged := ""
			for i, result := range results {
				if result == nil {
					acknowledged += calls[i]
				}
			}
			if err != nil || s.stored != c.want || acknowledged != c.want {
				t.Errorf("%s: stored %q, acknowledged %q: %v", name, s.stored, acknowledged, err)
			}
			own, ok := errors.AsType[*Failures](results[1])
			if !ok || !AsError("", own.Failed[0].Err).OtherRecord || AsError("", own.Failed[1].Err).OtherRecord {
				t.Errorf("%s: the invalid call has returned %v", name, results[1])
			} else if AsError("", own.Failed[1].Err).OutcomeUnknown != (c.errors[0] == lost) {
				t.Errorf("%s: the invalid record has the wrong outcome: %v", name, results[1])
			}
		})
	}
}
