package sim

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// These exercises damage stored data. Exactly the records without an intact copy may be lost.

// backup is some objects of a bucket, by key.
type backup map[string][]byte

// readBackup returns the objects with a text in their key, such as the UID of a topic.
func (r *run) readBackup(text string) backup {
	objects := r.readObjects(r.bucket)
	maps.DeleteFunc(objects, func(key string, _ []byte) bool { return !strings.Contains(key, text) })
	return objects
}

// list returns the sorted keys with a suffix.
func (b backup) list(suffix string) []string {
	return slices.DeleteFunc(
		slices.Sorted(maps.Keys(b)),
		func(key string) bool { return !strings.HasSuffix(key, suffix) },
	)
}

func (b backup) remove(suffix string) {
	for _, key := range b.list(suffix) {
		delete(b, key)
	}
}

// restoreDamaged deletes a topic, and restores it from a copy of the bucket that has some defects.
func (r *run) restoreDamaged(s step) string {
	const listedRounds = 5 // every manifest names their segments
	r.heal(nil)
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{KeyIndex: new(r.isOneIn(2))})
	defer remove()
	call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: t.Name, Overrides: map[string]string{
		"min.compaction.lag.ms": "1000", "retention.bytes": "1000000000", "retention.ms": "3600000",
	}})
	r.sendBy(r.choose("native transact"), t, t.Write("first", r.newValue(), model.Native))
	r.roll(step{"", t.Name})
	rounds := r.writeRounds(t, listedRounds, 0, "none none none none reshape reshape group group rehash")
	r.awaitFolding(t)
	before := r.describe(t).Topic
	earlier := r.readBackup(before.Uid)
	earlier.remove(".watermark") // the copy must end at its flush, or consumers rightly get a gap
	rounds = append(rounds, r.writeRounds(t, 3, 0, "none")...)
	r.send(t, t.Write("last", r.newValue(), model.Native))
	if replicas := r.listReplicas(t); len(replicas) > 0 && r.isOneIn(2) {
		r.world.Kill(replicas[0]) // the flush must wait for the failover
	}
	r.flush(nil)
	objects := r.readBackup(before.Uid)
	r.heal(nil)
	// A broker can still be reading the pages of the deleted topic.
	r.expectedErrors = append(r.expectedErrors, "a page is missing or corrupt segment="+before.Uid)
	r.must(r.delete(t.Name))
	r.must(errors.Join(r.bucket.Delete(r.newContext(), append(objects.list(".seg"), objects.list(".page")...))...))

	accepted := r.acceptRisks(true)
	if len(accepted) > 0 { // the last flush may have failed to replace the earlier watermark
		objects.remove(".watermark")
	}
	switch s[2] {
	case "old-manifest":
		objects.remove(".manifest")
		maps.Copy(objects, earlier)
	case "corrupt-manifest":
		maps.Copy(objects, earlier)
		newest := slices.Max(objects.list(".manifest"))
		objects[newest] = objects[newest][1:]
		accepted = []int{exitPartly}
	case "no-pages":
		objects.remove(".page")
	}
	lost := r.rng.IntN(len(rounds))
	if s[3] == "hole" {
		accepted = []int{exitPartly}
		removeRound(t, objects, rounds[lost])
	}
	r.restoreBackup(t, objects, accepted)
	if now := r.describe(t).Topic; !maps.Equal(now.Overrides, before.Overrides) || now.Policy != before.Policy ||
		now.Partitioner != before.Partitioner || now.ActiveRanges != before.ActiveRanges {
		r.violate("topics", "a restore has changed %v to %v", before, now)
	}
	if t.Transactional {
		r.requireOutputRole(t)
	}
	if s[3] == "hole" && lost < listedRounds {
		r.requireLoss(t)
	}
	r.writeRounds(t, 1, 0, "none reshape")
	r.checkOwn(t)
	return ""
}

// requireOutputRole checks that a topic is known to hold the records of transactions. Only its
// manifest shows that.
func (r *run) requireOutputRole(t *model.Topic) {
	r.flushTopic(t)
	objects := r.readBackup(r.describe(t).Topic.Uid)
	m, err := manifest.DecodeTopic(objects[slices.Max(objects.list(".manifest"))])
	r.must(err)
	if !m.Transactions.Has(topicconfig.Output) {
		r.violate("topics", "a restore has lost the transaction role of %s", t.Name)
	}
}

func removeRound(t *model.Topic, objects backup, lost round) {
	for _, record := range lost.records {
		t.Lose(record)
		maps.DeleteFunc(objects, func(_ string, data []byte) bool { return bytes.Contains(data, []byte(record.Value)) })
	}
}

// blockUpload seals a segment that the bucket refuses. The plan of a restore must list it as a hole
// until its upload succeeds.
func (r *run) blockUpload(s step) string {
	r.heal(nil)
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{})
	defer remove()
	r.writeRounds(t, 1, 0, "none")
	r.flush(nil)
	req := &v1.PlanRestoreRequest{From: r.bucket.URL, Cluster: r.client.Cluster(), Topic: t.Name, As: t.Name + "-copy"}
	checkHoles := func(want int) error {
		if holes := call(r, r.admin.PlanRestore, req).Topics[0].Holes; len(holes) != want {
			return fmt.Errorf("the plan for %s has the holes %v, want %d", t.Name, holes, want)
		}
		return nil
	}
	r.must(checkHoles(0))
	prefix := path.Dir(r.readBackup(r.describe(t).Topic.Uid).list(".seg")[0])
	for _, op := range []memstore.Op{memstore.Put, memstore.Start} {
		r.bucket.Inject(memstore.Fault{Kind: memstore.Internal500, Op: op, Prefix: prefix})
	}
	r.send(t, t.Write("k0", r.newValue(), model.Native))
	r.reshape(t) // it seals the segment, and causes a new manifest
	r.await("a hole in the plan of a restore", func(context.Context) error { return checkHoles(1) })
	r.heal(nil)
	r.restoreCopy(step{"", t.Name, "once"})
	r.must(checkHoles(0))
	return ""
}

// damageIndexes damages the objects that describe records. The brokers must do without them.
func (r *run) damageIndexes(s step) string {
	r.heal(nil)
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{KeyIndex: new(true)})
	defer remove()
	r.writeRounds(t, 8, time.Millisecond, "none none none none none none reshape")
	r.awaitFolding(t)
	uid := r.describe(t).Topic.Uid
	r.expectedErrors = append(r.expectedErrors, t.Name, uid)
	objects := r.readBackup(uid)
	damaged := objects.list("." + s[2])
	if len(damaged) == 0 {
		return "the topic has no such object"
	}
	for _, key := range damaged {
		data := objects[key]
		data[len(data)-1-r.rng.IntN(16)]++
		r.putObject(r.bucket, key, data)
	}
	r.crash()
	r.await("the repair of pages", func(context.Context) error {
		read, err := r.readAll(t.Name)
		r.compare(t, read)
		return err
	})
	r.checkTopic(t)
	r.seek(step{"", t.Name})
	return ""
}

// damageBatch corrupts one batch of a sealed segment, on some or all of its replicas.
func (r *run) damageBatch(s step) string {
	r.heal(nil)
	t, remove := r.createOwn(1, &v1.PolicySettings{Tiering: new(false)})
	defer remove()
	r.expectedErrors = append(r.expectedErrors, t.Name, r.describe(t).Topic.Uid)
	records := r.newRecords(t, "k0", 4, model.Native)
	for _, record := range records {
		r.send(t, record)
	}
	r.writeRounds(t, 2, 0, "none seal")
	victim := records[r.rng.IntN(len(records))]
	r.awaitRedundancy()
	holders := r.awaitHolders(victim, 3)
	if s[1] != "all" {
		holders = holders[:number(s[1])]
	}
	for _, b := range holders {
		if !r.corruptText(b.Data, victim.Value) {
			return "a replica has moved"
		}
	}
	r.crash()
	if s[1] == "all" {
		r.acceptLoss(t, victim)
	}
	r.checkTopic(t)
	r.checkPositions(t)
	return ""
}

// acceptLoss follows the manual for a record that is intact nowhere.
func (r *run) acceptLoss(t *model.Topic, victim *model.Record) {
	read, err := r.readAll(t.Name)
	r.compare(t, read)
	if err == nil {
		return // a journal still had it
	}
	r.await("a loss that can be accepted", func(ctx context.Context) error {
		for _, segment := range call(r, r.admin.ListSegments, &v1.ListSegmentsRequest{Topic: t.Name}).GetSegments() {
			req := &v1.ResolveSegmentRequest{Topic: t.Name, Segment: segment.Id}
			if res, err := r.admin.ResolveSegment(ctx, req); err == nil && res.CanLoseFrom != nil {
				req.LostFrom = res.CanLoseFrom
				call(r, r.admin.ResolveSegment, req)
				return nil
			}
		}
		return errNotYet
	})
	t.Lose(victim)
	r.await("the rewrite of the segment", func(context.Context) error {
		_, err := r.readAll(t.Name)
		return err
	})
	r.requireLoss(t)
}

func (r *run) requireLoss(t *model.Topic) {
	read, err := r.readAll(t.Name)
	r.must(err)
	if !read.Loss {
		r.violate("gap", "a consumer of %s skips lost records without a gap", t.Name)
	}
}

// corruptText changes the first occurrence of a text in each replica on a disk.
func (r *run) corruptText(disk *world.Disk, text string) (found bool) {
	for path, data := range disk.Files() {
		at := bytes.Index(data, []byte(text))
		// A file that a recovery has set aside is not a replica.
		if !strings.HasSuffix(path, ".seg") || !strings.Contains(path, "segments/") || at < 0 {
			continue
		}
		if f, err := disk.FS().OpenWrite(path[strings.Index(path, "segments/"):]); err == nil { // or it was evicted
			_, err = f.WriteAt([]byte("?"), int64(at))
			r.must(errors.Join(err, f.Sync(), f.Close()))
			found = true
		}
	}
	return found
}
