package metadata

import (
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

// AddMisfits records partitioners that a key of a topic contradicts. It is idempotent.
type AddMisfits struct {
	Name string
	UID  storage.TopicUID
	// Partitions is the number of partitions with which the key was checked.
	Partitions int
	Misfits    partition.Misfits
}

func (c *AddMisfits) routingName() (string, bool) { return c.Name, true }

func (c *AddMisfits) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_AddMisfits{AddMisfits: &intrav1.AddMisfits{
		Name: c.Name, Uid: c.UID[:], Partitions: uint32(c.Partitions), Misfits: uint32(c.Misfits),
	}}
}

func (d *decoder) decodeAddMisfits(p *intrav1.AddMisfits) *AddMisfits {
	return &AddMisfits{
		Name: p.Name, UID: storage.TopicUID(d.id(p.Uid)), Partitions: int(p.Partitions),
		Misfits: partition.Misfits(p.Misfits),
	}
}

func (c *AddMisfits) apply(s *state) Result {
	t, refused := s.findActiveTopic(c.Name, c.UID)
	switch {
	case t == nil:
		return refused
	case c.Partitions < 2 || c.Misfits > partition.AllMisfits:
		return reject(OutcomeInvalid, "too few partitions, or an unknown partitioner")
	case c.Partitions != t.Partitions.Count: // the writer may have known more than the broker
		return reject(OutcomeConflict, "the number of partitions has changed")
	case c.Misfits&^t.Partitions.Misfits == 0:
		return topicResult(t, true)
	}
	next := *t
	next.MetaVersion++
	next.Partitions.Misfits |= c.Misfits
	s.put(&next)
	return topicResult(&next, false)
}

// FewestInUse returns the lowest number of partitions that a writer can still believe in.
func (t *Topic) FewestInUse(now storage.Time) int {
	if now < t.Partitions.ResizeTime.Add(placementLag) {
		return t.FewestPartitions()
	}
	return t.Partitions.Count
}
