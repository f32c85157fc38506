package tier

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/page"
)

// Status is this broker's view of tiered storage for all topics.
type Status struct {
	// Waiting and Bytes count the sealed segments that await upload.
	Waiting int
	Bytes   uint64
	// Oldest is the age of the oldest acknowledged data that awaits upload, which bounds the data
	// loss if all disks fail (the RPO). It includes non-empty open segments on this broker. It is 0
	// if there is no backlog.
	Oldest time.Duration
	// OldestDrain is the age of the oldest running drain of a deleted topic, or 0.
	OldestDrain time.Duration
	// BacklogGrowth is upload.Service.BacklogGrowth.
	BacklogGrowth uint64
	// Tiered and TieredBytes count the uploaded segments.
	Tiered      int
	TieredBytes uint64
	// Foreign and ForeignBytes count the uploaded segments that are still in the source of a
	// restore.
	Foreign      int
	ForeignBytes uint64
	// Adopting counts the topics whose adoption is unfinished.
	Adopting int
	// UnadoptedDeletions counts the deleted topics whose undelete needs the source of a restore.
	// IsStale means that the metadata may be outdated. Only ReadStatus sets these two.
	UnadoptedDeletions int
	IsStale            bool
	// FailingAdoptions is empty except on the broker that runs them.
	FailingAdoptions []restore.FailingAdoption
	// Folded counts the uploaded segments whose entries are in pages.
	Folded int
	// FoldedAudit is the age of this broker's last complete check of their objects.
	FoldedAudit time.Duration
	// Missing counts the objects and pages that this broker found missing or corrupt since it
	// started.
	Missing  int
	BadPages []*page.Error
	// FailingBackups describes the metadata that this broker keeps failing to back up.
	FailingBackups []string
	// Clock describes a clock problem that suspends retention, or is empty.
	Clock string
	// Buckets are those that this broker has open, or cannot open.
	Buckets []buckets.Status
}

// Status computes the status from the cached metadata.
func (s *Service) Status() Status {
	out := Status{
		Clock: s.Topics.ClockFault(), BadPages: s.Buckets.BadPages(), FoldedAudit: s.Audit.FoldedRoundAge(),
		FailingBackups: append(s.Manifests.ListFailing(), s.Backup.ListFailing()...),
		BacklogGrowth:  s.Upload.BacklogGrowth(), FailingAdoptions: s.Restore.ListFailingAdoptions(),
	}
	out.Missing = len(out.BadPages)
	now := s.Topics.Now()
	bad := s.Audit.BadObjects()
	for id := range bad {
		if t := s.Topics.Active(id.Range.Topic); t != nil && t.FoldedAt(id) != nil && t.FoldedAt(id).DeleteTime() == 0 {
			out.Missing++
		}
	}
	oldest := storage.Time(0)
	for t := range s.Topics.All() {
		oldest = s.addTopicStatus(&out, t, bad, oldest)
		out.addAdoption(t)
	}
	// The backlog of a deleted topic is discarded unless it is uploaded in time.
	for _, t := range s.Topics.ListDraining(watch.Changes{All: true}) {
		var draining Status
		oldest = s.addTopicStatus(&draining, t, bad, oldest)
		out.Waiting += draining.Waiting
		out.Bytes += draining.Bytes
		if t.Adopts {
			out.addAdoption(t)
		}
		out.OldestDrain = max(out.OldestDrain, time.Duration(now-t.DeleteTime))
	}
	if oldest != 0 {
		out.Oldest = max(0, time.Duration(now-oldest))
	}
	out.Buckets = s.Buckets.Status()
	return out
}

func (st *Status) addAdoption(t *metadata.Topic) {
	objects, bytes := restore.MeasureForeign(t)
	st.Foreign += objects
	st.ForeignBytes += bytes
	if t.Adopts {
		st.Adopting++
	}
}

// addTopicStatus adds the segments of a topic to out. bad has the attempts of the missing or
// corrupt objects. oldest is the time of the oldest data that awaits upload, or 0 if there is none
// so far. It returns that time, updated for this topic.
func (s *Service) addTopicStatus(
	out *Status, t *metadata.Topic, bad map[storage.SegmentID]uint32, oldest storage.Time,
) storage.Time {
	// Resolving the policy costs more than the rest of a visit, and most topics do not need it.
	var isTiered, resolved bool
	needsUploads := func() bool {
		if !resolved {
			p := s.Topics.Policy(t)
			awaitsPolicy := !p.Resolved && p.Bucket != ""
			isTiered, resolved = p.Tiering || awaitsPolicy, true
		}
		return isTiered
	}
	isOldest := func(at storage.Time) bool { return oldest == 0 || at < oldest }
	for _, r := range t.Ranges() {
		for _, seg := range r.Sealed {
			// A report about an earlier attempt concerns an object that has been replaced.
			if attempt, ok := bad[seg.ID]; ok && seg.Object != nil && seg.Object.Attempt == attempt &&
				seg.DeleteTime() == 0 {
				out.Missing++
			}
			switch f := seg.Folded(); {
			case f != nil:
				out.Folded += int(f.Segments)
				out.Tiered += int(f.Segments)
				out.TieredBytes += f.ObjectBytes
			case seg.Object != nil && !seg.Outdated():
				out.Tiered++
				out.TieredBytes += seg.Object.Bytes
			case seg.HasData() && seg.DeleteTime() == 0 && needsUploads():
				out.Waiting++
				out.Bytes += seg.DataBytes
				if isOldest(seg.CreateTime) {
					oldest = seg.CreateTime
				}
			}
		}
		// The metadata does not say whether an open segment has records, so the local replica is
		// asked. Looking for a replica that this broker does not have would go to the disk.
		if r.Open == nil || !slices.Contains(r.Open.Replicas, s.Topics.Self) {
			continue
		}
		local, err := s.deps.Disk.Info(r.Open.ID)
		hasRecords := err == nil && local.First > 0
		if hasRecords && isOldest(local.First) && needsUploads() {
			oldest = local.First
		}
	}
	return oldest
}

// ReadBackup returns the complete time and the backup interval: see package backup.
func (s *Service) ReadBackup(ctx context.Context) (complete storage.Time, interval time.Duration) {
	return s.Backup.ReadComplete(ctx), s.Backup.LongestInterval()
}

// Location describes a segment's tiering state.
type Location struct {
	// Why explains what the segment is waiting for, or is empty.
	Why string
	// Key is the object key, or empty if there is no object.
	Key string
}

// Locations returns the tiering state of some segments of a topic. It plans the topic only if one
// of them can be waiting for its upload or eviction.
func (s *Service) Locations(t *metadata.Topic, segments []*metadata.Segment) map[storage.SegmentID]Location {
	why := sync.OnceValue(func() map[storage.SegmentID]string { return s.Topics.Plan(t, false).Reasons })
	out := make(map[storage.SegmentID]Location, len(segments))
	for _, seg := range segments {
		var p Location
		if seg.Object != nil {
			p.Key = s.Buckets.Key(seg)
		}
		switch {
		case seg.State == metadata.SegmentOpen:
			p.Why = "open: waiting to be sealed by size, age or a flush"
		case seg.State != metadata.SegmentSealed:
		case seg.DeleteTime() != 0 && seg.Object != nil:
			p.Why = "deleted by retention: its object is removed after the grace period"
		case seg.DeleteTime() != 0:
			p.Why = "deleted by retention: its replicas are being removed"
		case seg.Object == nil || seg.Outdated() || seg.LocalWanted > 0:
			if p.Why = why()[seg.ID]; p.Why != "" && s.Topics.Paused() {
				p.Why = "tiering is paused"
			}
		}
		out[seg.ID] = p
	}
	return out
}

// CheckUsersBackup is manifests.Service.CheckUsers.
func (s *Service) CheckUsersBackup(ctx context.Context) *manifests.UsersBackup {
	return s.Manifests.CheckUsers(ctx)
}

// ExplainUnsealedUsers is manifests.Service.ExplainUnsealed.
func (s *Service) ExplainUnsealedUsers() string { return s.Manifests.ExplainUnsealed() }

// ReadStatus is Status after an attempt to bring the cache up to date. Operators remove the source
// of a restore because of it, and a stale cache could lack the restored topics.
func (s *Service) ReadStatus(ctx context.Context) Status {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	out := s.Status()
	if out.IsStale = err != nil; !out.IsStale { // the status must also work without a quorum
		out.UnadoptedDeletions = s.Undeleter.CountUnadopted(all)
	}
	return out
}
