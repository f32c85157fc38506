package raft

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/lni/dragonboat/v4/raftpb"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/raft/rafttransport"
)

const (
	// trustedElections is for how many election timeouts after a leader's last message a replica
	// follows the next leader without a comparison. That covers a failover, but not the restore and
	// restart of a broker.
	trustedElections = 3
	// maxComparisons limits the connections that comparisons use at a time. It applies to each
	// broker, so that an unreachable one does not delay the leaders on the others.
	maxComparisons = 32
)

// leadership is one term of one leader.
type leadership struct {
	replica, term uint64
	// wasAbsent means that it had followed no leader shortly before its election, so it can have
	// another history than its predecessor. Its messages say so in Reject, which the library reads
	// only in responses.
	wasAbsent bool
}

// trust says which leaders a local replica may follow. The zero value follows none.
type trust struct {
	until time.Time
	last  leadership // the leader that it has followed last
	// isUnconfirmed means that this leader could not be asked. Its successor must be.
	isUnconfirmed bool
	// isLost means that the group has lost entries that the replica has committed. It is final.
	isLost bool
	// disputed is a leader that lacked committed entries. It gets no vote before disputedUntil, or
	// it could win every election with the terms of another history, and never be followed.
	disputed      uint64
	disputedUntil time.Time
}

// admit reports whether a leader's message may be delivered, and if so extends the trust.
func (t *trust) admit(l leadership, now time.Time, period time.Duration) bool {
	// A check covers the leader's next terms too, because it can take longer than a term lasts.
	isCovered := l.replica == t.last.replica || (!t.isUnconfirmed && !l.wasAbsent)
	if t.isLost || !isCovered || !now.Before(t.until) {
		return false
	}
	t.until, t.last = now.Add(period), l
	t.disputed = 0 // it can catch up with this leader
	return true
}

// mayVoteFor reports whether a candidate's request may be delivered.
func (t *trust) mayVoteFor(candidate uint64, now time.Time) bool {
	return !t.isLost && (candidate != t.disputed || !now.Before(t.disputedUntil))
}

// record applies the result of a comparison with a leader.
func (t *trust) record(l leadership, v verdict, now time.Time, period time.Duration) {
	switch v {
	case verdictKept, verdictUnasked:
		t.until, t.last, t.isUnconfirmed = now.Add(period), l, v == verdictUnasked
	case verdictDisputed:
		t.disputed, t.disputedUntil = l.replica, now.Add(period)
	case verdictLost:
		t.isLost = true
	}
}

// guardedReplica is what the guard knows of a local replica.
type guardedReplica struct {
	trust
	id  uint64
	led leadership // its own last term as the leader
	// committed is the highest commit index in the heartbeats that it has sent or received. The
	// library reports neither its current commit index, nor the empty entries that it applies.
	committed uint64
	asking    map[uint64]bool // the leaders with a comparison in progress
}

// historyGuard keeps a leader's messages from a replica that has just started or was cut off, until
// that leader has confirmed the replica's history. The library would acknowledge entries that the
// replica does not have, mix two histories, or panic. It implements rafttransport.Guard.
type historyGuard struct {
	host   *Host
	port   *rafttransport.Port
	ev     Events
	others Addresses // may be nil
	log    *slog.Logger
	period time.Duration // see trustedElections

	isOpen   atomic.Bool // the library listens before Host.nh is set
	calls    sync.Map    // by address, a channel with a slot for each comparison
	warnings pause.Limiter

	mu       sync.Mutex
	replicas map[uint64]*guardedReplica // by shard
}

// guardHistory installs the guard. It drops all messages until isOpen is set.
func (h *Host) guardHistory(port *rafttransport.Port, deps Deps, ev Events) {
	h.guard = &historyGuard{
		host: h, port: port, ev: ev, log: deps.Logger, others: deps.Addresses,
		period:   trustedElections * h.cfg.ElectionTimeout,
		replicas: map[uint64]*guardedReplica{},
	}
	port.Guard = h.guard
}

// HasLostHistory reports whether a group has lost entries that its local replica has committed.
// Such a replica receives no messages, and must be replaced.
func (h *Host) HasLostHistory(shard uint64) bool {
	h.guard.mu.Lock()
	defer h.guard.mu.Unlock()
	return h.guard.findReplica(shard).isLost
}

// findReplica returns the state of a group's current replica. The caller must hold mu.
func (g *historyGuard) findReplica(shard uint64) *guardedReplica {
	id := g.host.Numbers.Replica(shard).ID()
	if r := g.replicas[shard]; r == nil || r.id != id {
		g.replicas[shard] = &guardedReplica{id: id, asking: map[uint64]bool{}}
	}
	return g.replicas[shard]
}

// Admit implements rafttransport.Guard. Snapshots need no check, because a leader sends them only
// to replicas that respond.
func (g *historyGuard) Admit(m *raftpb.Message, source string, deliver func(raftpb.Message)) bool {
	if !g.isOpen.Load() || m.To != g.host.Numbers.Replica(m.ShardID).ID() {
		return false
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	r := g.findReplica(m.ShardID)
	if m.Type == raftpb.RequestPreVote || m.Type == raftpb.RequestVote {
		return r.mayVoteFor(m.From, time.Now())
	}
	if m.Type != raftpb.Heartbeat && m.Type != raftpb.Replicate {
		return !r.isLost
	}
	if r.admit(leadership{m.From, m.Term, m.Reject}, time.Now(), g.period) {
		if m.Type == raftpb.Heartbeat && m.To == r.id {
			r.committed = max(r.committed, m.Commit)
		}
		return true
	}
	if !r.asking[m.From] {
		// This message is held, so that the leader need not wait for its next heartbeat.
		held, committed := *m, r.committed
		r.asking[m.From] = g.host.calls.start(2*g.host.attemptTimeout(), func(ctx context.Context) {
			if g.checkLeader(ctx, r, &held, source, committed) {
				deliver(held)
			}
		})
	}
	return false
}

// ObserveSent implements rafttransport.Guard.
func (g *historyGuard) ObserveSent(m *raftpb.Message) {
	if m.Type != raftpb.Heartbeat && m.Type != raftpb.Replicate {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	r := g.findReplica(m.ShardID)
	if r.id != m.From {
		return
	}
	if m.Term > r.led.term {
		r.led = leadership{m.From, m.Term, !time.Now().Before(r.until)}
	}
	m.Reject = r.led.wasAbsent
	if m.Type == raftpb.Heartbeat {
		r.committed = max(r.committed, m.Commit)
	}
}

// Respond implements rafttransport.Guard.
func (g *historyGuard) Respond(request []byte) []byte {
	result := make(chan verdict, 1)
	answer := func(ctx context.Context) { result <- g.host.answerHistory(ctx, request) }
	if !g.isOpen.Load() || !g.host.calls.start(g.host.attemptTimeout(), answer) {
		return []byte(verdictUndecided)
	}
	return []byte(<-result)
}

// checkLeader compares a replica's history with the history of a message's sender, and reports
// whether the replica may follow that leader. If the history is lost, the replica leaves its group.
func (g *historyGuard) checkLeader(
	ctx context.Context, r *guardedReplica, m *raftpb.Message, source string, committed uint64,
) bool {
	defer func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		delete(r.asking, m.From)
	}()
	entries, err := g.listCommitted(m.ShardID, committed)
	if err != nil { // the replica has not started yet, or its log was just compacted
		return false
	}
	req := historyRequest{Shard: m.ShardID, Leader: m.From, Broker: g.host.id.Broker, Replica: m.To, Entries: entries}
	address := g.findAddress(source)
	v := g.askLeader(ctx, address, req)

	leader, now := leadership{m.From, m.Term, m.Reject}, time.Now()
	g.mu.Lock()
	r.record(leader, v, now, g.period)
	mayFollow := r.admit(leader, now, g.period)
	g.mu.Unlock()

	switch v {
	case verdictLost:
		g.leaveGroup(ctx, address, req)
	case verdictUndecided:
		g.warn(ctx, "failed to compare the Raft log with a leader that is slow or unreachable; will retry",
			"group", GroupName(m.ShardID), "leader", address)
	case verdictDisputed:
		g.warn(ctx, "a leader has not confirmed that it has this broker's committed metadata; waiting for its quorum",
			"group", GroupName(m.ShardID), "leader", address)
	}
	return mayFollow
}

// listCommitted returns the last entries that a local replica knows to be committed.
func (g *historyGuard) listCommitted(shard, committed uint64) ([]entryID, error) {
	// While a replica is joining, the applied index can still be its predecessor's.
	if _, joining := g.host.Numbers.JoinState(shard); !joining && g.ev.Applied != nil {
		committed = max(committed, g.ev.Applied(shard))
	}
	end, err := g.host.CommittedEnd(shard, committed)
	if err != nil {
		return nil, err
	}
	log, err := g.host.nh.GetLogReader(shard)
	if err != nil {
		return nil, err
	}
	return listLastEntries(log, end.Entry)
}

// findAddress returns the address to which the registry sends the responses to a host, or "".
func (g *historyGuard) findAddress(source string) (address string) {
	b, isName := brokerOf(source)
	if !isName {
		return source
	}
	found := false
	if g.others != nil {
		address, found = g.others.RaftAddress(b)
	}
	if !found && g.ev.Recorded != nil {
		address, _ = g.ev.Recorded(b)
	}
	return address
}

func (g *historyGuard) askLeader(ctx context.Context, address string, req historyRequest) verdict {
	if len(req.Entries) == 0 {
		return verdictKept
	}
	request, err := json.Marshal(req)
	if err != nil || address == "" {
		return verdictUndecided
	}
	stored, _ := g.calls.LoadOrStore(address, make(chan struct{}, maxComparisons))
	slots := stored.(chan struct{})
	slots <- struct{}{} // every holder has a deadline
	defer func() { <-slots }()
	response, err := g.port.Call(ctx, address, request)
	_, isUnresolved := errors.AsType[*net.DNSError](err)
	switch {
	case err == nil:
		return verdict(response)
	case ctx.Err() != nil && !isUnresolved:
		return verdictUndecided // the replica's responses would not reach this leader either
	}
	// A DNS outage or a lack of descriptors must not cost the group its quorum.
	g.log.DebugContext(ctx, "following a leader without comparing the logs",
		"group", GroupName(req.Shard), "error", err)
	return verdictUnasked
}

// leaveGroup has the leader remove a replica whose history is lost. The broker then replaces it
// like any removed replica. The state is saved first, because no leader contacts a removed replica,
// so a restarted broker would not learn of the loss again.
func (g *historyGuard) leaveGroup(ctx context.Context, address string, req historyRequest) {
	if g.ev.HistoryLost == nil {
		return
	}
	if err := g.ev.HistoryLost(req.Shard); err != nil {
		g.warn(ctx,
			"a broker went back in time, and the metadata that the cluster has lost is not saved yet; will retry",
			"group", GroupName(req.Shard), "error", err)
		return
	}
	req.Leave = true
	g.askLeader(ctx, address, req)
}

func (g *historyGuard) warn(ctx context.Context, message string, args ...any) {
	if !errors.Is(ctx.Err(), context.Canceled) && g.warnings.AllowFor(message, "", repeatAfter) {
		g.log.WarnContext(ctx, message, args...)
	}
}
