package tier_test

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
)

// The manifest stays even after the topic's first segment is deleted.
func TestLiveTopicKeepsItsManifest(t *testing.T) {
	inv.Covers(t, "INV-T15")
	first := func(w *World, topic *metadata.Topic) *metadata.Range { return w.Topic(topic.UID).Ranges()[0] }
	for name, lose := range map[string]func(w *World, topic *metadata.Topic){
		"forgotten": func(w *World, topic *metadata.Topic) {
			w.Seal(topic, 0, 2, BrokerA)
			w.MustApply(&metadata.AdvanceStart{
				TopicName: topic.Name, Topic: topic.UID, Range: first(w, topic).ID,
				Start: first(w, topic).SealedEnd.Next(), Time: 1,
			})
			w.MustApply(&metadata.ForgetSegments{
				TopicName: topic.Name, Topic: topic.UID, Range: first(w, topic).ID, BeforeSeq: 1,
			})
		},
		"before the start": func(w *World, topic *metadata.Topic) {
			w.Seal(topic, 0, 2, BrokerA)
			w.MustApply(&metadata.AdvanceStart{
				TopicName: topic.Name, Topic: topic.UID, Range: first(w, topic).ID,
				Start: first(w, topic).SealedEnd.Next(), Time: storage.Time(time.Now().UnixNano()),
			})
		},
		"abandoned": func(w *World, topic *metadata.Topic) {
			id := storage.SegmentID{Range: first(w, topic).ID}
			w.MustApply(&metadata.OpenSegment{
				TopicName: topic.Name, Topic: topic.UID, Range: id.Range, Nonce: w.NextNonce(),
				Replicas: []storage.BrokerID{BrokerA}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
				Header: []byte("header"), Time: 1,
			})
			w.MustApply(&metadata.SealSegment{
				TopicName: topic.Name, Topic: topic.UID, Segment: id, Nonce: w.NextNonce(),
				Holders: []storage.BrokerID{BrokerA}, Time: 1, Reason: metadata.SealAge,
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				topic := w.CreateTopic("orders", 1)
				lose(w, topic)
				w.Seal(topic, 0, 2, BrokerA)
				w.StartAll()
				w.Await("all in the bucket", w.Tiered)
				for range 24 {
					Pass(10 * time.Minute)
					newest(t, w.Store, topic.UID)
				}
			})
		})
	}
}
