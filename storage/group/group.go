// Package group is the state machine of a consumer group: its members, and for each part of the keyspace how far the group has worked it off and who does so.
//
// It is pure and replicated: every broker applies the same changes to the same record, and no broker knows anything of a group beside that. Two rules keep a range from
// having two readers. An owner keeps a position until it has given it up, has left, or was evicted. And it is evicted for a count of its beats that has stood still for a
// session on record, while it stops by itself one session after it sent its last answered beat.
package group

import (
	"encoding/hex"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/frontier"
)

// MemberID names one life of a member: 128 random bits, never used again. Zero is nobody.
type MemberID [16]byte

// IsZero reports whether it is nobody.
func (m MemberID) IsZero() bool { return m == MemberID{} }

// String is 32 lower-case hex digits; empty for nobody.
func (m MemberID) String() string {
	if m.IsZero() {
		return ""
	}
	return hex.EncodeToString(m[:])
}

// Member is one reader of the group.
type Member struct {
	ID MemberID
	// Name is the reader's own word for itself. Joining again under it takes the place of who had it.
	Name string
	// Beats rises with each thing that the member does.
	Beats uint64
	// SessionMS is for how many milliseconds it may be silent.
	SessionMS uint32
}

// Position says that of a slice everything below an offset was worked off, and whose it is.
type Position struct {
	frontier.Position
	Owner MemberID // reads from here on; zero: nobody yet
	Next  MemberID // gets it once the owner has given it up; zero: the owner keeps it
	Since uint64   // the generation in which the owner got it
}

// Group is the record of one group. It is immutable: whoever holds one may keep it and must not write to its slices.
type Group struct {
	Version    uint64       // rises with each change
	Generation uint64       // rises when somebody gets or is to give up a position
	Members    []Member     // in the order in which they joined
	Positions  []Position   // a whole frontier, in keyspace order
	Committed  storage.Time // when a position was moved last
}

// Limits of a group.
const (
	MaxMembers   = 1000
	MinSessionMS = 1_000
	MaxSessionMS = 600_000
)

// What a change is refused for. The record stays as it is.
var (
	// ErrNoMember: the member has left, was evicted, or another one has taken its place.
	ErrNoMember = errors.New("not a member of the group")
	// ErrNotOwner: a position that is not the member's.
	ErrNotOwner = errors.New("the range is not this member's")
	// ErrMembers: the group has members, and nobody said that they are to be evicted.
	ErrMembers = errors.New("the group has members: stop them first, or force it")
	// ErrAwake: the member has shown itself since the count for which it was to be evicted.
	ErrAwake = errors.New("the member is there")
	// ErrNoGroup: there is no group of that name.
	ErrNoGroup = errors.New("no such group")
)

// Kind says what a Change does.
type Kind uint8

// The kinds. The numbers stand in Raft logs and never change.
const (
	// Join makes a member, and the group if there is none.
	Join Kind = 1
	// Act is a sign of life. It may move the member's positions and give them up.
	Act Kind = 2
	// Leave is Act, and ends the member.
	Leave Kind = 3
	// Evict ends a member that was silent for its session.
	Evict Kind = 4
	// Reset puts the group elsewhere, and makes it if there is none.
	Reset Kind = 5
	// Delete forgets the group.
	Delete Kind = 6
	// Arrange gives out what a split or a merge has changed.
	Arrange Kind = 7
	// Restore brings a group back, without members, in place of what there is.
	Restore Kind = 8
)

// Change is one change of a group.
type Change struct {
	Kind   Kind
	Time   storage.Time
	Member MemberID // of Join, Act, Leave and Evict
	// Name and SessionMS are the new member's (Join).
	Name      string
	SessionMS uint32
	// Start is where a group begins (Join: if it is made), or goes on (Reset, Restore): a whole frontier.
	Start []frontier.Position
	// Worked is up to where the member has worked off positions that it has had since Generation or before (Act, Leave).
	Worked     []Worked
	Generation uint64 // also the one that the group had (Restore)
	// Beats is the count that has stood still (Evict).
	Beats uint64
	// Force evicts the members (Reset, Delete).
	Force bool
}

// Worked is a place up to which a member has worked a position off.
type Worked struct {
	frontier.Position
	// Idle: it has nothing from there on in hand, so the position may be given to another one.
	Idle bool
}

// Apply returns the record after a change; g is nil if there is no group, and so is the result if there is none any more. With an error nothing has changed.
func Apply(g *Group, c *Change, v frontier.View) (*Group, error) {
	switch {
	case c.Kind == Restore:
		g = &Group{}
	case g != nil:
		next := *g
		next.Members, next.Positions = slices.Clone(g.Members), slices.Clone(g.Positions)
		g = &next
	case c.Kind == Join || c.Kind == Reset:
		g = &Group{}
	default:
		return nil, ErrNoGroup
	}
	if c.Kind == Delete {
		if len(g.Members) > 0 && !c.Force {
			return nil, ErrMembers
		}
		return nil, nil
	}
	e := edit{Group: g, topic: v}
	if err := e.change(c); err != nil {
		return nil, err
	}
	e.follow()
	e.arrange()
	g.Version++
	if e.reassigned {
		g.Generation++
	}
	return g, nil
}

// edit is a change that is being made to a copy of the record.
type edit struct {
	*Group
	topic      frontier.View
	reassigned bool
}

func (e *edit) change(c *Change) error {
	switch c.Kind {
	case Join:
		return e.join(c)
	case Reset:
		return e.reset(c)
	case Restore:
		e.Generation, e.Committed = c.Generation, c.Time
		return e.begin(c.Start)
	case Arrange:
		return nil
	case Act, Leave, Evict:
		return e.member(c)
	}
	return fmt.Errorf("change of kind %d: %w", c.Kind, storage.ErrInvalid)
}

// member is a change by a member, or of one.
func (e *edit) member(c *Change) error {
	i := slices.IndexFunc(e.Members, func(m Member) bool { return m.ID == c.Member })
	if i < 0 {
		return ErrNoMember
	}
	if c.Kind == Evict {
		if e.Members[i].Beats != c.Beats {
			return ErrAwake
		}
		e.end(i, MemberID{})
		return nil
	}
	for _, w := range c.Worked {
		if err := e.commit(c, w); err != nil {
			return err
		}
	}
	e.Members[i].Beats++
	if c.Kind == Leave {
		e.end(i, MemberID{})
	}
	return nil
}

func (e *edit) join(c *Change) error {
	if c.Member.IsZero() || c.SessionMS < MinSessionMS || c.SessionMS > MaxSessionMS {
		return fmt.Errorf("member or session: %w", storage.ErrInvalid)
	}
	if e.Version == 0 {
		if len(c.Start) == 0 { // it was there when its place was looked for
			return ErrNoGroup
		}
		if err := e.begin(c.Start); err != nil {
			return err
		}
	}
	if slices.ContainsFunc(e.Members, func(m Member) bool { return m.ID == c.Member }) {
		return nil // the same join again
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
		e.end(i, c.Member)
	}
	return nil
}

// begin puts the group at a whole frontier that is nobody's.
func (e *edit) begin(at []frontier.Position) error {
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
	f.Recover(e.topic) // members that are told each for his part would come into one range at several places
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
	return e.begin(c.Start)
}

// end takes a member out. Its positions are the heir's, or nobody's.
func (e *edit) end(i int, heir MemberID) {
	gone := e.Members[i].ID
	e.Members = slices.Delete(e.Members, i, i+1)
	for i := range e.Positions {
		p := &e.Positions[i]
		if p.Next == gone {
			p.Next, e.reassigned = heir, true
		}
		if p.Owner == gone {
			if p.Next.IsZero() {
				p.Next = heir
			}
			e.give(p)
		}
	}
}

// give makes the next owner of a position its owner.
func (e *edit) give(p *Position) {
	p.Owner, p.Next, p.Since = p.Next, MemberID{}, e.Generation+1
	e.reassigned = true
}

// Part is the part of a group's frontier whose positions are chosen.
func Part(g *Group, chosen func(*Position) bool) frontier.Frontier {
	var f frontier.Frontier
	for i := range g.Positions {
		f.Topic = g.Positions[i].Range.Topic
		if chosen(&g.Positions[i]) {
			f.Positions = append(f.Positions, g.Positions[i].Position)
		}
	}
	return f
}

// SamePart reports whether a member has the same part of the keyspace in two records of its group, and is to give up the same. Either may be nil.
func SamePart(a, b *Group, m MemberID) bool {
	if a == nil || b == nil {
		return a == b
	}
	part := func(g *Group) (out []Position) {
		for _, p := range g.Positions {
			if p.Owner == m {
				out = append(out, Position{Position: frontier.Position{Slice: p.Slice}, Next: p.Next})
			}
		}
		return out
	}
	there := func(g *Group) bool { return slices.ContainsFunc(g.Members, func(o Member) bool { return o.ID == m }) }
	return a == b || there(a) == there(b) && (a.Generation == b.Generation && len(a.Positions) == len(b.Positions) || slices.Equal(part(a), part(b)))
}

// commit moves a position of the member forward, and gives it up if that is wanted and the member has nothing of it in hand.
func (e *edit) commit(c *Change, w Worked) error {
	one := frontier.Frontier{Topic: w.Range.Topic, Positions: []frontier.Position{w.Position}}
	if err := one.Fit(e.topic); err != nil {
		return err
	}
	i, end := findOverlap(e.Positions, w.Slice)
	same := i < end && e.Positions[i].Range == w.Range && e.Positions[i].Slice == w.Slice
	switch {
	case !same:
		if err := e.commitOther(c, w, i, end); err != nil {
			return err
		}
	case !e.Positions[i].of(c.Member, c.Generation):
		return fmt.Errorf("range %s: %w", w.Range, ErrNotOwner)
	case w.Offset > e.Positions[i].Offset:
		e.Positions[i].Offset, e.Committed = w.Offset, c.Time
	}
	if i, end = findOverlap(e.Positions, w.Slice); i < end {
		if p := &e.Positions[i]; w.Idle && p.Position == w.Position && !p.Next.IsZero() {
			e.give(p)
		}
	}
	return nil
}

// of reports whether a member has had the position since a generation.
func (p *Position) of(m MemberID, since uint64) bool { return p.Owner == m && p.Since <= since }

// commitOther moves the member into another range, or to where a range was cut otherwise.
// Positions[from:to] are those that overlap w.
func (e *edit) commitOther(c *Change, w Worked, from, to int) error {
	var f frontier.Frontier
	for _, p := range e.Positions[from:to] {
		if !p.of(c.Member, c.Generation) {
			return fmt.Errorf("range %s: %w", w.Range, ErrNotOwner)
		}
		f.Positions = append(f.Positions, p.Position)
	}
	if !f.Advance(w.Position, e.topic) {
		return nil // it is further already
	}
	e.Committed = c.Time
	e.Positions = slices.Replace(e.Positions, from, to, e.inheritOwners(e.Positions[from:to], f.Positions)...)
	return nil
}

// findOverlap returns the bounds of the positions whose slices overlap s.
func findOverlap(ps []Position, s storage.Slice) (from, to int) {
	return frontier.SearchSlices(len(ps), func(i int) storage.Slice { return ps[i].Slice }, s)
}

// inheritOwners gives each new position the owner of the old positions that it
// replaces. A position that replaces those of several owners has none.
func (e *edit) inheritOwners(old []Position, now []frontier.Position) []Position {
	out := make([]Position, len(now))
	for i, p := range now {
		n := Position{Position: p}
		first := true
		from, to := findOverlap(old, p.Slice)
		for _, o := range old[from:to] {
			switch {
			case first:
				n.Owner, n.Next, n.Since, first = o.Owner, o.Next, o.Since, false
			case o.Owner != n.Owner:
				n.Owner, n.Next, n.Since, e.reassigned = MemberID{}, MemberID{}, 0, true
			default:
				n.Since = max(n.Since, o.Since)
				if o.Next != n.Next { // who gives up a part gives up the whole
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

// Outgrown reports whether the group has finished a range that others came after, which its record does not name yet.
func Outgrown(g *Group, v frontier.View) bool {
	_, moved := followed(g, v)
	return moved
}

// followed is the group's frontier in the ranges that came after those that it has finished. Both parts of a merge are finished before that range is anybody's.
func followed(g *Group, v frontier.View) (f frontier.Frontier, moved bool) {
	if !slices.ContainsFunc(g.Positions, func(p Position) bool {
		r, ok := v.Range(p.Range)
		return ok && frontier.Finished(p.Position, r) && !frontier.Untold(p.Position, r) && len(r.Children) > 0
	}) {
		return f, false
	}
	f = Part(g, func(*Position) bool { return true })
	return f, f.Resolve(v)
}

func (e *edit) follow() {
	if f, moved := followed(e.Group, e.topic); moved {
		e.Positions = e.inheritOwners(e.Positions, f.Positions)
	}
}
