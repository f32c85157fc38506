package groups

import (
	"encoding/binary"
	"slices"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/serving"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// chooseServer returns the broker that should serve the member, or 0 for any. It depends on the
// assignment, and not on the ranges of one page, which vary.
func (m *member) chooseServer(t *metadata.Topic) storage.BrokerID {
	if t != m.topic { // it has changed during the poll
		return m.computeServer(t)
	}
	known := m.recall()
	if known.server == nil {
		known.server = new(m.computeServer(t))
	}
	return *known.server
}

func (m *member) computeServer(t *metadata.Topic) storage.BrokerID {
	// Most members of a large group have one range, and need not look at the others.
	if own := listConsumers(t, m.group, []group.Member{m.info})[0]; !own.HasChoice() {
		return own.Choose()
	}
	index := slices.IndexFunc(m.group.Members, func(other group.Member) bool { return other.ID == m.id })
	return serving.ChooseInGroup(listConsumers(t, m.group, m.group.Members))[index]
}

// listConsumers describes some members of a group.
func listConsumers(t *metadata.Topic, g *group.Group, members []group.Member) []serving.Consumer {
	consumers := make([]serving.Consumer, len(members))
	byID := make(map[group.MemberID]*serving.Consumer, len(members))
	for i, m := range members {
		consumers[i].Seed = binary.LittleEndian.Uint64(m.ID[:])
		byID[m.ID] = &consumers[i]
	}
	for _, p := range g.Positions {
		owner := byID[p.Owner]
		if owner == nil {
			continue
		}
		if r := t.Range(p.Range); r != nil && r.Open != nil {
			owner.Ranges = append(owner.Ranges, serving.Range{ID: r.ID, Primary: r.Open.Primary()})
		}
	}
	return consumers
}
