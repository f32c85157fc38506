package split

import (
	"fmt"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// drawCommand returns a command for a name that fits the oracle's current state.
func (s *sim) drawCommand(name string) metadata.Command {
	whole := s.oracle.View()
	for _, uid := range s.uids {
		switch t := whole.TopicByUID(uid); {
		case t == nil || t.Name != name || s.rng.IntN(2) == 0:
		case t.State == metadata.TopicDeleting:
			return &metadata.ForgetTopic{Name: name, UID: uid}
		case t.State == metadata.TopicImporting:
			return &metadata.FinishImport{TopicName: name, Topic: uid, Nonce: t.Nonce, Abort: s.rng.IntN(4) == 0}
		}
	}
	t, _ := whole.Topic(name)
	if t == nil {
		return s.drawCreation(name)
	}
	r := t.Owners()[0]
	switch n := s.rng.IntN(6); {
	case n == 0:
		return &metadata.DeleteTopic{Name: name, Nonce: s.nonce(), Time: 1}
	case n == 1:
		return &metadata.UpdateTopic{Name: name, UID: t.UID, Nonce: s.nonce(), ExpectVersion: t.MetaVersion,
			Labels: &map[string]string{"n": fmt.Sprint(s.counter)}}
	case n == 2:
		join := group.Change{Kind: group.Join, Time: 1, Member: group.MemberID(s.nonce()), SessionMS: 30_000,
			Start: []frontier.Position{{Range: r.ID, Slice: r.Slice}}}
		return &metadata.ChangeGroups{
			Changes: []metadata.GroupChange{{TopicName: name, Topic: t.UID, Group: "readers", Change: join}},
		}
	case r.Open == nil:
		return &metadata.OpenSegment{
			TopicName: name, Topic: t.UID, Range: r.ID, Seq: r.NextSegment, Base: r.SealedEnd.Next(), Nonce: s.nonce(),
			Replicas: []storage.BrokerID{simBroker}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
			Header: []byte{1}, Time: 1,
		}
	}
	return &metadata.SealSegment{
		TopicName: name, Topic: t.UID, Segment: r.Open.ID, Nonce: s.nonce(), End: storage.EndAfter(r.Open.Base, 3),
		DataBytes: 9, Holders: []storage.BrokerID{simBroker}, Time: 2, Reason: metadata.SealAge,
	}
}

func (s *sim) drawCreation(name string) metadata.Command {
	nonce := s.nonce()
	uid := storage.TopicUID(nonce)
	s.uids = append(s.uids, uid)
	if s.rng.IntN(4) > 0 {
		return &metadata.CreateTopic{Name: name, UID: uid, Nonce: nonce, InitialRanges: 1, Time: 1}
	}
	return &metadata.ImportTopic{
		Topic:  &metadata.Topic{Name: name, UID: uid, Nonce: nonce, InitialRanges: 1},
		Ranges: []*metadata.Range{{ID: storage.RangeID{Topic: uid}, State: metadata.RangeActive}},
	}
}
