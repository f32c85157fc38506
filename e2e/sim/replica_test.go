package sim

import (
	"errors"
	"maps"
	"slices"

	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
)

// restoreReplica restores a compacted topic from a replica of the bucket that lacks the objects of
// the last pass. The replica may have received the topic's deletion. Every row must return, and the
// next pass must remove the superseded records again (INV-B20, INV-B21).
func (r *run) restoreReplica(s step) string {
	r.heal(nil)
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{
		Compaction: new(true), TombstoneRetention: parseAge("off"),
	})
	defer remove()
	uid, objects := r.describe(t).Topic.Uid, backup{}
	for range 1 + r.rng.IntN(2) {
		for range 2 {
			r.writeRows(t, false)
			r.causeEvent(t, "none seal")
			r.flushTopic(t)
			maps.Copy(objects, r.readBackup(uid))
		}
		r.compact(step{"", t.Name})
		r.awaitRewrites(t)
	}
	r.flush(nil)
	last := r.readBackup(uid)
	r.must(r.delete(t.Name))
	accepted := r.acceptRisks(true)
	if s[2] == "deleted" {
		r.flush(nil)
		maps.Copy(last, r.readBackup(uid))
		accepted = append(accepted, r.acceptOpenSegments(t, last)...)
	}
	cluster, err := storage.ParseClusterID(r.client.Cluster())
	r.must(err)
	for key, data := range last {
		if n, err := tiering.ParseKey(cluster, key); err != nil || n.Attempt < compaction.FirstAttempt {
			objects[key] = data
		}
	}
	// The restore would otherwise find the late objects in the original bucket.
	r.must(errors.Join(r.bucket.Delete(r.newContext(), last.list(".seg"))...))
	objects.remove(".watermark") // a failed flush would leave an outdated one, and so cause a gap
	r.restoreBackup(t, objects, accepted)
	r.checkTopic(t)
	r.compact(step{"", t.Name})
	r.awaitRewrites(t)
	t.CompletePass()
	r.checkOwn(t)
	return ""
}

// acceptOpenSegments permits a gap, and the exit code that reports it, if a deleted topic's last
// manifest does not show where the topic ended.
func (r *run) acceptOpenSegments(t *model.Topic, objects backup) []int {
	m, err := manifest.DecodeTopic(objects[slices.Max(objects.list(".manifest"))])
	r.must(err)
	isOpen := func(s manifest.Segment) bool { return s.State == manifest.SegmentOpen }
	if !slices.ContainsFunc(m.Ranges, func(r manifest.Range) bool { return slices.ContainsFunc(r.Segments, isOpen) }) {
		return nil
	}
	t.AllowLossGaps()
	return []int{exitPartly}
}

// restoreBackup restores a deleted topic under its name, from a new bucket with some objects.
func (r *run) restoreBackup(t *model.Topic, objects backup, accepted []int) {
	maps.Copy(objects, r.readBackup("/m1/cluster/")) // the policies
	from := r.world.Bucket(r.uniqueName("backup"))
	for _, key := range objects.list("") {
		r.putObject(from, key, objects[key])
	}
	r.command(commandTime, []string{
		"restore", "--yes", "--from", from.URL, "--cluster", r.client.Cluster(), "--topic", t.Name, "--as", t.Name,
	}, accepted...)
	from.Vanish()
	t.Renumber()
}
