package quota

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func TestSplitsForConsumersLeaveHalfOfALimit(t *testing.T) {
	m := metadata.New(storage.CurrentLevel)
	uid := storage.TopicUID{1}
	for _, cmd := range []metadata.Command{
		&metadata.InitVnode{Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []metadata.Arc{{Last: ^uint64(0)}}},
		&metadata.CreateTopic{Nonce: metadata.Nonce{1}, UID: uid, Name: "orders", InitialRanges: 4, Time: 1},
	} {
		entry, err := metadata.Encode(cmd)
		if err != nil {
			t.Fatal(err)
		}
		if r, err := m.Apply(entry); err != nil || r.Outcome != metadata.OutcomeOK {
			t.Fatalf("%T: got %+v and %v, want success", cmd, r, err)
		}
	}
	st := access.Enforcing(access.Secret{1})
	for _, c := range []struct {
		limit       uint32
		stopsAtHalf bool
		want        error
	}{{10, true, nil}, {9, true, storage.ErrTooLarge}, {5, false, nil}, {4, false, storage.ErrTooLarge}} {
		user := &access.User{
			Name: "shop", Grants: access.Grants{{Action: access.Manage, Name: "orders"}},
			Limits: access.Limits{Ranges: c.limit},
		}
		split := Change{Topic: "orders", Replaced: []storage.RangeID{{Topic: uid}}, StopsAtHalf: c.stopsAtHalf}
		if got := split.check(&st, user, m.View().Topics); !errors.Is(got, c.want) {
			t.Errorf("a fifth range, with %+v: got %v", c, got)
		}
	}
}
