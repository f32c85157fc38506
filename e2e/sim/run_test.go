package sim

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/storage"
)

const segmentMaxBytes, segmentMaxAge = 64 << 10, 15 * time.Second

var zoneNames = []string{"a", "b", "c"}

// run is the state of one script. Only the script's goroutine uses it, except as noted.
type run struct {
	site
	t      *testing.T
	world  *world.World
	model  *model.Cluster
	rng    *rand.Rand
	names  int // for uniqueName
	limits limits
	level  storage.Level // the least that the cluster has, because it also rises by itself

	activities []*activity
	writers    map[string]*writer
	stall      atomic.Pointer[stall] // the latest

	faults         sync.WaitGroup // those that have yet to strike
	earliestHeal   time.Time
	injecting      bool // the present step is one of disturbances
	faulty         bool // there has been such a step since healed
	healed         time.Time
	expectedErrors []string // messages in the brokers' logs
	outOfReach     []string // parts of the names of files and objects that erasures leave (deletion.md)
	cursors        map[*model.Topic]string
	inFlight       []*model.Record // those of startWriter
	finalSubjects  map[string]subjectState
	sources        []*source
	adoptsByItself bool                 // the topics of the last restore need no "restore adopt"
	checked        map[model.Reader]int // records
	members        sync.Mutex           // guards the model and checked while a group has several members
}

// site is the part of a run that a restore replaces.
type site struct {
	cluster *world.Cluster
	client  *client.Client
	// zoneClients read from the replicas in a zone. That of "" is client.
	zoneClients map[string]*client.Client
	admin       malachiv1connect.AdminServiceClient
	bucket      *world.Bucket
	// policyBucket is the bucket that policies can name, or nil until one does.
	policyBucket *world.Bucket
	erasures     []erasure
	recovered    bool // some replicas are permanently lost
	// failedDisk is the broker whose disk fails, or nil.
	failedDisk *world.Broker
	corrupted  bool
}

// withoutWriter lists the kinds that no write can outlast.
var withoutWriter = []string{"restore", "recover", "recover-several", "day", "fill-disks"}

// disturbances lists the kinds during and after which a call can fail temporarily.
var disturbances = strings.Fields(`restore restore-as recover recover-several recover-early add-broker remove-broker
	split-shard cancel-split late-commit move-bucket day power-loss kill restart interrupt-start blank-disk cut
	reset-connections disk slow-disk corrupt-replica corrupt-objects lose-objects bucket bucket-outage hold
	replay lose-quorum hang-disks fail-over flood-lanes fill-disks table cut-history restore-damaged damage-indexes
	damage-batch block-range count-copies conditions replace-producer replace-member depose overtake block-upload
	undelete`)

// withoutPolicy lists the kinds that a deleted policy stays deleted for.
var withoutPolicy = strings.Fields(`check resume group kafka-group bind sweep restore split-shard
	wait day power-loss kill restart blank-disk cut reset-connections disk bucket heal raise-level`)

func runScript(t *testing.T, w *world.World, s script) {
	r := &run{
		t: t, world: w, model: model.New(time.Now), rng: rand.New(rand.NewPCG(s.seed, 2)),
		cursors: map[*model.Topic]string{}, checked: map[model.Reader]int{}, outOfReach: []string{salvageDir},
		limits: s.limits, writers: map[string]*writer{}, finalSubjects: map[string]subjectState{},
		level: cmp.Or(s.level, storage.CurrentLevel),
	}
	if seconds := s.limits["compaction.marker-seconds"]; seconds > 0 {
		r.model.MarkerAge = time.Duration(seconds) * time.Second / 2 // it dates a marker by the response
	}
	defer r.printLogs()
	defer r.faults.Wait()
	r.startCluster(s.brokers)
	r.createFixtures()
	fmt.Printf("started %d brokers in %d zones, at level %d\n", s.brokers, len(zoneNames), r.level)
	for i, step := range s.steps {
		fmt.Printf("step %2d  %s  %s", i+1, time.Now().UTC().Format("02T15:04:05.000"), step)
		r.finishBefore(step[0])
		awaitWriter := func() {}
		if !slices.Contains(withoutWriter, step[0]) {
			awaitWriter = r.startWriter()
		}
		if !slices.Contains(withoutPolicy, step[0]) {
			r.createPolicies()
		}
		r.injecting = slices.Contains(disturbances, step[0])
		if skipped := findKind(step[0]).do(r, step); skipped != "" {
			fmt.Print(": skipped, because ", skipped)
		}
		fmt.Println()
		r.faulty, r.injecting = r.faulty || r.injecting, false
		awaitWriter()
		r.must(w.Err())
	}
	r.checkEnd()
}

func (r *run) startCluster(brokers int) {
	cfg := world.ClusterConfig{
		Name:      r.uniqueName("c") + "b",
		Brokers:   brokers,
		Zones:     zoneNames,
		Level:     r.level,
		Configure: r.limits.configure,
	}
	if r.hasUsers() {
		cfg.Key = keyOf(adminUser)
	}
	cluster, err := r.world.NewCluster(cfg)
	r.must(err)
	r.site = site{cluster: cluster, bucket: cluster.Bucket, zoneClients: map[string]*client.Client{}}
	for _, zone := range append([]string{""}, zoneNames...) {
		// Without compression, the files can be searched for values.
		r.zoneClients[zone] = r.newClientOf(adminUser, client.Config{Compression: "none", Zone: zone})
	}
	r.client = r.zoneClients[""]
	r.admin = r.client.Admin()
	if r.hasUsers() {
		r.createUsers()
	}
}

func (r *run) createFixtures() {
	r.createPolicies()
	r.create(model.Topic{Name: "t0", Policy: "default"})
	r.create(model.Topic{Name: "t1", Policy: "table"})
	r.create(model.Topic{Name: "t2", Policy: "events", Partitions: 2, Murmur2: true})
	r.create(model.Topic{Name: "busy", Policy: "forever"})
}

func (r *run) printLogs() {
	entries := r.world.Logs(slog.LevelInfo)
	if !*showLogs {
		entries = slices.DeleteFunc(entries, func(e world.LogEntry) bool {
			return !r.t.Failed() || e.Level < slog.LevelWarn || e.Source == world.RaftLibrary
		})
		entries = entries[max(0, len(entries)-10):]
	}
	for _, e := range entries {
		fmt.Println(e)
	}
}

// must ends the process if err is not nil. Any goroutine may call it.
func (r *run) must(err error) {
	if err == nil {
		return
	}
	if _, known := errors.AsType[*model.Violation](err); !known {
		err = model.Violate("failed", "%v", err)
	}
	fmt.Printf("\nVIOLATION %v\n", err)
	r.t.Fail()
	r.printLogs()
	os.Exit(1)
}

func (r *run) violate(kind, format string, args ...any) { r.must(model.Violate(kind, format, args...)) }

func (r *run) uniqueName(prefix string) string {
	r.names++
	return fmt.Sprint(prefix, r.names)
}

// topicNames lists the topics that steps can change.
var topicNames = []string{"t0", "t1", "t2"}

// pickTopic returns the named topic if it suits a step, or else the next one that does, or nil.
func (r *run) pickTopic(name string, suits func(*model.Topic) bool) *model.Topic {
	next := slices.Index(topicNames, name) + 1
	for _, candidate := range slices.Concat([]string{name}, topicNames[next:], topicNames[:next]) {
		if t := r.model.Topic(candidate); suits(t) {
			if candidate != name {
				fmt.Printf(" (on %s)", candidate)
			}
			return t
		}
	}
	return nil
}

func isPartitioned(t *model.Topic) bool { return t.Partitions > 0 }

func isElastic(t *model.Topic) bool { return t.Partitions == 0 }

const allElastic, allPartitioned = "all topics are elastic", "all topics are partitioned"

// number returns 0 for an argument such as "all".
func number(argument string) int {
	n, _ := strconv.Atoi(argument)
	return n
}
