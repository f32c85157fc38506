package sim

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/e2e/sim/memdisk"
	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

const salvageDir = "/salvage/"

var positionLine = regexp.MustCompile(`(?m)^position: (\S+)`)

func (r *run) recoverOn(b *world.Broker, lost []*world.Broker, flags ...string) world.Result {
	for _, other := range lost {
		flags = append(slices.Clip(flags), "--lost", other.ID().String())
	}
	return b.Recover(r.newContext(), flags...)
}

// recoverEarly tries to declare brokers lost that are running.
func (r *run) recoverEarly(s step) string {
	r.heal(nil)
	b := r.pickBroker(s[1])
	b.Stop()
	if res := r.recoverOn(b, r.cluster.Running(), "--yes"); res.ExitCode != exitConflict {
		r.violate("consent", "a recovery was not refused while the other brokers run: %+v", res)
	}
	b.Start()
	return ""
}

// recoverAlone loses the disks of all brokers but one.
func (r *run) recoverAlone(s step) string {
	r.heal(nil)
	survivors := []*world.Broker{r.pickBroker(s[1])}
	r.backUp()
	lost := r.loseOthers(survivors)
	r.must(r.recoverOn(survivors[0], lost, "--yes").Err())
	r.replaceLost(lost)
	r.awaitRedundancy()
	r.checkRecovered(survivors)
	return ""
}

// recoverSeveral loses all zones but one. The first survivor has missed the last records, a new
// topic, and possibly a shard split.
func (r *run) recoverSeveral(s step) string {
	r.heal(nil)
	survivors := r.findSurvivors(r.pickBroker(s[1]).Zone)
	if survivors == nil {
		return "a Raft group would keep its quorum"
	}
	r.backUp()
	r.world.Kill(survivors[0])
	for _, b := range r.listBuckets() { // so that only the disks have what follows
		b.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.Put})
	}
	r.writeUnflushed()
	for _, t := range r.model.Topics { // the first survivor can now have a part of a sealed segment
		r.roll(step{"", t.Name})
	}
	if s[3] == "split" {
		r.splitShard(nil)
		r.awaitShards()
	}
	late := r.create(model.Topic{Name: r.uniqueName("late"), Policy: "forever"})
	lost := r.loseOthers(survivors)
	for _, b := range r.listBuckets() {
		b.Heal()
	}
	if res := r.recoverOn(survivors[0], lost, "--yes"); res.ExitCode != exitConflict {
		r.violate("consent", "a recovery was not refused although its survivors were not compared: %+v", res)
	}
	if s[2] == "compared" || !r.recoverUncompared(survivors, lost) {
		consent := []string{"--yes"}
		for _, b := range survivors {
			res := r.recoverOn(b, lost, "--plan")
			r.must(res.Err())
			consent = append(consent, "--positions", positionLine.FindStringSubmatch(res.Stdout)[1])
		}
		for _, b := range survivors {
			r.must(r.recoverOn(b, lost, consent...).Err())
		}
	}
	r.replaceLost(lost)
	r.resolveIncomplete()
	r.awaitRedundancy()
	_, err := try(r, r.admin.DescribeTopic, &v1.DescribeTopicRequest{Name: late.Name})
	r.must(ignoreNotFound(err))
	if err != nil && s[2] == "uncompared" {
		r.salvage(survivors, []string{late.Name})
	}
	r.checkRecovered(survivors)
	return ""
}

// recoverUncompared reports false if a survivor has asked for a comparison. The recovery is then
// undone.
func (r *run) recoverUncompared(survivors, lost []*world.Broker) bool {
	var recovered []*world.Broker
	for i, b := range survivors {
		switch res := r.recoverOn(b, lost, "--yes", "--without-comparing"); {
		case i == 0 || res.ExitCode != exitConflict: // which a broker without a vote returns
			r.must(res.Err())
			recovered = append(recovered, b)
		case strings.Contains(res.Stderr, "may have missed a split"):
			for _, b := range recovered {
				r.must(r.recoverOn(b, nil, "--undo").Err())
			}
			return false
		}
	}
	return true
}

// findSurvivors returns at least two brokers of a zone, the root group's voter first. It returns
// nil unless each Raft group has exactly one voter there.
func (r *run) findSurvivors(zone string) (survivors []*world.Broker) {
	survivors = slices.DeleteFunc(r.cluster.Running(), func(b *world.Broker) bool { return b.Zone != zone })
	if len(survivors) == 1 {
		survivors = append(survivors, r.cluster.AddBroker(zone))
	}
	r.must(r.cluster.AwaitSettled())
	r.awaitShards()
	var groups []*v1.MetadataGroup
	r.await("all brokers to join all Raft groups", func(ctx context.Context) error {
		status, err := r.admin.GetClusterStatus(ctx, &v1.GetClusterStatusRequest{})
		isShort := func(g *v1.MetadataGroup) bool { return len(g.Voters)+len(g.NonVoting) != len(r.cluster.Running()) }
		if groups = status.GetGroups(); slices.ContainsFunc(groups, isShort) {
			return fmt.Errorf("%v", groups)
		}
		return err
	})
	for _, g := range groups {
		votes := func(b *world.Broker) bool { return slices.Contains(g.Voters, b.ID().String()) }
		i := slices.IndexFunc(survivors, votes)
		if i < 0 || slices.ContainsFunc(survivors[i+1:], votes) {
			return nil
		}
		if g.Vnode < 0 {
			survivors[0], survivors[i] = survivors[i], survivors[0]
		}
	}
	return survivors
}

// loseOthers writes once more, cuts the power of all brokers, and returns those that are lost.
func (r *run) loseOthers(survivors []*world.Broker) []*world.Broker {
	r.writeUnflushed()
	r.world.Sleep(time.Second) // so that no record on a survivor is torn
	running := r.cluster.Running()
	r.world.PowerLoss(running...)
	var files [][]byte
	for _, b := range survivors {
		for _, data := range b.Data.Files() {
			files = append(files, data)
		}
	}
	r.recovered = true
	r.model.LoseDisks(func(record *model.Record) bool { return anyContains(files, record.Value) })
	return slices.DeleteFunc(running, func(b *world.Broker) bool { return slices.Contains(survivors, b) })
}

func anyContains(files [][]byte, text string) bool {
	return slices.ContainsFunc(files, func(data []byte) bool { return bytes.Contains(data, []byte(text)) })
}

func (r *run) replaceLost(lost []*world.Broker) {
	for _, b := range lost {
		b.BlankDisks()
	}
	r.cluster.Start()
}

// resolveIncomplete accepts the loss of what only the lost brokers had of a sealed segment. The
// survivor that recovers cannot know that another one's replica is incomplete.
func (r *run) resolveIncomplete() {
	r.must(r.cluster.AwaitSettled())
	for _, t := range call(r, r.admin.ListTopics, &v1.ListTopicsRequest{}).GetTopics() {
		for _, s := range call(r, r.admin.ListSegments, &v1.ListSegmentsRequest{Topic: t.Name}).GetSegments() {
			if s.State != v1.Segment_SEALED || s.Object != nil || s.LostFrom != nil {
				continue
			}
			req := &v1.ResolveSegmentRequest{Topic: t.Name, Segment: s.Id}
			if res, _ := try(r, r.admin.ResolveSegment, req); res != nil && res.CanLoseFrom != nil { // or it expired
				req.LostFrom = res.CanLoseFrom
				call(r, r.admin.ResolveSegment, req)
				fmt.Printf(" (resolved a segment of %s)", t.Name)
			}
		}
	}
}

// checkRecovered requires that each record on a survivor is in its topic, or can be salvaged.
func (r *run) checkRecovered(survivors []*world.Broker) {
	defer r.deleteSalvage()
	r.checkSurvivors()
	var values []string
	for _, t := range r.model.Topics {
		if r.policyBucket != nil {
			t.AllowDeletedGroups()
		}
		for _, record := range t.LeftOut() {
			values = append(values, record.Value)
		}
	}
	if len(values) == 0 {
		return
	}
	salvaged := r.salvage(survivors, values)
	for _, t := range r.model.Topics {
		r.must(t.CheckSalvaged(salvaged[t.Name]))
	}
	r.checked["salvage"] += len(values)
}

// deleteSalvage deletes the salvage directories, for which an erasure waits.
func (r *run) deleteSalvage() {
	for _, b := range r.cluster.Running() {
		r.must(memdisk.Mounts{b.Config.Data: b.Data.FS()}.RemoveAll(path.Join(b.Config.Data, salvageDir)))
	}
}

// salvage waits until the survivors have saved some texts, and runs `cluster salvage`. It returns
// the records of the topics that this makes, by their original topic, and deletes those topics.
func (r *run) salvage(survivors []*world.Broker, texts []string) map[string][]model.Seen {
	var saved map[string][]byte
	r.await("the survivors to save "+strings.Join(texts, ", "), func(context.Context) error {
		saved = map[string][]byte{}
		for _, b := range survivors {
			for name, data := range b.Data.Files() {
				if strings.Contains(name, salvageDir) {
					saved[path.Join(b.Name, path.Base(name))] = data
				}
			}
		}
		files := slices.Collect(maps.Values(saved))
		if slices.ContainsFunc(texts, func(text string) bool { return !anyContains(files, text) }) {
			r.world.Sleep(10 * time.Second) // reading the disks is expensive
			return fmt.Errorf("they have saved only %v", slices.Sorted(maps.Keys(saved)))
		}
		return nil
	})
	root, suffix := r.t.TempDir(), r.uniqueName("-salvaged")
	for name, data := range saved { // the command reads real files
		r.must(os.MkdirAll(filepath.Join(root, path.Dir(name)), 0o700))
		r.must(os.WriteFile(filepath.Join(root, name), data, 0o600))
	}
	dirs, err := filepath.Glob(filepath.Join(root, "*"))
	r.must(err)
	args := append([]string{"cluster", "salvage", "--with-changed-keys", "--suffix", suffix}, dirs...)
	r.must(r.cluster.RunCommand(r.newContext(), args...).Err())
	salvaged := map[string][]model.Seen{}
	for _, t := range call(r, r.admin.ListTopics, &v1.ListTopicsRequest{}).GetTopics() {
		if original, found := strings.CutSuffix(t.Name, suffix); found {
			read, err := r.readAll(t.Name)
			r.must(err)
			r.must(r.delete(t.Name))
			salvaged[original], r.outOfReach = read.Records, append(r.outOfReach, t.Uid)
		}
	}
	return salvaged
}
