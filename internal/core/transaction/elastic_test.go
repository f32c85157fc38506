package transaction

import (
	"testing"

	"github.com/malachilog/malachi/storage"
)

// A transaction names a partition at each point of a conversion. Exactly one of them may proceed.
func TestConversionExcludesTransactionsWithPartitions(t *testing.T) {
	for when, want := range map[string]struct{ confirmed, converted error }{
		"before":   {nil, storage.ErrConflict},
		"during":   {ErrLayoutChanging, nil},
		"in doubt": {ErrLayoutChanging, storage.ErrOutcomeUnknown},
		"after":    {ErrPartitionsGone, nil},
	} {
		s, c := newShard()
		who, count := initID(t, c, "a", Identity{}), 2
		target := Target{Topic: inputTopic, Partitions: []int32{0}}
		add := func(target Target) error {
			_, err := c.Add(t.Context(), "a", who, Addition{Targets: []Target{target}, Begins: true})
			return err
		}
		reach := func(point string) {
			if point == when {
				expect(t, when, add(target), nil)
				expect(t, when, c.ConfirmPartitions(target, func() (int, error) { return count, nil }), want.confirmed)
			}
		}
		reach("before")
		expect(t, when, c.WithElasticLock(t.Context(), target, func() error {
			reach("during")
			if when == "in doubt" {
				return storage.ErrOutcomeUnknown
			}
			count = 0
			return nil
		}), want.converted)
		reach("in doubt")
		reach("after")
		expect(t, "records that are routed by key", add(Target{Topic: inputTopic}), ErrPartitionsGone)
		s.fenceErr = storage.ErrUnavailable
		for lock := range s.table.Unfinished(elasticPrefix) {
			_, err := c.Abort(t.Context(), lock.ID, lock.Serial, TimedOut)
			expect(t, "the timeout of a lock without a fence", err, s.fenceErr)
		}
	}
}
