package gate

// This file has the rules that apply only to the route for server-sent events.

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/rpc"
)

const eventsRoute = "GET /v1/topics/{topic}/events"

// MaxEventStreams is how many event streams one token subject may have open on a broker.
const MaxEventStreams = 100

var errURLCredential = &access.Denial{Cause: access.NotPermitted, Text: "proxies log URLs, so a URL may have only " +
	"a token that was created with read_keys: send any other credential in the Authorization header"}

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

func (s *subjectStreams) tryAcquire(who subject) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open[who] >= MaxEventStreams {
		return false
	}
	s.open[who]++
	return true
}

func (s *subjectStreams) release(who subject) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.open[who]--
	if s.open[who] == 0 {
		delete(s.open, who)
	}
}

// countEventStream keeps the holder of one token from using up the streams of all the others. The
// caller holds mu.
func (p *pass) countEventStream() error {
	if p.call.Route != eventsRoute || !p.hasLimits() || p.caller.Kind != access.ByToken {
		return nil
	}
	who := subject{user: p.caller.Name(), name: p.caller.Subject}
	if who.name == "" {
		who.token = strings.Fields(p.authorization)[1] // it has been proved to be a scheme and a token
	}
	if !p.gate.eventStreams.tryAcquire(who) {
		p.gate.usage.meter(who.user).totals.throttled.Add(1)
		return &rpc.Error{
			Reason: v1.Reason_OVERLOADED, Retry: time.Second, Metadata: map[string]string{"limit": "event_streams"},
			Text: fmt.Sprintf("the token's subject is at its limit of %d event streams on this broker: close some, "+
				"or give each user's token its own subject", MaxEventStreams),
		}
	}
	p.subject = &who
	return nil
}
