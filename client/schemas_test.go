package client

import (
	"errors"
	"testing"
)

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
