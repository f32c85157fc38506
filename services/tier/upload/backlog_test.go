package upload

import (
	"encoding/binary"
	"strconv"
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

type bareRoot struct{ topics.ControlPlane }

func (bareRoot) CachedState() *root.State { return &root.State{} }

// BenchmarkBacklog scans a topic whose segments all wait for upload. The cost must be linear.
func BenchmarkBacklog(b *testing.B) {
	m, uid, set, count := metadata.New(storage.CurrentLevel), storage.TopicUID{1}, []storage.BrokerID{1}, uint64(0)
	nonce := func() (n metadata.Nonce) { count++; binary.BigEndian.PutUint64(n[:], count); return n }
	must := func(c metadata.Command) metadata.Result {
		raw, _ := metadata.Encode(c)
		r, err := m.Apply(raw)
		if err != nil || r.Outcome != metadata.OutcomeOK {
			b.Fatal(err, r)
		}
		return r
	}
	must(&metadata.InitVnode{Cluster: storage.ClusterID{7}, RingVersion: 1, Arcs: []metadata.Arc{{Last: ^uint64(0)}}})
	must(&metadata.CreateTopic{Nonce: nonce(), UID: uid, Name: "t", InitialRanges: 16, Time: 1})
	s := New(Deps{
		Disk: struct{ Disk }{},
		Topics: &topics.View{
			ControlPlane: bareRoot{}, Self: 1, Bucket: "mem:/", ClockFault: func() string { return "" },
			PolicyOf: func(*metadata.Topic) tiering.Policy { return tiering.Policy{Resolved: true, Tiering: true} },
		},
	})
	i := 0
	for _, n := range []int{9_900, 99_000} {
		for ; i < n; i++ {
			r := m.View().TopicByUID(uid).Owners()[i%16]
			seg := must(&metadata.OpenSegment{
				TopicName: "t", Topic: uid, Range: r.ID, Seq: r.NextSegment, Base: r.SealedEnd.Next(), Nonce: nonce(),
				Replicas: set, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Time: 1,
			}).Segment
			must(&metadata.SealSegment{
				TopicName: "t", Topic: uid, Segment: seg.ID, Nonce: nonce(), End: storage.EndAfter(seg.Base, 1),
				DataBytes: 9, Digest: 1, Votes: set, Time: storage.Time(i + 1), Reason: metadata.SealAge,
			})
		}
		top := m.View().TopicByUID(uid)
		b.Run(strconv.Itoa(n), func(b *testing.B) {
			for b.Loop() {
				s.refreshQueue(top)
			}
			if queued := len(s.queue.wanted[uid]); queued != n {
				b.Fatalf("%d of %d segments are queued", queued, n)
			}
		})
	}
}
