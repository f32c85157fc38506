package model

import (
	"maps"
	"slices"
)

// Flush records that the bucket has all records.
func (c *Cluster) Flush() {
	for _, t := range c.Topics {
		for _, r := range t.records {
			r.flushed = true
			if r.sealed.IsZero() && !r.pending && t.HasPolicy() {
				r.sealed = c.now()
			}
		}
	}
}

// MarkUploaded records that the bucket has the record.
func (r *Record) MarkUploaded() { r.flushed = true }

// CountUnflushed returns the number of records that the bucket may lack.
func (t *Topic) CountUnflushed() (n uint64) {
	for _, r := range t.records {
		if !r.flushed {
			n++
		}
	}
	return n
}

// Lose takes back a record of which no intact copy remains.
func (t *Topic) Lose(r *Record) {
	t.Refuse(r)
	t.damaged = true
}

// AllowLossGaps permits gaps that report a possible loss. No record may be missing for that reason.
func (t *Topic) AllowLossGaps() { t.damaged = true }

// LoseDisks permits the loss of the records since the last Flush. The next Consumer of each topic
// decides which of them have survived. Those that a surviving disk holds must be there, or else be
// passed to CheckSalvaged.
func (c *Cluster) LoseDisks(survives func(*Record) bool) {
	for _, t := range c.Topics {
		t.damaged = true
		t.permitRemovals()
		if !t.HasPolicy() { // a flush leaves it out
			t.AllowEarlierPositions()
		}
		for _, r := range t.records {
			r.atRisk = !r.flushed
			r.rescued = r.atRisk && survives(r)
		}
	}
}

// AllowEarlierPositions permits each group to continue at any position that it has ever had, as
// when a restore finds an outdated backup.
func (t *Topic) AllowEarlierPositions() {
	t.Rewind(Group, true)
	t.Rewind(KafkaGroup, true)
	t.AllowDeletedGroups()
}

// AllowDeletedGroups permits the return of a deleted group from its backup in a former bucket.
func (t *Topic) AllowDeletedGroups() {
	for _, reader := range []Reader{Group, KafkaGroup} {
		all := maps.Clone(t.received[reader])
		maps.Copy(all, t.positions[reader])
		t.positions[reader] = all
	}
}

// Restore records that the topics are in a new cluster, which knows no deleted ones.
func (c *Cluster) Restore() {
	for _, t := range c.Topics {
		t.floor = 0
	}
}

// dropLost forgets the records at risk that a consumer has not returned. A lost record supersedes
// nothing, so the last one that remains of its key must be there.
func (t *Topic) dropLost(returned map[int]bool) {
	last := map[string]*Record{}
	defer func() {
		for _, r := range last {
			if r != nil && r.outdated && r.fate == may {
				r.fate, r.cleaned, r.outdated = must, false, false
			}
		}
	}()
	t.records = slices.DeleteFunc(t.records, func(r *Record) bool {
		lost := r.atRisk && !returned[r.ID]
		if !lost {
			last[r.Key] = r
		} else if r.fate != must && !r.outdated { // it may have survived, and superseded the others first
			last[r.Key] = nil
		}
		if _, passed := t.positions[Cursor][r.ID]; lost && passed && r.fate == must {
			t.owesLoss = true
		}
		if lost && r.rescued && r.fate == must && t.Keeps().HasNoLimit() {
			t.leftOut = append(t.leftOut, r)
		}
		return lost
	})
}

// LeftOut returns the records that a survivor must have saved.
func (t *Topic) LeftOut() []*Record { return t.leftOut }

// CheckSalvaged checks that a salvage has returned each record of LeftOut once.
func (t *Topic) CheckSalvaged(salvaged []Seen) error {
	for _, r := range t.leftOut {
		copies := slices.DeleteFunc(slices.Clone(salvaged), func(s Seen) bool { return s.Value != r.Value })
		if len(copies) != 1 {
			return Violate("salvage", "record %d of %s was salvaged %d times", r.ID, t.Name, len(copies))
		}
	}
	t.leftOut = nil
	return nil
}

// Undelete records that the topic was deleted and undeleted. It may lack only the given records
// (INV-B4). Its groups and its cursor continue (INV-B11). It keeps its Kafka offsets after a
// complete drain (INV-B9), and otherwise they are all new.
func (t *Topic) Undelete(unflushed []*Record, drained bool) {
	for _, r := range unflushed {
		r.atRisk, t.damaged = true, true
	}
	if !drained {
		for at := range t.offsets {
			t.floor = max(t.floor, at.Offset+1)
		}
		t.Renumber()
	}
	t.CompleteTrims()
}
