package scale

import (
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane"
)

// addCommitters starts groups of two members. Each member gets a record a second, and commits it.
func (r *rig) addCommitters(topics, groupsEach int) {
	for i := range topics {
		r.addTopic(topic{
			name: fmt.Sprint("t", i), ranges: 2, rate: 0.1, interval: 1050 * time.Millisecond,
			members: 2, moreGroups: groupsEach - 1, stagger: 900 * time.Millisecond,
		})
	}
}

// countCommands returns the commands that each broker applies, and the changes of groups in them.
func (r *rig) countCommands() (commands, commits uint64) {
	for _, g := range r.readStatus().GetGroups() {
		commands += g.GetApplied()
	}
	return commands, r.countCommits()
}

// measureCommands returns the commands and the commits in a second.
func (r *rig) measureCommands(period time.Duration) (commands, commits float64) {
	began := time.Now()
	commandsBefore, commitsBefore := r.countCommands()
	r.Sleep(period - time.Since(began))
	commandsAfter, commitsAfter := r.countCommands()
	commands = float64(commandsAfter-commandsBefore) / period.Seconds()
	commits = float64(commitsAfter-commitsBefore) / period.Seconds()
	r.t.Logf("%.0f commits a second take %.0f commands", commits, commands)
	return commands, commits
}

// countCommits adds up the versions of all groups.
func (r *rig) countCommits() (commits uint64) {
	for _, l := range r.loads {
		for i := range 1 + l.topic.moreGroups {
			req := &v1.DescribeGroupRequest{Topic: l.topic.name, Group: l.nameGroup(i)}
			commits += call(r, r.Client.Groups().DescribeGroup, req).GetVersion()
		}
	}
	return commits
}

func TestCommitsShareCommandsAndSurviveTheLeader(t *testing.T) {
	skipIfShort(t)
	simulate(t, options{}, func(r *rig) {
		const members = 60
		r.addCommitters(5, members/5/2)
		r.Sleep(10 * time.Second)
		check := func() {
			if commands, commits := r.measureCommands(5 * time.Second); commands > 22 || commits < 0.8*members {
				r.t.Errorf("got %.0f commands for %.0f commits, want at most 22 for about %d",
					commands, commits, members)
			}
		}
		check()

		groups := r.readStatus().GetGroups()
		leader := r.findBroker(groups[len(groups)-1].GetLeader())
		r.Kill(leader)
		r.Sleep(5 * time.Second)
		leader.Start()
		r.Sleep(20 * time.Second)
		check()
	})
}

func (r *rig) findBroker(id string) *world.Broker {
	all := r.Brokers()
	return all[slices.IndexFunc(all, func(b *world.Broker) bool { return b.ID().String() == id })]
}

func TestThousandMembersTakeFewCommands(t *testing.T) {
	simulate(t, options{brokers: 30, founders: 3, shards: controlplane.DefaultVnodes}, func(r *rig) {
		r.addCommitters(50, 10)
		r.Sleep(4 * time.Second)
		if commands, commits := r.measureCommands(3 * time.Second); commands > 350 || commits < 900 {
			r.t.Errorf("got %.0f commands for %.0f commits, want at most 350 for about 1,000", commands, commits)
		}
	})
}

func TestAllBrokersDetectAHungDisk(t *testing.T) {
	for _, size := range []int{3, 100} {
		t.Run(fmt.Sprint("brokers=", size), func(t *testing.T) {
			simulate(t, options{brokers: size, founders: 3}, func(r *rig) {
				r.Sleep(3 * time.Second)
				victim := r.Brokers()[size-1]
				hang := make(chan struct{})
				defer close(hang)
				r.driveOf(victim.Name).hang.Store(&hang)
				took := r.timeUntil("all brokers to report the disk", 50*time.Millisecond, 5*time.Second, func() bool {
					reporters := map[string]bool{}
					for _, e := range r.Logs(slog.LevelWarn) {
						if e.Message != "broker is degraded" {
							continue
						}
						if !strings.Contains(e.Details, " broker="+victim.ID().String()) {
							r.t.Fatalf("a healthy broker is degraded: %v", e)
						}
						reporters[e.Source] = true
					}
					return len(reporters) == size
				})
				r.t.Logf("all brokers detected it within %v", took)
			})
		})
	}
}

// An autoscaler removes the youngest brokers without a decommission. If the votes were spread over
// all six, about half of the Raft groups would have two of their three voters among those.
func TestQuorumsSurviveTheLossOfAddedBrokers(t *testing.T) {
	skipIfShort(t)
	for name, stop := range map[string]func(*rig, []*world.Broker){
		"power loss": func(r *rig, added []*world.Broker) { r.PowerLoss(added...) },
		"SIGTERM": func(r *rig, added []*world.Broker) {
			for _, b := range added {
				b.Signal()
			}
			haveStopped := func() bool { return len(r.Running()) == 3 }
			r.timeUntil("the brokers to stop", time.Second, world.Patience, haveStopped)
		},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, options{shards: 4}, func(r *rig) {
				added := r.grow(3)
				r.Sleep(90 * time.Second) // longer than the settling delay, after which votes can move
				stop(r, added)
				for _, g := range r.readStatus().GetGroups() {
					for _, id := range g.GetVoters() {
						if !r.findBroker(id).IsRunning() {
							r.t.Errorf("a stopped broker votes in %v", g)
						}
					}
				}
				// The list needs a quorum of every shard.
				call(r, r.Client.Admin().ListTopics, &v1.ListTopicsRequest{})
			})
		})
	}
}
