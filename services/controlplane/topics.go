package controlplane

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/malachilog/malachi/internal/core/demand"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/quota"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// Topics creates, changes, reads and deletes topics.
type Topics struct{ core *Core }

// NewTopic is the argument of CreateTopic.
type NewTopic struct {
	Name          string
	InitialRanges int // 0 means 1
	Partitions    int // 0 means elastic
	Partitioner   partition.Partitioner
	// NamesPartitioner means that the user has asked for Partitioner, even if it is the default.
	NamesPartitioner bool
	// Floor is the lowest Kafka offset.
	Floor int64
	// Mirror, Bases and ReuseOffsets are as in metadata.CreateTopic.
	Mirror       partition.Mirror
	Bases        []int64
	ReuseOffsets bool
	// The Hold of the settings is ignored.
	topicconfig.Settings
	// Nonce makes retries idempotent. If it is zero, one is generated, and a retry by the caller
	// may get storage.ErrTopicExists.
	Nonce metadata.Nonce
}

// TopicUpdate is what UpdateTopic changes.
type TopicUpdate struct {
	Name          string
	UID           storage.TopicUID       // zero: the topic that has the name now
	ExpectVersion uint64                 // 0: any
	Partitioner   *partition.Partitioner // nil: leave
	// The Overrides and Hold of the Update must be zero, because UpdateTopic derives them.
	topicconfig.Update
	// DeriveOverrides, if not nil, derives the new overrides from the topic that is changed.
	DeriveOverrides func(*metadata.Topic) (override.Set, error)
	Confirmation
	// Review, if not nil, can refuse each attempt. If the update succeeds, the last call had the
	// topic that was changed, and the policies by which the change was judged.
	Review func(c root.Change, before, after *metadata.Topic) error
}

// IsEmpty reports whether u sets nothing.
func (u TopicUpdate) IsEmpty() bool {
	return u.Update == topicconfig.Update{} && u.DeriveOverrides == nil && u.Partitioner == nil
}

// Check returns an error unless t is the topic and the version that u expects. Errors:
// storage.ErrTopicNotFound, storage.ErrConflict.
func (u TopicUpdate) Check(t *metadata.Topic) error {
	switch {
	case !u.UID.IsZero() && u.UID != t.UID:
		return fmt.Errorf("topic %s has another UID: %w", t.Name, storage.ErrTopicNotFound)
	case u.ExpectVersion != 0 && u.ExpectVersion != t.MetaVersion:
		return fmt.Errorf("topic %s is at version %d: %w", t.Name, t.MetaVersion, storage.ErrConflict)
	}
	return nil
}

// MaxDeletionFlush is the longest that a request to delete topics waits for their uploads.
const MaxDeletionFlush = 5 * time.Second

// TopicDelete names what DeleteTopic deletes.
type TopicDelete struct {
	Name          string
	Saved         metadata.Saved
	Grace         time.Duration
	Drain         bool
	DrainBucket   string           // see metadata.Drain.Bucket; needs Drain
	UID           storage.TopicUID // zero: the topic that has the name now
	ExpectVersion uint64           // 0: any
	Nonce         metadata.Nonce   // generated if zero
}

// CreateTopic durably creates a topic and returns it. Errors: storage.ErrInvalid,
// storage.ErrTooLarge, storage.ErrTopicExists, storage.ErrTopicNotFound (this nonce's topic has
// been deleted), storage.ErrUnavailable, storage.ErrOutcomeUnknown (retry with the same nonce),
// storage.ErrDiskFull (the local Raft log's disk).
func (c Topics) CreateTopic(ctx context.Context, n NewTopic) (*metadata.Topic, error) {
	t, err := c.createTopic(ctx, n)
	if err != nil {
		return nil, fmt.Errorf("create topic %.250q: %w", n.Name, err)
	}
	return t, nil
}

func (c Topics) createTopic(ctx context.Context, n NewTopic) (*metadata.Topic, error) {
	cmd, err := c.planTopic(ctx, n)
	if err != nil {
		return nil, err
	}
	return c.core.quota.Apply(ctx, c.core, quota.Change{Topic: n.Name, Initial: max(cmd.InitialRanges, n.Partitions)},
		func() (*metadata.Topic, error) { return c.claimName(ctx, n.Name, cmd.Nonce, storage.TopicUID{}, cmd) })
}

// planTopic validates a new topic, and returns the command that creates it.
func (c Topics) planTopic(ctx context.Context, n NewTopic) (*metadata.CreateTopic, error) {
	if n.InitialRanges == 0 {
		n.InitialRanges = 1
	}
	if err := errors.Join(metadata.ValidTopicName(n.Name), metadata.ValidInitialRanges(n.InitialRanges),
		metadata.ValidSettings(n.Settings), metadata.ValidPartitions(int64(n.Partitions))); err != nil {
		return nil, err
	}
	if n.Partitions > 0 && n.InitialRanges > 1 {
		return nil, fmt.Errorf("give either ranges or Kafka partitions: %w", storage.ErrInvalid)
	}
	if n.Partitions == 0 && n.Partitioner != partition.XXHash {
		return nil, fmt.Errorf("a partitioner needs Kafka partitions: give their number too: %w", storage.ErrInvalid)
	}
	if err := c.checkDiskSpace(); err != nil {
		return nil, err
	}
	cmd := &metadata.CreateTopic{Nonce: n.Nonce, Name: n.Name, InitialRanges: n.InitialRanges, Settings: n.Settings,
		Partitions: n.Partitions, Partitioner: n.Partitioner, Floor: n.Floor, Time: c.core.now(),
		Mirror: n.Mirror, Bases: n.Bases, ReuseOffsets: n.ReuseOffsets}
	switch {
	case n.NamesPartitioner || n.Partitioner != partition.XXHash:
		cmd.Choice = partition.Chosen
	case n.Partitions > 0:
		cmd.Choice = partition.Open
	}
	if n.Partitions > 0 {
		cmd.Overrides.KafkaSizes, cmd.Overrides.KafkaCodecs = true, true
	}
	var err error
	if cmd.Policy, err = c.resolvePolicyName(ctx, n.Policy); err != nil {
		return nil, err
	}
	cmd.Hold = c.initialHold(cmd.Settings)
	if err := c.core.fillNonce(&cmd.Nonce); err != nil {
		return nil, err
	}
	if _, err := io.ReadFull(c.core.deps.Rand, cmd.UID[:]); err != nil {
		return nil, fmt.Errorf("generate a uid: %w", err)
	}
	cmd.UID = placement.ChooseTopicUID(cmd.UID, n.Partitions, c.listActiveBrokers())
	return cmd, nil
}

// AssumePartitioner gives a topic a partitioner if its choice is still open, and returns the
// topic. Errors as UpdateTopic.
func (c Topics) AssumePartitioner(
	ctx context.Context, topic *metadata.Topic, p partition.Partitioner,
) (*metadata.Topic, error) {
	ctx, cancel := c.core.host.WithCommandTimeout(ctx)
	defer cancel()
	for {
		t, err := c.ReadTopic(ctx, topic.Name)
		if err != nil || t.UID != topic.UID || t.Partitions.Choice != partition.Open {
			return t, err
		}
		cmd := &metadata.UpdateTopic{
			Name: t.Name, UID: t.UID, ExpectVersion: t.MetaVersion, Partitioner: &p, Time: c.core.now(),
		}
		if err := c.core.fillNonce(&cmd.Nonce); err != nil {
			return nil, err
		}
		if t, err = c.changeTopic(ctx, t.Name, cmd); !errors.Is(err, storage.ErrConflict) || ctx.Err() != nil {
			return t, err
		}
	}
}

// AddMisfits records partitioners that a key of t contradicts. Errors as UpdateTopic.
func (c Topics) AddMisfits(ctx context.Context, t *metadata.Topic, m partition.Misfits) error {
	cmd := &metadata.AddMisfits{Name: t.Name, UID: t.UID, Partitions: t.Partitions.Count, Misfits: m}
	_, err := c.changeTopic(ctx, t.Name, cmd)
	return err
}

// SetMinRanges stops the automatic merges of t at n ranges. Errors as UpdateTopic.
func (c Topics) SetMinRanges(ctx context.Context, t *metadata.Topic, n int) (*metadata.Topic, error) {
	return c.changeTopic(ctx, t.Name, &metadata.SetMinRanges{Name: t.Name, UID: t.UID, Ranges: n})
}

// listActiveBrokers returns the brokers that are expected to lead partitions.
func (c Topics) listActiveBrokers() (ids []storage.BrokerID) {
	for _, b := range c.core.CachedState().Brokers {
		if b.State == root.BrokerActive && b.Boot != 0 {
			ids = append(ids, b.ID)
		}
	}
	return ids
}

// claimName proposes a command that gives a name to a topic, after fencing the
// deleted topics that had the name. A broker with stale metadata still resolves
// the name to one of those, and would acknowledge writes there (INV-P11).
// replaces is zero, or metadata.Topic.Replaces.
func (c Topics) claimName(
	ctx context.Context, name string, nonce metadata.Nonce, replaces storage.TopicUID, cmd metadata.Command,
) (*metadata.Topic, error) {
	ctx, cancel := c.core.host.WithCommandTimeout(ctx)
	defer cancel()
	view, holder, err := c.core.readTopic(ctx, name)
	if err != nil && !errors.Is(err, storage.ErrTopicNotFound) {
		return nil, err
	}
	// Decided here: a proposal could land right after the holder's deletion.
	if holder != nil && holder.UID != replaces && holder.Nonce != nonce && !view.HasCreated(name, nonce) {
		return nil, storage.ErrTopicExists
	}
	fenced := map[storage.TopicUID]bool{}
	fenceDeleted := func(view *metadata.View) (err error) {
		view.Deleting(func(t *metadata.Topic) bool {
			if t.Name == name && !fenced[t.UID] && c.core.deps.FenceTopic != nil {
				fenced[t.UID] = true
				err = c.core.deps.FenceTopic(ctx, t)
			}
			return err == nil
		})
		return err
	}
	if err := fenceDeleted(view); err != nil {
		return nil, err
	}
	t, err := c.changeTopic(ctx, name, cmd)
	if err != nil {
		return nil, err
	}
	// Another topic may have been created and deleted while cmd was in flight.
	if view, err = c.core.viewAfterCommand(ctx, name); err != nil {
		return nil, err
	}
	if err := fenceDeleted(view); err != nil {
		return nil, fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	}
	return t, nil
}

// checkDiskSpace rejects new topics while the Raft log's disk is full. The reserve is for existing
// topics and for deletions.
func (c Topics) checkDiskSpace() error {
	if c.core.host.Reserve.IsLow() {
		return fmt.Errorf("no disk space for new metadata: %w", storage.ErrDiskFull)
	}
	return nil
}

// resolvePolicyName returns the policy name to store in a topic. It checks that the policy exists,
// because a typo would block writes. A concurrent deletion can still have that effect.
func (c Topics) resolvePolicyName(ctx context.Context, policy string) (string, error) {
	if policy == "" || policy == root.DefaultPolicy {
		return "", nil
	}
	if err := metadata.ValidPolicyName(policy); err != nil {
		return "", err
	}
	st, err := c.core.readRoot(ctx)
	if err != nil {
		return "", err
	}
	if _, exists := st.NamedPolicy(policy); !exists {
		return "", fmt.Errorf("policy %s: %w", policy, storage.ErrPolicyNotFound)
	}
	return policy, nil
}

// changeTopic proposes a command and returns the updated topic.
func (c Topics) changeTopic(ctx context.Context, name string, cmd metadata.Command) (*metadata.Topic, error) {
	res, err := c.core.applyRangeCommand(ctx, name, cmd, storage.RangeID{})
	if err != nil {
		return nil, err
	}
	view, err := c.core.viewAfterCommand(ctx, name)
	if err != nil {
		return nil, err
	}
	return view.ActiveTopic(res.UID)
}

// UpdateTopic changes a topic and returns it. Errors: storage.ErrTopicNotFound, storage.ErrConflict
// (ExpectVersion was not met), storage.ErrInvalid, storage.ErrTooLarge, storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c Topics) UpdateTopic(ctx context.Context, u TopicUpdate) (*metadata.Topic, error) {
	t, err := c.updateTopic(ctx, u)
	if err != nil {
		return nil, fmt.Errorf("update topic %.250q: %w", u.Name, err)
	}
	return t, nil
}

func (c Topics) updateTopic(ctx context.Context, u TopicUpdate) (*metadata.Topic, error) {
	if err := metadata.ValidSettings(topicconfig.Apply(topicconfig.Settings{}, u.Update)); err != nil {
		return nil, err
	}
	if u.IsEmpty() {
		return nil, fmt.Errorf("nothing to change: %w", storage.ErrInvalid)
	}
	ctx, cancel := c.core.host.WithCommandTimeout(ctx)
	defer cancel()
	if u.Policy != nil {
		name, err := c.resolvePolicyName(ctx, *u.Policy)
		if err != nil {
			return nil, err
		}
		u.Policy = &name
	}
	for {
		// Even without ExpectVersion, compare the current uid and version, so that a delayed
		// proposal cannot undo a newer change.
		t, err := c.ReadTopic(ctx, u.Name)
		if err == nil {
			err = u.Check(t) // before the proposal, because the topic could still reach the version
		}
		if err != nil {
			return nil, err
		}
		cmd := &metadata.UpdateTopic{Name: u.Name, UID: t.UID, ExpectVersion: t.MetaVersion, Update: u.Update}
		if u.Partitioner != nil {
			cmd.Partitioner, cmd.Choice, cmd.Time = u.Partitioner, partition.Chosen, c.core.now()
		}
		if u.DeriveOverrides != nil {
			set, err := u.DeriveOverrides(t)
			if err != nil {
				return nil, err
			}
			cmd.Overrides = &set
		}
		cmd.Update = topicconfig.Trim(t.Settings, cmd.Update)
		if err := c.addHold(ctx, u, t, cmd); err != nil {
			return nil, err
		}
		if err := c.core.fillNonce(&cmd.Nonce); err != nil {
			return nil, err
		}
		t, err = c.changeTopic(ctx, u.Name, cmd)
		// A conflict means that the topic changed after the read, even if only by a seal, and that
		// this proposal did not apply. Unless the caller expects a version, start again from the
		// new state. A LevelError is a conflict too, but a retry cannot resolve it.
		_, levelTooLow := errors.AsType[*LevelError](err)
		if levelTooLow || u.ExpectVersion != 0 || !errors.Is(err, storage.ErrConflict) || ctx.Err() != nil {
			return t, err
		}
	}
}

// DeleteTopic frees the name immediately. The topic stays in the deleting state until ForgetTopic.
// Errors: storage.ErrTopicNotFound, storage.ErrConflict (the version differs, or
// deletion_protection is set), storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Topics) DeleteTopic(ctx context.Context, d TopicDelete) error {
	cmd := &metadata.DeleteTopic{
		Name: d.Name, UID: d.UID, Nonce: d.Nonce, ExpectVersion: d.ExpectVersion, Time: c.core.now(),
		Drain: d.Drain, DrainBucket: d.DrainBucket, Grace: storage.Time(d.Grace),
	}
	if err := c.deleteTopic(ctx, cmd, d.Saved); err != nil {
		return fmt.Errorf("delete topic %.250q: %w", d.Name, err)
	}
	return nil
}

func (c Topics) deleteTopic(ctx context.Context, cmd *metadata.DeleteTopic, saved metadata.Saved) error {
	ctx, cancel := c.core.host.WithCommandTimeout(ctx)
	defer cancel()
	// Proposals are repeated, and a rejected one leaves no nonce. Without a UID, a delayed copy
	// would delete a later topic of this name.
	if cmd.UID.IsZero() {
		t, err := c.ReadTopic(ctx, cmd.Name)
		if err != nil {
			return err
		}
		cmd.UID = t.UID
	}
	if err := c.core.fillNonce(&cmd.Nonce); err != nil {
		return err
	}
	cmd.Nonce = saved.Mark(cmd.Nonce)
	return c.core.applyCommand(ctx, cmd.Name, cmd)
}

// EndDrain ends the drain of a deleted topic. Errors as PurgeTopic.
func (c Topics) EndDrain(ctx context.Context, cmd metadata.EndDrain) error {
	return c.core.applyCommand(ctx, cmd.Name, &cmd)
}

// TearTopic must succeed before a committed transaction ends without its part in a deleted topic.
// Errors: storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Topics) TearTopic(ctx context.Context, name string, uid storage.TopicUID) error {
	view, _, err := c.core.readTopic(ctx, name)
	if err != nil && !errors.Is(err, storage.ErrTopicNotFound) {
		return err
	}
	if !view.DrainOf(uid).HasAllCommits { // also below the command's feature level
		return nil
	}
	return c.core.applyCommand(ctx, name, &metadata.TearTopic{Name: name, UID: uid})
}

// PurgeTopic ends the grace period of a deleted topic. Errors as ForgetTopic.
func (c Topics) PurgeTopic(ctx context.Context, name string, uid storage.TopicUID) error {
	return c.core.applyCommand(ctx, name, &metadata.PurgeTopic{Name: name, UID: uid})
}

// ForgetTopic replaces a deleting topic with a tombstone, once its replicas are deleted. Errors:
// storage.ErrTopicNotFound, storage.ErrConflict (it is not deleting), storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c Topics) ForgetTopic(ctx context.Context, name string, uid storage.TopicUID) error {
	if err := c.core.applyCommand(ctx, name, &metadata.ForgetTopic{Name: name, UID: uid}); err != nil {
		return fmt.Errorf("forget topic %.250q (%s): %w", name, uid, err)
	}
	return nil
}

// ReplaceRanges splits or merges ranges and returns the updated topic. Errors: storage.ErrConflict
// (a range was already replaced, or has a different open segment), storage.ErrInvalid, and those of
// Segments.OpenSegment.
func (c Topics) ReplaceRanges(ctx context.Context, cmd metadata.ReplaceRanges) (*metadata.Topic, error) {
	if cmd.Partitions != nil {
		cmd.Time = c.core.now()
	}
	cmd.SetsDefaults = cmd.Converts() && *cmd.Partitions == 1
	isForConsumers := cmd.Decision != nil && cmd.Decision.Cause == demand.CauseConsumers
	change := quota.Change{Topic: cmd.TopicName, StopsAtHalf: isForConsumers}
	if !cmd.Converts() {
		change.Replaced = cmd.Ranges
	}
	t, err := c.core.quota.Apply(ctx, c.core, change,
		func() (*metadata.Topic, error) { return c.changeTopic(ctx, cmd.TopicName, &cmd) })
	if err != nil {
		return nil, fmt.Errorf("replace ranges of topic %s: %w", cmd.TopicName, err)
	}
	return t, nil
}

// ReadTopic finds a topic by name with a linearizable read, which sees every command
// that completed before the call. Errors: storage.ErrTopicNotFound,
// storage.ErrStaleRoute, storage.ErrUnavailable.
func (c Topics) ReadTopic(ctx context.Context, name string) (*metadata.Topic, error) {
	_, t, err := c.core.readTopic(ctx, name)
	return t, err
}

// TopicReader is what Reread needs.
type TopicReader interface {
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
	CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool)
}

// Reread is a linearizable read of the topic t, which may be active or draining. Errors as
// Topics.ReadTopic.
func Reread(ctx context.Context, r TopicReader, t *metadata.Topic) (*metadata.Topic, error) {
	now, err := r.ReadTopic(ctx, t.Name)
	if (err == nil && now.UID == t.UID) || (err != nil && !errors.Is(err, storage.ErrTopicNotFound)) {
		return now, err
	}
	// A draining topic has no name, but the read has brought the cache of its shard up to date.
	if now, ok := r.CachedTopicByUID(t.UID); ok && now.IsDraining() {
		return now, nil
	}
	return nil, fmt.Errorf("topic %s was deleted: %w", t.Name, storage.ErrTopicNotFound)
}

// MaxList bounds one ListTopics.
const MaxList = 10_000

// ListTopics returns, by name, up to limit (at most MaxList) active topics that
// have a prefix, sort after a name and pass visible, unless that is nil; more
// says that others follow. Errors as ReadAll: a list is complete or fails.
func (c Topics) ListTopics(
	ctx context.Context, prefix, after string, limit int, visible func(string) bool,
) (topics []*metadata.Topic, more bool, err error) {
	all, err := c.core.ReadAll(ctx)
	if err != nil {
		return nil, false, fmt.Errorf("list topics: %w", err)
	}
	limit = min(limit, MaxList)
	topics = all.List(prefix, after, limit+1, visible)
	return topics[:min(limit, len(topics))], len(topics) > limit, nil
}

// CheckPartitions returns the *storage.LimitError that would stop a topic on its way to n
// partitions. It reserves nothing. Other errors as ReadTopic.
func (c Topics) CheckPartitions(ctx context.Context, name string, n int) error {
	if n == 1 { // it takes no split
		return nil
	}
	_, err := c.core.quota.Apply(ctx, c.core, quota.Change{Topic: name, Total: n},
		func() (*metadata.Topic, error) { return nil, nil })
	return err
}
