package membership

import (
	"errors"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
)

// Record is the stored membership of a group in either protocol. The zero value stands for a group
// that is not stored.
type Record struct {
	// Record has no Members if Table is set, so use the methods below. Its Generation is then the
	// group's epoch.
	classic.Record
	// Table is nil unless the coordinator assigns the partitions.
	Table *consumer.Table
}

// CountMembers returns the number of members.
func (r Record) CountMembers() int {
	if r.Table != nil {
		return r.Table.CountMembers()
	}
	return len(r.Members)
}

// MeasureAsClassic returns the total size of the members, as those of a classic group.
func (r Record) MeasureAsClassic() (bytes int) {
	if r.Table != nil {
		return r.Table.MeasureAsClassic()
	}
	for _, m := range r.Members {
		bytes += m.Size()
	}
	return bytes
}

// ListConsumers returns the members that may read a topic.
func (r Record) ListConsumers(topic string) []classic.Consumer { return r.MapConsumers(topic)[topic] }

// MapConsumers is ListConsumers for several topics.
func (r Record) MapConsumers(topics ...string) map[string][]classic.Consumer {
	if r.Table != nil {
		return r.Table.MapConsumers(topics...)
	}
	return r.Record.MapConsumers(topics...)
}

// ListAssigned returns the topics of the members' assignments. It can repeat a topic.
func (r Record) ListAssigned() []string {
	if r.Table != nil {
		return r.Table.ListAssigned()
	}
	return r.Record.ListAssigned()
}

// CheckTransaction is classic.Record.CheckTransaction for a commit of some partitions. Producers
// know no consumer.ErrStaleEpoch, and get classic.ErrGeneration instead.
func (r Record) CheckTransaction(c classic.Caller, partitions consumer.Committed) error {
	isAnonymous := c.ID == "" && c.Instance == "" && c.Generation < 0
	if r.Table == nil || isAnonymous {
		return r.Record.CheckTransaction(c)
	}
	err := r.Table.CheckCommit(c, partitions)
	if errors.Is(err, consumer.ErrStaleEpoch) {
		return classic.ErrGeneration
	}
	return err
}

// AfterRecovery returns r as a cluster recovery leaves it: without members, in a later generation.
func (r Record) AfterRecovery() Record { return Record{Record: r.Record.AfterRecovery()} }
