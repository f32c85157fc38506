package drill

import (
	"bytes"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testcluster"
	"github.com/malachilog/malachi/internal/testwait"
)

// TestRecoverOnALaggingSurvivor recovers on a broker that missed a split, records,
// a policy and a consumer group, all of which had been flushed.
func TestRecoverOnALaggingSurvivor(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-C16", "INV-T18")
	c := newCluster(t, 3)
	bucket := filepath.Join(t.TempDir(), "bucket")
	for _, b := range c.nodes {
		b.Bucket = "dir:" + bucket
	}
	c.Start()
	c.awaitConvergence(c.nodes...)
	survivor := c.nodes[2]
	run := func(at *node, args ...string) {
		t.Helper()
		if out, err := exec.Command(c.binary, append(args, "--server", at.API)...).CombinedOutput(); err != nil {
			t.Fatalf("%v: %v\n%s", args, err, out)
		}
	}
	write := func(round int) {
		t.Helper()
		var records []client.Record
		for k := range 20 {
			records = append(records, client.Record{Key: fmt.Append(nil, k), Value: fmt.Append(nil, round)})
		}
		if err := c.client().Produce(t.Context(), topic, records...); err != nil {
			t.Fatal(err)
		}
	}
	c.create(1)
	write(1)
	survivor.Kill()
	run(c.nodes[0], "topic", "update", topic, "--ranges", "2")
	write(2)
	run(c.nodes[0], "policy", "create", "missed")
	run(c.nodes[0], "group", "reset", topic, "g", "--to", "latest")
	run(c.nodes[0], "tiering", "flush")
	write(3) // only on the disks that are lost
	cursorFile := filepath.Join(t.TempDir(), "cursor")
	run(c.nodes[0], "consume", topic, "--exit-at-end", "--cursor-file", cursorFile)
	c.nodes[0].Kill()
	c.nodes[1].Kill()

	recoverCluster := func() ([]byte, error) {
		return exec.Command(c.binary, "cluster", "recover", "--yes", "--config", survivor.ConfigFile()).CombinedOutput()
	}
	if err := os.Rename(bucket, bucket+".unmounted"); err != nil {
		t.Fatal(err)
	}
	if out, err := recoverCluster(); err == nil || !bytes.Contains(out, []byte("nothing was changed")) {
		t.Fatalf("without the bucket: %v\n%s", err, out)
	}
	if err := os.Rename(bucket+".unmounted", bucket); err != nil {
		t.Fatal(err)
	}
	if out, err := recoverCluster(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	begin(survivor)
	run(survivor, "policy", "describe", "missed")
	run(survivor, "policy", "update", "default", "--replication-factor", "1")
	write(4)
	run(survivor, "topic", "update", topic, "--ranges", "4")
	write(5)
	run(survivor, "tiering", "flush")

	saved, err := os.ReadFile(cursorFile)
	if err != nil {
		t.Fatal(err)
	}
	fields := strings.Fields(string(saved))
	for from, want := range map[client.Start]map[int]int{
		client.Earliest(): {1: 20, 2: 20, 4: 20, 5: 20}, client.Cursor(fields[len(fields)-1]): {4: 20, 5: 20},
	} {
		rounds, gaps := map[int]int{}, 0
		cfg := client.ConsumeConfig{From: from, ExitAtEnd: true, OnGap: func(client.Gap) { gaps++ }}
		err := consume(t.Context(), c.client(survivor), topic, cfg, func(e entry) { rounds[e.n]++ })
		if err != nil || gaps != 2 || !maps.Equal(rounds, want) {
			t.Errorf("read %v with %d gaps, want %v with one for each range: %v", rounds, gaps, want, err)
		}
	}
	group, err := c.client(survivor).Groups().DescribeGroup(t.Context(),
		&v1.DescribeGroupRequest{Topic: topic, Group: "g"})
	if lag := group.GetLag(); err != nil || lag < 40 || lag > 50 { // control batches count too
		t.Errorf("the group's lag is %d, want about 40: %v", lag, err)
	}
}

// TestRecoverWithSeveralSurvivors follows the documented procedure. The surviving
// voter was offline during writes, which the two brokers without a vote have.
func TestRecoverWithSeveralSurvivors(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-Z5")
	c := newCluster(t, 3)
	joiners := c.addJoiners(2)
	stale, lost := c.nodes[0], c.nodes[1:3]
	begin(c.nodes[:3]...)
	c.awaitConvergence(c.nodes[:3]...)
	begin(joiners...)
	c.replicas(stale, 5)
	c.create(1)
	write := func(round int) {
		t.Helper()
		record := client.Record{Key: []byte("0"), Value: fmt.Append(nil, round)}
		if err := c.client(joiners...).Produce(t.Context(), topic, record); err != nil {
			t.Fatal(err)
		}
	}
	write(1)
	stale.Kill()
	testwait.Until(t, "the segment is sealed", func() bool {
		_, err := c.client(lost...).Admin().RollTopic(t.Context(), &v1.RollTopicRequest{Topic: topic})
		return err == nil
	})
	write(2)
	for _, b := range joiners { // a linearizable read, so that they have applied the second segment
		testcluster.Call(t, c.client(b).Admin().ListSegments, &v1.ListSegmentsRequest{Topic: topic})
	}
	for _, b := range c.nodes[1:] {
		b.Kill()
	}

	left := append([]*node{stale}, joiners...)
	recoverOn := func(b *node, more ...string) (string, error) {
		args := []string{"cluster", "recover", "--config", b.ConfigFile(), "--lost", lost[0].ID + "," + lost[1].ID}
		out, err := exec.Command(c.binary, append(args, more...)...).CombinedOutput()
		return string(out), err
	}
	var positions []string
	for _, b := range left {
		out, err := recoverOn(b, "--plan")
		found := regexp.MustCompile(`(?s)root ends here at term [1-9].*\nposition: (\S+)`).FindStringSubmatch(out)
		if err != nil || found == nil || !strings.Contains(out, "WARNING: several brokers survive") {
			t.Fatalf("%v\n%s", err, out)
		}
		positions = append(positions, found[1])
	}
	for _, b := range left {
		out, err := recoverOn(b, "--yes", "--positions", strings.Join(positions, ","))
		if err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		for _, other := range c.nodes {
			step := "KEEP"
			if slices.Contains(lost, other) {
				step = "LOST"
			}
			if !regexp.MustCompile(`broker ` + other.ID + ` \S+: ` + step).MatchString(out) {
				t.Errorf("the step for broker %s is not %s:\n%s", other.ID, step, out)
			}
		}
	}
	begin(left...)
	write(3)
	var rounds []int
	cfg := client.ConsumeConfig{From: client.Earliest(), ExitAtEnd: true, OnGap: func(client.Gap) {}}
	err := consume(t.Context(), c.client(left...), topic, cfg, func(e entry) { rounds = append(rounds, e.n) })
	if err != nil || !slices.Equal(rounds, []int{1, 2, 3}) {
		t.Errorf("read %v: %v", rounds, err)
	}
}

// runRecover runs cluster recover on a stopped broker.
func (c *cluster) runRecover(b *node, flags ...string) (string, error) {
	args := append([]string{"cluster", "recover", "--config", b.ConfigFile()}, flags...)
	out, err := exec.Command(c.binary, args...).CombinedOutput()
	return string(out), err
}

// readRounds returns the values of a topic.
func (c *cluster) readRounds(t *testing.T, at *node, topic string) (rounds []int) {
	t.Helper()
	cfg := client.ConsumeConfig{From: client.Earliest(), ExitAtEnd: true, OnGap: func(client.Gap) {}}
	if err := consume(
		t.Context(),
		c.client(at),
		topic,
		cfg,
		func(e entry) { rounds = append(rounds, e.n) },
	); err != nil {
		t.Fatal(err)
	}
	return rounds
}

// TestRecoverDoesNotAbandonRunningBrokers recovers by mistake, first while the others run and then
// while they are stopped, and follows the advice.
func TestRecoverDoesNotAbandonRunningBrokers(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-F4")
	c := newCluster(t, 3)
	c.Start()
	c.awaitConvergence(c.nodes...)
	c.create(1)
	stale, others := c.nodes[0], c.nodes[1:]
	stale.Kill()
	if err := c.client(others...).
		Produce(t.Context(), topic, client.Record{Key: []byte("0"), Value: []byte("1")}); err != nil {
		t.Fatal(err)
	}
	if out, err := c.runRecover(stale, "--yes"); err == nil || !strings.Contains(out, others[0].ID+" at ") ||
		strings.Contains(out, "LOST") {
		t.Fatalf("with running brokers: %v\n%s", err, out)
	}

	for _, b := range others {
		b.Kill()
	}
	if out, err := c.runRecover(stale, "--yes"); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	begin(others...)
	refusal, _ := exec.CommandContext(t.Context(), c.binary, "server", "--config", stale.ConfigFile()).CombinedOutput()
	if !bytes.Contains(refusal, []byte("malachi cluster recover --undo")) {
		t.Fatalf("the start does not name the undo:\n%s", refusal)
	}
	if out, err := c.runRecover(stale, "--undo"); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	begin(stale)
	if rounds := c.readRounds(t, stale, topic); !slices.Equal(rounds, []int{1}) {
		t.Errorf("read %v", rounds)
	}
}

// TestSurvivorsKeepWhatARecoveryLeavesOut recovers on a stale voter without a comparison, and then
// runs the commands that the cluster prints.
func TestSurvivorsKeepWhatARecoveryLeavesOut(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-F4")
	c := newCluster(t, 3)
	joiners := c.addJoiners(2)
	stale, lost := c.nodes[0], c.nodes[1:3]
	begin(c.nodes[:3]...)
	c.awaitConvergence(c.nodes[:3]...)
	begin(joiners...)
	c.replicas(stale, 5)
	c.create(1)
	run := func(at *node, args ...string) string {
		t.Helper()
		out, err := exec.Command(c.binary, append(args, "--server", at.API)...).CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %v\n%s", args, err, out)
		}
		return string(out)
	}
	write := func(topic string, round int) {
		t.Helper()
		record := client.Record{Key: []byte("0"), Value: fmt.Append(nil, round)}
		if err := c.client(joiners...).Produce(t.Context(), topic, record); err != nil {
			t.Fatal(err)
		}
	}
	roll := func() {
		testwait.Until(t, "the segment is sealed", func() bool {
			_, err := c.client(lost...).Admin().RollTopic(t.Context(), &v1.RollTopicRequest{Topic: topic})
			return err == nil
		})
	}
	write(topic, 1)
	stale.Kill()
	roll()
	write(topic, 2)
	roll()
	write(topic, 3)
	testwait.Until(t, "the policy is created", func() bool {
		_, err := c.client(lost...).
			Admin().
			CreatePolicy(t.Context(), &v1.CreatePolicyRequest{Name: "missed", Nonce: "n"})
		return err == nil
	})
	testwait.Until(t, "the topic is created", func() bool {
		_, err := c.client(lost...).Admin().CreateTopic(t.Context(),
			&v1.CreateTopicRequest{Name: "late", Nonce: "n", Policy: "missed"})
		return err == nil
	})
	write("late", 4)
	for _, b := range joiners { // linearizable reads, so that they have applied all of it
		run(b, "topic", "list")
		run(b, "policy", "list")
	}
	for _, b := range c.nodes[1:] {
		b.Kill()
	}

	flags := []string{"--lost", lost[0].ID + "," + lost[1].ID, "--yes"}
	if out, err := c.runRecover(stale, flags...); err == nil || strings.Contains(out, "start it") {
		t.Fatalf("without consent: %v\n%s", err, out)
	}
	if out, err := c.runRecover(stale, append(flags, "--without-comparing")...); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	begin(append([]*node{stale}, joiners...)...)
	write(topic, 5)
	var dirs []string
	testwait.Until(t, "the status names both directories, and the plan has all records", func() bool {
		dirs = nil
		status := run(stale, "cluster", "status")
		for _, m := range regexp.MustCompile("`malachi cluster salvage (\\S+)`").FindAllStringSubmatch(status, -1) {
			dirs = append(dirs, m[1])
		}
		if len(dirs) != 2 {
			return false
		}
		plan := run(stale, append([]string{"cluster", "salvage", "--plan"}, dirs...)...)
		return strings.Contains(plan, "2 records of topic "+topic) && strings.Contains(plan, "1 record of topic late")
	})
	for line := range strings.Lines(run(stale, append([]string{"cluster", "salvage"}, dirs...)...)) {
		if command, ok := strings.CutPrefix(line, "  malachi "); ok {
			run(stale, strings.Fields(command)...)
		}
	}
	for name, want := range map[string][]int{topic: {1, 5, 2, 3}, "late": {4}} {
		if got := c.readRounds(t, stale, name); !slices.Equal(got, want) {
			t.Errorf("topic %s has %v, want %v", name, got, want)
		}
	}
	late := testcluster.Call(t, c.client(stale).Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "late"})
	if late.GetTopic().GetPolicy() != "missed" {
		t.Errorf("the topic has lost its policy: %v", late)
	}
	for _, dir := range dirs {
		if err := os.RemoveAll(dir); err != nil {
			t.Fatal(err)
		}
	}
	if status := run(stale, "cluster", "status"); strings.Contains(status, "salvage") {
		t.Errorf("after the deletion:\n%s", status)
	}
	stale.Kill()
	if out, err := c.runRecover(stale, "--undo"); err == nil {
		t.Errorf("a recovery was undone after a start:\n%s", out)
	}
}

// TestSurvivorThatTheRecoveryNeverKnewJoinsAgain recovers on a voter that has missed the admission
// of the other survivor. That one starts first, so no peer can verify its start.
func TestSurvivorThatTheRecoveryNeverKnewJoinsAgain(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-F4")
	c := newCluster(t, 3)
	late := c.addJoiners(1)[0]
	stale, lost := c.nodes[0], c.nodes[1:3]
	begin(c.nodes[:3]...)
	c.awaitConvergence(c.nodes[:3]...)
	stale.Kill()
	begin(late)
	c.replicas(late, 4) // a write then needs all three running brokers
	testwait.Until(t, "the topic is created", func() bool {
		_, err := c.client(late).Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: topic, Nonce: "n"})
		return err == nil
	})
	if err := c.client(late).
		Produce(t.Context(), topic, client.Record{Key: []byte("0"), Value: []byte("1")}); err != nil {
		t.Fatal(err)
	}
	for _, b := range c.nodes[1:] {
		b.Kill()
	}
	out, err := c.runRecover(stale, "--lost", lost[0].ID+","+lost[1].ID, "--yes")
	if err != nil || !strings.Contains(out, "position: ") {
		t.Fatalf("%v\n%s", err, out)
	}
	begin(late, stale)
	testwait.Until(t, "the record is saved", func() bool {
		status, _ := exec.Command(c.binary, "cluster", "status", "--server", stale.API).Output()
		dir := regexp.MustCompile("`malachi cluster salvage (\\S+)`").FindSubmatch(status)
		if dir == nil {
			return false
		}
		plan, _ := exec.Command(c.binary, "cluster", "salvage", "--plan", string(dir[1]), "--server", stale.API).
			Output()
		return bytes.Contains(plan, []byte("1 record of topic "+topic))
	})
}
