package membership

import (
	"context"
	"fmt"
	"log"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

const (
	// maxRejoinDelay caps the backoff for one address when many brokers are missing.
	maxRejoinDelay = 30 * time.Second
	seedsEvery     = time.Minute
	bookEvery      = time.Second
	// maxJoinsPerRound limits the addresses tried per round. Each can take streamTimeout.
	maxJoinsPerRound = 4
)

// attempt is the backoff state of one address.
type attempt struct {
	next  time.Time
	delay time.Duration
}

// Run maintains membership until ctx is done, then leaves gracefully and closes. It fails, and
// closes, if gossip cannot listen again after its address has changed.
func (m *Membership) Run(ctx context.Context) error {
	tick := time.NewTicker(m.cfg.Rejoin)
	defer tick.Stop()
	attempts := map[string]attempt{}
	var lastBook, lastSeeds time.Time
	for round := true; ; {
		if round {
			if err := m.followOwnName(ctx); err != nil {
				return err
			}
			m.rejoin(ctx, attempts, &lastSeeds)
		}
		m.sendMeta()
		if round || time.Since(lastBook) >= bookEvery {
			m.savePeersFile()
			lastBook = time.Now()
		}
		select {
		case <-ctx.Done():
			m.savePeersFile()
			return m.leave()
		case <-tick.C:
			round = true
		case <-m.wakeup:
			round = false
		}
	}
}

// rejoin contacts missing brokers and seeds that are due.
func (m *Membership) rejoin(ctx context.Context, attempts map[string]attempt, lastSeeds *time.Time) {
	now := time.Now()
	missing, alone, live := m.missingBrokers()
	targets := missing
	if alone || now.Sub(*lastSeeds) >= seedsEvery {
		*lastSeeds = now
		targets = append(targets, m.cfg.Seeds...)
		if alone && m.deps.Discover != nil {
			targets = append(targets, m.deps.Discover(ctx)...)
		}
	}
	for k := range attempts {
		if !slices.Contains(targets, k) {
			delete(attempts, k)
		}
	}
	slices.SortStableFunc(targets, func(a, b string) int { return attempts[a].next.Compare(attempts[b].next) })
	done := 0
	var failed []string
	for _, t := range slices.Compact(targets) {
		a := attempts[t]
		if ctx.Err() != nil || done == maxJoinsPerRound || now.Before(a.next) {
			break
		}
		done++
		err := m.join(ctx, t, live)
		backoff := pause.Backoff{First: m.cfg.Rejoin, Max: m.longestDelay(len(targets))}
		a.delay = backoff.After(a.delay)
		if err == nil {
			a.delay = m.cfg.Rejoin
		} else {
			failed = append(failed, t+" ("+oneLine(err)+")")
		}
		a.next = time.Now().Add(a.delay)
		attempts[t] = a
	}
	if _, alone, _ := m.missingBrokers(); alone && len(failed) > 0 && ctx.Err() == nil &&
		m.warnings.Allow("alone") {
		m.log.WarnContext(ctx, "no other broker is found by gossip; retrying", "tried", strings.Join(failed, ", "))
	}
}

// longestDelay returns the backoff cap for the given number of addresses. It is short for a few, so
// that a partition heals quickly.
func (m *Membership) longestDelay(of int) time.Duration {
	return min(m.cfg.Rejoin*time.Duration(max(2, of)), maxRejoinDelay)
}

// missingBrokers returns the gossip addresses of known brokers that are down, whether this broker
// has no peers, and the addresses of live nodes.
func (m *Membership) missingBrokers() (addresses []string, alone bool, live map[string]bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	live = map[string]bool{}
	for _, n := range m.nodes {
		live[n.gossip] = true
	}
	alone = true
	for id, e := range m.addressBook {
		if id == m.cfg.Self {
			continue
		}
		if m.current[id] != nil {
			alone = false
		} else {
			addresses = append(addresses, e.Gossip, e.registered)
		}
	}
	slices.Sort(addresses)
	return slices.DeleteFunc(slices.Compact(addresses), func(a string) bool { return a == "" }), alone, live
}

// join exchanges member lists with target, trying each address that it resolves to.
func (m *Membership) join(ctx context.Context, target string, live map[string]bool) error {
	ctx, cancel := context.WithTimeout(ctx, streamTimeout)
	defer cancel()
	ips, port, err := m.lookUp(ctx, target)
	if err != nil {
		return err
	}
	for _, ip := range ips[:min(len(ips), maxJoinsPerRound)] {
		a := (&net.TCPAddr{IP: ip, Port: port}).String()
		if live[a] {
			continue
		}
		if _, jerr := m.list.Join([]string{a}); jerr != nil {
			if isKeyMismatch(jerr.Error()) {
				m.logKeyMismatch(a)
				m.recordKeyMismatch(a)
			}
			err = jerr
			continue
		}
		return nil
	}
	return err
}

// sendMeta broadcasts a pending Update.
func (m *Membership) sendMeta() {
	m.mu.Lock()
	resend := m.resend
	m.resend = false
	m.mu.Unlock()
	if !resend {
		return
	}
	if err := m.list.UpdateNode(time.Second); err != nil {
		m.log.Debug("gossip metadata update may be delayed", "error", err)
	}
}

// leave announces this broker's departure and closes.
func (m *Membership) leave() error {
	m.closeMu.Lock()
	defer m.closeMu.Unlock()
	return m.leaveLocked()
}

func (m *Membership) leaveLocked() error {
	if m.closed {
		return nil
	}
	if err := m.list.Leave(leaveTimeout); err != nil {
		m.log.Debug("failed to announce leaving; peers will detect it", "error", err)
	}
	m.closed = true
	return m.list.Shutdown()
}

// Close stops gossip without announcing it. It is idempotent, and unnecessary after Run.
func (m *Membership) Close() error {
	m.closeMu.Lock()
	defer m.closeMu.Unlock()
	if m.closed {
		return nil
	}
	m.closed = true
	return m.list.Shutdown()
}

// SetKeys replaces the keys at runtime; the first one encrypts. To rotate, give all brokers [old,
// new], then [new, old], then [new]. It returns storage.ErrInvalid, changing nothing, for a bad key
// length or an attempt to turn encryption on or off.
func (m *Membership) SetKeys(keys [][]byte) error {
	if err := checkKeys(keys); err != nil {
		return err
	}
	if m.ring == nil || len(keys) == 0 {
		return fmt.Errorf("gossip keys can't be turned on or off while running: restart with them: %w",
			storage.ErrInvalid)
	}
	for _, k := range keys {
		if err := m.ring.AddKey(slices.Clone(k)); err != nil {
			return err
		}
	}
	keep := func(k []byte) bool {
		return slices.ContainsFunc(keys, func(o []byte) bool { return slices.Equal(o, k) })
	}
	drop := slices.DeleteFunc(slices.Clone(m.ring.GetKeys()), keep)
	if len(drop) > 0 {
		// Removing any but the last key would move the others in an array that readers hold, so
		// those that go are brought to the end first: each use moves a key to the front.
		for _, k := range slices.Backward(keys) {
			if err := m.ring.UseKey(k); err != nil {
				return err
			}
		}
		for range drop {
			all := m.ring.GetKeys()
			if err := m.ring.RemoveKey(all[len(all)-1]); err != nil {
				return err
			}
		}
	}
	return m.ring.UseKey(keys[0])
}

func checkKeys(keys [][]byte) error {
	for i, k := range keys {
		if n := len(k); n != 16 && n != 24 && n != 32 {
			return fmt.Errorf("gossip key %d has %d bytes, want 16, 24 or 32: %w", i+1, n, storage.ErrInvalid)
		}
	}
	return nil
}

// isKeyMismatch recognizes memberlist's messages for mismatched encryption.
func isKeyMismatch(text string) bool {
	return containsAny(strings.ToLower(text), "could decrypt", "decrypt packet failed",
		"unsupported encryption version", "encryption is configured but", "encryption is not configured")
}

func (m *Membership) recordKeyMismatch(at string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.keyMismatch, m.keyMismatchAt = at, time.Now()
}

// KeyMismatch returns the address of a peer whose gossip cannot be decrypted, if this broker has no
// peers at all, which suggests that its own keys are wrong. Otherwise it returns "".
func (m *Membership) KeyMismatch() string {
	if _, alone, _ := m.missingBrokers(); !alone {
		return ""
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.keyMismatch == "" || time.Since(m.keyMismatchAt) > 2*maxRejoinDelay {
		// A persistent mismatch would have recurred by now.
		return ""
	}
	return m.keyMismatch
}

func (m *Membership) logKeyMismatch(at string) {
	host, _, err := net.SplitHostPort(at)
	if err != nil {
		host = at
	}
	if m.warnings.AllowFor("key", host, 10*time.Minute) {
		m.log.Warn("gossip with this address can't be read: the keys of the two sides differ, or one has none",
			"address", at)
	}
}

// memberlistLogger forwards memberlist's log at Debug level, except for lines that need an
// operator.
func (m *Membership) memberlistLogger() *log.Logger { return log.New((*memberlistWriter)(m), "", 0) }

type memberlistWriter Membership

// Write takes one line.
func (l *memberlistWriter) Write(b []byte) (int, error) {
	m := (*Membership)(l)
	text := strings.TrimSpace(string(b))
	_, from, incoming := strings.Cut(text, "from=")
	switch {
	case incoming && isKeyMismatch(text): // join logs outgoing failures
		m.logKeyMismatch(from)
	case containsAny(text, "UDP probes failed", "without encryption", "queue full"):
		if m.warnings.AllowFor("library", stripDigits(text), time.Minute) {
			m.log.Warn("gossip: " + text)
		}
	default:
		m.log.Debug(text)
	}
	return len(b), nil
}

// stripDigits derives a rate-limiting key from a log line.
func stripDigits(text string) string {
	return strings.Map(func(r rune) rune {
		if r >= '0' && r <= '9' {
			return -1
		}
		return r
	}, text[:min(len(text), 200)])
}

func containsAny(s string, parts ...string) bool {
	return slices.ContainsFunc(parts, func(p string) bool { return strings.Contains(s, p) })
}

func oneLine(err error) string {
	s := strings.Join(strings.Fields(err.Error()), " ")
	s = strings.TrimPrefix(s, "1 error occurred: * ")
	return s[:min(len(s), 200)]
}
