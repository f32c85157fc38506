package metadata

import (
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
)

func compactToProto(c *Compact) *intrav1.Compact {
	p := &intrav1.Compact{TopicName: c.TopicName, TopicUid: c.Topic[:], Time: int64(c.Time)}
	c.Step.encodeTo(p)
	return p
}

func (RequestPass) encodeTo(p *intrav1.Compact) {
	p.Step = &intrav1.Compact_RequestPass{RequestPass: true}
}

func (c RequestErasure) encodeTo(p *intrav1.Compact) {
	p.Step = &intrav1.Compact_RequestErasure{RequestErasure: c.ToProto()}
}

func (c BeginPass) encodeTo(p *intrav1.Compact) {
	p.Step = &intrav1.Compact_BeginPass{BeginPass: &intrav1.BeginPass{Pass: c.Pass, GraceEnded: int64(c.GraceEnded)}}
}

func (c ReplaceSegments) encodeTo(p *intrav1.Compact) {
	p.Step = &intrav1.Compact_ReplaceSegments{ReplaceSegments: &intrav1.ReplaceSegments{
		Range: rangeKey(c.Entry.ID.Range), Entry: segmentToProto(c.Entry), Purged: c.Purged,
		RemovedMarkers: c.RemovedMarkers,
	}}
}

func (c FinishPass) encodeTo(p *intrav1.Compact) {
	step := &intrav1.FinishPass{
		Pass: c.Pass, Erased: c.Erased, RemovedMarkers: c.RemovedMarkers, KeptMarkers: c.KeptMarkers,
	}
	for _, r := range c.Ranges {
		step.Ranges = append(step.Ranges, &intrav1.FinishedRange{
			Range: rangeKey(r.Range), Clean: uint64(r.Clean), Tombstones: uint64(r.Tombstones), Purged: r.Purged,
		})
	}
	p.Step = &intrav1.Compact_FinishPass{FinishPass: step}
}

func (c CompleteErasures) encodeTo(p *intrav1.Compact) {
	p.Step = &intrav1.Compact_CompleteErasures{CompleteErasures: &intrav1.CompleteErasures{
		Through: c.Through, KeptObjects: c.KeptObjects, UnreachedBuckets: c.UnreachedBuckets,
	}}
}

func (d *decoder) decodeCompact(p *intrav1.Compact) *Compact {
	c := &Compact{TopicName: p.TopicName, Topic: storage.TopicUID(d.id(p.TopicUid)), Time: storage.Time(p.Time)}
	switch s := p.Step.(type) {
	case *intrav1.Compact_RequestPass:
		c.Step = RequestPass{}
	case *intrav1.Compact_RequestErasure:
		c.Step = RequestErasure{compaction.ErasureFromProto(s.RequestErasure)}
	case *intrav1.Compact_BeginPass:
		c.Step = BeginPass{s.BeginPass.Pass, storage.Time(s.BeginPass.GraceEnded)}
	case *intrav1.Compact_ReplaceSegments:
		if entry := d.decodeSegment(s.ReplaceSegments.Entry, d.rangeID(s.ReplaceSegments.Range)); entry != nil {
			c.Step = ReplaceSegments{entry, s.ReplaceSegments.Purged, s.ReplaceSegments.RemovedMarkers}
		}
	case *intrav1.Compact_FinishPass:
		step := FinishPass{
			Pass: s.FinishPass.Pass, Erased: s.FinishPass.Erased,
			RemovedMarkers: s.FinishPass.RemovedMarkers, KeptMarkers: s.FinishPass.KeptMarkers,
		}
		for _, r := range s.FinishPass.Ranges {
			step.Ranges = append(step.Ranges,
				FinishedRange{d.rangeID(r.Range), storage.Offset(r.Clean), storage.Offset(r.Tombstones), r.Purged})
		}
		c.Step = step
	case *intrav1.Compact_CompleteErasures:
		c.Step = CompleteErasures{s.CompleteErasures.Through, compaction.Remains{
			KeptObjects: s.CompleteErasures.KeptObjects, UnreachedBuckets: s.CompleteErasures.UnreachedBuckets,
		}}
	}
	d.bad = d.bad || c.Step == nil
	return c
}
