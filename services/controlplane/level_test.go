package controlplane

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

func TestDowngradeWorksUntilFeatureLevelIsRaised(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M10", "INV-O8")
	n := newNode(t)
	n.cfg.SnapshotEntries = 10 // so that there are snapshots of each build
	var reported []storage.Level
	n.deps.SaveLevel = func(l storage.Level) error {
		reported = append(reported, l)
		return nil
	}
	adopt := &metadata.AdoptLevel{Level: storage.CurrentLevel}
	for i, name := range []string{"old", "new", "old-again", "new-again"} {
		n.deps.Level = []storage.Level{storage.FirstLevel, storage.CurrentLevel}[i%2]
		c := n.start()
		for _, of := range []string{"a-", "b-", "c-", "d-", "e-", "f-"} {
			n.create(c, of+name)
		}
		r, err := c.findShard(name)
		if err != nil {
			t.Fatal(err)
		}
		_, err = c.proposeVnode(t.Context(), r, adopt, storage.RangeID{})
		refused, ok := errors.AsType[*LevelError](err)
		if !ok || refused.Needs != storage.CurrentLevel || refused.Cluster != storage.FirstLevel ||
			!errors.Is(err, storage.ErrConflict) ||
			!strings.Contains(err.Error(), fmt.Sprintf("`malachi cluster level %d`", storage.CurrentLevel)) {
			t.Fatalf("%s: what only the newest level has is proposed at level 1: %v", name, err)
		}
		if _, level := c.Cluster(); level != storage.FirstLevel {
			t.Fatalf("%s: the cluster is at level %d", name, level)
		}
		_ = c.Close()
	}
	if !slices.Equal(reported, []storage.Level{1, 1, 1, 1}) {
		t.Fatalf("reported the levels %v", reported)
	}
	c := n.start()
	if err := c.RaiseLevel(t.Context(), storage.CurrentLevel+1); !errors.Is(err, storage.ErrConflict) ||
		!strings.Contains(err.Error(), c.id.Broker.String()) {
		t.Fatalf("the refusal does not name the broker that lacks the level: %v", err)
	}
	if err := c.RaiseLevel(t.Context(), storage.CurrentLevel); err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(reported[4:], []storage.Level{1, storage.CurrentLevel}) {
		t.Fatalf("levels reported when the raise command returned: %v", reported[4:])
	}
	made := n.create(c, "later")
	r, err := c.findShard("later")
	if err != nil {
		t.Fatal(err)
	}
	if l := r.view.Load().Level(); made == nil || l != storage.CurrentLevel {
		t.Fatalf("the vnode of a command decides it by the rules of level %d", l)
	}
	_ = c.Close()
	n.deps.Level = storage.FirstLevel
	n.refusedUnchanged(storage.ErrNewerFormat)
	n.deps.Level = storage.CurrentLevel
	c = n.start()
	if all, _, err := c.ListTopics(t.Context(), "", "", 100, nil); err != nil || len(all) != 25 {
		t.Fatalf("%d topics, %v", len(all), err)
	}
}

func TestPreviewRejectsSettingsAboveFeatureLevel(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	n.deps.Level = storage.FirstLevel
	_ = n.start().Close()
	n.deps.Level = storage.CurrentLevel
	c := n.start()
	ranges := 4
	for _, u := range []PolicyUpdate{
		{Name: "default", Settings: root.Settings{MaxRanges: &ranges}},
		{Name: "p", Create: true, Unset: []string{"max_ranges"}},
	} {
		if _, err := c.PreviewPolicy(t.Context(), u); !errors.As(err, new(*LevelError)) {
			t.Errorf("%v is previewed at level 1: %v", u, err)
		}
	}
	if _, err := c.PreviewPolicy(t.Context(), PolicyUpdate{Name: "p", Create: true}); err != nil {
		t.Error(err)
	}
}

func TestChangeThatCannotBeHeldIsRefused(t *testing.T) {
	inv.Covers(t, "INV-F1", "INV-T12")
	t.Parallel()
	for level, consent := range map[storage.Level]Consent{
		storage.LevelHolds - 1: {}, storage.LevelHolds: {ClockFault: "skew"},
	} {
		n := newNode(t)
		n.deps.Level = level
		c := n.start()
		limit := func(n uint64) root.Settings { return root.Settings{RetentionMaxBytes: new(tiering.Max(n))} }
		if _, err := c.CreateTopic(t.Context(), NewTopic{Name: "t", DeletionProtection: true}); err != nil {
			t.Fatal(err)
		}
		if _, err := c.UpdatePolicy(t.Context(),
			PolicyUpdate{Name: "p", Create: true, Settings: limit(1 << 30), Consent: consent}); err != nil {
			t.Fatal(err)
		}
		for _, consent.Confirmed = range []bool{false, true} {
			_, policyErr := c.UpdatePolicy(t.Context(), PolicyUpdate{Settings: limit(1 << 31), Consent: consent})
			_, bindErr := c.UpdateTopic(t.Context(), TopicUpdate{Name: "t", Policy: new("p"), Consent: consent})
			if (policyErr == nil) != consent.Confirmed || (bindErr == nil) != consent.Confirmed {
				t.Errorf("level %d, %+v: %v, and %v", level, consent, policyErr, bindErr)
			}
		}
	}
}
