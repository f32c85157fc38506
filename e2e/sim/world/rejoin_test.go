package world

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/storage"
)

// The votes have moved to two survivors, so they have a quorum without the recovered broker. Their
// groups have also given that broker its next replica number.
func TestSurvivorsWithAQuorumJoinTheRecoveredCluster(t *testing.T) {
	inv.Covers(t, "INV-F4")
	cfg := ClusterConfig{Configure: func(c *broker.Config) { c.ReplaceAfter = 5 * time.Second }}
	for _, order := range []string{"recovered broker first", "survivors first"} {
		t.Run(order, func(t *testing.T) {
			withCluster(t, cfg, func(f *fixture) {
				stale, lost := f.Brokers()[0], f.Brokers()[1:]
				survivors := []*Broker{f.AddBroker(""), f.AddBroker("")}
				f.check(f.AwaitSettled())
				f.Sleep(3 * time.Second)
				for _, b := range []*Broker{stale, lost[0]} {
					f.Kill(b)
					f.awaitRemovalFromGroups(b)
					f.Sleep(3 * time.Second)
				}
				topics := f.createTopics()
				f.recoverUncompared(stale, lost)
				if order == "survivors first" {
					stale.Stop()
				}
				for _, b := range survivors {
					b.Start()
				}
				f.check(f.AwaitReady())
				f.Sleep(20 * time.Second)
				stale.Start()
				for _, b := range survivors {
					f.awaitSaved(b, topics)
				}
				f.check(f.AwaitSettled())
				f.createTopic("new")
				f.awaitTopics("new", "t")
				f.produce()
				f.checkRecords()
			})
		})
	}
}

func TestUnknownSurvivorsWithAQuorumJoinTheRecoveredCluster(t *testing.T) {
	inv.Covers(t, "INV-F4")
	cfg := ClusterConfig{Configure: func(c *broker.Config) { c.ReplaceAfter = 5 * time.Second }}
	withCluster(t, cfg, func(f *fixture) {
		stale, lost := f.Brokers()[0], f.Brokers()[1:]
		f.Sleep(3 * time.Second)
		var survivors []*Broker
		for _, b := range []*Broker{stale, lost[0]} {
			f.Kill(b)
			survivors = append(survivors, f.AddBroker(""))
			f.awaitRemovalFromGroups(b)
			f.Sleep(3 * time.Second)
		}
		f.createTopics()
		f.recoverUncompared(stale, lost)
		stale.Stop()
		for _, b := range survivors {
			b.Start()
		}
		f.check(f.AwaitReady())
		stale.Start()
		f.check(f.AwaitSettled())
		f.createTopic("new")
		f.awaitTopics("new", "t")
		f.produce()
		f.checkRecords()
	})
}

// The first survivor rejoins while the other two still replicate the omitted history to it.
func TestUnknownSurvivorRejoinsUnderANewReplicaID(t *testing.T) {
	inv.Covers(t, "INV-F4")
	cfg := ClusterConfig{Configure: func(c *broker.Config) { c.ReplaceAfter = 5 * time.Second }}
	withCluster(t, cfg, func(f *fixture) {
		stale, lost := f.Brokers()[0], f.Brokers()[1:]
		f.Sleep(3 * time.Second)
		var survivors []*Broker
		for _, b := range f.Brokers() {
			f.Kill(b)
			survivors = append(survivors, f.AddBroker(""))
			f.awaitRemovalFromGroups(b)
			f.Sleep(3 * time.Second)
		}
		f.recoverUncompared(stale, lost)
		stale.Stop()
		for _, b := range survivors {
			b.Start()
		}
		f.check(f.AwaitReady())
		for _, b := range survivors[1:] {
			f.Net.Cut(stale.Host, b.Host)
		}
		stale.Start()
		f.Sleep(30 * time.Second)
		f.Net.Heal()
		f.check(f.AwaitSettled())
		f.createTopic("new")
		f.awaitTopics("new", "t")
	})
}

// A recovery cannot see that brokers behind a partition are running, and have a quorum.
func TestBrokersThatWereDeclaredLostStopAfterAPartition(t *testing.T) {
	inv.Covers(t, "INV-F4")
	withCluster(t, ClusterConfig{}, func(f *fixture) {
		recovered, others := f.Brokers()[0], f.Brokers()[1:]
		f.Kill(f.Running()...)
		var exits []func() error
		for _, b := range others {
			f.Net.Cut(recovered.Host, b.Host)
			exits = append(exits, b.StartToFail())
		}
		f.check(f.AwaitReady())
		f.check(recovered.Recover(f.newContext(), "--yes").Err())
		recovered.Start()
		f.check(f.AwaitReady())
		f.Net.Heal()
		for _, awaitExit := range exits {
			if err := awaitExit(); !errors.Is(err, storage.ErrDataDirRefused) {
				f.t.Errorf("a broker that was declared lost ends with (%v), not with a refusal", err)
			}
		}
	})
}

// awaitTopics waits until each running broker lists these topics.
func (f *fixture) awaitTopics(want ...string) {
	f.t.Helper()
	for _, b := range f.Running() {
		c, err := f.NewClient(client.Config{Servers: []string{b.URL()}})
		f.check(err)
		f.check(f.Await("the topics of "+b.Name, func(ctx context.Context) error {
			list, err := c.Admin().ListTopics(ctx, &v1.ListTopicsRequest{})
			for _, name := range want {
				if !slices.ContainsFunc(list.GetTopics(), func(t *v1.Topic) bool { return t.GetName() == name }) {
					return errors.Join(err, fmt.Errorf("topic %s is missing", name))
				}
			}
			return err
		}))
	}
}

// Asking for a replica number takes at least two round trips, here 1.2 seconds.
func TestRemovedVoterRejoinsOverASlowLink(t *testing.T) {
	cfg := ClusterConfig{Configure: func(c *broker.Config) {
		c.ReplaceAfter, c.ElectionTimeout = 5*time.Second, 3*time.Second
	}}
	withCluster(t, cfg, func(f *fixture) {
		slow := f.Brokers()[0]
		f.AddBroker("")
		f.check(f.AwaitSettled())
		f.Kill(slow)
		f.awaitRemovalFromGroups(slow)
		slow.Host.SetLatency(300 * time.Millisecond)
		slow.Start()
		f.check(f.AwaitReady())
	})
}
