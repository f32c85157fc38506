package fakecluster

import (
	"cmp"
	"context"
	"math"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

// Caller scripts the gate for one call of a protocol that has authorized nothing itself.
type Caller struct {
	admission.Pass // the other methods are not called

	Grants  access.Grants
	Healthy context.Context // nil: always
	Rate    int             // 0: unlimited
	Charged int
}

// Ticket admits the call.
func (c *Caller) Ticket(t testing.TB) *admission.Ticket {
	deps := admission.Deps{Gate: c}
	if c.Healthy != nil {
		deps.WhileHealthy = func() context.Context { return c.Healthy }
	}
	_, ticket, err := admission.New(admission.Config{}, deps).
		Admit(t.Context(), admission.Call{Limit: storage.LimitRequest, ResponseCost: 1})
	if err != nil {
		t.Fatal(err)
	}
	return ticket
}

// Admit implements admission.Gate.
func (c *Caller) Admit(ctx context.Context, _ admission.Call) (context.Context, admission.Pass, error) {
	return ctx, c, nil
}

// Terms implements admission.Pass.
func (c *Caller) Terms() admission.Terms { return admission.Terms{} }

// Authorize implements admission.Pass.
func (c *Caller) Authorize(_ context.Context, need access.Need) error {
	if c.Grants.Meet(need) {
		return nil
	}
	return &access.Denial{Cause: access.NotPermitted, Text: "denied", Grant: need.Grant()}
}

// Permits implements admission.Pass.
func (c *Caller) Permits(need access.Need) bool { return c.Grants.Meet(need) }

// Deny implements admission.Pass.
func (*Caller) Deny(_ context.Context, denial *access.Denial) error { return denial }

// WeighFeed implements admission.Pass.
func (*Caller) WeighFeed(int64) error { return nil }

// Allowance implements admission.Pass.
func (c *Caller) Allowance() (int, time.Duration) { return cmp.Or(c.Rate, math.MaxInt), 0 }

// Charge implements admission.Pass.
func (c *Caller) Charge(bytes int) { c.Charged += bytes }
