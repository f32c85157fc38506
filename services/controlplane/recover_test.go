package controlplane

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// recovered runs a recovery on a stopped broker.
func (p *peer) recovered(lost []storage.BrokerID, agree bool, all ...recovery.Position) (recovery.Report, error) {
	p.boot++
	return Recover(p.cl.t.Context(), p.cfg, p.new, Deps{}, recovery.Request{
		Lost: lost, Positions: all, Boot: p.boot, Decide: func(recovery.Report) bool { return agree },
		Rebuild: markRebuilt,
	})
}

// readPositions returns the positions of several survivors.
func (cl *cluster) readPositions(lost []storage.BrokerID, left ...*peer) (positions []recovery.Position) {
	cl.t.Helper()
	for _, p := range left {
		plan, err := p.recovered(lost, false)
		if (err != nil && !errors.Is(err, recovery.ErrNotCompared)) || !plan.Uncompared ||
			plan.Position.Groups[0].Entry == 0 {
			cl.t.Fatalf("without the other positions: %+v, %v", plan, err)
		}
		positions = append(positions, plan.Position)
	}
	return positions
}

// markRebuilt makes a change outside the log that every replica must receive.
func markRebuilt(r recovery.Report) (recovery.Metadata, error) {
	st := *r.Metadata.Root
	st.TieringVersion = 77
	return recovery.Metadata{Root: &st}, nil
}

func TestRecoverFromOneSurvivingVoter(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M14")
	cl := three(t)
	topics := map[string]storage.TopicUID{}
	for i := range 100 { // from all, so that each leads some of the groups and follows in others
		name := fmt.Sprintf("topic-%d", i)
		topics[name] = cl.nodes[i%3].create(name).UID
	}
	cl.agree(topics) // a command commits on two of three, so the survivor may lag
	left, dead := cl.nodes[1], []*peer{cl.nodes[0], cl.nodes[2]}
	for _, p := range cl.nodes {
		p.kill()
	}
	before, err := os.ReadDir(filepath.Dir(left.cfg.Dir))
	if err != nil {
		t.Fatal(err)
	}
	plan, err := left.recovered(nil, false)
	if err != nil || len(plan.Recovered) != 5 || plan.Topics != 100 || len(plan.GivenUp) != 2 || len(plan.Left) != 1 ||
		plan.Backup != "" {
		t.Fatalf("got %+v, %v; want 5 in Recovered, Topics 100, 2 in GivenUp, 1 in Left and no Backup", plan, err)
	}
	after, err := os.ReadDir(filepath.Dir(left.cfg.Dir))
	if err != nil || len(after) != len(before) {
		t.Fatalf("a plan has left something: %v, %v", after, err)
	}
	if _, err := left.openAlone(t); !errors.Is(err, storage.ErrUnavailable) {
		t.Fatalf("a plan has changed something: %v", err)
	}
	if _, err := left.recovered([]storage.BrokerID{dead[0].id}, true); !errors.Is(err, storage.ErrConflict) {
		t.Fatalf("with two of three left: %v", err)
	}
	if _, err := left.recovered([]storage.BrokerID{left.id}, true); !errors.Is(err, storage.ErrInvalid) {
		t.Fatalf("without itself: %v", err)
	}
	done, err := left.recovered(nil, true)
	if err != nil || done.Backup == "" {
		t.Fatalf("got %+v, %v; want Backup set", done, err)
	}
	if _, err := os.Stat(filepath.Join(done.Backup, raft.IdentityFile)); err != nil {
		t.Fatalf("what was there before is gone: %v", err)
	}
	cl.start(left)
	cl.settled(1, 0)
	cl.agree(topics)
	topics["alone"] = left.create("alone").UID
	for _, p := range dead {
		p.insists = true
		if err := p.start(); !errors.Is(err, storage.ErrDataDirRefused) {
			t.Fatalf("a broker that was given up: %v", err)
		}
	}
	cl.set(func() { cl.nodes, cl.gone = []*peer{left}, 2 })
	for range 2 { // new disks
		cl.start(cl.add())
	}
	cl.settled(3, 0)
	topics["three"] = cl.nodes[2].create("three").UID
	cl.agree(topics)
	if st := left.cp.CachedState(); !st.WasDeclaredLost(dead[0].id) || !st.WasDeclaredLost(dead[1].id) ||
		len(st.Brokers) != 3 {
		t.Fatalf("got %+v, want 3 brokers, of which the two dead ones are declared lost", st.Brokers)
	}
}

// A script may run the command on every survivor, and an operator may compare them afterwards.
func TestRecoverWithoutPositionsRecoversEachGroupOnce(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M14")
	cl := newCluster(t)
	for range 5 {
		cl.start(cl.add())
	}
	cl.settled(3, 2)
	topics := map[string]storage.TopicUID{"before": cl.nodes[0].create("before").UID}
	cl.agree(topics)
	lost := cl.nodes[0].cp.RaftGroups()[0].Voters[:2]
	var left []*peer
	for _, p := range cl.nodes {
		p.kill()
		if !slices.Contains(lost, p.id) {
			left = append(left, p)
		}
	}
	recovered := map[uint64]int{}
	var positions []recovery.Position
	for _, p := range left {
		done, err := p.recovered(lost, true)
		if idle := len(done.Recovered) == 0; !done.Uncompared || errors.Is(err, storage.ErrConflict) != idle ||
			(err != nil && !idle) {
			t.Fatalf("got %+v, %v; want an uncompared recovery, with a conflict: %t", done, err, idle)
		}
		for _, shard := range done.Recovered {
			recovered[shard]++
		}
		again, _ := p.recovered(lost, false)
		if again.Position.Groups[0].Sole != slices.Contains(done.Recovered, raft.RootShard) {
			t.Errorf("position %+v after recovering %v", again.Position, done.Recovered)
		}
		positions = append(positions, again.Position)
	}
	for _, p := range left {
		if done, err := p.recovered(lost, true, positions...); !errors.Is(err, storage.ErrConflict) {
			t.Fatalf("a second recovery: %+v, %v", done, err)
		}
	}
	for shard, n := range recovered {
		if n != 1 {
			t.Fatalf("group %d was recovered %d times", shard, n)
		}
	}
	cl.set(func() { cl.nodes, cl.gone = left, 2 })
	for _, p := range left {
		cl.start(p)
	}
	cl.settled(3, 0)
	cl.agree(topics)
}

func TestRecoverFromNonVoter(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M14")
	cl := newCluster(t)
	for range 5 {
		cl.start(cl.add())
	}
	cl.settled(3, 2)
	topics := map[string]storage.TopicUID{}
	for i := range 20 {
		name := fmt.Sprintf("topic-%d", i)
		topics[name] = cl.nodes[i%5].create(name).UID
	}
	cl.agree(topics)
	var lost []storage.BrokerID
	var left []*peer
	voting := cl.nodes[0].cp.RaftGroups()[0].Voters
	for _, p := range cl.nodes {
		p.kill()
		if slices.Contains(voting, p.id) {
			lost = append(lost, p.id)
		} else {
			left = append(left, p)
		}
	}
	if _, err := left[0].recovered(nil, true); !errors.Is(err, storage.ErrConflict) &&
		!errors.Is(err, storage.ErrInvalid) {
		t.Fatalf("without a word of which disks are lost: %v", err)
	}
	// The groups are divided, because each survivor learns that the other is ahead in every
	// second.
	positions := cl.readPositions(lost, left...)
	for i, p := range left {
		other := positions[1-i]
		other.Groups = slices.Clone(other.Groups)
		for k := range other.Groups {
			other.Groups[k].Term = []uint64{0, 1 << 20}[(i+k)%2]
		}
		if done, err := p.recovered(lost, true, positions[i], other); err != nil || len(done.Followed) != 3-i {
			t.Fatalf("got %+v, %v; want %d followed groups", done, err, 3-i)
		}
	}
	cl.set(func() { cl.nodes, cl.gone = left, 3 })
	cl.start(left...)
	cl.settled(1, 1)
	topics["after"] = left[1].create("after").UID
	if st, err := left[1].cp.ReadState(t.Context()); err != nil || st.TieringVersion != 77 {
		t.Fatalf("the other remaining broker lacks the rebuilt state: %+v, %v", st, err)
	}
	cl.agree(topics)
	cl.start(cl.add())
	cl.settled(3, 0)
	cl.agree(topics)
}

// The only surviving voter of the root group was offline while topics were created.
func TestRecoverUsesTheMostCurrentSurvivor(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-Z5", "INV-M14")
	cl := three(t)
	cl.start(cl.add(), cl.add())
	cl.settled(3, 2)
	topics := map[string]storage.TopicUID{"before": cl.nodes[0].create("before").UID}
	cl.agree(topics)
	stale, dead, current := cl.nodes[0], cl.nodes[1:3], cl.nodes[3:]
	stale.kill()
	for i := range 12 {
		name := fmt.Sprintf("missed-%d", i)
		topics[name] = dead[0].create(name).UID
	}
	cl.agree(topics)
	for _, p := range cl.nodes[1:] {
		p.kill()
	}
	left := []*peer{stale, current[0], current[1]}
	lost := []storage.BrokerID{dead[0].id, dead[1].id}
	positions, recovered := cl.readPositions(lost, left...), 0
	for _, p := range left {
		done, err := p.recovered(lost, true, positions...)
		if err != nil || (done.Backup != "") != (len(done.Recovered) > 0) {
			t.Fatalf("got %+v, %v; want a backup only if a group was recovered", done, err)
		}
		recovered += len(done.Recovered)
	}
	if recovered != 5 {
		t.Fatalf("5 groups were recovered %d times", recovered)
	}
	cl.set(func() { cl.nodes, cl.gone = left, 2 })
	cl.start(left...)
	cl.settled(3, 0)
	cl.agree(topics)
}

func TestRecoverNothing(t *testing.T) {
	t.Parallel()
	cl := newCluster(t)
	cl.start(cl.add())
	only := cl.nodes[0]
	if _, err := only.recovered(nil, true); !errors.Is(err, storage.ErrDataDirRefused) {
		t.Fatalf("a broker that runs: %v", err)
	}
	only.kill()
	if _, err := only.recovered(nil, true); !errors.Is(err, storage.ErrConflict) {
		t.Fatalf("a cluster of one: %v", err)
	}
	only.cfg.Dir = filepath.Join(t.TempDir(), "none")
	if _, err := only.recovered(nil, true); !errors.Is(err, storage.ErrDataDirRefused) {
		t.Fatalf("no directory: %v", err)
	}
	if left, err := filepath.Glob(filepath.Dir(only.cfg.Dir) + "/*"); err != nil ||
		slices.ContainsFunc(left, func(p string) bool { return filepath.Ext(p) == ".recovering" }) {
		t.Fatalf("got %v, %v; want no .recovering directory", left, err)
	}
}

// Two clusters with one ID stand for the histories of two recoveries. The first keeps its quorum,
// and sends its commit index to the broker that has left for the second.
func TestBrokerThatIsLeftOutTwiceGetsNewReplicaIDs(t *testing.T) {
	t.Parallel()
	first := newCluster(t)
	first.start(first.add())
	p := first.add()
	p.minGeneration = root.MaxGeneration
	first.start(p)
	first.settled(1, 1)
	first.agree(map[string]storage.TopicUID{"omitted": p.create("omitted").UID})
	former := p.cp.host.Numbers.Number(raft.RootShard)
	p.kill()

	second := &cluster{
		t: t, id: first.id, gone: 2, book: map[storage.BrokerID]string{p.id: p.cfg.RaftAddress},
		dead: map[storage.BrokerID]bool{}, away: map[storage.BrokerID]time.Duration{},
	}
	recovered := second.add()
	recovered.new.Bootstrapping, recovered.new.Joining = true, false
	second.start(recovered)
	unused, err := raft.FindUnusedGeneration(Deps{}.withDefaults().Disks, p.cfg.Dir)
	if err != nil {
		t.Fatal(err)
	}
	again := &peer{cl: second, id: p.id, cfg: p.cfg, new: p.new, minGeneration: unused}
	again.cfg.Dir, again.new.Joining = filepath.Join(t.TempDir(), "raft"), true
	t.Cleanup(again.kill)
	if a, err := again.requestAdmission(t.Context()); err != nil || a.Generation <= former {
		t.Fatalf("after replica %d, the admission is %+v, %v", former, a, err)
	}
	second.set(func() { second.nodes = append(second.nodes, again) })
	second.start(again)
	second.settled(1, 1)
	again.kill()
	second.start(again)
	second.agree(map[string]storage.TopicUID{"kept": again.create("kept").UID})
}
