// Package access decides who a caller is and what it may do. It defines users, grants, Kafka
// ACLs, API keys and tokens, and the part of the root group's state that holds them.
//
// The package is pure: the caller supplies time and randomness, and a State is immutable. Package
// gate applies its decisions to calls.
package access

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// Action is what a grant allows. The values are stored and must not change.
type Action uint8

// Actions. View, Operate and Admin apply to the cluster, and the others to names.
const (
	Write Action = iota + 1
	Read
	Consume // includes Read
	Manage
	Policy
	View
	Operate     // includes View
	Admin       // includes everything
	Group       // the use of a Kafka group, whose name is cluster-wide
	Transaction // the use of a transactional ID, which is cluster-wide too
	Subject     // changes of a subject in the schema registry
)

// String returns the name of the action as users type it.
func (a Action) String() string {
	if a < Write || a > Subject {
		return "unknown"
	}
	return [...]string{
		"write", "read", "consume", "manage", "policy", "view", "operate", "admin", "group", "transaction", "subject",
	}[a-Write]
}

// HasFreeNames reports whether the names of the action can have any character: see EscapeGroup.
func (a Action) HasFreeNames() bool { return a == Group || a == Transaction || a == Subject }

// OnCluster reports whether the action applies to the cluster instead of a name.
func (a Action) OnCluster() bool { return a >= View && a <= Admin }

func (a Action) includes(b Action) bool {
	return a == b || a == Admin || (a == Operate && b == View) || (a == Consume && b == Read)
}

// Grant allows one action. Name and Group are patterns: a name, or a prefix followed by "*". A
// pattern of groups can have the escapes of EscapeGroup.
type Grant struct {
	Action Action
	Name   string // of topics, policies, Kafka groups, transactions or subjects; empty for the cluster
	Group  string // only for Consume
}

// ParseGrant parses a pattern, which is TOPIC/GROUP for Consume and empty for the cluster. Errors:
// storage.ErrInvalid.
func ParseGrant(action Action, pattern string) (Grant, error) {
	g := Grant{Action: action, Name: pattern}
	if action == Consume {
		var ok bool
		if g.Name, g.Group, ok = strings.Cut(pattern, "/"); !ok {
			return Grant{}, invalid("consume %s: want TOPIC/GROUP, such as orders/billing or orders/*", Quote(pattern))
		}
	}
	return g, g.Validate()
}

// Validate checks the action and the patterns. Errors: storage.ErrInvalid.
func (g Grant) Validate() error {
	switch {
	case g.Action < Write || g.Action > Subject:
		return invalid("unknown action %d", g.Action)
	case g.Action.OnCluster() && g.Name+g.Group != "", g.Action != Consume && g.Group != "":
		return invalid("%s takes no such pattern", g.Action)
	case !g.Action.OnCluster() && !g.Action.HasFreeNames() && !isPattern(g.Name):
		return invalid("%s %s: a pattern is a name (letters, digits, . _ -), a prefix followed by *, or *; "+
			"give each pattern separately", g.Action, Quote(g.Pattern()))
	case g.hasFreeGroup() && !isGroupPattern(g.groupPattern()):
		return invalid("%s %s: a pattern is a name or a prefix followed by *, of at most %d bytes, or *; "+
			"give each pattern separately, and write the characters %% * , of a group's name as %%25 %%2A %%2C",
			g.Action, Quote(g.Pattern()), storage.MaxTopicName)
	}
	return nil
}

func isPattern(p string) bool {
	if rest, ok := strings.CutPrefix(p, "_"); ok && Redact(p) == p {
		p = "0" + rest // unlike a user name, it may start with _
	}
	return p == "*" || isName(strings.TrimSuffix(p, "*"), storage.MaxTopicName, "._-")
}

// isName reports whether s starts with a letter or digit, continues with those or punctuation, and
// is not a secret that was pasted into the wrong place.
func isName(s string, maxLen int, punctuation string) bool {
	for i, c := range []byte(s) {
		alphanumeric := ('a' <= c && c <= 'z') || ('A' <= c && c <= 'Z') || ('0' <= c && c <= '9')
		if !alphanumeric && (i == 0 || strings.IndexByte(punctuation, c) < 0) {
			return false
		}
	}
	return s != "" && len(s) <= maxLen && Redact(s) == s
}

// Pattern is the inverse of ParseGrant.
func (g Grant) Pattern() string {
	if g.Action == Consume {
		return g.Name + "/" + g.Group
	}
	return g.Name
}

// String returns the grant as in "write shop.*" or "cluster view". A name that is not a valid
// pattern is quoted.
func (g Grant) String() string {
	switch {
	case g.Action.OnCluster():
		return "cluster " + g.Action.String()
	case g.Validate() != nil:
		return g.Action.String() + " " + Quote(g.Pattern())
	}
	return g.Action.String() + " " + g.Pattern()
}

// Covers reports whether g allows everything that other does.
func (g Grant) Covers(other Grant) bool {
	if !g.Action.includes(other.Action) {
		return false
	}
	return g.Action.OnCluster() ||
		(matches(g.Name, other.Name) && (other.Action != Consume || matches(g.Group, other.Group)))
}

// matches reports whether pattern includes a name, or all names of another pattern.
func matches(pattern, name string) bool {
	pattern, isPrefix := strings.CutSuffix(pattern, "*")
	name, isMany := strings.CutSuffix(name, "*")
	pattern, name = unescape(pattern), unescape(name)
	if isPrefix {
		return strings.HasPrefix(name, pattern)
	}
	return pattern == name && !isMany
}

// intersect returns what both grants allow.
func intersect(a, b Grant) (Grant, bool) {
	if b.Action.includes(a.Action) {
		a, b = b, a
	}
	if !a.Action.includes(b.Action) || a.Action.OnCluster() {
		return b, a.Covers(b)
	}
	narrower := func(p, q string) string {
		if matches(p, q) {
			return q
		}
		return p
	}
	both := Grant{Action: b.Action, Name: narrower(a.Name, b.Name)}
	if both.Action == Consume {
		if both.Group = narrower(a.Group, b.Group); !matches(b.Group, both.Group) {
			both = Grant{Action: Read, Name: both.Name} // no group in common
		}
	}
	return both, a.Covers(both) && b.Covers(both)
}

// Need is what a call requires: any one of Actions on a name. Denials suggest the first, which must
// be the action of a grant.
type Need struct {
	Actions []Action
	// The name of a group, in either field, must be from EscapeGroup.
	Name, Group string
	// AnyName means that a grant for any name is enough. An empty Name does not mean that.
	AnyName bool
	// AnyGroup means that a Consume grant for any group of the topic is enough.
	AnyGroup bool
	// GrantsOnly means that ACLs can deny the call, but cannot allow it.
	GrantsOnly bool
}

// Grant returns the narrowest grant that meets the need.
func (n Need) Grant() Grant {
	g := Grant{Action: n.Actions[0]}
	if n.AnyName {
		n.Name, n.Group = "*", "*"
	}
	if !g.Action.OnCluster() {
		g.Name = n.Name
	}
	if g.Action == Consume {
		g.Group = n.Group
	}
	return g
}

// Grants is a set of grants.
type Grants []Grant

// Meet reports whether any grant meets the need.
func (gs Grants) Meet(n Need) bool {
	for _, g := range gs {
		if n.AnyGroup {
			n.Group = g.Group
		}
		for _, a := range n.Actions {
			if (n.AnyName && g.Action.includes(a)) || g.Covers(Grant{a, n.Name, n.Group}) {
				return true
			}
		}
	}
	return false
}

// Sorted returns a sorted copy without duplicates.
func (gs Grants) Sorted() Grants {
	return slices.Compact(slices.SortedFunc(slices.Values(gs), func(a, b Grant) int {
		return cmp.Or(cmp.Compare(a.Action, b.Action), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Group, b.Group))
	}))
}

func (gs Grants) validate(limit int) error {
	if len(gs) > limit {
		return fmt.Errorf("%d grants, but at most %d are allowed: use prefixes such as shop.*: %w",
			len(gs), limit, storage.ErrTooLarge)
	}
	for _, g := range gs {
		if err := g.Validate(); err != nil {
			return err
		}
	}
	return nil
}

func invalid(format string, args ...any) error {
	return fmt.Errorf(format+": %w", append(args, storage.ErrInvalid)...)
}
