package kafka

import (
	"context"
	"errors"
	"fmt"
	"math"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
)

var errSettingsChanged = fmt.Errorf("the topic's settings have changed: send the batch again: %w",
	storage.ErrUnavailable)

func findTimestampRules(d override.Declared) records.TimestampRules {
	return records.TimestampRules{
		AreHidden: d.ShowsAppendTime(),
		Before:    findTimestampLimit(d, override.NameTimestampBefore),
		After:     findTimestampLimit(d, override.NameTimestampAfter),
	}
}

// findTimestampLimit falls back on the setting with which Kafka before 4.0 limits both directions.
func findTimestampLimit(d override.Declared, name string) records.TimestampLimit {
	for _, setting := range []string{name, override.NameTimestampDifference} {
		if millis := d.Limit(setting); millis < math.MaxInt64 {
			return records.TimestampLimit{Setting: setting, Millis: millis}
		}
	}
	return records.TimestampLimit{}
}

// confirmRefusals makes a refusal retryable if it rests on outdated settings of a cached topic
// (INV-W4). The read brings the cache up to date for the retry.
func (p *produceCall) confirmRefusals(ctx context.Context, writes []*write) {
	outcomes := map[string]error{} // by topic; nil if its cached settings were current
	for _, w := range writes {
		if !errors.Is(w.err, kerr.InvalidTimestamp) {
			continue
		}
		if _, isRead := outcomes[w.topic]; !isRead {
			current, err := p.server.ReadTopic(ctx, w.topic)
			if err == nil && current.Overrides.Declared != w.target.Overrides.Declared {
				err = errSettingsChanged
			}
			outcomes[w.topic] = err
		}
		if err := outcomes[w.topic]; err != nil {
			w.err = err
		}
	}
}

// reportKeyless makes the stored records without a key visible if their topic is compacted. Kafka
// refuses them, but producers that were written against Malachi can rely on their acceptance.
func (p *produceCall) reportKeyless(ctx context.Context, w *write) {
	policy, _ := p.server.deps.ControlPlane.CachedState().PolicyOf(w.target)
	if !policy.Compaction {
		return
	}
	p.server.keyless.Add(uint64(w.keyless))
	p.Warn(ctx, "a Kafka producer wrote records without a key to a compacted topic: "+
		"compaction never removes them, so give each record a key", "topic", w.topic)
}

// KeylessRecords returns how many records without a key Kafka producers have written to compacted
// topics. It is 0 for a nil Server.
func (s *Server) KeylessRecords() uint64 {
	if s == nil {
		return 0
	}
	return s.keyless.Load()
}
