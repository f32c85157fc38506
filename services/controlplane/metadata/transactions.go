package metadata

import (
	"errors"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/storage"
)

// The shard of the staging topic stores the records of all transactional IDs. Package transaction
// has their rules.

// IsStaging reports whether t is the internal topic in which transactions stage their batches.
func (t *Topic) IsStaging() bool { return t.Name == transaction.StagingTopic }

// Staging implements transaction.Staging for the staging topic.
type Staging struct{ *Topic }

// FindStart implements transaction.Staging.
func (s Staging) FindStart(id storage.RangeID) (storage.Offset, bool) {
	if r := s.Range(id); r != nil && r.State == RangeActive {
		return r.Start, true
	}
	return 0, false
}

// IsIntact implements transaction.Staging.
func (s Staging) IsIntact(span transaction.Span) bool {
	r := s.Range(span.Range)
	return span.Start == span.End || (r != nil && r.Start <= span.Start &&
		!slices.ContainsFunc(r.Sealed, func(seg *Segment) bool {
			return seg.Loss() != nil && seg.Base < span.End && seg.End.Holds(span.Start)
		}))
}

func (s *state) findStaging() *Topic {
	e, _ := s.byName.Get(nameEntry{name: transaction.StagingTopic})
	return e.topic
}

// Transactions returns the table of transactional IDs, which is empty in all shards but one.
func (v *View) Transactions() *transaction.Table { return v.st.transactions }

// PutTransaction is transaction.Table.Put.
type PutTransaction struct {
	Expect uint64
	Record transaction.Record
}

func (*PutTransaction) routingName() (string, bool) { return transaction.StagingTopic, true }

func (c *PutTransaction) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_PutTransaction{PutTransaction: &intrav1.PutTransaction{
		Expect: c.Expect,
		Record: c.Record.ToProto(),
	}}
}

func (d *decoder) decodePutTransaction(p *intrav1.PutTransaction, st *state) *PutTransaction {
	return &PutTransaction{Expect: p.GetExpect(), Record: d.decodeTransaction(p.GetRecord(), st)}
}

func (c *PutTransaction) apply(s *state) Result {
	t := s.findStaging()
	if t == nil {
		return reject(OutcomeNotFound, "the staging topic does not exist")
	}
	next, err := s.transactions.Put(c.Expect, c.Record, Staging{t})
	switch {
	case errors.Is(err, transaction.ErrOvertaken):
		return Result{Outcome: OutcomeConflict}
	case errors.Is(err, transaction.ErrNoLane):
		return Result{Outcome: OutcomeNoLane}
	case errors.Is(err, transaction.ErrStagingLost):
		return Result{Outcome: OutcomeStagingLost}
	case errors.Is(err, storage.ErrTooLarge):
		return reject(OutcomeLimit, err.Error())
	case err != nil:
		return reject(OutcomeInvalid, err.Error())
	}
	already := next == s.transactions
	s.transactions = next
	return Result{Outcome: OutcomeOK, Already: already, Unwatched: true}
}

// ExpireTransactions is transaction.Table.Expire.
type ExpireTransactions struct{ Records []transaction.Stamped }

func (*ExpireTransactions) routingName() (string, bool) { return transaction.StagingTopic, true }

func (c *ExpireTransactions) encodeTo(p *intrav1.MetadataCommand) {
	body := &intrav1.ExpireTransactions{}
	for _, r := range c.Records {
		body.Records = append(body.Records, &intrav1.TransactionStamp{Id: r.ID, Stamp: r.Stamp})
	}
	p.Body = &intrav1.MetadataCommand_ExpireTransactions{ExpireTransactions: body}
}

func (d *decoder) decodeExpireTransactions(p *intrav1.ExpireTransactions) *ExpireTransactions {
	c := &ExpireTransactions{}
	for _, r := range p.GetRecords() {
		c.Records = append(c.Records, transaction.Stamped{ID: r.GetId(), Stamp: r.GetStamp()})
	}
	return c
}

func (c *ExpireTransactions) apply(s *state) Result {
	if s.transactions != nil {
		s.transactions = s.transactions.Expire(c.Records)
	}
	return Result{Outcome: OutcomeOK, Unwatched: true}
}

// marksEntry lives as long as the groups of its topic.
type marksEntry struct {
	topic storage.TopicUID
	marks transaction.Marks
}

// StorePositions stores the positions that a commit has in one topic, unless it has done so before.
// No limit refuses them. Result.Groups has the outcome of each: a group that was reset or is of the
// other kind is skipped.
type StorePositions struct {
	Commit    transaction.Commit
	Time      storage.Time
	Owner     Owner
	Positions []transaction.Position // at least one
}

func (c *StorePositions) routingName() (string, bool) { return c.Positions[0].Name, true }

func (c *StorePositions) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_StorePositions{StorePositions: &intrav1.StorePositions{
		Commit:    c.Commit.ToProto(),
		Time:      int64(c.Time),
		Owner:     uint64(c.Owner),
		Positions: transaction.PositionsToProto(c.Positions),
	}}
}

func (d *decoder) decodeStorePositions(p *intrav1.StorePositions) *StorePositions {
	positions, ok := transaction.PositionsFromProto(p.GetPositions())
	d.bad = d.bad || !ok || len(positions) == 0
	return &StorePositions{
		Commit:    transaction.CommitFromProto(p.GetCommit()),
		Time:      storage.Time(p.GetTime()),
		Owner:     Owner(p.GetOwner()),
		Positions: positions,
	}
}

func (c *StorePositions) apply(s *state) Result {
	t, refused := s.findActiveTopic(c.Positions[0].Name, c.Positions[0].Topic)
	if t == nil {
		return refused
	}
	e, _ := s.marks.Get(marksEntry{topic: t.UID})
	marks, isNew := e.marks.With(c.Commit)
	if !isNew {
		return Result{Outcome: OutcomeOK, Already: true}
	}
	s.marks.ReplaceOrInsert(marksEntry{t.UID, marks})
	res := Result{Outcome: OutcomeOK}
	for i := range c.Positions {
		res.Groups = append(res.Groups, s.storePosition(t, c, &c.Positions[i]))
	}
	return res
}

func (s *state) storePosition(t *Topic, c *StorePositions, p *transaction.Position) GroupResult {
	id := GroupID{t.UID, p.Group}
	old, exists := s.groups.Get(groupEntry{GroupID: id})
	next := groupEntry{GroupID: id, owner: old.owner}
	if !exists {
		next.owner = c.Owner
	}
	var err error
	if store := (group.Change{Kind: group.Store, Time: c.Time, Offsets: p.Offsets}); len(p.Offsets) == 0 {
		next.group, err = group.Advance(old.group, p.Origin, p.At, c.Time, Lineage{t})
	} else if next.group, err = s.applyToGroup(t, old.group, &store); errors.Is(err, storage.ErrTooLarge) {
		store.Offsets = slices.Clone(p.Offsets) // other commits have used up the room for metadata
		for i := range store.Offsets {
			store.Offsets[i].Metadata = ""
		}
		next.group, err = s.applyToGroup(t, old.group, &store)
	}
	switch {
	case errors.Is(err, group.ErrReset):
		return GroupResult{Outcome: OutcomeNoGroup}
	case err != nil:
		return GroupResult{Outcome: OutcomeInvalid}
	}
	s.storeGroup(next)
	return GroupResult{Outcome: OutcomeOK, Changed: id}
}

func (d *decoder) decodeTransaction(p *intrav1.TransactionRecord, st *state) transaction.Record {
	var staging storage.TopicUID
	if t := st.findStaging(); t != nil {
		staging = t.UID
	}
	r, ok := transaction.RecordFromProto(p, staging)
	d.bad = d.bad || !ok
	return r
}

func (w *frameWriter) writeTransactions(st *state) {
	if st.transactions != nil {
		w.writeFrame(frameLastCommit, st.transactions.LastCommit().ToProto())
	}
	for r := range st.transactions.All("") {
		w.writeFrame(frameTransaction, r.ToProto())
	}
	st.marks.Ascend(func(e marksEntry) bool {
		frame := &intrav1.StoredCommits{TopicUid: e.topic[:]}
		for _, c := range e.marks {
			if c.Generation != 0 {
				frame.Commits = append(frame.Commits, c.ToProto())
			}
		}
		w.writeFrame(frameMarks, frame)
		return w.err == nil
	})
}

func (r *frameReader) readTransactions(st *state) error {
	var last *intrav1.TransactionCommit
	var records []transaction.Record
	for d := (decoder{}); !d.bad; {
		kind, err := r.peek()
		switch {
		case err != nil:
		case kind == frameLastCommit:
			last = new(intrav1.TransactionCommit)
			err = r.readFrame(kind, last)
		case kind == frameTransaction && last != nil:
			var p intrav1.TransactionRecord
			err = r.readFrame(kind, &p)
			records = append(records, d.decodeTransaction(&p, st))
		case kind == frameMarks:
			var p intrav1.StoredCommits
			err = r.readFrame(kind, &p)
			e := marksEntry{topic: storage.TopicUID(d.id(p.GetTopicUid()))}
			for _, c := range p.GetCommits() {
				e.marks, _ = e.marks.With(transaction.CommitFromProto(c))
			}
			st.marks.ReplaceOrInsert(e)
		default:
			if last != nil {
				st.transactions = transaction.NewTable(transaction.CommitFromProto(last), records)
			}
			return nil
		}
		if err != nil {
			return err
		}
	}
	return corrupt("transaction")
}
