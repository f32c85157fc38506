package client

import (
	"errors"
	"testing"

	"connectrpc.com/connect/v2"
)

// The fake ignores decode, as an older broker does.
func TestDecodedSearchFailsOnAnOlderBroker(t *testing.T) {
	c := open(t, newFake(0).serve(t), nil)
	consumer, err := c.Consume("t", ConsumeConfig{
		ExitAtEnd: true, Filter: Filter{Contains: []byte("x")}, Decode: func(r *Record) []byte { return r.Value },
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, err = range consumer.Records(t.Context()) {
		break
	}
	if e, ok := errors.AsType[*Error](err); !ok || e.Code != connect.CodeUnimplemented {
		t.Errorf("got %v", err)
	}
}

func TestRefusalMarksTheOtherRecordsOfItsBatch(t *testing.T) {
	p := pendingBatch{entries: make([]entry, 3)}
	p.recordFailure(&Error{Metadata: map[string]string{"record_index": "1"}})
	for i, e := range p.entries {
		if e.failed.OtherRecord != (i != 1) {
			t.Errorf("record %d: %+v", i, e.failed)
		}
	}
}

func TestRefusedRetryKeepsItsUnknownOutcome(t *testing.T) {
	p := pendingBatch{entries: make([]entry, 2)}
	p.recordFailure(&Error{OutcomeUnknown: true})
	p.recordFailure(&Error{Metadata: map[string]string{"record_index": "1"}})
	for i, e := range p.entries {
		if !errors.Is(e.failed, ErrOutcomeUnknown) {
			t.Errorf("record %d: %+v", i, e.failed)
		}
	}
}
