package metadata

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/keyindex"
)

// MaxKeyRuns limits the runs of one range.
const MaxKeyRuns = 256

// KeyRuns is the part of a range's key index that is in a bucket. It is derived data, so manifests
// omit it.
type KeyRuns struct {
	Version uint64   // incremented by each change
	Runs    []KeyRun // by offset; there may be gaps between them
}

// KeyRun is an object with the key index of some sealed offsets.
type KeyRun struct {
	keyindex.Run
	// Version is the only version of the list that can add the run. Nonce tells apart the attempts
	// to make that version.
	Version, Nonce uint64
	Bucket         string // URL
}

// IsObsolete reports whether a run is not in the list, and can never be added to it.
func (k KeyRuns) IsObsolete(version, nonce uint64) bool {
	return version <= k.Version &&
		!slices.ContainsFunc(k.Runs, func(r KeyRun) bool { return r.Version == version && r.Nonce == nonce })
}

// SetKeyRuns replaces a range's list of runs with its next version. It is idempotent.
type SetKeyRuns struct {
	TopicName string
	Range     storage.RangeID
	Keys      KeyRuns
}

func (c *SetKeyRuns) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *SetKeyRuns) Of() (string, storage.RangeID) { return c.TopicName, c.Range }

func (c *SetKeyRuns) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_SetKeyRuns{SetKeyRuns: &intrav1.SetKeyRuns{
		TopicName: c.TopicName,
		Range:     rangeKey(c.Range),
		Keys:      keyRunsToProto(c.Keys),
	}}
}

func (d *decoder) decodeSetKeyRuns(p *intrav1.SetKeyRuns) *SetKeyRuns {
	return &SetKeyRuns{TopicName: p.TopicName, Range: d.rangeID(p.Range), Keys: decodeKeyRuns(p.Keys)}
}

func (c *SetKeyRuns) apply(s *state) Result {
	t, r, refused := s.findRange(c.TopicName, c.Range.Topic, c.Range)
	if t == nil {
		return refused
	}
	res := Result{Outcome: OutcomeOK, UID: t.UID, MetaVersion: t.MetaVersion}
	switch {
	case c.Keys.Version == r.Keys.Version && slices.Equal(c.Keys.Runs, r.Keys.Runs):
		res.Already = true
	case c.Keys.Version != r.Keys.Version+1 || t.State != TopicActive:
		res.Outcome, res.Detail = OutcomeConflict, "the key index or the state of the topic has changed"
	case !s.validKeyRuns(r, c.Keys):
		res.Outcome, res.Detail = OutcomeInvalid, "malformed list of key index runs"
	default:
		next := *r
		next.Keys = c.Keys
		t = t.withRange(&next)
		s.put(t)
		res.MetaVersion = t.MetaVersion
	}
	return res
}

func (s *state) validKeyRuns(r *Range, next KeyRuns) bool {
	free := keyindex.Span{To: r.SealedEnd.Next()}
	for _, run := range next.Runs {
		isInOrder := run.Len() > 0 && run.Within(free) == run.Span
		hasValidBucket := run.Bucket != "" && len(run.Bucket) <= s.rules().maxBucketURL
		// A run of an earlier version that is not in the current list is obsolete, so the sweep may
		// have deleted its object.
		isNewOrListed := run.Version == next.Version || slices.Contains(r.Keys.Runs, run)
		if !isInOrder || !hasValidBucket || !isNewOrListed {
			return false
		}
		free.From = run.To
	}
	return len(next.Runs) <= MaxKeyRuns
}

// keyRunsToProto returns nil for a range that was never indexed, as earlier levels require.
func keyRunsToProto(k KeyRuns) *intrav1.KeyRuns {
	if k.Version == 0 {
		return nil
	}
	p := &intrav1.KeyRuns{Version: k.Version}
	for _, r := range k.Runs {
		p.Runs = append(p.Runs, &intrav1.KeyRun{
			From: uint64(r.From), To: uint64(r.To), RootAt: r.Root.At, RootBytes: r.Root.Bytes, RootCrc: r.Root.CRC,
			Version: r.Version, Nonce: r.Nonce, Bucket: r.Bucket,
		})
	}
	return p
}

func decodeKeyRuns(p *intrav1.KeyRuns) KeyRuns {
	k := KeyRuns{Version: p.GetVersion()}
	for _, r := range p.GetRuns() {
		k.Runs = append(k.Runs, KeyRun{Version: r.Version, Nonce: r.Nonce, Bucket: r.Bucket, Run: keyindex.Run{
			Span: keyindex.Span{From: storage.Offset(r.From), To: storage.Offset(r.To)},
			Root: keyindex.Block{At: r.RootAt, Bytes: r.RootBytes, CRC: r.RootCrc},
		}})
	}
	return k
}
