package copier

import v1 "github.com/malachilog/malachi/gen/go/malachi/v1"

// HasReached reports whether a mirror, which may be nil, has all records below some high watermarks
// of its source.
//
// An application writes its output before it commits its input. The output of any commit is thus
// below the high watermarks that are read after that commit, and the commit becomes a checkpoint
// once all mirrors have reached them (INV-B33). The last stable offset would not do: another
// producer's open transaction can keep it below committed output.
func HasReached(m *v1.Mirror, highs []int64) bool {
	if m.GetOrigin().GetState() != v1.TopicMirror_COPYING || len(m.GetPartitions()) < len(highs) {
		return false
	}
	for number, high := range highs {
		p := m.GetPartitions()[number]
		if p.GetEndOffset() < high || IsLoss(p.GetReport().GetStop()) {
			return false
		}
	}
	return true
}

// IsLoss reports whether a stop means that the source's offsets no longer name the mirror's
// records.
func IsLoss(stop v1.MirrorReport_Stop) bool {
	return stop == v1.MirrorReport_DIVERGED || stop == v1.MirrorReport_SOURCE_BEHIND
}
