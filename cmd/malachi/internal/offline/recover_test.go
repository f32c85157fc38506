package offline

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/restore"
)

func TestUncomparedRecoveryNeedsItsOwnFlag(t *testing.T) {
	inv.Covers(t, "INV-F4")
	plan := broker.Recovery{
		Report: recovery.Report{
			Uncompared: true,
		},
		Merged: &restore.Merged{Metadata: recovery.Metadata{Root: &root.State{}}},
	}
	for name, c := range map[string]struct {
		flags   recoverFlags
		refused bool
	}{
		"--yes":                 {recoverFlags{yes: true}, true},
		"--without-unreachable": {recoverFlags{partial: true}, true},
		"--without-comparing":   {recoverFlags{uncompared: true}, false},
		"--plan":                {recoverFlags{plan: true}, false},
	} {
		if err := c.flags.checkLosses(plan); (err != nil) != c.refused {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestRecoveryThatLosesTopicsNeedsAFlag(t *testing.T) {
	inv.Covers(t, "INV-Z5")
	refilled, bucket := recovery.Report{Refilled: []uint32{1}}, []string{"dir:/bucket"}
	for name, c := range map[string]struct {
		report           recovery.Report
		buckets          []string
		tiering, refused bool
	}{
		"nothing is missing":        {recovery.Report{}, nil, false, false},
		"the bucket has all topics": {refilled, bucket, true, false},
		"there is no bucket":        {refilled, nil, true, true},
		"a policy is not tiered":    {refilled, bucket, false, true},
		"it cannot be refilled":     {recovery.Report{Missing: []uint32{1}}, bucket, true, true},
	} {
		st := &root.State{Policies: []root.NamedPolicy{{Policy: root.Policy{Tiering: c.tiering}}}}
		plan := broker.Recovery{
			Report: c.report, Merged: &restore.Merged{Buckets: c.buckets, Metadata: recovery.Metadata{Root: st}},
		}
		if err := (&recoverFlags{}).checkLosses(plan); (err != nil) != c.refused {
			t.Errorf("%s: %v", name, err)
		}
		if err := (&recoverFlags{partial: true}).checkLosses(plan); err != nil {
			t.Errorf("%s, with the flag: %v", name, err)
		}
	}
}
