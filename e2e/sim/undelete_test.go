package sim

import (
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// undelete deletes a topic with a history, and requires that an undelete returns all that was
// flushed, nothing that was trimmed or erased, and a gap for the rest (INV-B4). After a drain, it
// returns everything at the same Kafka offsets, even if the bucket failed at first (INV-B9). A
// cursor from before the deletion continues (INV-B11).
func (r *run) undelete(s step) string {
	r.heal(nil)
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{KeyIndex: new(r.isOneIn(2))})
	defer remove()
	rounds := r.writeRounds(t, 5, time.Millisecond, "none none reshape group")
	r.awaitFolding(t)
	if r.choose("none trim") == "trim" {
		r.trimAtRecord(t, rounds[:3], isPartitioned(t) && r.isOneIn(2))
	}
	r.causeEvent(t, "none erase")
	r.awaitRewrites(t)
	r.flushTopic(t)
	unflushed := r.newRecords(t, "k0", 4, model.Native)
	r.send(t, unflushed...)

	r.checkTopic(t) // the model learns the Kafka offsets
	r.resumeCursor(step{"", t.Name, r.choose("3 all")})

	uid := call(r, r.admin.DescribeTopic, &v1.DescribeTopicRequest{Name: t.Name}).GetTopic().GetUid()
	req := &v1.DeleteTopicRequest{Name: t.Name}
	if s[2] == "now" {
		req.FlushTimeout = durationpb.New(0)
	}
	drains := s[2] != "now"
	if s[2] == "outage" {
		r.bucket.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.Put})
	}
	deleted, err := try(r, r.admin.DeleteTopic, req)
	r.must(ignoreNotFound(err))
	if s[2] == "outage" {
		r.disturbDrain()
	}
	r.bucket.Heal()
	var accepted []int
	if deleted.GetFlushed() || drains {
		unflushed = nil
	} else {
		accepted = []int{exitPartly}
	}
	r.causeEvent(t, "none pause crash")
	if r.isOneIn(2) {
		r.sweep(nil)
	}
	args := []string{"topic", "undelete", t.Name}
	r.interruptRestore(args, s[3])
	code := r.command(commandTime, args, accepted...)
	t.Undelete(unflushed, drains)
	// A purge of the old topic takes nothing from the new one, and may be refused for it (INV-B7).
	if r.isOneIn(2) {
		if _, err := try(r, r.admin.PurgeTopic, &v1.PurgeTopicRequest{Name: t.Name, Uid: uid}); !r.isRefused(err) {
			r.must(err)
		}
	}

	read, err := r.readAll(t.Name)
	r.must(err)
	r.compare(t, read)
	if s[2] == "now" && (code != exitPartly || !read.Loss) {
		r.violate("gap", "the undelete of the unflushed %s exits with %d; a gap: %v", t.Name, code, read.Loss)
	}
	r.send(t, r.newRecords(t, "k0", 4, model.Native)...)
	r.checkTopic(t)
	r.checkPositions(t)
	return ""
}

// disturbDrain takes replicas from a deleted topic that cannot upload, which must lose nothing
// (INV-B8).
func (r *run) disturbDrain() {
	running := r.cluster.Running()
	switch b := running[r.rng.IntN(len(running))]; r.choose("none full-disk blank-disk") {
	case "full-disk":
		r.faulty = true
		b.Data.SetFull(true)
		r.world.Sleep(time.Minute)
		r.heal(nil)
	case "blank-disk":
		r.awaitRedundancy()
		b.BlankDisks()
		b.Start()
		r.awaitRedundancy()
	}
}
