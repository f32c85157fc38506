// Package group is the replicated state machine of a consumer group. It holds the members and, for
// each part of the keyspace, the committed position and its owner. It is pure, and brokers keep no
// other group state.
//
// Two rules keep a range from having two consumers. An owner keeps a position until it releases it,
// leaves or is evicted. A member is evicted only if its replicated heartbeat count has not changed
// for a session timeout, while the member itself stops one session timeout after it sent its last
// acknowledged heartbeat.
package group

import (
	"encoding/hex"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// MemberID identifies one membership with 128 random bits, and is never reused. Zero means no
// member.
type MemberID [16]byte

// IsZero reports whether m means no member.
func (m MemberID) IsZero() bool { return m == MemberID{} }

// String returns 32 lower-case hex digits, or "" for the zero ID.
func (m MemberID) String() string {
	if m.IsZero() {
		return ""
	}
	return hex.EncodeToString(m[:])
}

// Member is one consumer in a group.
type Member struct {
	ID MemberID
	// Name is the member's static identity. A join with the same name replaces the member.
	Name string
	// Heartbeats counts the member's heartbeats and commits.
	Heartbeats uint64
	// SessionMS is the session timeout in milliseconds.
	SessionMS uint32
}

// Position is the committed offset of a slice of the keyspace, and its owner.
type Position struct {
	frontier.Position
	Owner MemberID // zero if unassigned
	Next  MemberID // waiting for Owner to release it; zero if it is not revoked
	Since uint64   // the generation in which the owner got it
	CrashState
}

// Group is the state of one consumer group. It is immutable, including its slices.
type Group struct {
	Version    uint64       // incremented by each change
	Generation uint64       // incremented when a position is assigned or revoked
	Members    []Member     // in the order in which they joined
	Positions  []Position   // a whole frontier, in keyspace order
	Committed  storage.Time // when a position last advanced
	Offsets    Offsets      // only in a Kafka group, whose members package classic manages
	Origin     storage.Time // when a native group's position was last set; see Change.SetsOrigin
	Copied     bool         // all Offsets come from changes with Change.Copies
	Checkpoint Offsets      // of a copied group; see storeCheckpoint
	Settled    uint64       // the last generation without a revoked position; see Change.TracksSettled
}

// Limits of a group.
const (
	MaxMembers   = 1000
	MinSessionMS = 1_000
	MaxSessionMS = 600_000
)

// Errors of Apply. The state is unchanged after each.
var (
	// ErrNoMember: the member has left, or was evicted or replaced.
	ErrNoMember = errors.New("not a member of the group")
	// ErrNotOwner: the member does not own the position.
	ErrNotOwner = errors.New("the range is not this member's")
	// ErrMembers: the group has members, and Force is not set.
	ErrMembers = errors.New("the group has members: stop them first, or force it")
	// ErrMemberAlive: the member sent a heartbeat after its eviction was proposed.
	ErrMemberAlive = errors.New("the member is alive")
	// ErrNoGroup: there is no group of that name.
	ErrNoGroup = errors.New("no such group")
)

// Kind says what a Change does.
type Kind uint8

// Kinds of changes. The numbers are stored in Raft logs and never change.
const (
	// Join adds a member, and creates the group if necessary.
	Join Kind = 1
	// Heartbeat keeps the member in the group. It may also commit and release positions.
	Heartbeat Kind = 2
	// Leave commits like Heartbeat, and removes the member.
	Leave Kind = 3
	// Evict removes a member whose session has expired.
	Evict Kind = 4
	// Reset sets the group's position, and creates the group if necessary.
	Reset Kind = 5
	// Delete removes the group.
	Delete Kind = 6
	// Rebalance reassigns the positions after a split or merge.
	Rebalance Kind = 7
	// Restore replaces the group with one from a backup, without members.
	Restore Kind = 8
	// Store sets offsets of a Kafka group, also backwards, and creates the group if necessary.
	Store Kind = 9
	// Skip moves one position past a record, and removes the position's owner.
	Skip Kind = 10
	// Checkpoint sets offsets in the checkpoint of a copied group.
	Checkpoint Kind = 11
)

// Change is one change of a group.
type Change struct {
	Kind   Kind
	Time   storage.Time
	Member MemberID // of Join, Heartbeat, Leave and Evict
	// Name and SessionMS are the new member's (Join).
	Name      string
	SessionMS uint32
	// Start is a complete frontier: the position of a new group (Join), or the new position (Reset,
	// Restore). For Skip, it has a position before the record, and the one after it.
	Start []frontier.Position
	// Commits are for positions that the member has owned since Generation or earlier
	// (Heartbeat, Leave).
	Commits    []Commit
	Generation uint64 // for Restore, the generation in the backup
	// Heartbeats is the heartbeat count that has not changed (Evict).
	Heartbeats uint64
	// Force evicts the members (Reset, Delete), or the owner (Skip).
	Force bool
	// CountCrashes maintains each position's CrashState. The feature level decides it.
	CountCrashes bool
	// FindsRepeats maintains CrashState.FirstCrash and RepeatedAt. The feature level decides it.
	FindsRepeats bool
	// SetsOrigin maintains Group.Origin. The feature level decides it.
	SetsOrigin bool
	// TracksSettled makes a member's change start to maintain Group.Settled, which is 0 until then.
	// The feature level decides it.
	TracksSettled bool
	// Offsets are those of a Kafka group (Store, Restore, Checkpoint).
	Offsets Offsets
	// Replaced has the offsets that the proposer read before it checked the committer's generation
	// (Store). The change fails if another one has overtaken it in one of these partitions.
	Replaced Offsets
	// Copies means that the change comes from the source of a mirror (Store, Delete, Restore). Only
	// a Restore then replaces what was committed in this cluster.
	Copies bool
}

// IsCommit reports whether the change is the periodic commit of a native member. Such a change is
// harmless however late it is applied, because its member and generation fence it. A Kafka commit
// has no such fence, and could undo a later reset.
func (c *Change) IsCommit() bool { return c.Kind == Heartbeat && !c.Member.IsZero() }

// Commit is an offset up to which a member has processed a range.
type Commit struct {
	frontier.Position
	// Idle means that the member holds no later records, so the position may be released.
	Idle bool
	// Attempt means that the member processes the record at this position next.
	Attempt bool
}

// Apply returns the state after a change, without modifying g. A nil group, as argument or result,
// is one that does not exist.
func Apply(g *Group, c *Change, v frontier.View) (*Group, error) {
	switch {
	case c.Kind == Checkpoint:
		return storeCheckpoint(g, c)
	case len(c.Offsets) > 0:
		return storeOffsets(g, c)
	case c.Kind == Restore:
		g = &Group{}
	case g.IsKafka() && c.Kind != Delete:
		return nil, ErrOtherKind
	case g != nil:
		// Edit a copy, so that readers of g are unaffected, and a change that fails halfway has no
		// effect.
		next := *g
		next.Members, next.Positions = slices.Clone(g.Members), slices.Clone(g.Positions)
		g = &next
	case c.Kind == Join || c.Kind == Reset:
		g = &Group{}
	default:
		return nil, ErrNoGroup
	}
	if c.Kind == Delete {
		if c.Copies && !g.Copied {
			return nil, ErrMoved
		}
		if len(g.Members) > 0 && !c.Force {
			return nil, ErrMembers
		}
		return nil, nil
	}
	e := edit{Group: g, topic: v, tracksSettled: c.TracksSettled && !c.Member.IsZero()}
	if err := e.applyChange(c); err != nil {
		return nil, err
	}
	// A new origin makes Advance refuse the transactions that checked their member before this
	// change.
	if c.SetsOrigin && (g.Version == 0 || c.Kind == Reset) {
		g.Origin = c.Time
	}
	return e.finish(), nil
}

func (e *edit) finish() *Group {
	e.advanceToSuccessors()
	e.rebalance()
	e.Version++
	if e.reassigned {
		e.Generation++
	}
	if (e.tracksSettled || e.Settled != 0) && !slices.ContainsFunc(e.Positions, hasSuccessor) {
		e.Settled = e.Generation
	}
	return e.Group
}

// edit applies a change to a copy of the state.
type edit struct {
	*Group
	topic         frontier.View
	reassigned    bool
	tracksSettled bool
}

func (e *edit) applyChange(c *Change) error {
	switch c.Kind {
	case Join:
		return e.join(c)
	case Reset:
		return e.reset(c)
	case Restore:
		e.Generation, e.Committed = c.Generation, c.Time
		return e.setFrontier(c.Start)
	case Skip:
		return e.skip(c)
	case Rebalance:
		return nil
	case Heartbeat, Leave, Evict:
		return e.applyToMember(c)
	}
	return fmt.Errorf("change of kind %d: %w", c.Kind, storage.ErrInvalid)
}

// applyToMember applies Heartbeat, Leave or Evict.
func (e *edit) applyToMember(c *Change) error {
	i := slices.IndexFunc(e.Members, func(m Member) bool { return m.ID == c.Member })
	if i < 0 {
		return ErrNoMember
	}
	if c.Kind == Evict {
		// A heartbeat can be applied between the proposal of an eviction and this point. That
		// heartbeat has renewed the member's lease, so its ranges must not go to another member
		// (INV-G1).
		if e.Members[i].Heartbeats != c.Heartbeats {
			return ErrMemberAlive
		}
		e.recordCrash(c, c.Member)
		e.removeMember(i, MemberID{})
		return nil
	}
	for _, w := range c.Commits {
		if err := e.commit(c, w); err != nil {
			return err
		}
	}
	e.Members[i].Heartbeats++
	if c.Kind == Leave {
		e.recordLeave(c.Member)
		e.removeMember(i, MemberID{})
	}
	return nil
}

func (e *edit) join(c *Change) error {
	if c.Member.IsZero() || c.SessionMS < MinSessionMS || c.SessionMS > MaxSessionMS {
		return fmt.Errorf("member or session: %w", storage.ErrInvalid)
	}
	if e.Version == 0 {
		if len(c.Start) == 0 { // the group was deleted after the proposer looked it up
			return ErrNoGroup
		}
		if err := e.setFrontier(c.Start); err != nil {
			return err
		}
	}
	if slices.ContainsFunc(e.Members, func(m Member) bool { return m.ID == c.Member }) {
		return nil // a retried join
	}
	i := -1
	if c.Name != "" {
		i = slices.IndexFunc(e.Members, func(m Member) bool { return m.Name == c.Name })
	}
	if i < 0 && len(e.Members) >= MaxMembers {
		return fmt.Errorf("the group has %d members, limit %d: %w", len(e.Members), MaxMembers, storage.ErrTooLarge)
	}
	e.Members = append(e.Members, Member{ID: c.Member, Name: c.Name, SessionMS: c.SessionMS})
	if i >= 0 {
		e.recordCrash(c, e.Members[i].ID)
		e.removeMember(i, c.Member)
	}
	return nil
}

// setFrontier replaces all positions with a complete, unowned frontier.
func (e *edit) setFrontier(at []frontier.Position) error {
	if len(at) == 0 {
		return fmt.Errorf("no positions: %w", storage.ErrInvalid)
	}
	f := frontier.Frontier{Topic: at[0].Range.Topic, Positions: at}
	if err := f.Check(); err != nil {
		return err
	}
	if err := f.Fit(e.topic); err != nil {
		return err
	}
	f.Recover(e.topic) // per-member recovery would enter one range at several offsets
	if err := f.Check(); err != nil {
		return err
	}
	e.Positions = make([]Position, len(f.Positions))
	for i, p := range f.Positions {
		e.Positions[i].Position = p
	}
	return nil
}

func (e *edit) reset(c *Change) error {
	if len(e.Members) > 0 && !c.Force {
		return ErrMembers
	}
	e.reassigned = e.reassigned || len(e.Members) > 0
	e.Members, e.Committed = nil, c.Time
	return e.setFrontier(c.Start)
}

// removeMember removes member i. Each of its positions goes to the member that is waiting for it,
// or else to successor, which may be zero.
func (e *edit) removeMember(i int, successor MemberID) {
	removed := e.Members[i].ID
	e.Members = slices.Delete(e.Members, i, i+1)
	for i := range e.Positions {
		p := &e.Positions[i]
		if p.Next == removed {
			p.Next, e.reassigned = successor, true
		}
		if p.Owner == removed {
			if p.Next.IsZero() {
				p.Next = successor
			}
			e.transferOwnership(p)
		}
	}
}

// transferOwnership makes p.Next the owner of p.
func (e *edit) transferOwnership(p *Position) {
	p.Owner = p.Next
	p.Next = MemberID{}
	p.Since = e.Generation + 1
	e.reassigned = true
}

// SelectPositions returns the positions of g for which chosen is true.
func SelectPositions(g *Group, chosen func(*Position) bool) frontier.Frontier {
	var f frontier.Frontier
	for i := range g.Positions {
		f.Topic = g.Positions[i].Range.Topic
		if chosen(&g.Positions[i]) {
			f.Positions = append(f.Positions, g.Positions[i].Position)
		}
	}
	return f
}

// SameAssignment reports whether m has the same assigned and revoked slices in two states. Either
// may be nil.
func SameAssignment(a, b *Group, m MemberID) bool {
	if a == nil || b == nil {
		return a == b
	}
	listOwned := func(g *Group) (out []Position) {
		for _, p := range g.Positions {
			if p.Owner == m {
				out = append(out, Position{Position: frontier.Position{Slice: p.Slice}, Next: p.Next})
			}
		}
		return out
	}
	isMember := func(g *Group) bool { return slices.ContainsFunc(g.Members, func(o Member) bool { return o.ID == m }) }
	if a == b {
		return true
	}
	if isMember(a) != isMember(b) {
		return false
	}
	// Assigning or revoking a position raises the generation, but moving on to the children of a
	// range need not.
	isUnchanged := a.Generation == b.Generation && len(a.Positions) == len(b.Positions)
	return isUnchanged || slices.Equal(listOwned(a), listOwned(b))
}

// commit advances a position of the member, and releases it if it is revoked and idle.
func (e *edit) commit(c *Change, w Commit) error {
	single := frontier.Frontier{Topic: w.Range.Topic, Positions: []frontier.Position{w.Position}}
	if err := single.Fit(e.topic); err != nil {
		return err
	}
	i, end := findOverlap(e.Positions, w.Slice)
	isSamePosition := i < end && e.Positions[i].Range == w.Range && e.Positions[i].Slice == w.Slice
	// The member must have owned the position since the generation of its cursor. A delayed commit
	// from an earlier ownership is thus refused, even if the member has got the position back
	// (INV-G3).
	switch {
	case !isSamePosition:
		// The member and the group are on different sides of a split or merge, so the commit can
		// affect several positions.
		if !areOwnedSince(e.Positions[i:end], c.Member, c.Generation) {
			return fmt.Errorf("range %s: %w", w.Range, ErrNotOwner)
		}
		e.advance(w.Position, c.Time)
	case !e.Positions[i].isOwnedSince(c.Member, c.Generation):
		return fmt.Errorf("range %s: %w", w.Range, ErrNotOwner)
	case w.Offset > e.Positions[i].Offset:
		// A repeated or delayed commit has no higher offset, and never moves the position back.
		e.Positions[i].Offset, e.Committed = w.Offset, c.Time
		e.Positions[i].CrashState = CrashState{RepeatedAt: e.Positions[i].RepeatedAt}
	}
	// advance may have replaced the positions, so search again. A release or an announcement counts
	// only at exactly the committed position.
	if i, end = findOverlap(e.Positions, w.Slice); i < end {
		switch p := &e.Positions[i]; {
		case p.Position != w.Position:
		case w.Idle && !p.Next.IsZero():
			p.release()
			e.transferOwnership(p)
		case w.Attempt:
			p.Attempting = true
		}
	}
	return nil
}

// isOwnedSince reports whether m has owned p since the given generation.
func (p *Position) isOwnedSince(m MemberID, since uint64) bool {
	return p.Owner == m && p.Since <= since
}

func areOwnedSince(positions []Position, m MemberID, since uint64) bool {
	return !slices.ContainsFunc(positions, func(p Position) bool { return !p.isOwnedSince(m, since) })
}

// advance commits a position, unless the group is past it. Its range or slice can differ from the
// recorded one, after a split or merge.
func (e *edit) advance(at frontier.Position, now storage.Time) {
	from, to := findOverlap(e.Positions, at.Slice)
	f := toFrontier(e.Positions[from:to])
	if f.Advance(at, e.topic) {
		e.Committed = now
		e.Positions = slices.Replace(e.Positions, from, to, e.inheritOwners(e.Positions[from:to], f.Positions)...)
	}
}

func toFrontier(positions []Position) (f frontier.Frontier) {
	for _, p := range positions {
		f.Positions = append(f.Positions, p.Position)
	}
	return f
}

// findOverlap returns the bounds of the positions whose slices overlap s.
func findOverlap(ps []Position, s storage.Slice) (from, to int) {
	return frontier.SearchSlices(len(ps), func(i int) storage.Slice { return ps[i].Slice }, s)
}

// inheritOwners gives each new position the owner of the old positions that it
// replaces. A position that replaces those of several owners has none.
func (e *edit) inheritOwners(old []Position, next []frontier.Position) []Position {
	out := make([]Position, len(next))
	for i, p := range next {
		n := Position{Position: p}
		first := true
		from, to := findOverlap(old, p.Slice)
		for _, o := range old[from:to] {
			n.inherit(o.CrashState)
			if o.Position == p {
				n.CrashState = o.CrashState
			}
			switch {
			case first:
				n.Owner = o.Owner
				n.Next = o.Next
				n.Since = o.Since
				first = false
			case o.Owner != n.Owner:
				n.Owner = MemberID{}
				n.Next = MemberID{}
				n.Since = 0
				e.reassigned = true
			default:
				n.Since = max(n.Since, o.Since)
				// If a part is revoked, the whole merged position is revoked.
				if o.Next != n.Next {
					e.reassigned = true
					if n.Next.IsZero() {
						n.Next = o.Next
					}
				}
			}
		}
		out[i] = n
	}
	return out
}

// HasFinishedRange reports whether the group has finished a retired range and not yet moved to its
// children.
func HasFinishedRange(g *Group, v frontier.View) bool {
	_, moved := resolveSuccessors(g, v)
	return moved
}

// resolveSuccessors returns the frontier with finished ranges replaced by their children. A merged
// range appears only when both parents are finished.
func resolveSuccessors(g *Group, v frontier.View) (f frontier.Frontier, moved bool) {
	if !slices.ContainsFunc(g.Positions, func(p Position) bool {
		r, ok := v.Range(p.Range)
		return ok && frontier.Finished(p.Position, r) && !frontier.HasUnreportedLoss(p.Position, r) &&
			len(r.Children) > 0
	}) {
		return f, false
	}
	f = SelectPositions(g, func(*Position) bool { return true })
	return f, f.Resolve(v)
}

func (e *edit) advanceToSuccessors() {
	if f, moved := resolveSuccessors(e.Group, e.topic); moved {
		e.Positions = e.inheritOwners(e.Positions, f.Positions)
	}
}
