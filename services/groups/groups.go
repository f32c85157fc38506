// Package groups implements the public GroupService for consumer groups.
//
// All group state is in the metadata, so any broker can serve any member. Each call starts with a
// linearizable read, which long polls can share, so a lagging broker never serves a range that its
// member has released. Package internal/core/group holds the rules.
package groups

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/maphash"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/storage"
)

// defaultSession is the default session timeout.
const defaultSession = 30 * time.Second

// Records is the metadata store for consumer groups.
type Records interface {
	ReadGroup(ctx context.Context, topic, name string) (*metadata.Topic, *group.Group, error)
	ChangeGroup(ctx context.Context, change metadata.GroupChange) (*group.Group, error)
	ReadGroups(ctx context.Context, topic, prefix, after string, limit int) ([]controlplane.NamedGroup, bool, error)
	ReadAll(context.Context) (*metadata.Catalog, error)
	CachedRecentGroup(topic, name string, maxAge time.Duration) (*metadata.Topic, *group.Group)
	CachedGroup(id metadata.GroupID) *group.Group
	CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool)
	GroupChanged(id metadata.GroupID) (changed <-chan struct{}, done func())
	Watch() *watch.Watcher
	WatchGroups() *watch.Watcher
	WatchGroupsByTopic() *watch.Watcher
	WatchKafkaGroups() *watch.Watcher
	CachedGroupsOf(storage.TopicUID) []controlplane.NamedGroup
	NewNonce() (metadata.Nonce, error)
	Vnodes() []uint32
	Leader(vnode uint32) bool
	CachedGroups(vnode uint32, yield func(controlplane.NamedGroup) bool)
	ReadKafkaGroup(ctx context.Context, name string) (membership.Record, error)
	CachedKafkaGroup(name string) membership.Record
	CachedKafkaGroups(yield func(string, membership.Record) bool)
	CachedTopic(name string) (*metadata.Topic, bool)
	VnodeOfTopic(uid storage.TopicUID) (uint32, bool)
}

// Deps are the service's collaborators.
type Deps struct {
	Records Records
	Fetch   *fetch.Service
	// Await is transaction.Coordinator.Await.
	Await func(context.Context, transaction.Barrier) error
	// LastPollBytes is the memory for the results of members' last polls, or 0 for the default.
	LastPollBytes int
	Logger        *slog.Logger
	Now           func() time.Time
}

// Service implements malachiv1connect.GroupServiceHandler.
type Service struct {
	deps        Deps
	heartbeats  heartbeatCache
	paces       paceCache
	lags        lagCache
	progress    progress
	lastPolls   lastPollCache
	revocations revocationCache

	livenessMu sync.Mutex
	liveness   group.Liveness
}

// New returns the service.
func New(deps Deps) *Service {
	if deps.Now == nil {
		deps.Now = time.Now
	}
	return &Service{
		deps: deps, lags: lagCache{wake: make(chan struct{}, 1)}, progress: progress{seed: maphash.MakeSeed()},
		revocations: revocationCache{began: time.Now()},
		lastPolls:   lastPollCache{maxSize: chooseLastPollSize(deps.LastPollBytes)},
	}
}

// member is a consumer group member's state during one call.
type member struct {
	topic *metadata.Topic
	group *group.Group
	name  string // of the group
	id    group.MemberID
	info  group.Member
	alive time.Duration // session time left when the call arrived
	pace  group.Pace    // in a poll: measured when the call arrived

	inheritsPace bool
	derived      derived      // read it with recall
	issued       group.Cursor // the last cursor that this call has encoded
}

func (m *member) lineage() metadata.Lineage { return metadata.Lineage{Topic: m.topic} }

func (m *member) groupID() metadata.GroupID {
	return metadata.GroupID{Topic: m.topic.UID, Name: m.name}
}

func (m *member) newChange(c group.Change) metadata.GroupChange {
	c.Member = m.id
	return metadata.GroupChange{TopicName: m.topic.Name, Topic: m.topic.UID, Group: m.name, Change: c}
}

// setGroup updates m from g, or returns MEMBER_GONE if it is no longer a member.
func (m *member) setGroup(g *group.Group) error {
	i := -1
	if g != nil {
		i = slices.IndexFunc(g.Members, func(o group.Member) bool { return o.ID == m.id })
	}
	if i < 0 {
		return m.goneError()
	}
	m.group, m.info = g, g.Members[i]
	return nil
}

func (m *member) goneError() error {
	return &rpc.Error{
		Reason: v1.Reason_MEMBER_GONE,
		Text: fmt.Sprintf("member %s of group %s has left, its session timed out, "+
			"another consumer took its name, or the group was reset or restored: "+
			"join again to resume from the committed position. "+
			"If a page took longer than the session timeout, lower `max_records`, raise `session_ms`, "+
			"or call Heartbeat while you process it", m.id, m.name),
		Cause: group.ErrNoMember,
	}
}

// parseMember returns a member whose topic and group are not loaded yet.
func parseMember(name, id string) (*member, error) {
	b, err := hex.DecodeString(id)
	if err != nil || len(b) != len(group.MemberID{}) {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "member %.40q: want the ID returned by Poll or Join", id)
	}
	return &member{name: name, id: group.MemberID(b)}, nil
}

// findMember parses a member ID and loads its state.
func (s *Service) findMember(ctx context.Context, topic, name, id string) (*member, error) {
	m, err := parseMember(name, id)
	if err != nil {
		return nil, err
	}
	return m, s.refreshMember(ctx, topic, m)
}

// refreshMember reloads m with a linearizable read.
func (s *Service) refreshMember(ctx context.Context, topic string, m *member) error {
	t, g, err := s.deps.Records.ReadGroup(ctx, topic, m.name)
	if err != nil {
		return err
	}
	if g == nil {
		return groupNotFoundError(topic, m.name)
	}
	m.topic = t
	return s.takeGroup(ctx, m, g)
}

func groupNotFoundError(topic, name string) error {
	return &rpc.Error{
		Reason: v1.Reason_GROUP_NOT_FOUND,
		Text:   fmt.Sprintf("group %.250q of topic %s", name, topic),
		Cause:  group.ErrNoGroup,
	}
}

// join adds a member, creating the group if needed.
func (s *Service) join(ctx context.Context, req *v1.JoinRequest) (*member, error) {
	session := req.GetSessionMs()
	if session == 0 {
		session = int32(defaultSession / time.Millisecond)
	}
	if session < group.MinSessionMS || session > group.MaxSessionMS {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "session_ms %d: want %d to %d, or 0 for %d",
			session, group.MinSessionMS, group.MaxSessionMS, defaultSession/time.Millisecond)
	}
	if len(req.GetName()) > MaxMemberName {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "name of %d bytes: want at most %d",
			len(req.GetName()), MaxMemberName)
	}
	t, g, err := s.deps.Records.ReadGroup(ctx, req.GetTopic(), req.GetGroup())
	if err != nil {
		return nil, err
	}
	id, err := s.deps.Records.NewNonce()
	if err != nil {
		return nil, err
	}
	m := &member{topic: t, name: req.GetGroup(), id: group.MemberID(id)}
	c := group.Change{Kind: group.Join, Name: req.GetName(), SessionMS: uint32(session)}
	if g == nil { // the first member sets the start position
		now, f, err := s.deps.Fetch.ResolveStart(ctx, req.GetTopic(), "", req.GetStart())
		if err != nil {
			return nil, err
		}
		m.topic, c.Start = now, f.Positions
	}
	began := s.deps.Now()
	change := m.newChange(c)
	change.Owner = metadata.OwnerOf(admission.From(ctx).User())
	g, err = s.deps.Records.ChangeGroup(ctx, change)
	if errors.Is(err, group.ErrNoGroup) { // it was deleted since it was read
		return s.join(ctx, req)
	}
	if err != nil {
		return nil, fmt.Errorf("join group %.250q: %w", m.name, err)
	}
	if err := s.adoptGroup(ctx, m, g); err != nil {
		return nil, err
	}
	m.alive = s.heartbeats.recordHeartbeat(m, began)
	return m, nil
}

// MaxMemberName bounds the name of a member, in bytes.
const MaxMemberName = 250

// commitWithRetry runs commitAndHeartbeat, reloading the group and retrying on ErrNotOwner. A
// command can be applied twice, and the second time its range may already be reassigned.
func (s *Service) commitWithRetry(
	ctx context.Context, m *member, kind group.Kind, commits func() []group.Commit,
) error {
	for tries := 1; ; tries++ {
		err := s.commitAndHeartbeat(ctx, m, kind, commits())
		if !errors.Is(err, group.ErrNotOwner) || tries == 3 {
			return err
		}
		if err := s.refreshMember(ctx, m.topic.Name, m); err != nil {
			return err
		}
	}
}

// commitAndHeartbeat writes a member's commits and heartbeat to the metadata. It skips the write if
// there is nothing to commit and no heartbeat is due.
func (s *Service) commitAndHeartbeat(ctx context.Context, m *member, kind group.Kind, commits []group.Commit) error {
	arrived := s.deps.Now()
	var due bool
	if m.alive, due = s.heartbeats.remainingSession(m, arrived); len(commits) == 0 && !due && kind == group.Heartbeat {
		return nil
	}
	g, err := s.deps.Records.ChangeGroup(ctx, m.newChange(group.Change{
		Kind: kind, Commits: commits, Generation: m.group.Generation,
	}))
	if errors.Is(err, group.ErrNoMember) {
		return m.goneError()
	}
	if err != nil {
		return fmt.Errorf("member %s of group %s: %w", m.id, m.name, err)
	}
	if kind == group.Leave {
		s.heartbeats.forget(m)
		return nil
	}
	m.alive = s.heartbeats.recordHeartbeat(m, arrived)
	return s.adoptGroup(ctx, m, g)
}

// adoptGroup is takeGroup for the result of a change. It also takes a topic that is as new.
func (s *Service) adoptGroup(ctx context.Context, m *member, g *group.Group) error {
	if t, ok := s.deps.Records.CachedTopicByUID(m.topic.UID); ok {
		m.topic = t
	}
	return s.takeGroup(ctx, m, g)
}

// parseMemberCursor decodes and validates a member's cursor. An empty cursor means the committed
// position.
func (s *Service) parseMemberCursor(m *member, cursor string) (group.Cursor, error) {
	if cursor == "" {
		return group.Cursor{Member: m.id}, nil
	}
	parsed, err := group.ParseCursor(cursor, m.topic.UID)
	if err == nil && parsed.Member != m.id {
		err = fmt.Errorf("cursor belongs to another member: %w", frontier.ErrMalformed)
	}
	if err == nil {
		err = parsed.Fit(m.lineage())
	}
	return parsed, s.deps.Fetch.BadCursor(err)
}

// partialPage is the part of a request that commits within a page.
type partialPage interface {
	GetCursor() string
	GetDelivered() []*v1.Delivered
	GetFetched() string
}

// parseCommit returns the position that a request commits: cursor, advanced by
// the delivered offsets. The client computes those, so they are checked.
func (s *Service) parseCommit(ctx context.Context, m *member, cursor string, req partialPage) (group.Cursor, error) {
	p, err := s.parseMemberCursor(m, cursor)
	if err != nil || len(req.GetDelivered()) == 0 {
		return p, err
	}
	if cursor == "" {
		return p, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "`delivered` requires the cursor of the previous page")
	}
	fetched, err := s.parseMemberCursor(m, cmp.Or(req.GetFetched(), req.GetCursor()))
	if err != nil {
		return p, err
	}
	if err := s.deps.Fetch.AdvanceByDelivered(m.topic, &p.Frontier, req.GetDelivered()); err != nil {
		return p, err
	}
	return p, s.deps.Fetch.CheckOffsets(ctx, m.topic, p.Frontier, fetched.Frontier, committedFrontier(m.topic, m.group))
}

func encodeAssignment(m *member) *v1.Assignment {
	known := m.recall()
	if known.assignment == nil {
		known.assignment = buildAssignment(m)
	}
	return known.assignment
}

func buildAssignment(m *member) *v1.Assignment {
	out := &v1.Assignment{
		Generation:   m.group.Generation,
		Version:      m.group.Version,
		Members:      int32(len(m.group.Members)),
		CommitWanted: group.IsCommitAwaited(m.group, m.id, m.lineage()),
		CanRelease:   group.CanRelease(m.group, m.id, m.lineage()),
	}
	for _, p := range m.group.Positions {
		if p.Owner == m.id {
			r := &v1.AssignedRange{
				Range: p.Range.String(), Slice: keySlice(p.Slice), Leaving: !p.Next.IsZero(),
				Interrupted: p.IsSuspect(),
			}
			if r.Interrupted && p.RepeatedAt != 0 {
				r.InterruptTime = timestamppb.New(time.Unix(0, int64(p.RepeatedAt)))
			}
			out.Ranges = append(out.Ranges, r)
			out.Interrupted = out.Interrupted || r.Interrupted
		} else if p.Next == m.id {
			out.Coming++
		}
	}
	return out
}

func keySlice(s storage.Slice) *v1.KeySlice {
	return &v1.KeySlice{Prefix: s.Prefix, Depth: uint32(s.Depth)}
}

// parseSlice is the inverse of keySlice.
func parseSlice(s *v1.KeySlice) (storage.Slice, error) {
	out := storage.Slice{Prefix: s.GetPrefix(), Depth: uint8(s.GetDepth())}
	if s.GetDepth() > storage.MaxDepth || !out.Valid() {
		return out, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"slice with prefix %d and depth %d: want a slice from a response", s.GetPrefix(), s.GetDepth())
	}
	return out, nil
}
