package tier_test

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

const formerURL, currentURL = "mem:/", "mem:/renamed"

// uploadAndCopy stops the brokers after an upload, and configures them with a copy of their bucket.
func uploadAndCopy(t *testing.T, w *World) *metadata.Topic {
	topic := w.CreateTopic("orders", 1)
	w.Seal(topic, 0, 1, BrokerA)
	w.StartAll()
	w.Await("the upload", w.Tiered)
	w.KillAll()
	w.Others, w.DefaultBucket = map[string]*memstore.Store{currentURL: CopyOf(t, w.Store)}, currentURL
	return topic
}

func expectUploadsAtCurrentURL(t *testing.T, w *World, topic *metadata.Topic) {
	t.Helper()
	w.Seal(topic, 0, 1, BrokerA)
	w.Await("the next upload", w.Tiered)
	if st := w.Brokers[BrokerA].Service.Status().Buckets; len(st) != 1 || st[0].URL != currentURL {
		t.Errorf("the buckets are %+v, want only %s", st, currentURL)
	}
}

func TestCopiedBucketIsFollowedWithoutWritingToTheOriginal(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := uploadAndCopy(t, w)
		before := writes(w.Store)
		w.DevBucket = currentURL
		w.StartAll()
		expectUploadsAtCurrentURL(t, w, topic)
		if writes(w.Store) != before {
			t.Error("the original was written to")
		}
	})
}

func TestCopyThatLacksAnObjectIsStillFollowed(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := uploadAndCopy(t, w)
		sealed := w.Topic(topic.UID).Ranges()[0].Sealed[0]
		missing := tiering.Name{Segment: sealed.ID, Base: sealed.Base, Attempt: 1}.Key(ClusterID)
		w.Others[currentURL], w.DevBucket = CopyOf(t, w.Store, missing), currentURL
		before := writes(w.Store)
		w.StartAll()
		Pass(time.Minute)
		if st := w.CachedState(); st.TieringPaused || writes(w.Store) != before {
			t.Errorf("paused: %t, buckets: %+v; want no pause, and no write to the original",
				st.TieringPaused, st.Buckets)
		}
	})
}

func TestCopyWithoutItsClaimNeverWritesToTheOriginal(t *testing.T) {
	for fault, wantFollowed := range map[string]bool{"no bucket": true, "no claim": true, "an empty claim": false} {
		t.Run(fault, func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				uploadAndCopy(t, w)
				claim := w.CachedState().Claim(formerURL).Key(ClusterID)
				copied := CopyOf(t, w.Store, claim)
				switch fault {
				case "no bucket":
					copied = memstore.New(memstore.Config{})
				case "an empty claim":
					_, err := copied.Put(t.Context(), claim, objectstore.ContentOf(nil), objectstore.PutOptions{})
					must(t, err)
				}
				w.Others[currentURL], w.DevBucket, w.OriginalBucket = copied, currentURL, formerURL
				before := writes(w.Store)
				w.StartAll()
				Pass(10 * time.Minute)
				isFollowed := w.CachedState().Location(formerURL).URL == currentURL
				isReady := w.Brokers[BrokerA].Service.HasLocatedBucket()
				if writes(w.Store) != before || isFollowed != wantFollowed || isReady != isFollowed {
					t.Errorf("wrote to the original: %t, followed: %t, ready: %t",
						writes(w.Store) != before, isFollowed, isReady)
				}
			})
		})
	}
}

func TestFollowingABucketKeepsAnOperatorsPause(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		uploadAndCopy(t, w)
		must(t, w.PauseTiering(t.Context(), true))
		w.DevBucket = currentURL
		w.StartAll()
		Pass(time.Minute)
		if st := w.CachedState(); !st.TieringPaused || st.Location(formerURL).URL != currentURL {
			t.Errorf("paused: %t, buckets: %+v; want a pause and a move", st.TieringPaused, st.Buckets)
		}
	})
}

func TestUnrelatedBucketIsNotFollowed(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		uploadAndCopy(t, w)
		w.Others[currentURL], w.DevBucket = memstore.New(memstore.Config{}), currentURL
		w.StartAll()
		Pass(time.Minute)
		st := w.CachedState()
		if st.TieringVersion != 0 || !w.Brokers[BrokerA].Service.HasLocatedBucket() {
			t.Errorf("tiering version %d, buckets %+v; want no pause and no move", st.TieringVersion, st.Buckets)
		}
	})
}

// Brokers that start with the new URL before the move is recorded make it an alias of the old one.
func TestBucketMovesToItsAlias(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := uploadAndCopy(t, w)
		w.Store = w.Others[currentURL] // the old URL is a link to the new one
		w.StartAll()
		Pass(time.Minute)
		must(t, w.PauseTiering(t.Context(), true))
		moved, err := w.Brokers[BrokerB].Service.MoveBucket(t.Context(), tier.Move{From: formerURL, To: currentURL})
		if err != nil || !moved.Done {
			t.Fatalf("the move returned %+v, %v", moved, err)
		}
		must(t, w.PauseTiering(t.Context(), false))
		Pass(time.Minute)
		expectUploadsAtCurrentURL(t, w, topic)
	})
}
