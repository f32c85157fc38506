package offline

import (
	"crypto/rand"
	"errors"
	"io/fs"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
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
		"--dry-run":             {recoverFlags{plan: true}, false},
	} {
		if err := c.flags.checkLosses(plan); (err != nil) != c.refused {
			t.Errorf("%s: got %v, want a failure: %t", name, err, c.refused)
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
			t.Errorf("%s: got %v, want a failure: %t", name, err, c.refused)
		}
		if err := (&recoverFlags{partial: true}).checkLosses(plan); err != nil {
			t.Errorf("%s, with the flag: %v", name, err)
		}
	}
}

func TestRecoveryWithoutACopyNeedsTheConfiguration(t *testing.T) {
	plan := broker.Recovery{Replacement: &broker.Replacement{NoCopy: fs.ErrNotExist}}
	err := (&recoverFlags{data: "data", partial: true}).checkLosses(plan)
	if !errors.Is(err, storage.ErrDataDirRefused) {
		t.Error("--data is accepted, although it names no bucket")
	}
	if err := (&recoverFlags{config: "server.yaml", partial: true}).checkLosses(plan); err != nil {
		t.Error(err)
	}
}

func TestRecoveryOfASeparateRaftDirNeedsTheConfiguration(t *testing.T) {
	disks := machine.OSDisks{}
	for raftDir, isRefused := range map[string]bool{"": false, "raft": false, "groups": true, "/srv/raft": true} {
		data := t.TempDir()
		files, err := disks.OpenRoot(data)
		if err != nil {
			t.Fatal(err)
		}
		dir, err := datadir.Open(files, rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		_, err = dir.Update(func(m *datadir.Marker) { m.RaftDir = raftDir })
		if err := errors.Join(err, dir.Close(), files.Close()); err != nil {
			t.Fatal(err)
		}
		if _, err := recoverConfig(disks, "", data); errors.Is(err, storage.ErrDataDirRefused) != isRefused {
			t.Errorf("with the Raft directory %q: %v", raftDir, err)
		}
	}
}

func TestRecoveryPlanWarnsOfTornTransactions(t *testing.T) {
	describe := func(found restore.RecoveredTransactions) string {
		var out strings.Builder
		printChanges(&out, broker.Recovery{Merged: &restore.Merged{Transactions: found}})
		return out.String()
	}
	if got := describe(restore.RecoveredTransactions{}); strings.Contains(got, "transaction") {
		t.Errorf("got %q, want no mention of transactions", got)
	}
	got := describe(restore.RecoveredTransactions{
		HasStaging: true,
		Aborted:    []*transaction.Record{{ID: "a"}},
		Resumed: []*transaction.Record{{ID: "b", Unfinished: transaction.Unfinished{
			Targets:   []transaction.Target{{Name: "invoices"}},
			Positions: []transaction.Position{{Name: "orders", Group: "billing"}},
		}}},
		Topics: []restore.Transacted{
			{Topic: "invoices", Roles: topicconfig.Output},
			{Topic: "orders", Roles: topicconfig.Input, Groups: []string{"billing"}},
		},
	})
	for _, want := range []string{
		"will be aborted:\n  \"a\"\n", "publishing:\n  \"b\", topic invoices, group \"orders/billing\"\n",
		"topic invoices, written by transactions\n", `topic orders, with groups ["billing"]`, "are fenced",
		"may be torn or repeated",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("%q is missing from:\n%s", want, got)
		}
	}
}

func TestUncomparedRootBesideAShardWithAQuorumNeedsConsent(t *testing.T) {
	for name, c := range map[string]struct{ uncompared, quorum, accepted, warned, refused bool }{
		"a shard has a quorum": {uncompared: true, quorum: true, warned: true, refused: true},
		"accepted":             {uncompared: true, quorum: true, accepted: true, warned: true},
		"no shard has one":     {uncompared: true, accepted: true},
		"compared":             {quorum: true},
	} {
		plan := broker.Recovery{Merged: &restore.Merged{Metadata: recovery.Metadata{Root: &root.State{}}}}
		plan.Report = recovery.Report{
			Uncompared: c.uncompared, Recovered: []uint64{raft.RootShard},
			Groups: []recovery.Assignment{{Shard: raft.RootShard}, {Shard: raft.VnodeShard, Quorum: c.quorum}},
		}
		var out strings.Builder
		printRecoveryPlan(&out, plan, c.accepted)
		err := (&recoverFlags{uncompared: c.accepted}).checkLosses(plan)
		if (err != nil) != c.refused || strings.Contains(out.String(), "UNAVAILABLE") != c.warned {
			t.Errorf("%s: %v, after the plan\n%s", name, err, &out)
		}
	}
}
