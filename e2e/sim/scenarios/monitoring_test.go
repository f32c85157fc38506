package scenarios

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// requireMetrics scrapes the running brokers twice, because some metrics are measured on demand.
// Each pattern must then match exactly one line of all brokers.
func (f *fixture) requireMetrics(patterns ...string) {
	f.t.Helper()
	var pages string
	for range 2 {
		f.Sleep(15 * time.Second)
		var err error
		pages, err = f.Census().ScrapeAll(f.within(callTimeout))
		f.must(err)
	}
	for _, pattern := range patterns {
		if found := regexp.MustCompile("(?m)^"+pattern+"$").FindAllString(pages, -1); len(found) != 1 {
			f.t.Errorf("want one line like %s, got %q", pattern, found)
		}
	}
}

// The first victim is the broker that reports the health, and the second takes the quorum with it.
func TestMetricsNameDeadBrokersWithinAMinute(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		brokers := slices.SortedFunc(slices.Values(f.Brokers()), func(a, b *world.Broker) int {
			return strings.Compare(idOf(a), idOf(b))
		})
		name := f.describeBroker(idOf(brokers[0])).GetName()
		f.requireMetrics(`malachi_health_state 1`, `malachi_health_failing.*`,
			`malachi_broker_info.*broker_name="`+name+`".* 1`)
		f.Kill(brokers[0])
		f.requireMetrics(`malachi_health_state 2`,
			`malachi_health_failing{broker_name="`+name+`",check="MalachiBrokerDown".* 1`)
		f.Kill(brokers[1])
		f.requireMetrics(`malachi_health_state 3`, `malachi_broker_online.*broker_name="`+name+`".* 0`)
	})
}

func TestDeadAndSlowConsumersLookDifferent(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		f.newLedger(topic, 1, "").writeRounds(3)
		for _, name := range []string{"dead", "slow"} {
			member, err := f.Client.ConsumeGroup(topic, name, client.GroupConfig{})
			f.must(err)
			for _, err := range member.Records(f.ctx) {
				f.must(err)
				break
			}
			f.must(member.Commit(f.ctx))
			if name == "dead" {
				f.must(member.Leave(f.ctx))
			}
		}
		f.writeFillers(1)
		f.requireMetrics(`malachi_group_members{group="dead".* 0`, `malachi_group_members{group="slow".* 1`)
		health := call(f, f.admin().GetClusterStatus, &v1.GetClusterStatusRequest{IncludeHealth: true}).GetHealth()
		lagging, stopped := health.GetLaggingGroups(), health.GetStoppedGroups()
		if len(lagging) != 1 || len(stopped) != 1 || stopped[0].GetGroup() != "dead" || health.GetRefusedCalls() > 0 {
			f.t.Errorf("the health is %v", health)
		}
	})
}
