package controlplane

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/tiering"
)

func TestChangeThatCannotBeHeldIsRefused(t *testing.T) {
	inv.Covers(t, "INV-F1", "INV-T12")
	t.Parallel()
	c, skewed := newNode(t).start(), Confirmation{ClockFault: "skew"}
	limit := func(n uint64) root.Settings { return root.Settings{RetentionMaxBytes: new(tiering.Max(n))} }
	if _, err := c.CreateTopic(t.Context(), NewTopic{Name: "t", DeletionProtection: true}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.UpdatePolicy(t.Context(),
		PolicyUpdate{Name: "p", Create: true, Settings: limit(1 << 30), Confirmation: skewed}); err != nil {
		t.Fatal(err)
	}
	for _, skewed.Confirmed = range []bool{false, true} {
		_, policyErr := c.UpdatePolicy(t.Context(), PolicyUpdate{Settings: limit(1 << 31), Confirmation: skewed})
		_, bindErr := c.UpdateTopic(t.Context(), TopicUpdate{Name: "t", Policy: new("p"), Confirmation: skewed})
		if (policyErr == nil) != skewed.Confirmed || (bindErr == nil) != skewed.Confirmed {
			t.Errorf("%+v: %v, and %v", skewed, policyErr, bindErr)
		}
	}
}
