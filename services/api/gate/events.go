package gate

// This file has the rules that apply only to the streams of web pages.

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/rpc"
)

const eventsRoute = "GET /v1/topics/{topic}/events"

// MaxEventStreams is how many event streams one token subject may have open on a broker.
const MaxEventStreams = 100

// bytesPerStream is the memory for which a feed counts as one more stream. The holder of one token
// could otherwise fill the budget of feeds with a few huge requests.
const bytesPerStream = 256 << 10

var errURLCredential = &access.Denial{Cause: access.NotPermitted, Text: "proxies log URLs, so a URL may have only " +
	"a token that can only read some keys: send any other credential in the Authorization header"}

// proveURLToken accepts only a token whose leak would reveal a few keys for a short time.
func (p *pass) proveURLToken(ctx context.Context, st *access.State) (*access.Proof, error) {
	if !strings.HasPrefix(p.call.URLToken, access.TokenPrefix) {
		return nil, errURLCredential
	}
	proof, err := p.gate.proveBearer(ctx, p.authorization, st, true)
	if err == nil && !proof.OnlyReadsKeys() {
		return nil, errURLCredential
	}
	return proof, err
}

// subject identifies the holder of a token, such as one user of an application.
type subject struct {
	user, name string
	// token stands in for an empty name. Otherwise all users of an application that sets no
	// subjects would share one limit.
	token string
}

// subjectStreams counts the open event streams.
type subjectStreams struct {
	mu   sync.Mutex
	open map[subject]int
}

// tryGrow raises the count of one stream. A subject's only stream can have any count.
func (s *subjectStreams) tryGrow(who subject, from, to int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if others := s.open[who] - from; others > 0 && others+to > MaxEventStreams {
		return false
	}
	s.open[who] += to - from
	return true
}

func (s *subjectStreams) release(who subject, count int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.open[who] -= count
	if s.open[who] == 0 {
		delete(s.open, who)
	}
}

// isEventStream includes Subscribe and Fetch only for a token that is limited to some keys. Its
// holder is typically one of many visitors, whereas other tokens can belong to a busy backend.
func (p *pass) isEventStream() bool {
	switch p.call.Route {
	case eventsRoute, api.FeedServiceFollowProcedure:
		return true
	case api.FetchServiceSubscribeProcedure, api.FetchServiceFetchProcedure:
		return p.caller.Keys != nil
	}
	return false
}

// countEventStream keeps the holder of one token from using up the streams of all the others. The
// caller holds mu.
func (p *pass) countEventStream() error {
	if !p.hasLimits() || p.caller.Kind != access.ByToken || !p.isEventStream() {
		return nil
	}
	who := subject{user: p.caller.Name(), name: p.caller.Subject}
	if who.name == "" {
		who.token = strings.Fields(p.authorization)[1] // it has been proved to be a scheme and a token
	}
	return p.countAs(who, 1)
}

// WeighFeed implements admission.Pass.
func (p *pass) WeighFeed(bytes int64) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if count := 1 + int(bytes/bytesPerStream); p.subject != nil && count > p.streams {
		return p.countAs(*p.subject, count)
	}
	return nil
}

func (p *pass) countAs(who subject, count int) error {
	if !p.gate.eventStreams.tryGrow(who, p.streams, count) {
		p.gate.usage.meter(who.user).totals.throttled.Add(1)
		return &rpc.Error{
			Reason: v1.Reason_OVERLOADED, Retry: time.Second, Metadata: map[string]string{"limit": "event_streams"},
			Text: fmt.Sprintf("the token's subject is at its limit of %d event streams on this broker, and a large "+
				"feed counts as several: close some, or give each user's token its own subject", MaxEventStreams),
		}
	}
	p.subject, p.streams = &who, count
	return nil
}
