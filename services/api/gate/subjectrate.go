package gate

// The visitors of a site share one user. Each gets only a part of its write rate, so that one of
// them cannot keep the others from writing.

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
)

const (
	// SubjectShares is by how much a user's write rate is divided for one subject.
	SubjectShares = 10
	// minSubjectRate leaves room for the smallest calls.
	minSubjectRate = 4 * admission.MinCharge
)

// subjectRates has the buckets of the subjects of one user that have written recently.
//
// A subject's debt reaches its user only as the subject repays it. Even a huge request thus takes
// no more than the subject's share of any second, and every byte is charged in the end.
type subjectRates struct {
	mu      sync.Mutex
	buckets map[string]*bucket
	// owed has the debts that the user has yet to be charged for, if hasDebtors.
	owed       map[*bucket]int
	hasDebtors atomic.Bool
}

// charge spends bytes. It returns the subject's debt, and how much the user must be charged now.
func (s *subjectRates) charge(subject string, bytes int, rate uint64, now time.Time) (debt, due int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	b := s.buckets[subject]
	if b == nil || b.rate != rate { // a new limit cancels the debt
		if s.buckets == nil {
			s.buckets, s.owed = map[string]*bucket{}, map[*bucket]int{}
		}
		delete(s.owed, b)
		b = &bucket{rate: rate}
		s.buckets[subject] = b
	}
	before := findDebt(b, now)
	b.charge(bytes, rate, now)
	debt = findDebt(b, now)
	if debt > before {
		s.owed[b] += debt - before
		s.hasDebtors.Store(true)
	}
	return debt, bytes - (debt - before)
}

func findDebt(b *bucket, now time.Time) int {
	b.charge(0, b.rate, now)
	return int(max(0, b.spent-float64(b.rate)))
}

// collect returns what the subjects have repaid since the last call.
func (s *subjectRates) collect(now time.Time) (repaid int) {
	if !s.hasDebtors.Load() {
		return 0
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for b, owed := range s.owed {
		s.owed[b] = min(owed, findDebt(b, now))
		repaid += owed - s.owed[b]
		if s.owed[b] == 0 {
			delete(s.owed, b)
		}
	}
	s.hasDebtors.Store(len(s.owed) > 0)
	return repaid
}

// forgetIdle drops the buckets that are full again.
func (s *subjectRates) forgetIdle(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for subject, b := range s.buckets {
		b.charge(0, b.rate, now)
		if b.spent == 0 {
			delete(s.buckets, subject)
			delete(s.owed, b) // it was repaid too long ago to matter
		}
	}
}

// findSubjectRate returns the share of the caller's subject, or 0 if the call has none.
func (p *pass) findSubjectRate() uint64 {
	if !p.isMetered() || p.rule.flow != writes || !p.caller.WritesKeys() {
		return 0
	}
	whole := p.caller.Users[0].Limits.WriteRate
	return min(whole, max(whole/SubjectShares, minSubjectRate))
}

// chargeSubject counts bytes against that share, and returns those that the user pays for now.
func (p *pass) chargeSubject(bytes int) (due int) {
	rate := p.findSubjectRate()
	if rate == 0 {
		return bytes
	}
	p.subjectCharge += bytes
	_, due = p.gate.usage.meter(p.caller.Name()).subjects.charge(p.caller.Subject, bytes, rate, time.Now())
	return due
}

// refuseSubjectDebt returns an error while the caller's subject is in debt for other calls. It is
// also called when a request is complete, because a subject could begin many requests before the
// first is charged.
func (p *pass) refuseSubjectDebt() error {
	rate := p.findSubjectRate()
	if rate == 0 {
		return nil
	}
	debt, _ := p.gate.usage.meter(p.caller.Name()).subjects.charge(p.caller.Subject, 0, rate, time.Now())
	if debt <= p.subjectCharge {
		return nil
	}
	wait := time.Duration(min(float64(debt)/float64(rate), maxRetryDelay.Seconds()) * float64(time.Second))
	p.gate.usage.meter(p.caller.Name()).totals.throttled.Add(1)
	return &rpc.Error{
		Reason: v1.Reason_OVERLOADED, Retry: max(wait, minRetryDelay),
		Metadata: map[string]string{"limit": "subject_write_bytes_per_second"},
		Text: fmt.Sprintf("the token's subject is at its limit of %s/s on this broker, which is a share of the "+
			"write rate of the user %s: slow down", values.RoughSize(rate), p.caller.Name()),
	}
}
