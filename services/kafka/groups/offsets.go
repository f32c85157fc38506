package groups

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
)

const (
	// maxConcurrentTopics limits the topics of one request that are read or changed at a time.
	maxConcurrentTopics = 32
	// maxCommitAttempts limits how often a commit is checked again after another has overtaken it.
	maxCommitAttempts = 4
	// topicIDVersion is the first version of OffsetCommit and OffsetFetch that names topics by ID.
	topicIDVersion = 10
)

// topicWork is one topic of a request.
type topicWork struct {
	name string
	id   storage.TopicUID // if the request has one
	err  error
	// Set by readTopic. stored is never nil without an error.
	topic  *metadata.Topic
	stored *group.Group
	// isUnjoined means that the offsets come from a reset, and that no commit has stored them yet.
	isUnjoined bool
	// unstable has the offsets in unfinished transactions. It is set by readStable.
	unstable group.Offsets
	// isFromOutside means that a commit comes from a tool, or from a consumer that has not joined.
	isFromOutside bool
}

// The actions that allow committing and seeing a group's offsets in a topic.
var (
	toCommit     = []access.Action{access.Consume, access.Manage, access.OffsetsCommit}
	toSeeOffsets = []access.Action{access.Consume, access.Manage, access.View, access.OffsetsDescribe}
)

// prepareTopic names and authorizes a topic of a request.
func prepareTopic(
	ctx context.Context, c *kafka.Call, version int16, w topicWork, name string, actions []access.Action,
) topicWork {
	if w.err == nil && version >= topicIDVersion {
		w.name, w.err = c.NameTopic(ctx, w.id)
	}
	w.stored = new(group.Group)
	if w.err == nil {
		w.err = requireOffsets(ctx, c, w.name, name, actions...)
	}
	return w
}

// requireOffsets checks that the caller has one of the actions for a topic and a group.
func requireOffsets(ctx context.Context, c *kafka.Call, topic, name string, actions ...access.Action) error {
	if metadata.ValidTopicName(topic) != nil {
		return storage.ErrTopicNotFound
	}
	return c.Ticket.Require(ctx, access.Need{Actions: actions, Name: topic, Group: access.EscapeGroup(name)})
}

// runEach runs do concurrently for the topics that have not failed yet.
func runEach(ctx context.Context, topics []topicWork, do func(context.Context, int) error) {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	each.Run(len(topics), maxConcurrentTopics, func(i int) {
		if topics[i].err == nil {
			topics[i].err = do(ctx, i)
		}
	})
}

// readTopic is linearizable: a client that finds no offset skips or repeats records (INV-W4).
func (s *Service) readTopic(ctx context.Context, name string, w *topicWork) (err error) {
	switch w.topic, w.stored, err = s.deps.ControlPlane.ReadGroup(ctx, w.name, name); {
	case err == nil && !w.id.IsZero() && w.topic.UID != w.id:
		w.stored, err = &group.Group{}, kerr.UnknownTopicID
	case w.stored == nil:
		w.stored = &group.Group{}
	case !w.stored.IsKafka():
		w.stored = w.topic.ShowToKafka(w.stored)
		if w.isUnjoined = w.stored.IsKafka(); !w.isUnjoined {
			return group.ErrOtherKind
		}
	}
	return err
}

// commit serves OffsetCommit.
func (s *Service) commit(
	ctx context.Context, c *kafka.Call, req *kmsg.OffsetCommitRequest, res *kmsg.OffsetCommitResponse,
) error {
	topics := s.tryCommit(ctx, c, req)
	isOvertaken := func(w topicWork) bool { return errors.Is(w.err, group.ErrOvertaken) }
	for attempt := 1; attempt < maxCommitAttempts && slices.ContainsFunc(topics, isOvertaken); attempt++ {
		topics = s.tryCommit(ctx, c, req)
	}
	for i, w := range topics {
		out, code := kmsg.OffsetCommitResponseTopic{Topic: w.name, TopicID: w.id}, report(ctx, c, req.Group, w.err)
		for _, p := range req.Topics[i].Partitions {
			if w.err == nil {
				code = report(ctx, c, req.Group, checkOffset(w.topic, p.Partition, p.Metadata))
			}
			out.Partitions = append(out.Partitions,
				kmsg.OffsetCommitResponseTopicPartition{Partition: p.Partition, ErrorCode: code})
		}
		res.Topics = append(res.Topics, out)
	}
	return nil
}

// tryCommit reads the offsets, checks the generation, and then replaces only those offsets. If a
// later generation has committed, either the check or the command thus fails (INV-W7).
func (s *Service) tryCommit(ctx context.Context, c *kafka.Call, req *kmsg.OffsetCommitRequest) []topicWork {
	refusal := s.authorize(ctx, c, req.Group)
	if refusal == nil && s.locate(req.Group) != s.self {
		refusal = classic.ErrClosed
	}
	topics, before := make([]topicWork, len(req.Topics)), make([]group.Offsets, len(req.Topics))
	for i, t := range req.Topics {
		topics[i] = prepareTopic(ctx, c, req.Version, topicWork{name: t.Topic, id: t.TopicID, err: refusal}, req.Group,
			toCommit)
	}
	runEach(ctx, topics, func(ctx context.Context, i int) error {
		err := s.readTopic(ctx, req.Group, &topics[i])
		if err == nil && req.Generation < 0 { // a tool resets the offsets
			err = s.deps.AwaitOffsets(ctx, topics[i].topic, req.Group)
		}
		if err == nil { // unlike the read, the cache has outdated offsets as they are stored
			id := metadata.GroupID{Topic: topics[i].topic.UID, Name: req.Group}
			cached := topics[i].topic.ShowToKafka(s.deps.ControlPlane.CachedGroup(id))
			before[i] = cmp.Or(cached, new(group.Group)).Offsets
		}
		return err
	})
	if refusal == nil {
		caller := classic.Caller{ID: req.MemberID, Instance: orEmpty(req.InstanceID), Generation: req.Generation}
		refusal = s.checkCommitter(ctx, req.Group, caller, listPartitions(req, topics))
	}
	for i := range topics {
		topics[i].err = cmp.Or(refusal, topics[i].err)
		topics[i].isFromOutside = req.Generation < 0
	}
	runEach(ctx, topics, func(ctx context.Context, i int) error {
		return s.storeOffsets(ctx, c, req.Group, &topics[i], before[i], req.Topics[i].Partitions)
	})
	return topics
}

// listPartitions yields the partitions of a commit, apart from those of the topics that have
// failed.
func listPartitions(req *kmsg.OffsetCommitRequest, topics []topicWork) consumer.Committed {
	return func(yield func(string, int32) bool) {
		for i, w := range topics {
			for _, p := range req.Topics[i].Partitions {
				if w.err == nil && !yield(w.name, p.Partition) {
					return
				}
			}
		}
	}
}

// checkCommitter returns nil if the caller may commit by a membership that is as new as the call. A
// deposed coordinator learns from the read that its group in memory is not current.
func (s *Service) checkCommitter(
	ctx context.Context, name string, caller classic.Caller, partitions consumer.Committed,
) error {
	reading, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	if _, err := s.deps.ControlPlane.ReadKafkaGroup(reading, name); err != nil {
		return err
	}
	return s.apply(ctx, name, caller, func(g *membership.Group) error {
		return g.CheckCommit(caller, partitions, s.now())
	})
}

func checkOffset(t *metadata.Topic, number int32, note *string) error {
	switch {
	case t.Partitions.Count == 0:
		return kafka.ErrElastic
	case number < 0 || int(number) >= t.Partitions.Count:
		return kerr.UnknownTopicOrPartition
	case len(orEmpty(note)) > group.MaxMetadata:
		return kerr.OffsetMetadataTooLarge
	}
	return nil
}

// storeOffsets stores the valid offsets of one topic atomically. before has the offsets that were
// read before the committer's generation was checked. The command fails if they have changed since,
// so that it cannot overwrite the commit of a later generation (INV-W7).
func (s *Service) storeOffsets(
	ctx context.Context, c *kafka.Call, name string, w *topicWork, before group.Offsets,
	partitions []kmsg.OffsetCommitRequestTopicPartition,
) error {
	// Even an unchanged commit must end the copy of the group's offsets from a mirror's source.
	change, changed := group.Change{Kind: group.Store}, w.isUnjoined || w.stored.Copied
	for _, p := range partitions {
		if checkOffset(w.topic, p.Partition, p.Metadata) == nil {
			o := group.Offset{Partition: p.Partition, Next: p.Offset, Metadata: orEmpty(p.Metadata)}
			changed = changed || o != w.stored.Offsets.Find(o.Partition)
			change.Offsets = append(change.Offsets, o)
			replaced := group.Offset{Partition: o.Partition, Next: before.Find(o.Partition).Next}
			change.Replaced = append(change.Replaced, replaced)
		}
	}
	// Idle consumers repeat their commits, which need no Raft command.
	if len(change.Offsets) == 0 || (!changed && !s.needsRenewal(w)) {
		return nil
	}
	if err := c.ChargeStored(ctx, measureGrowth(w.stored.Offsets, change.Offsets)); err != nil {
		return err
	}
	_, err := s.deps.ControlPlane.ChangeGroup(ctx, metadata.GroupChange{
		TopicName: w.name, Topic: w.topic.UID, Group: name, Owner: metadata.OwnerOf(c.Ticket.User()), Change: change,
	})
	if errors.Is(err, storage.ErrConflict) {
		return group.ErrOvertaken
	}
	// A tool can have reset the group with this commit. Log how to undo that, even if it is unknown
	// whether the commit was stored.
	mayBeStored := err == nil || errors.Is(err, storage.ErrOutcomeUnknown)
	if w.isFromOutside && changed && mayBeStored && mayBeReset(c, name, w, change.Offsets) {
		s.deps.LogReset(ctx, w.topic, name, w.stored, change, err)
	}
	return err
}

// mayBeReset tells a tool's commit from those of a consumer that has not joined its group. The
// requests are the same, but such a consumer keeps its connection, and only advances.
func mayBeReset(c *kafka.Call, name string, w *topicWork, offsets group.Offsets) bool {
	isFirst := c.NoteCommit(metadata.GroupID{Topic: w.topic.UID, Name: name})
	rewinds := slices.ContainsFunc(offsets, func(o group.Offset) bool {
		return o.Next < w.stored.Offsets.Find(o.Partition).Next
	})
	return rewinds || (isFirst && len(w.stored.Offsets) > 0)
}

// measureGrowth returns an upper bound of the bytes that a commit adds. It is 0 for a consumer that
// only advances, which is therefore never delayed.
func measureGrowth(stored, committed group.Offsets) (bytes int) {
	if len(stored) == 0 {
		bytes = metadata.KafkaEntryBytes
	}
	for _, o := range committed {
		old := stored.Find(o.Partition)
		if old.Next < 0 {
			bytes += metadata.KafkaOffsetBytes
		}
		bytes += max(0, len(o.Metadata)-len(old.Metadata))
	}
	return bytes
}

// needsRenewal reports whether an unchanged commit must be stored to keep the group from expiring.
func (s *Service) needsRenewal(w *topicWork) bool {
	policy, _ := s.deps.ControlPlane.CachedState().PolicyOf(w.topic)
	age := time.Since(time.Unix(0, int64(w.stored.Committed))).Abs()
	return policy.GroupMaxIdle.On && age > min(policy.GroupMaxIdle.Value/2, time.Minute)
}

// fetchOffsets serves OffsetFetch, on any broker. Its request has the form of version 8 by now.
func (s *Service) fetchOffsets(
	ctx context.Context, c *kafka.Call, req *kmsg.OffsetFetchRequest, res *kmsg.OffsetFetchResponse,
) error {
	ctx, cancel := context.WithTimeout(ctx, manageTimeout)
	defer cancel()
	readAll := sync.OnceValues(func() (*metadata.Catalog, error) { return s.deps.ControlPlane.ReadAll(ctx) })
	for _, requested := range req.Groups {
		out, err := s.fetchGroupOffsets(ctx, c, req, requested, readAll)
		if err != nil {
			return err
		}
		res.Groups = append(res.Groups, out)
	}
	if req.Version < 8 {
		res.ErrorCode = res.Groups[0].ErrorCode
		for _, t := range res.Groups[0].Topics {
			out := kmsg.OffsetFetchResponseTopic{Topic: t.Topic}
			for _, p := range t.Partitions {
				out.Partitions = append(out.Partitions, kmsg.OffsetFetchResponseTopicPartition(p))
			}
			res.Topics = append(res.Topics, out)
		}
	}
	// Most clients repeat the request at the same broker, which may have lost its peers. Only
	// the first group counts, because a later one gets the same code if the response is full.
	hasFailed := len(res.Groups) > 0 && res.Groups[0].ErrorCode == kerr.CoordinatorLoadInProgress.Code
	if hasFailed && s.locate(res.Groups[0].Group) != s.self {
		return c.Dismiss()
	}
	return nil
}

// fetchGroupOffsets serves one group of an OffsetFetch request. A failure must never look like a
// group without an offset, because the consumer would then reset its position (INV-W4).
func (s *Service) fetchGroupOffsets(
	ctx context.Context, c *kafka.Call, req *kmsg.OffsetFetchRequest, requested kmsg.OffsetFetchRequestGroup,
	readAll func() (*metadata.Catalog, error),
) (res kmsg.OffsetFetchResponseGroup, _ error) {
	name, version := requested.Group, req.Version
	listsAll := requested.Topics == nil
	read := s.readTopic
	if req.RequireStable {
		read = s.readStable
	}
	refusal := s.require(ctx, c, name, toDescribe)
	if refusal == nil && c.ResponseBytes > maxResponseBytes {
		refusal = kerr.CoordinatorLoadInProgress
	}
	if refusal == nil && listsAll {
		// These topics are listed by name, even if the request would name topics by ID.
		version = min(version, topicIDVersion-1)
		requested.Topics, refusal = listCommitted(ctx, name, readAll)
	}
	res.Group, res.ErrorCode = name, report(ctx, c, name, refusal)
	topics := make([]topicWork, len(requested.Topics))
	for i, t := range requested.Topics {
		topics[i] = prepareTopic(ctx, c, version, topicWork{name: t.Topic, id: t.TopicID, err: refusal}, name,
			toSeeOffsets)
	}
	runEach(ctx, topics, func(ctx context.Context, i int) error { return read(ctx, name, &topics[i]) })
	for i, w := range topics {
		// A topic that does not exist really has no offsets. Every other error is reported.
		if errors.Is(w.err, storage.ErrTopicNotFound) {
			w.err = nil
		}
		out := kmsg.OffsetFetchResponseGroupTopic{Topic: w.name, TopicID: w.id}
		code := report(ctx, c, name, w.err)
		// Clients expect only these two errors in a partition, so any other fails the whole group.
		if code != 0 && code != kerr.TopicAuthorizationFailed.Code && code != kerr.UnknownTopicID.Code {
			res.ErrorCode = code
		}
		numbers := requested.Topics[i].Partitions
		for _, o := range w.stored.Offsets {
			// Tools would fail to read the end of a partition that a conversion has removed.
			if listsAll && o.Next >= 0 && int(o.Partition) < w.topic.Partitions.Count {
				numbers, out.TopicID = append(numbers, o.Partition), w.topic.UID
			}
		}
		for _, number := range numbers {
			o := w.stored.Offsets.Find(number)
			if err := c.ReserveEntries(1, len(o.Metadata)); err != nil {
				return res, err
			}
			entry := kmsg.OffsetFetchResponseGroupTopicPartition{
				Partition: number, Offset: o.Next, LeaderEpoch: -1, Metadata: &o.Metadata, ErrorCode: code,
			}
			if code == 0 && w.unstable.Has(number) {
				// A transaction can still move this offset, so the client must retry (INV-X4).
				entry.Offset, entry.ErrorCode = -1, report(ctx, c, name, kerr.UnstableOffsetCommit)
			}
			out.Partitions = append(out.Partitions, entry)
		}
		if len(numbers) > 0 || !listsAll {
			res.Topics = append(res.Topics, out)
		}
	}
	return res, nil
}

// listCommitted returns the topics in which a group has offsets that the caller may see.
func listCommitted(
	ctx context.Context, name string, readAll func() (*metadata.Catalog, error),
) (topics []kmsg.OffsetFetchRequestGroupTopic, _ error) {
	all, err := readAll()
	if err = cmp.Or(err, ctx.Err()); err != nil {
		return nil, err
	}
	visible := admission.ListFilter(ctx)
	for _, topic := range all.TopicsOfKafkaGroup(name) {
		if visible(topic, name) {
			topics = append(topics, kmsg.OffsetFetchRequestGroupTopic{Topic: topic})
		}
	}
	return topics, nil
}
