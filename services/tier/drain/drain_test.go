package drain

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

func TestNoDrainEndsForSpaceWhileGivenUpFilesAreRemoved(t *testing.T) {
	inv.Covers(t, "INV-B8", "INV-B10")
	synctest.Test(t, func(t *testing.T) {
		shared, last := &metadata.Topic{Name: "shared"}, &metadata.Topic{Name: "last"}
		s := New(Deps{GiveUpReplicas: func(_ context.Context, t *metadata.Topic) (bool, error) {
			return t == shared, nil
		}})
		requireEnd := func(when string, topic *metadata.Topic, want bool) {
			if got, err := (&drain{Service: s}).freeSpace(t.Context(), topic); got != want || err != nil {
				t.Errorf("%s, the drain of %s must end: got %t and %v, want %t", when, topic.Name, got, err, want)
			}
		}
		requireEnd("with nothing to give up", last, true)
		requireEnd("while its replicas are given up", shared, false)
		<-time.After(removalTime - 1)
		requireEnd("before the files are removed", last, false)
		<-time.After(1)
		requireEnd("afterwards", last, true)
	})
}
