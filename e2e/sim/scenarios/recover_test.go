package scenarios

import (
	"fmt"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/memdisk"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// runRecover runs `cluster recover` on a stopped broker. It requires that the command succeeds or
// fails, and that its output matches the patterns.
func (s *scenario) runRecover(b *world.Broker, flags string, succeeds bool, patterns ...string) string {
	s.t.Helper()
	result := b.Recover(s.within(world.Patience), strings.Fields(flags)...)
	out := result.Stdout + result.Stderr
	if (result.ExitCode == 0) != succeeds {
		s.t.Fatalf("recover %s exits with %d:\n%s", flags, result.ExitCode, out)
	}
	for _, pattern := range patterns {
		if !regexp.MustCompile(pattern).MatchString(out) {
			s.t.Fatalf("the output of recover %s lacks %q:\n%s", flags, pattern, out)
		}
	}
	return out
}

func lostFlag(lost []*world.Broker) string {
	return "--lost " + idOf(lost[0]) + "," + idOf(lost[1])
}

// writeValue writes a value to each of some keys.
func (f *fixture) writeValue(name, value string, keys int) {
	f.t.Helper()
	var records []client.Record
	for key := range keys {
		records = append(records, client.Record{Key: fmt.Append(nil, key), Value: []byte(value)})
	}
	f.must(f.Client.Produce(f.ctx, name, records...))
}

func (f *fixture) requireValues(name, want string) {
	f.t.Helper()
	records, _ := f.readAll(name)
	got := ""
	for _, r := range records {
		got += string(r.Value)
	}
	if got != want {
		f.t.Errorf("topic %s has %q, want %q", name, got, want)
	}
}

// Two of three disks are lost. The recovered survivor serves its data, reports the losses and
// accepts two new brokers. The lost disks are rejected when they reappear.
func TestRecoveryAfterQuorumLoss(t *testing.T) {
	inv.Covers(t, "INV-M14", "INV-M15", "INV-S18", "INV-D9", "INV-H2")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		founders, successors := f.Brokers(), f.addStopped(2)
		u := f.use()
		f.createPolicy("single", &v1.PolicySettings{ReplicationFactor: new(int32(1))})
		f.newLedger("single", 1, "single").writeRounds(1)
		holder, segment := f.findPrimary("single"), f.listSegments("single", v1.Segment_OPEN)[0]
		survivor := without(founders, holder)[0]
		lost := without(founders, survivor)
		u.end()
		f.until("all replicas are complete", func() bool {
			return f.haveSameReplicas(f.listSegments(topic, v1.Segment_OPEN, v1.Segment_SEALED)...)
		})
		f.Kill(founders...)
		f.runRecover(survivor, "--yes", true,
			"topic single, segment "+segment.GetId(), "declared lost: "+idOf(lost[0]), "declared lost: "+idOf(lost[1]))
		f.recovered = true
		f.start(survivor)
		u.idle.each(f.within(readableIn), f.Client, (*ledger).verify)
		if records, gaps := f.readAll("single"); len(records) > 0 || len(gaps) != 1 || !gaps[0].Lost {
			f.t.Errorf("the lost topic has the records %v, and the gaps %v", records, gaps)
		}
		f.start(successors...)
		u.idle.checkAvailable(f.Client)
		u.load = u.startLoad()
		for _, awaitExit := range []func() error{lost[0].StartToFail(), lost[1].StartToFail()} { // a former quorum
			f.requireRefusal(awaitExit(), "was removed from the cluster")
		}
		u.checkChange()
		u.end()
	})
}

// A disruption budget lets the survivor stop as soon as both new brokers are ready.
func TestSurvivorCanFailOnceTheNewBrokersAreReady(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{slots: true}, func(f *fixture) {
		founders, successors := f.Brokers(), f.addStopped(2)
		l := f.newLedger(topic, 1, "")
		l.writeRounds(1)
		f.until("all replicas are complete", func() bool {
			return f.haveSameReplicas(f.listSegments(topic, v1.Segment_OPEN, v1.Segment_SEALED)...)
		})
		f.Kill(founders...)
		f.runRecover(founders[0], "--yes", true)
		f.recovered = true
		f.start(founders[0])
		f.await("the survivor is ready alone", func() error { return f.getReadyz(founders[0]) })
		f.start(successors...)
		for _, b := range successors {
			f.await("a new broker is ready", func() error { return f.getReadyz(b) })
		}
		for _, b := range successors {
			if !f.isVoter(b, founders[0]) {
				f.t.Fatalf("broker %s is ready without a vote", idOf(b))
			}
		}
		f.Kill(founders[0])
		l.verifyAt(f)
	})
}

// The survivor has missed a split, records, a policy and a consumer group, all of which were
// flushed. Its users are not in the bucket, and must outlast the merge with it.
func TestRecoverOnALaggingSurvivor(t *testing.T) {
	inv.Covers(t, "INV-C16", "INV-T18")
	skipIfShort(t)
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.addAdmin()
		survivor, user := f.pickAny(), f.addUser()
		f.createTopic(topic, 1, "")
		f.writeValue(topic, "1", 20)
		f.Kill(survivor)
		f.setRanges(topic, 2)
		f.writeValue(topic, "2", 20)
		f.createPolicy("missed", nil)
		f.run("group", "reset", topic, "g", "--to", "latest")
		f.run("tiering", "flush")
		f.writeValue(topic, "3", 20) // only on the disks that are lost
		cursorFile := filepath.Join(f.t.TempDir(), "cursor")
		f.run("consume", topic, "--exit-at-end", "--cursor-file", cursorFile)
		f.Kill(f.Running()...)

		f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.Denied403})
		f.runRecover(survivor, "--yes", false, "nothing was changed")
		f.Cluster.Bucket.Heal()
		f.runRecover(survivor, "--yes", true)
		f.start(survivor)
		f.requireUser(survivor, user)
		f.run("policy", "describe", "missed")
		f.setReplicas(1)
		f.writeValue(topic, "4", 20)
		f.setRanges(topic, 4)
		f.writeValue(topic, "5", 20)
		f.run("tiering", "flush")

		saved, err := os.ReadFile(cursorFile)
		f.must(err)
		fields := strings.Fields(string(saved))
		for from, want := range map[client.Start]string{
			client.Earliest(): "map[1:20 2:20 4:20 5:20]", client.Cursor(fields[len(fields)-1]): "map[4:20 5:20]",
		} {
			records, gaps, err := consume(f.within(world.Patience), f.Client, topic, from)
			got := counts{}
			for _, r := range records {
				got[string(r.Value)]++
			}
			if err != nil || len(gaps) != 2 || fmt.Sprint(got) != want {
				f.t.Errorf("read %v with the gaps %v, want %v with one for each range: %v", got, gaps, want, err)
			}
		}
		group := call(f, f.Client.Groups().DescribeGroup, &v1.DescribeGroupRequest{Topic: topic, Group: "g"})
		if lag := group.GetLag(); lag < 40 || lag > 50 { // control batches count too
			f.t.Errorf("the group's lag is %d, want about 40", lag)
		}
	})
}

// leaveBehind adds two brokers without a vote, and writes "1" to all five. It then kills one voter,
// calls miss, and kills the others.
func (f *fixture) leaveBehind(miss func()) (stale *world.Broker, lost, joiners []*world.Broker) {
	stale, lost, joiners = f.Brokers()[0], f.Brokers()[1:], f.addStopped(2)
	f.start(joiners...)
	f.setReplicas(5)
	f.createTopic(topic, 1, "")
	f.writeValue(topic, "1", 1)
	f.Kill(stale)
	f.roll()
	f.writeValue(topic, "2", 1)
	miss()
	for _, b := range joiners { // linearizable reads, so that they have applied all of it
		call(f, f.adminOf(b).ListTopics, &v1.ListTopicsRequest{})
		call(f, f.adminOf(b).ListPolicies, &v1.ListPoliciesRequest{})
	}
	f.Kill(f.Running()...)
	return stale, lost, joiners
}

// This is the documented procedure.
func TestRecoverWithSeveralSurvivors(t *testing.T) {
	inv.Covers(t, "INV-Z5")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		_, lost, _ := f.leaveBehind(func() {})
		survivors := without(f.Brokers(), lost...)
		var positions, steps []string
		for _, b := range survivors {
			out := f.runRecover(b, lostFlag(lost)+" --plan", true,
				`(?s)root ends here at term [1-9].*\nposition: \S`, "WARNING: several brokers survive")
			_, position, _ := strings.Cut(out, "\nposition: ")
			positions = append(positions, strings.Fields(position)[0])
			steps = append(steps, "broker "+idOf(b)+` \S+: KEEP`)
		}
		for _, b := range lost {
			steps = append(steps, "broker "+idOf(b)+` \S+: LOST`)
		}
		for _, b := range survivors {
			f.runRecover(b, lostFlag(lost)+" --yes --positions "+strings.Join(positions, ","), true, steps...)
		}
		f.start(survivors...)
		f.writeValue(topic, "3", 1)
		f.requireValues(topic, "123")
	})
}

// An operator recovers by mistake, first while the others run and then while they are stopped, and
// follows the advice.
func TestRecoverDoesNotAbandonRunningBrokers(t *testing.T) {
	inv.Covers(t, "INV-F4")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		stale, others := f.Brokers()[0], f.Brokers()[1:]
		f.Kill(stale)
		f.writeValue(topic, "1", 1)
		if out := f.runRecover(stale, "--yes", false, idOf(others[0])+" at "); strings.Contains(out, "LOST") {
			f.t.Fatalf("running brokers are declared lost:\n%s", out)
		}
		f.Kill(others...)
		f.runRecover(stale, "--yes", true)
		f.start(others...)
		f.requireRefusal(stale.StartToFail()(), "malachi cluster recover --undo")
		f.runRecover(stale, "--undo", true)
		f.start(stale)
		f.requireValues(topic, "1")
	})
}

// awaitSalvage waits until the status names a directory on each broker, and their plan has some
// texts. It returns the directories, and real copies of them, since commands read real files.
func (f *fixture) awaitSalvage(brokers []*world.Broker, texts ...string) (dirs, copies []string) {
	f.t.Helper()
	f.await("the plan has all records", func() error {
		dirs, copies = nil, nil
		status := f.run("cluster", "status")
		for _, b := range brokers {
			m := regexp.MustCompile("`malachi cluster salvage (" + b.Config.Data + "\\S+)`").FindStringSubmatch(status)
			if m == nil {
				return fmt.Errorf("the status is:\n%s", status)
			}
			dirs, copies = append(dirs, m[1]), append(copies, f.copyOut(b, m[1]))
		}
		plan := f.RunCommand(f.ctx, append([]string{"cluster", "salvage", "--plan"}, copies...)...)
		if slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(plan.Stdout, text) }) {
			return fmt.Errorf("the plan is %+v", plan)
		}
		return nil
	})
	return dirs, copies
}

func (s *scenario) copyOut(b *world.Broker, dir string) string {
	to := s.t.TempDir()
	for name, data := range b.Data.Files() {
		if rest, ok := strings.CutPrefix(name, dir); ok {
			s.must(os.MkdirAll(path.Dir(to+rest), 0o700))
			s.must(os.WriteFile(to+rest, data, 0o600))
		}
	}
	return to
}

// An operator recovers on a stale voter without a comparison, and then runs the commands that the
// cluster prints.
func TestSurvivorsKeepWhatARecoveryLeavesOut(t *testing.T) {
	inv.Covers(t, "INV-F4")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		f.addAdmin()
		var user *v1.User
		stale, lost, joiners := f.leaveBehind(func() {
			user = f.addUser()
			f.roll()
			f.writeValue(topic, "3", 1)
			f.createPolicy("missed", nil)
			f.createTopic("late", 1, "missed")
			f.writeValue("late", "4", 1)
		})
		if out := f.runRecover(stale, lostFlag(lost)+" --yes", false); strings.Contains(out, "start it") {
			f.t.Fatalf("without consent:\n%s", out)
		}
		f.runRecover(stale, lostFlag(lost)+" --yes --without-comparing", true)
		f.start(append(joiners, stale)...)
		f.writeValue(topic, "5", 1)
		dirs, copies := f.awaitSalvage(joiners, "2 records of topic "+topic, "1 record of topic late")
		for line := range strings.Lines(f.run(append([]string{"cluster", "salvage"}, copies...)...)) {
			if strings.HasPrefix(line, "  malachi user import ") {
				words := strings.Fields(line)
				f.importUsers(stale, words[len(words)-1])
			} else if command, ok := strings.CutPrefix(line, "  malachi "); ok {
				f.run(strings.Fields(command)...)
			}
		}
		f.requireValues(topic, "1523")
		f.requireValues("late", "4")
		late := call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "late"})
		if late.GetTopic().GetPolicy() != "missed" {
			f.t.Errorf("the topic has lost its policy: %v", late)
		}
		f.requireUser(stale, user)
		for i, b := range joiners {
			f.must(memdisk.Mounts{b.Config.Data: b.Data.FS()}.RemoveAll(dirs[i]))
		}
		if status := f.run("cluster", "status"); strings.Contains(status, "cluster salvage") {
			f.t.Errorf("after the deletion:\n%s", status)
		}
		f.Kill(stale)
		f.runRecover(stale, "--undo", false)
	})
}

// The recovered voter has missed the admission of the other survivor. That one starts first, so no
// peer can verify its start.
func TestSurvivorThatTheRecoveryNeverKnewJoinsAgain(t *testing.T) {
	inv.Covers(t, "INV-F4")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		stale, lost, late := f.Brokers()[0], f.Brokers()[1:], f.addStopped(1)
		f.Kill(stale)
		f.start(late...)
		f.setReplicas(4) // a write then needs all three running brokers
		f.createTopic(topic, 1, "")
		f.writeValue(topic, "1", 1)
		f.Kill(f.Running()...)
		f.runRecover(stale, lostFlag(lost)+" --yes", true, "position: ")
		f.start(late[0], stale)
		f.awaitSalvage(late, "1 record of topic "+topic)
	})
}
