package produce

import (
	"context"
	"errors"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
)

func TestAppendChecksGrantAndHealthItself(t *testing.T) {
	inv.Covers(t, "INV-O4")
	w := newWorld(t, 1)
	w.roll(w.rangeAt(0))
	w.append = func(a appending) error { w.takes(a); a.done(nil); return nil }
	s, write := w.service(), access.Grants{{Action: access.Write, Name: "t"}}
	try := func(c fakecluster.Caller) error {
		_, err := s.Append(t.Context(), c.Ticket(t), "t", Request{Batches: [][]byte{w.batch("b", "k")}})
		return err
	}
	reader := fakecluster.Caller{Grants: access.Grants{{Action: access.Read, Name: "t"}}}
	if err := try(reader); !errors.As(err, new(*access.Denial)) {
		t.Errorf("without the grant: %v", err)
	}
	degraded, degrade := context.WithCancelCause(t.Context())
	degrade(storage.ErrUnavailable)
	if err := try(fakecluster.Caller{Grants: write, Healthy: degraded}); !errors.Is(err, storage.ErrUnavailable) {
		t.Errorf("on a degraded broker: %v", err)
	}
	s.deps.CheckQuorum = func(string) error { return storage.ErrUnavailable }
	if err := try(fakecluster.Caller{Grants: write}); !errors.Is(err, storage.ErrUnavailable) {
		t.Errorf("without a quorum: %v", err)
	}
	if len(w.took) > 0 {
		t.Errorf("stored %v", w.took)
	}
	s.deps.CheckQuorum = nil
	if try(fakecluster.Caller{Grants: write}) != nil || len(w.took) != 1 {
		t.Errorf("with the grant, stored %v", w.took)
	}
}
