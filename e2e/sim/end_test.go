package sim

import (
	"bytes"
	"context"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// healLimit is how long background work may take in a healthy cluster.
const healLimit = 5 * time.Minute

// checkEnd reads everything while the last fault lasts, and again once the cluster has healed.
func (r *run) checkEnd() {
	r.finishAll()
	for _, t := range r.model.Topics {
		r.consume(t)
	}
	r.checkCopiesBesideFullDisk()
	r.heal(nil)
	r.createPolicies()
	r.awaitRedundancy()
	fmt.Println("checked that redundancy returns")
	for _, t := range r.model.Topics {
		t.CompleteTrims()
		r.awaitRewrites(t)
		r.checkTopic(t)
		if t.Name != "busy" {
			r.checkPositions(t)
		}
	}
	if r.isOneIn(2) {
		r.adopt(nil)
	}
	r.checkCompaction()
	r.checkExpiry()
	r.checkBackups()
	r.checkSchemas()
	r.checkFinalSubjects()
	r.checkSources()
	r.checkLogs()
	for _, reader := range slices.Sorted(maps.Keys(r.checked)) {
		fmt.Printf("checked %d records of the %s\n", r.checked[reader], reader)
	}
}

// await polls until background work is done.
func (r *run) await(what string, check func(context.Context) error) {
	for began := time.Now(); ; r.world.Sleep(time.Second) {
		err := check(r.newContext())
		r.must(r.world.Err())
		if err == nil {
			return
		} else if time.Since(began) > healLimit {
			r.violate("stuck", "waited %v for %s: %v", healLimit, what, err)
		}
	}
}

func (r *run) awaitRedundancy() {
	r.must(r.cluster.AwaitSettled())
	r.await("redundancy", func(ctx context.Context) error {
		status, err := r.admin.GetClusterStatus(ctx, &v1.GetClusterStatusRequest{})
		if c := status.GetCopies(); c.GetShortSegments()+c.GetShortOpen()+c.GetComing() > 0 {
			return fmt.Errorf("replicas are missing: %v", c)
		}
		return err
	})
}

// checkCopiesBesideFullDisk compares the reported redundancy with the files, if a disk is full.
func (r *run) checkCopiesBesideFullDisk() {
	if !slices.ContainsFunc(r.cluster.Running(), func(b *world.Broker) bool { return b.Data.IsFull() }) {
		return
	}
	r.endStall()
	r.await("the status to agree with the files", func(ctx context.Context) error {
		_, err := r.cluster.Census().Compare(ctx)
		return err
	})
	fmt.Println("checked the copies beside a full disk")
}

// noteErasures checks a topic's erasures if they are complete.
func (r *run) noteErasures(t *model.Topic) {
	if !slices.ContainsFunc(r.erasures, func(e erasure) bool { return e.topic == t }) {
		return
	}
	state := call(r, r.client.Compaction().GetCompaction, &v1.GetCompactionRequest{Topic: t.Name})
	if !slices.ContainsFunc(state.Erasures, func(e *v1.Erasure) bool { return e.State != v1.Erasure_COMPLETE }) {
		r.checkErasures(t)
	}
}

// checkErasures requires that no disk and no object has a value that was erased from a topic.
func (r *run) checkErasures(t *model.Topic) {
	erased := map[string]int{}
	r.erasures = slices.DeleteFunc(r.erasures, func(e erasure) bool {
		for i := 0; e.topic == t && i < len(e.records); i++ {
			e.records[i].MarkErased()
			if len(e.records[i].Value) >= tokenBytes {
				erased[e.records[i].Value[:tokenBytes]] = e.records[i].ID
			}
		}
		return e.topic == t
	})
	if len(erased) == 0 {
		return
	}
	var stores []iter.Seq2[string, []byte]
	for _, b := range r.listBuckets() {
		stores = append(stores, maps.All(r.readObjects(b)))
	}
	for _, b := range r.cluster.Running() {
		stores = append(stores, b.Data.Files(), b.Raft.Files())
	}
	for _, files := range stores {
		for name, data := range files {
			if slices.ContainsFunc(r.outOfReach, func(part string) bool { return strings.Contains(name, part) }) {
				continue
			}
			for token, id := range erased {
				if bytes.Contains(data, []byte(token)) {
					r.violate("erasure", "%s still holds the erased record %d", name, id)
				}
			}
		}
	}
	r.checked["erasure"] += len(erased)
}

// checkCompaction requires that a pass leaves only the last value of a key.
func (r *run) checkCompaction() {
	for _, t := range r.model.Topics {
		if !t.Keeps().Compacts || r.isHeld(t) {
			continue
		}
		r.flushTopic(t)
		call(r, r.client.Compaction().CompactTopic, &v1.CompactTopicRequest{Topic: t.Name})
		r.awaitRewrites(t)
		t.CompletePass()
		r.consume(t)
	}
}

// checkBackups reads each topic from the bucket alone, after obsolete objects are deleted.
func (r *run) checkBackups() {
	r.sweep(nil)
	for _, name := range topicNames {
		r.restoreCopy(step{"", name, "once"})
	}
}

// checkExpiry restarts all brokers a day later. Topics with a retention must then become empty, and
// all others must be intact.
func (r *run) checkExpiry() {
	expiring := slices.DeleteFunc(slices.Clone(r.model.Topics), func(t *model.Topic) bool {
		return t.Effective().Age == model.Unlimited
	})
	r.flush(nil)
	r.skipDay(nil)
	for _, t := range expiring {
		if t.Effective().Compacts && r.describe(t).Topic.HeldUntilConfirmed {
			r.consume(t) // time alone has not ended the hold
			r.bind(step{"bind", t.Name, t.Policy, "confirmed"})
		}
		r.await("the expiry of "+t.Name, func(context.Context) error {
			if n := r.consume(t); n > 0 {
				return fmt.Errorf("%d records remain", n)
			}
			return nil
		})
		fmt.Println("checked that the records of", t.Name, "expire")
	}
	for _, t := range r.model.Topics {
		r.consume(t)
	}
}

func (r *run) checkLogs() {
	for _, e := range r.world.Logs(slog.LevelError) {
		explains := func(text string) bool { return strings.Contains(e.String(), text) }
		if e.Source != world.RaftLibrary && !slices.ContainsFunc(r.expectedErrors, explains) {
			r.violate("logged", "%v", e)
		}
	}
	fmt.Println("checked that no broker has exited or logged an unexpected error")
}
