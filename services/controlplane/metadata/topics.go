package metadata

import (
	"encoding/binary"
	"math/bits"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/transaction"
	"github.com/malachilog/malachi/tiering/topicconfig"
)

func reject(o Outcome, detail string) Result { return Result{Outcome: o, Detail: detail} }

func topicResult(t *Topic, already bool) Result {
	return Result{Outcome: OutcomeOK, Already: already, UID: t.UID, MetaVersion: t.MetaVersion}
}

func (s *state) createTopic(c *CreateTopic) Result {
	if c.Nonce.IsZero() || c.UID.IsZero() {
		return reject(OutcomeInvalid, "no nonce or uid")
	}
	isStaging := c.Name == transaction.StagingTopic && s.level >= storage.LevelTransactions
	if err := s.rules().validName("topic", c.Name); err != nil && !isStaging {
		return reject(OutcomeInvalid, err.Error())
	}
	if err := s.rules().validInitialRanges(c.InitialRanges); err != nil {
		return reject(OutcomeInvalid, err.Error())
	}
	if err := ValidPartitions(int64(c.Partitions)); err != nil {
		return reject(OutcomeInvalid, err.Error())
	}
	if c.Floor < 0 || c.Floor > maxChosenFloor {
		return reject(OutcomeInvalid, "the lowest Kafka offset must be from 0 to 2^53-1")
	}
	if !c.Partitioner.IsValid() || !c.Choice.IsValid() {
		return reject(OutcomeInvalid, "unknown partitioner")
	}
	if err := s.rules().validSettings(c.Settings); err != nil {
		return reject(OutcomeInvalid, err.Error())
	}
	if why := checkNewMirror(c); why != "" {
		return reject(OutcomeInvalid, why)
	}
	// Check the nonce first, because its topic may have been deleted.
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
	if s.hasTombstone(c.UID) || s.topic(c.UID) != nil {
		return reject(OutcomeConflict, "the uid was used before")
	}
	if s.byUID.Len() >= s.rules().maxTopics {
		return reject(OutcomeLimit, "the metadata shard has reached its topic limit")
	}
	isMirror := c.Mirror.IsReadOnly()
	if isMirror && !c.ReuseOffsets && s.floorOf(c.Name) > 0 {
		return reject(OutcomeConflict, "a deleted topic with this name has used Kafka offsets, so a consumer "+
			"that has kept one could skip records: if there is no such consumer, run the copier with --reuse-offsets")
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
	s.put(t)
	s.nonces.ReplaceOrInsert(nonceEntry{name: c.Name, nonce: c.Nonce, uid: c.UID})
	return topicResult(t, false)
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

func (s *state) updateTopic(c *UpdateTopic) Result {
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
		next.setPartitioner(c)
	}
	next.updates = append(slices.Clone(t.updates), appliedUpdate{c.Nonce, next.MetaVersion})
	if n, most := len(next.updates), s.rules().rememberedUpdates; n > most {
		next.updates = next.updates[n-most:]
	}
	s.put(next)
	return topicResult(next, false)
}

func (s *state) deleteTopic(c *DeleteTopic) Result {
	if c.Nonce.IsZero() {
		return reject(OutcomeInvalid, "no nonce")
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
	next := *t
	next.MetaVersion++
	next.State = TopicDeleting
	next.DeleteNonce = c.Nonce
	next.DeleteTime = c.Time
	s.byName.Delete(nameEntry{name: t.Name})
	s.put(&next)
	s.forgetGroups(t.UID)
	s.leaveFloor(t, false)
	s.nonces.ReplaceOrInsert(nonceEntry{name: t.Name, nonce: c.Nonce, delete: true, uid: t.UID})
	return topicResult(&next, false)
}
