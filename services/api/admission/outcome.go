package admission

import (
	"cmp"
	"context"
	"sync"
)

// ElasticTopic is the Refusal.Reason for a Kafka consumer of an elastic topic.
const ElasticTopic = "ELASTIC_TOPIC"

// Refusal describes a call that has failed in whole or in part, by its first failure.
type Refusal struct {
	// Method is Call.Route, or "" if the request has not reached a route.
	Method string
	// Reason is the name of a v1.Reason or of a Kafka error. Limit names the exceeded limit, if
	// any. Both come from fixed sets.
	Reason, Limit string
	// User is the identified caller, or "".
	User string
	// Topic and ClientID are as the caller sent them, or "".
	Topic, ClientID string
	// IsWrite means that the call writes records. HasBatches means that they were counted as
	// batches.
	IsWrite, HasBatches bool
	// IsOfVisitor means that the call has a genuine token for some record keys, even if that has
	// expired. Sites give such tokens to their visitors.
	IsOfVisitor bool
}

// Outcome collects what the steps of one request learn about its failure, so that its protocol can
// count it once when it ends (INV-N4). It is safe for concurrent use. A nil *Outcome ignores
// everything, as for the broker's own work.
type Outcome struct {
	mu      sync.Mutex
	refusal Refusal
}

type outcomeKey struct{}

// WithOutcome returns the context of a request.
func WithOutcome(ctx context.Context, o *Outcome) context.Context {
	return context.WithValue(ctx, outcomeKey{}, o)
}

// OutcomeOf returns the outcome of the request that ctx belongs to, or nil.
func OutcomeOf(ctx context.Context) *Outcome {
	o, _ := ctx.Value(outcomeKey{}).(*Outcome)
	return o
}

// IsOfVisitor returns Refusal.IsOfVisitor of the request that ctx belongs to.
func IsOfVisitor(ctx context.Context) bool {
	o := OutcomeOf(ctx)
	return o != nil && o.Facts().IsOfVisitor
}

// Note adds facts about the request. The first value of each field stays, and a limit stays with
// its reason.
func (o *Outcome) Note(facts Refusal) {
	if o == nil {
		return
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	r := &o.refusal
	if r.Reason == "" {
		r.Reason, r.Limit = facts.Reason, facts.Limit
	}
	r.Method = cmp.Or(r.Method, facts.Method)
	r.User = cmp.Or(r.User, facts.User)
	r.Topic = cmp.Or(r.Topic, facts.Topic)
	r.ClientID = cmp.Or(r.ClientID, facts.ClientID)
	r.IsWrite = r.IsWrite || facts.IsWrite
	r.HasBatches = r.HasBatches || facts.HasBatches
	r.IsOfVisitor = r.IsOfVisitor || facts.IsOfVisitor
}

// Facts returns what has been noted. Its Reason is empty unless the request has failed.
func (o *Outcome) Facts() Refusal {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.refusal
}

// Conclude counts a request as refused if a reason was noted. Call it once, after Ticket.End.
func (c *Controller) Conclude(o *Outcome) {
	if refusal := o.Facts(); refusal.Reason != "" && c.deps.OnRefusal != nil {
		c.deps.OnRefusal(refusal)
	}
}
