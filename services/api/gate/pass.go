package gate

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// pass implements admission.Pass. The call is authorized up to three times: by its headers, by the
// names in its request, and before each response that holds records. A change is never refused
// after it was applied, because clients take a denial to mean that nothing happened.
type pass struct {
	gate          *Gate
	rule          *rule
	call          admission.Call
	authorization string
	open          *meter   // where the call counts as open, or nil
	subject       *subject // for whom it counts as an event stream, or nil
	streams       int      // as how many

	// mu is held while authorizing, because a stream is also checked by recheck.
	mu        sync.Mutex
	began     time.Time // when the headers arrived, and then when the request was complete
	proof     *access.Proof
	caller    access.Caller
	mode      access.Mode
	request   any // nil before Received
	needs     []access.Need
	isCatchUp bool // the current response counts against the rate for catch-ups
	recorded  bool // a denial of this call is in the audit log
	refreshed bool // an itemized call has read the current state, which serves all its items
	excused   bool // the call would have ended in the enforce mode, so it needs no further checks
	hasItem   bool // an itemized call was allowed an item; without one it has changed nothing

	hasCheckedKeys bool // checkKeys has passed the request
	subjectCharge  int  // see chargeSubject

	stopRecheck func() // nil unless the call is a stream of reads
	cancel      context.CancelFunc
	revoked     error // why recheck canceled the stream
}

type callerKey struct{}

// Caller returns the caller of an AccessService call.
func Caller(ctx context.Context) access.Caller { return ctx.Value(callerKey{}).(*pass).caller }

func (p *pass) admit(ctx context.Context) (context.Context, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	current := p.gate.epoch.Load()
	if err := p.authorize(ctx); err != nil {
		return nil, err
	}
	p.gate.usage.touchKey(p.caller, p.began)
	if err := p.checkLimits(); err != nil {
		return nil, err
	}
	if err := p.countEventStream(); err != nil {
		p.releaseLimits()
		return nil, err
	}
	ctx = p.noteAdminKey(ctx)
	if p.rule.everyMode {
		ctx = context.WithValue(ctx, callerKey{}, p)
	}
	listed := p.rule.lists
	if p.rule.listsTopics {
		listed = p.rule.actions
	}
	if listed != nil {
		ctx = admission.WithListFilter(ctx, func(topic, group string) bool {
			return p.mode != access.Enforce || p.caller.May(access.Need{ // topic can be a Kafka group
				Actions: listed, Name: access.EscapeGroup(topic), Group: access.EscapeGroup(group),
				AnyGroup: group == "",
			})
		})
	}
	if p.rule.details != nil {
		ctx = admission.WithListFilter(ctx, func(topic, _ string) bool {
			return p.mode != access.Enforce || p.caller.May(access.Need{Actions: p.rule.details, Name: topic})
		})
	}
	if p.call.Stream && p.rule.flow != writes {
		ctx, p.cancel = context.WithCancel(ctx)
		p.scheduleRecheck(ctx, current)
	}
	return ctx, nil
}

// Terms implements admission.Pass.
func (p *pass) Terms() admission.Terms {
	p.mu.Lock()
	defer p.mu.Unlock()
	terms := admission.Terms{Small: p.rule.public, Guest: p.isGuest(), CallLimit: p.open != nil}
	if p.mode == access.Enforce && !terms.Guest {
		terms.Account = admission.Account{Owner: p.caller.Name(), Tokens: p.caller.Kind == access.ByToken}
	}
	// In every mode, so that an attempt and its retry agree.
	if p.caller.Proof != nil && p.caller.Kind == access.ByToken {
		terms.ProducerScope = p.caller.Name() + "\x00" + p.caller.Subject + "\x00"
		terms.Token = p.caller.Proof
	}
	terms.Expires = p.findExpiry()
	if p.mode == access.Enforce && p.caller.Proof != nil {
		terms.Keys = p.caller.Keys
	}
	if p.rule.flow != unlimited {
		terms.Flow = p.rule.flow
	}
	return terms
}

// findExpiry returns when the credential, or the key behind it, expires. It returns 0 for never.
func (p *pass) findExpiry() storage.Time {
	c := p.caller
	if c.Proof == nil {
		return 0
	}
	return min(cmp.Or(c.Expires, c.KeyExpires), cmp.Or(c.KeyExpires, c.Expires))
}

// isGuest reports whether no user answers for the call, or none that could be granted it.
func (p *pass) isGuest() bool {
	switch {
	case !p.isEnforced():
		return false
	case p.rule.needs == nil:
		return (p.rule.public && p.caller.Kind == 0) || len(p.caller.Users) == 0
	}
	return !p.caller.May(access.Need{Actions: p.rule.actions, AnyName: true})
}

// Reconsider implements admission.Pass. The message of an RPC will not be decoded, so its denial
// cannot name a topic.
func (p *pass) Reconsider(ctx context.Context) error {
	switch {
	case len(p.rule.actions) == 0:
		return nil
	case p.call.Request != nil:
		return p.Received(ctx, p.call.Request)
	}
	return p.Authorize(ctx, access.Need{Actions: p.rule.actions, AnyName: true})
}

// Received implements admission.Pass.
func (p *pass) Received(ctx context.Context, request any) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.began = time.Now() // a caller can hold back its request for any time
	p.request, p.refreshed, p.hasCheckedKeys = request, false, false
	if p.rule.needs != nil {
		p.needs = p.rule.needs(p.rule.actions, request, p.call)
	}
	if err := cmp.Or(p.authorize(ctx), p.rule.checkTopicNames(p.needs...)); err != nil {
		return err
	}
	if err := p.refuseSubjectDebt(); err != nil {
		return err
	}
	return p.chargeCall()
}

// Authorize implements admission.Pass.
func (p *pass) Authorize(ctx context.Context, need access.Need) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err := p.rule.checkTopicNames(need); err != nil {
		return err
	}
	if p.rule.itemized {
		return p.authorizeItem(ctx, need)
	}
	if slices.ContainsFunc(p.needs, func(met access.Need) bool {
		return met.Name == need.Name && met.AnyName == need.AnyName && slices.Equal(met.Actions, need.Actions)
	}) && !p.recorded {
		return nil
	}
	p.needs = append(p.needs, need)
	return p.authorize(ctx)
}

// authorizeItem decides and audits one need on its own. A read keeps those that were met, because
// Sending checks them again. The caller holds mu.
func (p *pass) authorizeItem(ctx context.Context, need access.Need) error {
	met := p.needs
	p.needs, p.recorded, p.excused = []access.Need{need}, false, false
	err := p.authorize(ctx)
	p.hasItem = p.hasItem || err == nil
	p.needs = met
	if err == nil && p.rule.flow == reads {
		p.needs = append(met, need)
	}
	return err
}

// Deny implements admission.Pass.
func (p *pass) Deny(ctx context.Context, denial *access.Denial) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.recorded && p.mode != access.Open {
		p.recorded = true
		p.gate.audit.logDenial(ctx, p.caller, p.call, access.Need{}, denial, p.mode)
	}
	if p.isEnforced() {
		return denial
	}
	return nil
}

// Permits implements admission.Pass.
func (p *pass) Permits(need access.Need) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mode != access.Enforce || p.caller.May(need)
}

// Sending implements admission.Pass.
func (p *pass) Sending(ctx context.Context) error {
	if p.rule.flow != reads {
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.authorize(ctx) // INV-O9
}

// End implements admission.Pass.
func (p *pass) End(ctx context.Context, err error) error {
	if p.cancel != nil {
		p.cancel() // also interrupts a recheck that holds mu
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stopRecheck != nil {
		p.stopRecheck()
	}
	p.releaseLimits()
	p.noteCaller(ctx, p.needs...)
	if p.revoked != nil && err != nil && !errors.Is(p.revoked, context.Canceled) {
		err = p.revoked
	}
	_, denied := errors.AsType[*access.Denial](err)
	audited := p.rule.audited && (p.hasItem || !p.rule.itemized)
	if audited && p.request != nil && !denied && (p.mode != access.Open || p.rule.everyMode) {
		p.gate.audit.logChange(ctx, p.caller, p.call, p.request, err)
	}
	return err
}

// releaseLimits stops counting the call as open.
func (p *pass) releaseLimits() {
	if p.open != nil {
		p.open.open.Add(-1)
	}
	if p.subject != nil {
		p.gate.eventStreams.release(*p.subject, p.streams)
	}
}

// authorize returns the error with which the call ends, if any. The caller holds mu.
func (p *pass) authorize(ctx context.Context) error {
	unmet, err := p.decide(ctx)
	if err == nil {
		return nil
	}
	denial, _ := errors.AsType[*access.Denial](err)
	if denial != nil && denial.Cause != access.TokenExpired && p.isEnforced() && !p.refreshed {
		// A cached state never justifies a denial: the key or the grant may be new.
		if err := p.gate.refresh.Wait(ctx); err != nil {
			return unverified(ctx, denial)
		}
		p.refreshed = p.rule.itemized
		unmet, err = p.decide(ctx)
		denial, _ = errors.AsType[*access.Denial](err)
	}
	if denial != nil && !p.recorded && (p.mode != access.Open || p.rule.everyMode) {
		p.recorded = true
		logged := *denial
		logged.Grantable = denial.Grantable && !p.rule.onlyReads
		p.gate.audit.logDenial(ctx, p.caller, p.call, unmet, &logged, p.mode)
	}
	// A credential leaks from a URL in every mode.
	if p.excused = !p.isEnforced() && denial != errURLCredential; p.excused {
		return nil
	}
	if err != nil {
		p.noteCaller(ctx, unmet) // of several topics, this is the one that matters
	}
	return err
}

func unverified(ctx context.Context, denial *access.Denial) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return &rpc.Error{
		Reason: v1.Reason_UNAVAILABLE, Retry: time.Second,
		Text: "the broker cannot read the cluster's current users; by those that it knows, " + denial.Text,
	}
}

func (p *pass) isEnforced() bool { return p.mode == access.Enforce || p.rule.everyMode }

// decide applies the rule to the current state, as far as the request is known, and returns the
// need that is not met.
func (p *pass) decide(ctx context.Context) (unmet access.Need, err error) {
	st := p.gate.deps.State()
	p.mode = st.Mode()
	unchecked := p.mode == access.Open && !p.rule.everyMode
	if (unchecked && (p.authorization == "" || p.request != nil)) || (p.excused && !p.isEnforced()) {
		return unmet, nil
	}
	if p.proof == nil {
		if p.proof, err = p.prove(ctx, st, unchecked); err != nil {
			return unmet, err
		}
		if p.proof.Keys != nil {
			admission.OutcomeOf(ctx).Note(admission.Refusal{IsOfVisitor: true})
		}
	}
	now := p.began // a unary call that was requested in time may outlast its credential
	if p.call.Stream {
		now = time.Now()
	}
	if p.caller, err = st.Identify(p.proof, p.gate.cfg.AdminKeys, storage.Time(now.UnixNano())); err != nil {
		return unmet, err
	}
	if p.rule.keyless && p.mode == access.Open && p.caller.Kind == 0 {
		return unmet, nil
	}
	for _, n := range p.needs {
		if err := p.caller.Check(n); err != nil {
			return n, err
		}
	}
	if err := p.checkKeys(); err != nil {
		return unmet, err
	}
	if err := p.checkHeaders(); err != nil || p.request == nil || p.rule.check == nil {
		return unmet, err
	}
	return unmet, p.rule.check(p.caller, p.request)
}

// checkHeaders refuses a caller without a credential before its body is read, unless the anonymous
// user has a grant of the right kind. Other denials wait for the request, so that they can name the
// exact grant. So do those that are only recorded.
func (p *pass) checkHeaders() error {
	if p.rule.public || (!p.isEnforced() && p.rule.needs != nil) ||
		(p.caller.Kind == 0 && p.caller.May(access.Need{Actions: p.rule.actions, AnyName: true})) {
		return nil
	}
	return p.caller.CheckSignedIn()
}
