package upgrade

import (
	"bytes"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/storage"
)

// belowFloor is a release whose frozen cluster is below storage.FloorLevel.
const belowFloor = "0.7.0"

// launchAndAwaitAdvice starts brokers, and waits until each names the only broker that it waits
// for.
func launchAndAwaitAdvice(t *testing.T, missing string, brokers ...*broker) {
	t.Helper()
	for _, b := range brokers {
		b.Launch()
	}
	for _, b := range brokers {
		testwait.NoError(t, "the broker says what it waits for", func() error {
			reason := fmt.Sprint(b.Ready())
			for _, want := range []string{missing, "Stop ALL brokers", "decommission the lost broker"} {
				if !strings.Contains(reason, want) || strings.Count(reason, "(level 22)") != 1 {
					return fmt.Errorf("got %q, want %q and one older broker", reason, want)
				}
			}
			return nil
		})
	}
}

func TestOlderClusterWaitsForItsLastBroker(t *testing.T) {
	inv.Covers(t, "INV-M18")
	_, all, said := frozenCluster(t, belowFloor, testhost.Binary(t))
	launchAndAwaitAdvice(t, said.Brokers[2], all[:2]...)
	all[2].Launch()
	for _, b := range all {
		b.Await()
	}
	checkFrozenCluster(t, said, all...)
}

func TestRecoveryRaisesAnOlderClusterPastItsLostBrokers(t *testing.T) {
	inv.Covers(t, "INV-M18")
	_, all, said := frozenCluster(t, belowFloor, testhost.Binary(t))
	survivor := all[0]
	survivor.Launch() // writes its configuration
	testwait.Until(t, "the survivor waits for a quorum", func() bool {
		return strings.Contains(fmt.Sprint(survivor.Ready()), "metadata quorum")
	})
	survivor.Kill()
	survivor.malachi(survivor.Binary, "cluster", "recover", "--config", survivor.ConfigFile(),
		"--lost", strings.Join(said.Brokers[1:], ","), "--yes")
	survivor.Start()
	c := connect(t, "none", survivor)
	if got := readLevel(t, c); got != int32(storage.FloorLevel) {
		t.Errorf("the cluster is at level %d, want %d", got, storage.FloorLevel)
	}
	checkContains(t, "policies", settingsOf(t, ask(t, c).Policies), settingsOf(t, said.Policies))
}

// The test follows the advice of the waiting brokers, with the last release as the version that
// serves below the floor.
func TestLostBrokerOfAnOlderClusterCanBeDecommissioned(t *testing.T) {
	inv.Covers(t, "INV-M18")
	older, newer := buildLastRelease(t), testhost.Binary(t)
	cluster, all, said := frozenCluster(t, belowFloor, newer)
	lost, survivors := said.Brokers[2], all[:2]
	launchAndAwaitAdvice(t, lost, survivors...)
	for _, b := range survivors {
		b.Signal(syscall.SIGTERM)
		b.Wait()
		b.Binary = older
	}
	cluster.Start(survivors[0].Broker, survivors[1].Broker)

	// The policy needs a third broker.
	replacement := &broker{cluster.Add(survivors[0].Broker, survivors[1].Broker), t}
	shareBucket(t, replacement.Broker, filepath.Join(filepath.Dir(all[0].Dir), "bucket"))
	replacement.Binary = older
	replacement.Start()
	checkWaitingBrokerCountsAsDown(t, survivors[0], survivors[1], lost)
	survivors[1].malachi(older, "broker", "decommission", lost)
	awaitBrokerCount(t, older, survivors[1], 3)
	survivors[0].Stop()
	survivors[0].Binary = newer
	survivors[0].Start()
	checkFrozenCluster(t, said, survivors[0])
}

// checkWaitingBrokerCountsAsDown upgrades a broker too early, and then downgrades it again.
func checkWaitingBrokerCountsAsDown(t *testing.T, upgraded, serving *broker, lost string) {
	t.Helper()
	upgraded.Stop()
	upgraded.Binary = testhost.Binary(t)
	launchAndAwaitAdvice(t, lost, upgraded)
	testwait.NoError(t, "the older version does not rely on the waiting broker", func() error {
		out, err := exec.CommandContext(t.Context(), serving.Binary, "--server", serving.URL(), "cluster", "status").
			Output()
		if err == nil &&
			(!bytes.Contains(out, []byte("awaits_upgrade")) || bytes.Contains(out, []byte("any one broker"))) {
			err = fmt.Errorf("got this status:\n%s", out)
		}
		return err
	})
	upgraded.Signal(syscall.SIGTERM)
	upgraded.Wait()
	upgraded.Binary = serving.Binary
	upgraded.Start()
}

// awaitBrokerCount uses the CLI of a release, because this version's clients refuse a cluster below
// the floor.
func awaitBrokerCount(t *testing.T, binary string, b *broker, want int) {
	t.Helper()
	testwait.NoError(t, "the lost broker is removed", func() error {
		out, err := exec.CommandContext(t.Context(), binary, "--server", b.URL(), "broker", "list").Output()
		if err == nil && strings.Count(string(out), "\n") != 1+want {
			err = fmt.Errorf("got these brokers, want %d:\n%s", want, out)
		}
		return err
	})
}

// The cluster of the last release has kept the level of the release before it.
func TestLastReleaseUpgradesOnlineFromALowerLevel(t *testing.T) {
	inv.Covers(t, "INV-O8", "INV-M18")
	older, newer := buildLastRelease(t), testhost.Binary(t)
	cluster, all, said := frozenCluster(t, belowFloor, older)
	cluster.Start()
	all[0].malachi(older, "topic", "create", "roll", "--ranges", "4")
	all[0].Stop()
	all[0].Binary = newer
	all[0].Start()
	c := connect(t, "s2", all...)
	status := testcluster.Call(t, c.Admin().GetClusterStatus, &v1.GetClusterStatusRequest{})
	if status.GetLevel() != int32(storage.FloorLevel) {
		t.Fatalf("with one upgraded broker, the level is %d, want %d", status.GetLevel(), storage.FloorLevel)
	}
	w := startWriters(t, c, "roll")
	w.roll(newer, all[1:]...)
	w.roll(older, all...)
	checkEachBroker(t, all, w.stop(), 3)
	checkFrozenCluster(t, said, all...)
}
