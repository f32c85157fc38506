package tier

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// The manifest stays even after the topic's first segment is deleted.
func TestLiveTopicKeepsItsManifest(t *testing.T) {
	inv.Covers(t, "INV-T15")
	first := func(w *world, topic *metadata.Topic) *metadata.Range { return w.record(topic.UID).Ranges()[0] }
	for name, lose := range map[string]func(w *world, topic *metadata.Topic){
		"forgotten": func(w *world, topic *metadata.Topic) {
			w.seal(topic, 0, 2, brokerA)
			w.must(&metadata.AdvanceStart{
				TopicName: topic.Name, Topic: topic.UID, Range: first(w, topic).ID,
				Start: first(w, topic).SealedEnd.Next(), Time: 1,
			})
			w.must(&metadata.ForgetSegments{
				TopicName: topic.Name, Topic: topic.UID, Range: first(w, topic).ID, BeforeSeq: 1,
			})
		},
		"before the start": func(w *world, topic *metadata.Topic) {
			w.seal(topic, 0, 2, brokerA)
			w.must(&metadata.AdvanceStart{
				TopicName: topic.Name, Topic: topic.UID, Range: first(w, topic).ID,
				Start: first(w, topic).SealedEnd.Next(), Time: storage.Time(time.Now().UnixNano()),
			})
		},
		"abandoned": func(w *world, topic *metadata.Topic) {
			id := storage.SegmentID{Range: first(w, topic).ID}
			w.must(&metadata.OpenSegment{
				TopicName: topic.Name, Topic: topic.UID, Range: id.Range, Nonce: w.nonce(),
				Replicas: []storage.BrokerID{brokerA}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
				Header: []byte("header"), Time: 1,
			})
			w.must(&metadata.SealSegment{
				TopicName: topic.Name, Topic: topic.UID, Segment: id, Nonce: w.nonce(),
				Votes: []storage.BrokerID{brokerA}, Time: 1, Reason: metadata.SealAge,
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T, w *world) {
				topic := w.topic("orders", 1)
				lose(w, topic)
				w.seal(topic, 0, 2, brokerA)
				w.startAll()
				w.await("all in the bucket", w.tiered)
				for range 24 {
					pass(10 * time.Minute)
					newest(t, w.store, topic.UID)
				}
			})
		})
	}
}
