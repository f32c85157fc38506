package kafka

import (
	"maps"
	"sync"
	"time"

	"github.com/malachilog/malachi/storage"
)

const (
	maxOmissions = 1024
	// omissionLifetime exceeds the usual time between two lists of a client with a pattern.
	omissionLifetime = 15 * time.Minute
)

// Omission is an elastic topic that was withheld from a caller who may read it, because the feature
// level is below storage.LevelElasticPatterns.
type Omission struct {
	// Group and Topic are set if the coordinator has matched the pattern of a member.
	Group, Topic string
	// Otherwise a client has listed all topics, perhaps to match a pattern itself.
	ClientID string
}

// omissions remembers when each omission last happened. The zero value is empty. It is safe for
// concurrent use.
type omissions struct {
	mu   sync.Mutex
	last map[Omission]time.Time
}

// prune needs the mutex.
func (o *omissions) prune() {
	maps.DeleteFunc(o.last, func(_ Omission, at time.Time) bool { return time.Since(at) > omissionLifetime })
}

// OmitsElastic reports whether patterns must still leave out elastic topics. A pattern that matches
// one stops its consumer, so operators first get the time of the upgrade to see whom that affects.
func (s *Server) OmitsElastic() bool {
	return s.deps.ControlPlane.CachedState().Level < storage.LevelElasticPatterns
}

// NoteOmission remembers an omission for ListOmissions, if there is room.
func (s *Server) NoteOmission(omission Omission) {
	const maxClientID = 1 << 10
	if len(omission.ClientID) > maxClientID {
		return
	}
	o := &s.omissions
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.last == nil {
		o.last = map[Omission]time.Time{}
	}
	_, isKnown := o.last[omission]
	if !isKnown {
		o.prune()
	}
	if isKnown || len(o.last) < maxOmissions {
		o.last[omission] = time.Now()
	}
}

// ListOmissions returns the recent omissions of this broker.
func (s *Server) ListOmissions() map[Omission]time.Time {
	o := &s.omissions
	o.mu.Lock()
	defer o.mu.Unlock()
	o.prune()
	return maps.Clone(o.last)
}
