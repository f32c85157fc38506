package groups

import (
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/storage"
)

// occupancy tracks which consumer groups have members, so that session checks skip the others. It
// belongs to one goroutine.
type occupancy struct {
	records  Records
	queue    *workqueue.Queue
	byKey    map[storage.TopicUID]metadata.GroupID // all groups, by watch key
	occupied map[metadata.GroupID]bool             // a superset, until the next listLed
}

// newOccupancy returns a tracker whose queue the caller must close.
func newOccupancy(records Records) *occupancy {
	return &occupancy{records: records, queue: workqueue.NewQueue(records.WatchGroups(), 0)}
}

// listLed returns the groups with members that this broker coordinates.
func (o *occupancy) listLed() (out []controlplane.NamedGroup) {
	o.applyChanges()
	for id := range o.occupied {
		v, known := o.records.VnodeOfTopic(id.Topic)
		if known && !o.records.Leader(v) {
			continue
		}
		g := o.records.CachedGroup(id)
		t, ok := o.records.CachedTopicByUID(id.Topic) // second, so that it has every range that g names
		if g == nil || !ok || len(g.Members) == 0 {
			delete(o.occupied, id)
		} else if known {
			out = append(out, controlplane.NamedGroup{Name: id.Name, Topic: t, Group: g})
		}
	}
	return out
}

func (o *occupancy) applyChanges() {
	changes := o.queue.Take(nil)
	for _, key := range changes.Topics {
		if id, known := o.byKey[key]; known {
			o.occupied[id] = true
		} else {
			changes.All = true // a key does not tell the name of a new group
		}
	}
	if !changes.All {
		return
	}
	o.byKey, o.occupied = map[storage.TopicUID]metadata.GroupID{}, map[metadata.GroupID]bool{}
	for _, v := range o.records.Vnodes() {
		o.records.CachedGroups(v, func(g controlplane.NamedGroup) bool {
			id := metadata.GroupID{Topic: g.Topic.UID, Name: g.Name}
			o.byKey[id.Key()] = id
			if len(g.Members) > 0 {
				o.occupied[id] = true
			}
			return true
		})
	}
}
