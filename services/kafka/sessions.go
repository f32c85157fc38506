package kafka

import (
	"math"
	"math/rand/v2"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/fairshare"
)

const (
	// firstEpoch asks for a new session. A request with a lower epoch has none.
	firstEpoch = 0
	// maxSessionEntries limits the topics and partitions of all fetch sessions on a broker. One
	// session has at most maxListed. A consumer without a session lists its partitions each time.
	maxSessionEntries = 200_000
	// sessionQuota limits the entries of one user's fetch sessions.
	sessionQuota = fairshare.Half
	// maxSessionName is the longest topic name that a session keeps. Longer ones are invalid.
	maxSessionName = 255
)

// fetchSession lets a consumer send only the partitions whose offsets have changed, and receive
// only those with news (KIP-227). It belongs to one connection, and ends with it.
type fetchSession struct {
	*subscription
	id, epoch int32 // that the next request must have
	byID      bool  // its topics are named by ID
	sources   map[topicKey]*source
	slots     map[slotKey]*slot
	owner     string
	entries   int // that the sessionBudget has granted
}

type slotKey struct {
	topic  *source
	number int32
}

// sessionBudget counts the entries of fetch sessions, in total and for each user.
type sessionBudget struct {
	mu      sync.Mutex
	total   int
	byOwner map[string]int
}

// resize reports whether a session may have n entries from now on.
func (b *sessionBudget) resize(s *fetchSession, n int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	own, more := b.byOwner[s.owner], n-s.entries
	free := maxSessionEntries - b.total
	if more > 0 && (n > maxListed || !sessionQuota.Allows(own+more, free-more)) {
		return false
	}
	if b.byOwner == nil {
		b.byOwner = map[string]int{}
	}
	b.byOwner[s.owner] = own + more
	if own+more == 0 {
		delete(b.byOwner, s.owner)
	}
	b.total, s.entries = b.total+more, n
	return true
}

// subscribe returns the subscription that a request names, and its session or nil. The caller must
// close a subscription without a session. Errors: Kafka's, after which the client starts over.
func (c *Call) subscribe(req *kmsg.FetchRequest) (*subscription, *fetchSession, error) {
	s := c.conn.fetches
	if !isIncremental(req) {
		wanted := req.Version >= firstSessionVersion && req.SessionEpoch == firstEpoch
		if s != nil && (wanted || s.id == req.SessionID) {
			c.conn.endFetchSession()
		}
		all := listPartitions(&c.conn.server.deps, req)
		if wanted && c.startFetchSession(all, req) {
			return all, c.conn.fetches, nil
		}
		return all, nil, nil
	}
	switch {
	case s == nil || s.id != req.SessionID:
		return nil, nil, kerr.FetchSessionIDNotFound
	case s.epoch != req.SessionEpoch:
		return nil, nil, kerr.InvalidFetchSessionEpoch
	case s.byID != (req.Version >= topicIDVersion):
		return nil, nil, kerr.FetchSessionTopicIDError
	}
	s.epoch = s.epoch%math.MaxInt32 + 1
	s.update(req)
	s.forget(req.ForgottenTopics)
	if s.size == 0 { // as in Kafka, a response without a session ID tells the client
		c.conn.endFetchSession()
		return newSubscription(s.deps), nil, nil
	}
	if !s.fits(&c.conn.server.sessions) {
		c.conn.endFetchSession()
		return nil, nil, kerr.FetchSessionIDNotFound
	}
	return s.subscription, s, nil
}

func isIncremental(req *kmsg.FetchRequest) bool { return req.SessionEpoch > firstEpoch }

// listPartitions returns the subscription of a request that lists all its partitions.
func listPartitions(deps *Deps, req *kmsg.FetchRequest) *subscription {
	b := newSubscription(deps)
	for _, topic := range req.Topics {
		from, slots := b.addTopic(topicKey{topic.Topic, topic.TopicID}), make([]slot, len(topic.Partitions))
		for i, p := range topic.Partitions {
			slots[i].offset, slots[i].limit = p.FetchOffset, p.PartitionMaxBytes
			from.addSlot(&slots[i], p.Partition)
		}
	}
	return b
}

// startFetchSession declines if the request is empty, repeats an entry, or exceeds the budget.
func (c *Call) startFetchSession(all *subscription, req *kmsg.FetchRequest) bool {
	s := &fetchSession{
		subscription: all, id: 1 + rand.Int32N(math.MaxInt32), epoch: firstEpoch + 1, owner: c.Ticket.Owner(),
		byID: req.Version >= topicIDVersion, sources: map[topicKey]*source{},
	}
	if all.size == 0 || !s.fits(&c.conn.server.sessions) {
		return false
	}
	c.conn.fetches, s.slots = s, make(map[slotKey]*slot, all.size)
	for _, from := range all.topics {
		s.sources[from.key] = from
		for _, l := range from.slots {
			s.slots[slotKey{from, l.number}] = l
		}
	}
	if len(s.sources) < len(all.topics) || len(s.slots) < all.size {
		c.conn.endFetchSession()
	}
	return c.conn.fetches != nil
}

func (s *fetchSession) fits(budget *sessionBudget) bool {
	return !slices.ContainsFunc(s.topics, func(from *source) bool { return len(from.key.name) > maxSessionName }) &&
		budget.resize(s, len(s.topics)+s.size)
}

// update adds or changes the partitions that a request lists.
func (s *fetchSession) update(req *kmsg.FetchRequest) {
	for _, topic := range req.Topics {
		key := topicKey{topic.Topic, topic.TopicID}
		for _, p := range topic.Partitions {
			from := s.sources[key]
			if from == nil {
				from = s.addTopic(key)
				s.sources[key] = from
			}
			l := s.slots[slotKey{from, p.Partition}]
			if l == nil {
				l = &slot{}
				from.addSlot(l, p.Partition)
				s.slots[slotKey{from, p.Partition}] = l
			}
			l.offset, l.limit = p.FetchOffset, p.PartitionMaxBytes
			l.makeDue()
		}
	}
}

// forget removes partitions, and the topics that have none left.
func (s *fetchSession) forget(topics []kmsg.FetchRequestForgottenTopic) {
	sizeBefore := s.size
	for _, topic := range topics {
		from := s.sources[topicKey{topic.Topic, topic.TopicID}]
		for _, number := range topic.Partitions {
			if l := s.slots[slotKey{from, number}]; l != nil {
				l.stopWatching()
				l.forgotten = true
				delete(s.slots, slotKey{from, number})
				s.size--
			}
		}
	}
	if s.size == sizeBefore {
		return
	}
	s.topics = slices.DeleteFunc(s.topics, func(from *source) bool {
		if from.slots = slices.DeleteFunc(from.slots, func(l *slot) bool { return l.forgotten }); len(from.slots) > 0 {
			return false
		}
		from.stopWatching()
		delete(s.sources, from.key)
		return true
	})
}

func (c *conn) endFetchSession() {
	if s := c.fetches; s != nil {
		s.close()
		c.server.sessions.resize(s, 0)
		c.fetches = nil
	}
}
