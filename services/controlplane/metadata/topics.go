package metadata

import (
	"encoding/binary"
	"math/bits"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

func reject(o Outcome, detail string) Result { return Result{Outcome: o, Detail: detail} }

func topicResult(t *Topic, already bool) Result {
	return Result{Outcome: OutcomeOK, Already: already, UID: t.UID, MetaVersion: t.MetaVersion}
}

// CreateTopic creates a topic with InitialRanges equal slices. A retry with the same nonce and
// settings returns the original result, or OutcomeNotFound if the topic has since been deleted.
// Otherwise a name in use returns OutcomeExists.
type CreateTopic struct {
	Nonce         Nonce
	UID           storage.TopicUID
	Name          string
	InitialRanges int
	Partitions    int // if not 0, the topic has that many partitions instead
	Partitioner   partition.Partitioner
	Choice        partition.Choice
	Floor         int64 // the lowest Kafka offset, unless the floor of the name is higher
	Time          storage.Time
	topicconfig.Settings
	// Mirror makes the topic a mirror, whose partitions start at Bases. A name with a floor is
	// refused, unless ReuseOffsets is set.
	Mirror       partition.Mirror
	Bases        []int64
	ReuseOffsets bool
}

func (c *CreateTopic) requiredLevel() storage.Level { return topicconfig.Level(c.Settings) }

func (c *CreateTopic) needsPartitionLevel() bool {
	return c.Partitions > 0 || !c.Overrides.IsZero() || strings.HasPrefix(c.Name, "_")
}

func (c *CreateTopic) routingName() (string, bool) { return c.Name, true }

func (c *CreateTopic) encodeTo(p *intrav1.MetadataCommand) {
	body := &intrav1.CreateTopic{
		Nonce:         c.Nonce[:],
		Uid:           c.UID[:],
		Name:          c.Name,
		Time:          int64(c.Time),
		InitialRanges: uint32(c.InitialRanges),
		Partitions:    uint32(c.Partitions),
		Partitioner:   uint32(c.Partitioner),
		Choice:        uint32(c.Choice),
		Floor:         c.Floor,
		Mirror:        c.Mirror.ToProto(),
		Bases:         c.Bases,
		ReuseOffsets:  c.ReuseOffsets,
	}
	topicconfig.ToProto(c.Settings, body)
	p.Body = &intrav1.MetadataCommand_CreateTopic{CreateTopic: body}
}

func (d *decoder) decodeCreateTopic(p *intrav1.CreateTopic) *CreateTopic {
	return &CreateTopic{
		Nonce:         Nonce(d.id(p.Nonce)),
		UID:           storage.TopicUID(d.id(p.Uid)),
		Name:          p.Name,
		Time:          storage.Time(p.Time),
		InitialRanges: int(p.InitialRanges),
		Partitions:    int(p.Partitions),
		Partitioner:   partition.Partitioner(p.Partitioner),
		Choice:        partition.Choice(p.Choice),
		Floor:         p.Floor,
		Mirror:        partition.MirrorFromProto(p.Mirror),
		Bases:         p.Bases,
		ReuseOffsets:  p.ReuseOffsets,
		Settings:      d.checkSettings(topicconfig.FromProto(p)),
	}
}

func (c *CreateTopic) apply(s *state) Result {
	if why := c.checkFields(s); why != "" {
		return reject(OutcomeInvalid, why)
	}
	// Check the nonce before the name. If the topic was deleted since, its name is free again, and
	// a delayed duplicate of this command would create the topic a second time (INV-M12).
	if e, ok := s.nonces.Get(nonceEntry{name: c.Name, nonce: c.Nonce}); ok {
		t := s.topic(e.uid)
		switch {
		case t == nil || t.State != TopicActive:
			return Result{
				Outcome: OutcomeNotFound, UID: e.uid, Detail: "the topic that this request created was deleted since",
			}
		case t.createdWith != settingsHash(c):
			return Result{Outcome: OutcomeExists, UID: e.uid, Detail: "created under this nonce with other settings"}
		}
		return topicResult(t, true)
	}
	if e, ok := s.byName.Get(nameEntry{name: c.Name}); ok {
		return Result{
			Outcome: OutcomeExists, UID: e.topic.UID, MetaVersion: e.topic.MetaVersion, Detail: "the name is taken",
		}
	}
	// A tombstone permits the deletion of every file and object with its UID, so a new topic with
	// that UID would lose its records.
	if s.hasTombstone(c.UID) || s.topic(c.UID) != nil {
		return reject(OutcomeConflict, "the uid was used before")
	}
	if s.byUID.Len() >= s.rules().maxTopics {
		return reject(OutcomeLimit, "the metadata shard has reached its topic limit")
	}
	// Other topics start above the Kafka offsets that a deleted topic of this name has used. A
	// mirror cannot, because it must keep the offsets of its source.
	isMirror := c.Mirror.IsReadOnly()
	if isMirror && !c.ReuseOffsets && s.floorOf(c.Name) > 0 {
		return reject(OutcomeConflict, usedOffsetsText)
	}
	t := &Topic{UID: c.UID, Name: c.Name, Nonce: c.Nonce, CreateTime: c.Time, Settings: c.Settings,
		InitialRanges: c.InitialRanges, MetaVersion: 1, State: TopicActive, createdWith: settingsHash(c)}
	depth := uint8(bits.TrailingZeros(uint(c.InitialRanges)))
	t.ranges = make([]*Range, c.InitialRanges)
	for i := range t.ranges {
		t.ranges[i] = &Range{ID: storage.RangeID{Topic: c.UID, Seq: uint32(i)}, State: RangeActive,
			Slice: storage.Slice{Prefix: uint32(i), Depth: depth}}
	}
	if c.Partitions > 0 {
		t.createPartitions(c.Partitions)
	}
	t.Partitions.Partitioner = c.Partitioner
	t.Partitions.Choice = c.Choice
	t.owners = ownersOf(t.ranges)
	if isMirror {
		t.startMirror(c)
	} else {
		s.startAtFloor(t, c.Floor)
	}
	s.reuseName(t.Name)
	s.put(t)
	s.nonces.ReplaceOrInsert(nonceEntry{name: c.Name, nonce: c.Nonce, uid: c.UID})
	return topicResult(t, false)
}

// checkFields returns why the command is invalid at the shard's feature level, or "".
func (c *CreateTopic) checkFields(s *state) string {
	if c.Nonce.IsZero() || c.UID.IsZero() {
		return "no nonce or uid"
	}
	isStaging := c.Name == transaction.StagingTopic && s.level >= storage.LevelTransactions
	if err := s.rules().validName("topic", c.Name); err != nil && !isStaging {
		return err.Error()
	}
	if err := s.rules().validInitialRanges(c.InitialRanges); err != nil {
		return err.Error()
	}
	if err := ValidPartitions(int64(c.Partitions)); err != nil {
		return err.Error()
	}
	if c.Floor < 0 || c.Floor > maxChosenFloor {
		return "the lowest Kafka offset must be from 0 to 2^53-1"
	}
	if !c.Partitioner.IsValid() || !c.Choice.IsValid() {
		return "unknown partitioner"
	}
	if err := s.rules().validSettings(c.Settings); err != nil {
		return err.Error()
	}
	return checkNewMirror(c)
}

// settingsHash hashes the settings that a retried create must repeat. It is stored, so it must
// never change.
func settingsHash(c *CreateTopic) uint64 {
	layout := binary.LittleEndian.AppendUint32(nil, uint32(c.InitialRanges|c.Partitions<<16|int(c.Partitioner)<<28))
	layout = append(layout, c.Mirror.Cluster+c.Mirror.TopicID...)
	return xxhash.Sum64(topicconfig.AppendFingerprint(layout, c.Settings))
}

// findActiveTopic finds the active topic that a command targets, or returns the rejection.
func (s *state) findActiveTopic(name string, uid storage.TopicUID) (*Topic, Result) {
	e, ok := s.byName.Get(nameEntry{name: name})
	if !ok {
		return nil, reject(OutcomeNotFound, "no topic has this name")
	}
	if !uid.IsZero() && e.topic.UID != uid {
		return nil, reject(OutcomeNotFound, "the topic of this name has another uid")
	}
	return e.topic, Result{}
}

// UpdateTopic applies the fields that are set, if the topic has this UID and ExpectVersion. The UID
// is required because versions restart when a name is reused. A retry with the same nonce returns
// the original version.
type UpdateTopic struct {
	Name          string
	UID           storage.TopicUID
	Nonce         Nonce
	ExpectVersion uint64
	Partitioner   *partition.Partitioner
	// Choice and Time accompany a Partitioner from storage.LevelPartitionerChoice on.
	Choice partition.Choice
	Time   storage.Time
	topicconfig.Update
}

// ApplyTo returns a copy of t with the settings that are set.
func (c *UpdateTopic) ApplyTo(t *Topic) *Topic {
	next := *t
	next.Settings = topicconfig.Apply(t.Settings, c.Update)
	return &next
}

func (c *UpdateTopic) requiredLevel() storage.Level { return topicconfig.UpdateLevel(c.Update) }

func (c *UpdateTopic) needsPartitionLevel() bool { return c.Overrides != nil }

func (c *UpdateTopic) routingName() (string, bool) { return c.Name, true }

func (c *UpdateTopic) encodeTo(p *intrav1.MetadataCommand) {
	body := &intrav1.UpdateTopic{
		Name:          c.Name,
		Uid:           c.UID[:],
		Nonce:         c.Nonce[:],
		ExpectVersion: c.ExpectVersion,
		Partitioner:   (*uint32)(c.Partitioner),
		Choice:        uint32(c.Choice),
		Time:          int64(c.Time),
	}
	topicconfig.UpdateToProto(c.Update, body)
	p.Body = &intrav1.MetadataCommand_UpdateTopic{UpdateTopic: body}
}

func (d *decoder) decodeUpdateTopic(p *intrav1.UpdateTopic) *UpdateTopic {
	update, ok := topicconfig.UpdateFromProto(p)
	d.bad = d.bad || !ok
	return &UpdateTopic{
		Name:          p.Name,
		UID:           storage.TopicUID(d.id(p.Uid)),
		Nonce:         Nonce(d.id(p.Nonce)),
		ExpectVersion: p.ExpectVersion,
		Partitioner:   (*partition.Partitioner)(p.Partitioner),
		Choice:        partition.Choice(p.Choice),
		Time:          storage.Time(p.Time),
		Update:        update,
	}
}

func (c *UpdateTopic) apply(s *state) Result {
	// The UID is required because versions restart when a name is reused.
	if c.Nonce.IsZero() || c.ExpectVersion == 0 || c.UID.IsZero() {
		return reject(OutcomeInvalid, "no nonce, expected version or uid")
	}
	t, refused := s.findActiveTopic(c.Name, c.UID)
	if t == nil {
		return refused
	}
	// Check only the new values, because the others may date from a level with other rules.
	if err := s.rules().validSettings(topicconfig.Apply(topicconfig.Settings{}, c.Update)); err != nil {
		return reject(OutcomeInvalid, err.Error())
	}
	if c.Partitioner != nil && (!c.Partitioner.IsValid() || !c.Choice.IsValid()) {
		return reject(OutcomeInvalid, "unknown partitioner")
	}
	// Look for a retry before comparing versions, because the first attempt has raised the version.
	// A duplicate whose nonce is no longer remembered conflicts, and changes nothing.
	for _, u := range t.updates {
		if u.nonce == c.Nonce {
			return Result{Outcome: OutcomeOK, Already: true, UID: t.UID, MetaVersion: u.version}
		}
	}
	if c.ExpectVersion != t.MetaVersion {
		return Result{
			Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Detail: "the topic is at another version",
		}
	}
	becomesOutput := c.Transactions.Has(topicconfig.Output) && !t.Transactions.Has(topicconfig.Output)
	if becomesOutput && t.IsMirror() {
		return reject(OutcomeInvalid, t.ExplainReadOnly())
	}
	if becomesOutput && t.IsPinned() && t.Partitions.Count == 0 {
		return reject(OutcomeInvalid, "the topic has not finished becoming elastic: run `malachi topic update "+t.Name+
			" --kafka-partitions 0`")
	}
	next := c.ApplyTo(t)
	next.MetaVersion++
	if c.Partitioner != nil {
		next.setPartitioner(c, s.level)
	}
	next.updates = append(slices.Clone(t.updates), appliedUpdate{c.Nonce, next.MetaVersion})
	if n, limit := len(next.updates), s.rules().rememberedUpdates; n > limit {
		next.updates = next.updates[n-limit:]
	}
	s.put(next)
	return topicResult(next, false)
}

// DeleteTopic frees the name and marks the topic as deleting. A zero UID or ExpectVersion matches
// any.
type DeleteTopic struct {
	Name          string
	UID           storage.TopicUID
	Nonce         Nonce
	ExpectVersion uint64
	Time          storage.Time
	Grace         storage.Time // see Grace.Period
	Drain         bool         // keep the groups and the unsaved records until EndDrain
	DrainBucket   string       // see Drain.Bucket
}

func (c *DeleteTopic) routingName() (string, bool) { return c.Name, true }

func (c *DeleteTopic) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_DeleteTopic{DeleteTopic: &intrav1.DeleteTopic{
		Name:          c.Name,
		Uid:           optionalUID(c.UID),
		Grace:         int64(c.Grace),
		Drain:         c.Drain,
		DrainBucket:   c.DrainBucket,
		Nonce:         c.Nonce[:],
		ExpectVersion: c.ExpectVersion,
		Time:          int64(c.Time),
	}}
}

func (d *decoder) decodeDeleteTopic(p *intrav1.DeleteTopic) *DeleteTopic {
	return &DeleteTopic{
		Name:          p.Name,
		UID:           d.optionalUID(p.Uid),
		Grace:         storage.Time(p.Grace),
		Drain:         p.Drain,
		DrainBucket:   p.DrainBucket,
		Nonce:         Nonce(d.id(p.Nonce)),
		ExpectVersion: p.ExpectVersion,
		Time:          storage.Time(p.Time),
	}
}

func (c *DeleteTopic) apply(s *state) Result {
	if c.Nonce.IsZero() {
		return reject(OutcomeInvalid, "no nonce")
	}
	if c.DrainBucket != "" && (!c.Drain || len(c.DrainBucket) > s.rules().maxBucketURL) {
		return reject(OutcomeInvalid, "the bucket has no drain, or its URL is too long")
	}
	// Check the nonce first, because the name may have been reused.
	if e, ok := s.nonces.Get(nonceEntry{name: c.Name, nonce: c.Nonce, delete: true}); ok {
		return Result{Outcome: OutcomeOK, Already: true, UID: e.uid}
	}
	t, refused := s.findActiveTopic(c.Name, c.UID)
	switch {
	case t == nil:
		return refused
	case c.ExpectVersion != 0 && c.ExpectVersion != t.MetaVersion:
		return Result{
			Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Detail: "the topic is at another version",
		}
	case t.DeletionProtection:
		return Result{
			Outcome: OutcomeProtected, UID: t.UID, MetaVersion: t.MetaVersion, Detail: "deletion_protection is set",
		}
	}
	return topicResult(s.deleteTopic(t, c), false)
}

// deleteTopic applies a deletion that has been accepted, and returns the deleted topic.
func (s *state) deleteTopic(t *Topic, c *DeleteTopic) *Topic {
	next := *t
	next.MetaVersion++
	next.State = TopicDeleting
	// This cluster keeps its own objects for the undelete, so only those of another are copied.
	next.Adopts = t.Adopts && c.Drain && t.BorrowsOutside(s.cluster)
	next.DeleteNonce = c.Nonce
	next.DeleteTime = c.Time
	next.Grace = Grace{Period: c.Grace}
	next.Drain = Drain{Started: c.Drain, Bucket: c.DrainBucket}
	next.Drain.HasAllCommits = c.Drain && t.Transactions != 0 && s.level >= storage.LevelTornTopics
	s.byName.Delete(nameEntry{name: t.Name})
	s.put(&next)
	if !c.Drain {
		s.discardTopic(t)
	}
	s.nonces.ReplaceOrInsert(nonceEntry{name: t.Name, nonce: c.Nonce, delete: true, uid: t.UID})
	return &next
}
