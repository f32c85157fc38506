package pause

import (
	"cmp"
	"strings"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/lru"
)

// WarnInterval is the usual minimum time between two warnings of the same kind.
const WarnInterval = time.Minute

// Limiter limits how often messages are logged. The zero value is ready, and it is safe for
// concurrent use. Messages must come from a fixed set; what varies is a message's subject.
type Limiter struct {
	// MaxSubjects is for how many subjects a message is allowed within its interval; default 256.
	// It bounds memory and the log, because a caller may choose the subject.
	MaxSubjects int

	mu       sync.Mutex
	messages map[string]*lru.Map[string, *logged] // by subject
}

type logged struct {
	at         time.Time
	suppressed int
}

// Allow reports whether a message is due, which it is once per WarnInterval.
func (l *Limiter) Allow(message string) bool { return l.AllowFor(message, "", WarnInterval) }

// AllowFor reports whether a message about a subject is due.
func (l *Limiter) AllowFor(message, subject string, interval time.Duration) bool {
	_, due := l.Count(message, subject, interval, time.Now())
	return due
}

// Count is AllowFor, and also returns how many calls were suppressed since the last that was due.
func (l *Limiter) Count(message, subject string, interval time.Duration, now time.Time) (suppressed int, due bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.messages == nil {
		l.messages = map[string]*lru.Map[string, *logged]{}
	}
	if l.messages[message] == nil {
		l.messages[message] = new(lru.Map[string, *logged])
	}
	subjects := l.messages[message]
	switch last := subjects.Peek(subject); {
	case last != nil && now.Sub(last.at) < interval:
		last.suppressed++
		return 0, false
	case last != nil:
		suppressed = last.suppressed
	case subjects.Len() == cmp.Or(l.MaxSubjects, 256):
		if now.Sub(subjects.Oldest().at) < interval {
			return 0, false
		}
		subjects.RemoveOldest()
	}
	subjects.Put(strings.Clone(subject), &logged{at: now})
	return suppressed, true
}
