package fetch

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// slowPrimary confirms the end of its segment after a delay.
type slowPrimary struct {
	*fakes
	delay       time.Duration
	interrupted bool
}

func (p *slowPrimary) Latest(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	if err := pause.For(ctx, p.delay); err != nil {
		p.interrupted = true
		return 0, err
	}
	return p.fakes.Latest(ctx, seg)
}

// scanWithin scans a range that has one batch, and returns the number of visited batches.
func (p *slowPrimary) scanWithin(t *testing.T, timeout time.Duration) (visited int, err error) {
	t.Helper()
	p.add(t, 1)
	p.committed = p.batches[0].Header.End()
	p.written = p.committed
	s := p.service()
	s.deps.Replicas = p
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	err = s.ScanRange(ctx, p.topic, p.topic.Owners()[0], 0, nil, func([]byte, storage.End, bool) bool {
		visited++
		return true
	})
	return visited, err
}

// The caller would take a deadline error for a range that is only too large to scan.
func TestScanReportsASilentPrimaryAsABlockedRange(t *testing.T) {
	for _, timeout := range []time.Duration{scanEndTimeout / 2, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			p := &slowPrimary{fakes: newFakes(t), delay: time.Hour}
			began := time.Now()
			_, err := p.scanWithin(t, timeout)
			if !errors.Is(err, storage.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded) ||
				reasonOf(err) != v1.Reason_RANGE_BLOCKED || time.Since(began) != scanEndTimeout {
				t.Errorf("with a timeout of %v, after %v: %v", timeout, time.Since(began), err)
			}
		})
	}
}

func TestScanWaitsForASlowPrimary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &slowPrimary{fakes: newFakes(t), delay: scanEndTimeout - time.Millisecond}
		if visited, err := p.scanWithin(t, time.Minute); err != nil || visited != 1 {
			t.Errorf("visited %d batches: %v", visited, err)
		}
	})
}

// An interrupted contact with the followers would seal a healthy segment.
func TestScanDeadlineDoesNotInterruptThePrimary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &slowPrimary{fakes: newFakes(t), delay: scanEndTimeout / 2}
		if _, err := p.scanWithin(t, p.delay/2); p.interrupted || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("interrupted is %t: %v", p.interrupted, err)
		}
	})
}
