package gate

import (
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

const (
	// maxNamedUsers bounds the users whose usage is reported separately.
	maxNamedUsers = 1000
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
	rate  uint64
}

// charge spends bytes, and returns how long it takes to repay the debt.
func (b *bucket) charge(bytes int, rate uint64, now time.Time) time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	if rate != b.rate { // a new limit cancels the debt
		b.spent, b.rate = 0, rate
	}
	if now.After(b.at) {
		b.spent, b.at = max(0, b.spent-now.Sub(b.at).Seconds()*float64(rate)), now
	}
	b.spent += float64(bytes)
	return time.Duration(min(max(0, b.spent/float64(rate)-1), math.MaxInt32) * float64(time.Second))
}

// meter is what one user consumes on this broker.
type meter struct {
	written, read bucket
	// Calls without records have buckets of their own, with the same rates. A consumer at its limit
	// is nearly always in debt, and must not starve its user's other calls.
	changes, lookups bucket
	// catchUps has the read rate too: see admission.Ticket.AwaitScan.
	catchUps bucket
	subjects subjectRates
	open     atomic.Int64
	totals   *totals
}

// totals are the counters behind a UserUsage.
type totals struct{ written, read, throttled atomic.Int64 }

// UserUsage is what a user has been charged on this broker, and how often a limit refused it.
type UserUsage struct {
	// User is empty for the sum of all users beyond the first thousand.
	User                     string
	Written, Read, Throttled int64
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
	meters sync.Map     // user name -> *meter
	keys   sync.Map     // access.KeyHash -> *keyUse
	named  atomic.Int64 // meters with totals of their own
	others totals
}

func (u *usage) meter(user string) *meter {
	m, ok := u.meters.Load(user)
	if ok {
		return m.(*meter)
	}
	fresh := &meter{totals: &u.others}
	if u.named.Load() < maxNamedUsers {
		fresh.totals = new(totals)
	}
	if m, ok = u.meters.LoadOrStore(user, fresh); !ok && fresh.totals != &u.others {
		u.named.Add(1)
	}
	return m.(*meter)
}

// UserUsage returns the usage of the users that have made calls in the enforce mode.
func (g *Gate) UserUsage() (out []UserUsage) {
	add := func(user string, t *totals) {
		out = append(out, UserUsage{user, t.written.Load(), t.read.Load(), t.throttled.Load()})
	}
	overflow := false
	for name, m := range g.usage.meters.Range {
		if t := m.(*meter).totals; t != &g.usage.others {
			add(name.(string), t)
		} else {
			overflow = true
		}
	}
	if overflow {
		add("", &g.usage.others)
	}
	return out
}

func (u *usage) touchKey(c access.Caller, now time.Time) {
	if len(c.Users) == 0 || (c.Kind != access.ByKey && c.Kind != access.ByToken) {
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
	for name, m := range u.meters.Range {
		m.(*meter).subjects.forgetIdle(time.Now())
		if name == access.AdminKeyUser || st.User(name.(string)) != nil {
			continue
		}
		u.meters.Delete(name)
		if m.(*meter).totals != &u.others {
			u.named.Add(-1)
		}
	}
	for key := range u.keys.Range {
		if hash := key.(access.KeyHash); st.Owner(hash) == nil && !slices.Contains(adminKeys, hash) {
			u.keys.Delete(key)
		}
	}
}

// isMetered reports whether the call counts against a user: the caller's first. The caller holds
// mu.
func (p *pass) isMetered() bool { return p.hasLimits() && p.rule.flow != unlimited }

func (p *pass) hasLimits() bool { return p.mode == access.Enforce && len(p.caller.Users) > 0 }

// rate is a byte rate of a user.
type rate struct {
	limit  string // its name in errors
	bytes  uint64 // per second; 0 is unlimited
	bucket *bucket
	total  *atomic.Int64
	// subjects is set for the records that the user writes.
	subjects *subjectRates
}

// rateOf returns the caller's write or read rate, for calls with or without records.
func (p *pass) rateOf(flow admission.Flow, records bool) rate {
	m, limits := p.gate.usage.meter(p.caller.Name()), p.caller.Users[0].Limits
	r, calls := rate{"read_bytes_per_second", limits.ReadRate, &m.read, &m.totals.read, nil}, &m.lookups
	if flow == writes {
		r = rate{"write_bytes_per_second", limits.WriteRate, &m.written, &m.totals.written, &m.subjects}
		calls = &m.changes
	}
	if !records {
		r.bucket, r.subjects = calls, nil
	} else if flow == reads && p.isCatchUp {
		r.bucket = &m.catchUps
	}
	return r
}

// SetCatchUp implements admission.Pass.
func (p *pass) SetCatchUp(isCatchUp bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isCatchUp = isCatchUp
}

// charge counts bytes against the rate, and returns how long the next call must wait.
func (r rate) charge(bytes int) time.Duration {
	if bytes > 0 {
		r.total.Add(int64(bytes))
	}
	if r.bytes == 0 {
		return 0
	}
	now := time.Now()
	if r.subjects != nil {
		if repaid := r.subjects.collect(now); repaid > 0 {
			r.bucket.charge(repaid, r.bytes, time.Time{}) // it was spread over the time since the last charge
		}
	}
	return r.bucket.charge(bytes, r.bytes, now)
}

// refuseDebt returns an error while the caller is in debt.
func (p *pass) refuseDebt(r rate) error {
	if wait := r.charge(0); wait > 0 {
		value := values.SizeText(r.bytes) + "/s"
		if wait > maxRetryDelay {
			value += fmt.Sprintf(" for the next %v, after a large call,", wait.Round(time.Second))
		}
		return p.overLimit(r.limit, value, min(max(wait, minRetryDelay), maxRetryDelay))
	}
	return nil
}

// Charge implements admission.Pass.
func (p *pass) Charge(bytes int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.isMetered() && p.rule.flow != 0 {
		r, due := p.rateOf(p.rule.flow, true), p.chargeSubject(bytes)
		r.charge(due)
		if due < bytes {
			r.total.Add(int64(bytes - due))
		}
	}
}

// Allowance implements admission.Pass.
func (p *pass) Allowance() (bytes int, wait time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.isMetered() && p.rule.flow != 0 {
		if r := p.rateOf(p.rule.flow, true); r.bytes > 0 {
			return int(min(r.bytes, math.MaxInt)), min(r.charge(0), maxRetryDelay)
		}
	}
	return math.MaxInt, 0
}

// chargeCall charges an authorized call without records, or refuses it: to the write rate if it
// changes something, and otherwise to the read rate. Joining a group is such a change.
func (p *pass) chargeCall() error {
	_, joins := p.request.(*v1.JoinRequest)
	if poll, ok := p.request.(*v1.PollRequest); ok {
		joins = poll.GetMember() == ""
	}
	if !p.isMetered() || (p.rule.flow != 0 && !joins) {
		return nil
	}
	flow := reads
	if joins || p.rule.audited {
		flow = writes
	}
	return p.chargeUnlessInDebt(p.rateOf(flow, false), admission.MinCharge)
}

// ChargeStored implements admission.Pass. It applies to unlimited calls too.
func (p *pass) ChargeStored(bytes int) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.hasLimits() {
		return nil
	}
	// A delayed call asks again, and the limit may have been raised since.
	current, err := p.gate.deps.State().Identify(p.proof, p.gate.cfg.AdminKeys, storage.Time(p.began.UnixNano()))
	if err == nil && len(current.Users) > 0 {
		p.caller = current
	}
	return p.chargeUnlessInDebt(p.rateOf(writes, false), max(bytes, admission.MinCharge))
}

func (p *pass) chargeUnlessInDebt(r rate, bytes int) error {
	if err := p.refuseDebt(r); err != nil {
		return err
	}
	r.charge(bytes)
	return nil
}

// checkLimits refuses a caller that is in debt or has too many open calls, and otherwise counts the
// call as open.
func (p *pass) checkLimits() error {
	if !p.isMetered() {
		return nil
	}
	if p.rule.flow != 0 && !p.rule.commits {
		if err := p.refuseDebt(p.rateOf(p.rule.flow, true)); err != nil {
			return err
		}
	}
	if err := p.refuseSubjectDebt(); err != nil {
		return err
	}
	limit := p.caller.Users[0].Limits.OpenCalls
	if limit == 0 || p.call.Nested {
		return nil
	}
	m := p.gate.usage.meter(p.caller.Name())
	if m.open.Add(1) > int64(limit) {
		m.open.Add(-1)
		return p.overLimit("open_calls", fmt.Sprint(limit, " open calls"), 100*time.Millisecond)
	}
	p.open = m
	return nil
}

func (p *pass) overLimit(limit, value string, retry time.Duration) error {
	p.gate.usage.meter(p.caller.Name()).totals.throttled.Add(1)
	return &rpc.Error{
		Reason: v1.Reason_OVERLOADED, Retry: retry, Metadata: map[string]string{"limit": limit},
		Text: fmt.Sprintf("the user %s is at its limit of %s on this broker: slow down, or ask an admin to raise it",
			p.caller.Name(), value),
	}
}
