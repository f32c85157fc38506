// Package quota applies users' limits of ranges. A limit bounds the active ranges of all topics
// that its user may manage, whoever creates or splits them.
//
// Topics belong to different Raft groups, so no single command can check a limit. A broker checks
// and applies one change per user at a time. Changes that run on several brokers at once can exceed
// a limit by one change per broker.
package quota

import (
	"context"
	"fmt"
	"iter"
	"sync"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Metadata provides the users and the topics.
type Metadata interface {
	CachedState() *root.State
	ReadState(context.Context) (*root.State, error)
	ReadAll(context.Context) (*metadata.Catalog, error)
}

// Ranges admits changes that add ranges. The zero value is ready, and is safe for concurrent use.
type Ranges struct {
	turns sync.Map // user name -> chan struct{} of capacity 1
}

// Change creates or splits ranges of a topic.
type Change struct {
	Topic string
	// Initial is the number of ranges of a new topic.
	Initial int
	// Replaced lists the range to split, or the ranges to merge.
	Replaced []storage.RangeID
	// Total, if not 0, is the number of ranges that a series of splits leaves the topic with.
	Total int
	// StopsAtHalf leaves half of each limit to other changes. It is for splits that any consumer
	// can cause, which must not keep a user from creating topics.
	StopsAtHalf bool
}

// Apply calls apply unless the change would exceed a limit. Errors: *storage.LimitError, and those
// of Metadata and apply.
func (r *Ranges) Apply(
	ctx context.Context, m Metadata, c Change, apply func() (*metadata.Topic, error),
) (*metadata.Topic, error) {
	if len(c.Replaced) > 1 || len(findLimited(&m.CachedState().Access, c.Topic)) == 0 {
		return apply()
	}
	st, err := m.ReadState(ctx) // a cached limit never justifies a refusal
	if err != nil {
		return nil, err
	}
	users := findLimited(&st.Access, c.Topic)
	for _, u := range users { // in order of name, so that changes cannot deadlock
		stored, _ := r.turns.LoadOrStore(u.Name, make(chan struct{}, 1))
		turn := stored.(chan struct{})
		select {
		case turn <- struct{}{}:
			defer func() { <-turn }()
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	all, err := m.ReadAll(ctx)
	if err != nil {
		return nil, err
	}
	for _, u := range users {
		if err := c.check(&st.Access, u, all.Topics()); err != nil {
			return nil, err
		}
	}
	return apply()
}

// findLimited returns, by name, the users whose limits cover a topic.
func findLimited(st *access.State, topic string) (users []*access.User) {
	if st.Mode() != access.Enforce {
		return nil
	}
	for _, u := range st.Users("") {
		if u.Limits.Ranges > 0 && Manages(st, u, topic) {
			users = append(users, u)
		}
	}
	return users
}

// Manages reports whether a user can add ranges to a topic, by a grant or an ACL.
func Manages(st *access.State, u *access.User, topic string) bool {
	return st.Allows(u, access.Need{Actions: access.ToCreateTopic, Name: topic}) ||
		st.Allows(u, access.Need{Actions: []access.Action{access.Manage, access.TopicAlter}, Name: topic})
}

// check lets the repetition of an applied change pass, because it adds nothing.
func (c Change) check(st *access.State, u *access.User, topics iter.Seq[*metadata.Topic]) error {
	active, added := 0, c.Initial
	for t := range topics {
		if Manages(st, u, t.Name) && !t.IsStaging() {
			active += len(t.Owners())
		}
		if t.Name != c.Topic {
			continue
		}
		if added = c.Total; added > 0 {
			active -= len(t.Owners())
		}
		for _, id := range c.Replaced {
			if r := t.Range(id); r != nil && r.State == metadata.RangeActive {
				added = 1
			}
		}
	}
	if c.StopsAtHalf && added > 0 && active+added > int(u.Limits.Ranges)/2 {
		return fmt.Errorf("the user %s would have more than half of its %d ranges: %w",
			u.Name, u.Limits.Ranges, storage.ErrTooLarge)
	}
	if added == 0 || active+added <= int(u.Limits.Ranges) {
		return nil
	}
	limit := storage.Limit{Name: "ranges", Subject: "a total", Unit: "active ranges", Max: int(u.Limits.Ranges)}
	return fmt.Errorf("the user %s would have %w: delete topics, merge ranges, or ask an admin to run "+
		"`malachi user limit %[1]s --ranges N`", u.Name, limit.Exceeded(active+added))
}
