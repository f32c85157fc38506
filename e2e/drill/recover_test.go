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
