package restore

import (
	"cmp"
	"slices"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// TornAdvice accompanies a restore plan with a topic that transactions have used. It is for the
// sources and clients that know no watermarks.
const TornAdvice = "Transactions may be torn, unless their writers were stopped before the source's last " +
	"`malachi tiering flush`. Each range ends at its own last upload, so a transaction can be in one topic and " +
	"missing from another, and a group can be ahead of its output. Before you start the applications, use " +
	"`malachi group reset TOPIC GROUP --to TIME` to return each of their groups to where it stood at the oldest " +
	"last upload of these topics: subtract the lag that it had then. Output after that position is written again. " +
	"Kafka Streams needs an application reset instead."

// Transacted is a topic that transactions have used.
type Transacted struct {
	Topic string
	Roles topicconfig.Roles
	// Groups names its consumer groups if it has the role Input. The metadata does not say which of
	// them transactions have used.
	Groups []string
}

// Transacted describes how transactions have used the topic. Roles is zero if none has.
func (t *Topic) Transacted() Transacted {
	out := Transacted{Topic: t.State.Name, Roles: t.State.Transactions}
	if out.Roles.Has(topicconfig.Input) {
		for _, g := range t.Groups {
			out.Groups = append(out.Groups, g.Name)
		}
	}
	return out
}

// findRoles returns the roles that a topic's objects show. A lagging copy can receive a part of
// the first transaction before any manifest or watermark with its role (INV-B3). Listed objects
// need no check, because a topic gets its role before the records.
func findRoles(in Input) (roles topicconfig.Roles) {
	for _, o := range in.Unlisted {
		if o.Transactional {
			roles |= topicconfig.Output
		}
	}
	if len(in.Groups) > 0 && in.Groups[0].Transactional {
		roles |= topicconfig.Input
	}
	return roles
}

// FindOldestUpload returns the time until which all ranges were uploaded: the oldest among the seal
// times of their last objects. It leaves out the ranges that a split or merge has ended, unless
// their last segment is missing. A range without objects counts from its parents' last upload, or
// from the topic's creation.
func (t *Topic) FindOldestUpload() (oldest storage.Time) {
	known := map[storage.RangeID]storage.Time{}
	var findLast func(*manifest.Range) storage.Time
	findLast = func(r *manifest.Range) storage.Time {
		if at, ok := known[r.ID]; ok {
			return at
		}
		at := t.State.CreateTime
		for _, p := range r.Parents {
			at = max(at, findLast(t.State.Range(p.Range)))
		}
		for _, s := range r.Segments {
			if s.Object != nil || s.Folded != nil {
				at = max(at, s.SealTime)
			}
		}
		known[r.ID] = at
		return at
	}
	for i := range t.State.Ranges { // the active ones are the empty successors of this restore
		r := &t.State.Ranges[i]
		if !r.State.HasFinalEnd() || slices.ContainsFunc(t.Holes, func(h Hole) bool {
			return h.Range.Timeline == r.ID.Timeline && h.Range.Seq == r.ID.Seq && h.To == r.SealedEnd
		}) {
			oldest = min(cmp.Or(oldest, findLast(r)), findLast(r))
		}
	}
	return oldest
}

// RecoveredTransactions is how a cluster recovery affects transactions.
type RecoveredTransactions struct {
	// HasStaging is set if the shard of the staging topic is recovered. All Kafka producers with a
	// transactional ID are then fenced.
	HasStaging bool
	// Aborted were open, and Resumed are committing. Both are by ID, and read-only.
	Aborted, Resumed []*transaction.Record
	// Topics are those in the recovered shards, by name.
	Topics []Transacted
}

// add describes the recovery of one shard. See transaction.Table.AfterRecovery for the rules.
func (out *RecoveredTransactions) add(before, after *metadata.View) {
	for r := range before.Transactions().Unfinished("") {
		if r.State == transaction.Committing {
			out.Resumed = append(out.Resumed, r)
		} else {
			out.Aborted = append(out.Aborted, r)
		}
	}
	for t := range after.Topics {
		out.HasStaging = out.HasStaging || t.IsStaging()
		if t.Transactions == 0 {
			continue
		}
		used := Transacted{Topic: t.Name, Roles: t.Transactions}
		if used.Roles.Has(topicconfig.Input) {
			after.GroupsOf(t.UID, "", "", func(name string, _ *group.Group) bool {
				used.Groups = append(used.Groups, name)
				return true
			})
		}
		out.Topics = append(out.Topics, used)
	}
	slices.SortFunc(out.Topics, func(a, b Transacted) int { return cmp.Compare(a.Topic, b.Topic) })
}
