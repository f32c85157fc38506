package gate

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/rpc"
)

const (
	// minCharge makes small calls count, which cost the broker more than their bytes.
	minCharge = 1 << 10
	// The bounds of the suggested retry delay. Clients ask again sooner than a large debt is
	// repaid, in case the limit was raised.
	minRetryDelay, maxRetryDelay = 10 * time.Millisecond, 5 * time.Second
)

// bucket is a token bucket that holds one second of its rate and can go into debt. A call is
// charged when its size is known, so a request larger than the rate passes, and delays the next.
type bucket struct {
	mu    sync.Mutex
	spent float64 // bytes; above the rate, it is a debt
	at    time.Time
}

// charge spends bytes, and returns how long it takes to repay the debt.
func (b *bucket) charge(bytes int, rate uint64, now time.Time) time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	if now.After(b.at) {
		b.spent, b.at = max(0, b.spent-now.Sub(b.at).Seconds()*float64(rate)), now
	}
	b.spent += float64(bytes)
	return time.Duration(min(max(0, b.spent/float64(rate)-1), maxRetryDelay.Seconds()) * float64(time.Second))
}

// meter is what one user consumes on this broker.
type meter struct {
	written, read bucket
	calls         atomic.Int64
}

// KeyUse is the last use of a key or of one of its tokens.
type KeyUse struct {
	User string
	Key  access.KeyHash
	Last time.Time
}

type keyUse struct {
	user string
	last atomic.Int64 // Unix seconds
}

// usage tracks the users and keys that exist, so its size is bounded by the state.
type usage struct {
	meters sync.Map // user name -> *meter
	keys   sync.Map // access.KeyHash -> *keyUse
}

func (u *usage) meter(user string) *meter {
	m, ok := u.meters.Load(user)
	if !ok {
		m, _ = u.meters.LoadOrStore(user, &meter{})
	}
	return m.(*meter)
}

func (u *usage) touchKey(c access.Caller, now time.Time) {
	if len(c.Users) == 0 || c.Kind != access.ByKey && c.Kind != access.ByToken {
		return
	}
	stored, _ := u.keys.Load(c.Key)
	use, _ := stored.(*keyUse)
	if use == nil || use.user != c.Name() {
		use = &keyUse{user: c.Name()}
		u.keys.Store(c.Key, use)
	}
	if use.last.Load() != now.Unix() { // most calls only read the shared cache line
		use.last.Store(now.Unix())
	}
}

func (u *usage) listKeys() (out []KeyUse) {
	for key, value := range u.keys.Range {
		use := value.(*keyUse)
		out = append(out, KeyUse{User: use.user, Key: key.(access.KeyHash), Last: time.Unix(use.last.Load(), 0)})
	}
	return out
}

func (u *usage) forgetDeleted(st *access.State, adminKeys []access.KeyHash) {
	for name := range u.meters.Range {
		if st.User(name.(string)) == nil {
			u.meters.Delete(name)
		}
	}
	for key := range u.keys.Range {
		if hash := key.(access.KeyHash); st.Owner(hash) == nil && !slices.Contains(adminKeys, hash) {
			u.keys.Delete(key)
		}
	}
}

// limits returns the limits that apply to the call: those of the caller's first user.
func (p *pass) limits() access.Limits {
	if p.mode != access.Enforce || len(p.caller.Users) == 0 || p.rule.flow == unlimited {
		return access.Limits{}
	}
	return p.caller.Users[0].Limits
}

// rate returns the byte rate that limits the call, or 0.
func (p *pass) rate() uint64 {
	switch p.rule.flow {
	case writes:
		return p.limits().WriteRate
	case reads:
		return p.limits().ReadRate
	}
	return 0
}

// charge counts bytes against the caller's rate, and returns how long its next call must wait.
func (p *pass) charge(bytes int) time.Duration {
	rate := p.rate()
	if rate == 0 {
		return 0
	}
	m := p.gate.usage.meter(p.caller.Name())
	if p.rule.flow == writes {
		return m.written.charge(bytes, rate, time.Now())
	}
	return m.read.charge(bytes, rate, time.Now())
}

// checkLimits refuses a caller that is in debt or has too many open calls, and otherwise counts the
// call as open.
func (p *pass) checkLimits() error {
	if wait := p.charge(0); wait > 0 {
		limit := "write_bytes_per_second"
		if p.rule.flow == reads {
			limit = "read_bytes_per_second"
		}
		return p.overLimit(limit, humanize.IBytes(p.rate())+"/s", max(wait, minRetryDelay))
	}
	most := p.limits().OpenCalls
	if most == 0 {
		return nil
	}
	m := p.gate.usage.meter(p.caller.Name())
	if m.calls.Add(1) > int64(most) {
		m.calls.Add(-1)
		return p.overLimit("open_calls", fmt.Sprint(most, " open calls"), 100*time.Millisecond)
	}
	p.open = m
	return nil
}

func (p *pass) overLimit(limit, value string, retry time.Duration) error {
	return &rpc.Error{
		Reason: v1.Reason_OVERLOADED, Retry: retry, Metadata: map[string]string{"limit": limit},
		Text: fmt.Sprintf("the user %s is at its limit of %s on this broker: slow down, or ask an admin to raise it",
			p.caller.Name(), value),
	}
}
