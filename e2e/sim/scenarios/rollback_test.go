package scenarios

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/memdisk"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// rollback is a cluster in which one broker is offline, and another will return to a snapshot.
type rollback struct {
	*fixture
	intact, restored, lagging *world.Broker
	snapshot                  *world.Broker // never started
}

// prepareRollback writes "1" to all brokers, and chooses their roles.
func (f *fixture) prepareRollback(isIntactPrimary bool) rollback {
	f.expectedErrors = append(f.expectedErrors, "a broker went back in time")
	f.createTopic(topic, 1, "")
	f.writeValue(topic, "1", 1)
	f.Sleep(3 * time.Second) // the brokers' first reports to the root group would change the metadata
	primary := f.findPrimary(topic)
	followers := without(f.Brokers(), primary)
	r := rollback{f, primary, followers[0], followers[1], f.NewBroker("")}
	if !isIntactPrimary {
		r.intact, r.restored = r.restored, r.intact
	}
	return r
}

func (r rollback) killLagging() {
	r.Kill(r.lagging)
	call(r.fixture, r.adminOf(r.intact).ListTopics, &v1.ListTopicsRequest{}) // waits for the elections
	call(r.fixture, r.adminOf(r.intact).ListPolicies, &v1.ListPoliciesRequest{})
}

// continueFromSnapshot forms a quorum without the intact broker, and writes "3".
func (r rollback) continueFromSnapshot() {
	r.Kill(r.restored)
	r.restored.CopyDisksFrom(r.snapshot)
	r.restored.Start()
	r.lagging.Start()
	r.await("the restored broker is ready", r.restored.Ready)
	r.await("the lagging broker is ready", r.lagging.Ready)
	r.Client = r.newClient(r.restored, r.lagging)
	r.writeValue(topic, "3", 1)
}

// followAdvice returns the intact broker to the cluster, and runs the commands that are printed.
func (r rollback) followAdvice(plan ...string) {
	r.t.Helper()
	r.Net.Heal()
	r.start(r.intact)
	r.Sleep(time.Minute) // as the manual says
	status := r.run("cluster", "status")
	if !strings.Contains(status, "("+idOf(r.restored)+") went back") || strings.Contains(status, "("+idOf(r.lagging)) {
		r.t.Fatalf("the status does not name only broker %s:\n%s", idOf(r.restored), status)
	}
	dirs, copies := r.awaitSalvage([]*world.Broker{r.intact}, plan...)
	for line := range strings.Lines(r.run("cluster", "salvage", copies[0])) {
		if command, ok := strings.CutPrefix(line, "  malachi "); ok {
			r.run(strings.Fields(command)...)
		}
	}
	r.must(memdisk.Mounts{r.intact.Config.Data: r.intact.Data.FS()}.RemoveAll(dirs[0]))
	r.await("the cluster is healthy", func() error {
		if status := r.run("cluster", "status"); !strings.HasPrefix(status, "HEALTHY") {
			return fmt.Errorf("the status is:\n%s", status)
		}
		return nil
	})
	// From here on, every quorum needs the intact broker.
	r.Kill(r.restored)
	r.Client = r.newClient(r.intact)
	r.writeValue(topic, "4", 1)
}

// simulateOutages runs a test for each role of the intact broker, and each way to lose it.
func simulateOutages(t *testing.T, test func(r rollback, loseIntact func())) {
	for _, outage := range []struct {
		name  string
		begin func(rollback)
	}{
		{"killed", func(r rollback) { r.Kill(r.intact) }},
		{"stopped", func(r rollback) { r.intact.Stop() }},
		{"partitioned", func(r rollback) { r.isolate([]*world.Broker{r.intact}, without(r.Brokers(), r.intact)) }},
		{"without power", func(r rollback) {
			r.Sleep(11 * time.Second) // the notes are fsynced
			r.PowerLoss(r.intact)
		}},
	} {
		for _, role := range []string{"primary", "follower"} {
			t.Run(role+" "+outage.name, func(t *testing.T) {
				simulate(t, setup{}, func(f *fixture) {
					r := f.prepareRollback(role == "primary")
					test(r, func() {
						r.Sleep(time.Second / 4) // the commits are noted
						outage.begin(r)
					})
				})
			})
		}
	}
}

func TestIntactBrokerKeepsTheRecordsThatARollbackLoses(t *testing.T) {
	inv.Covers(t, "INV-N1")
	skipIfShort(t)
	simulateOutages(t, func(r rollback, loseIntact func()) {
		r.killLagging()
		r.snapshot.CopyDisksFrom(r.restored)
		r.writeValue(topic, "2", 2)
		loseIntact()
		r.continueFromSnapshot()
		r.followAdvice("2 records of topic " + topic)
		r.requireValues(topic, "13224")
	})
}

// The snapshot precedes an election, so both histories can have the same terms. They also have a
// segment with the same ID and the same base.
func TestIntactBrokerKeepsTheMetadataThatARollbackLoses(t *testing.T) {
	inv.Covers(t, "INV-N1")
	skipIfShort(t)
	simulateOutages(t, func(r rollback, loseIntact func()) {
		r.snapshot.CopyDisksFrom(r.restored)
		r.killLagging()
		for _, value := range []string{"a", "b", "c"} {
			r.roll()
			r.writeValue(topic, value, 1)
		}
		r.createPolicy("missed", nil)
		r.createTopic("late", 1, "missed")
		r.writeValue("late", "5", 1)
		loseIntact()
		r.continueFromSnapshot()
		r.followAdvice("3 records of topic "+topic, "1 record of topic late")
		r.requireValues(topic, "13abc4")
		r.requireValues("late", "5")
		r.run("policy", "describe", "missed")
	})
}

// The lost history has the higher terms, so the intact broker wins the others' next election.
func TestIntactBrokerCannotLeadTheOtherHistory(t *testing.T) {
	inv.Covers(t, "INV-N1")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		r := f.prepareRollback(true)
		r.snapshot.CopyDisksFrom(r.restored)
		r.killLagging()
		r.writeValue(topic, "2", 2)
		for range 5 {
			r.isolate([]*world.Broker{r.intact}, []*world.Broker{r.restored})
			r.Sleep(5 * time.Second)
			r.Net.Heal()
			r.Sleep(10 * time.Second)
		}
		r.isolate([]*world.Broker{r.intact}, without(r.Brokers(), r.intact))
		r.continueFromSnapshot()
		r.createTopic("late", 1, "")
		r.writeValue("late", "5", 1)

		r.Net.Heal()
		r.isolate([]*world.Broker{r.restored}, []*world.Broker{r.lagging})
		r.Sleep(10 * time.Second)
		r.followAdvice("2 records of topic " + topic)
		r.requireValues(topic, "13224")
		r.requireValues("late", "5")
	})
}

// The seal cuts a record that only the former primary has.
func TestFailoverSalvagesNothing(t *testing.T) {
	inv.Covers(t, "INV-N1")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.writeValue(topic, "1", 1)
		primary := f.findPrimary(topic)
		holdsRecord := func() (found bool) {
			for name, data := range primary.Data.Files() {
				found = found || (strings.HasSuffix(name, ".seg") && strings.Contains(string(data), "uncommitted"))
			}
			return found
		}
		f.isolate([]*world.Broker{primary}, without(f.Brokers(), primary))
		go func() {
			body := strings.NewReader(`{"topic":"` + topic + `","records":[{"value":{"text":"uncommitted"}}]}`)
			if res, err := f.http.Post(
				primary.URL()+"/malachi.v1.ProduceService/Produce",
				"application/json",
				body,
			); err == nil {
				res.Body.Close()
			}
		}()
		f.until("the primary has the record", holdsRecord)
		f.Kill(primary)
		f.Net.Heal()
		f.writeValue(topic, "2", 1)
		f.start(primary)
		f.Sleep(time.Minute)
		if status := f.run("cluster", "status"); holdsRecord() || strings.Contains(status, "salvage") {
			f.t.Errorf("the record was not simply cut, and the status is:\n%s", status)
		}
		f.requireValues(topic, "12")
	})
}
