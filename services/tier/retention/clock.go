package retention

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// clampFutureTimes resets a topic's future timestamps to now, because they would delay retention.
// It reports whether there were any. The current clock must be trusted.
func (s *Service) clampFutureTimes(ctx context.Context, t *metadata.Topic) (bool, error) {
	beyond := s.topics.Now() + storage.Time(tiering.MaxSkew)
	if !hasTimeAfter(t, beyond) {
		return false, nil
	}
	return true, s.propose(ctx, &metadata.CorrectTimes{
		TopicName: t.Name, Topic: t.UID, Beyond: beyond, Now: s.topics.Now(), ExpectVersion: t.MetaVersion,
	})
}

func hasTimeAfter(t *metadata.Topic, beyond storage.Time) bool {
	found := max(t.RestoreTime, t.CorrectedUntil) > beyond
	for _, r := range t.Ranges() {
		found = found || slices.ContainsFunc(r.Sealed, func(seg *metadata.Segment) bool {
			return max(seg.CreateTime, seg.SealTime, seg.DeleteTime()) > beyond
		})
	}
	return found
}

// CorrectClockJump shifts timestamps up to until forward by the length of a clock jump, so that the
// jump expires nothing. Downtime of a single-broker cluster looks the same and is treated alike. It
// is idempotent. Errors: storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (s *Service) CorrectClockJump(ctx context.Context, until storage.Time, by time.Duration) error {
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return fmt.Errorf("correct times: %w", err)
	}
	for t := range all.Topics() {
		if err := s.shiftTimes(ctx, t, until, by); err != nil && !errors.Is(err, storage.ErrTopicNotFound) {
			return fmt.Errorf("correct the times of topic %s: %w", t.Name, err)
		}
	}
	return nil
}

func (s *Service) shiftTimes(ctx context.Context, t *metadata.Topic, until storage.Time, by time.Duration) error {
	for {
		_, err := s.deps.ControlPlane.Tier(ctx, &metadata.CorrectTimes{
			TopicName: t.Name, Topic: t.UID, ExpectVersion: t.MetaVersion, Until: until, By: storage.Time(by),
		})
		if !errors.Is(err, storage.ErrConflict) || ctx.Err() != nil {
			return err
		}
		now, err := s.deps.ControlPlane.ReadTopic(ctx, t.Name) // it was changed in between
		if err != nil || now.UID != t.UID {
			return err
		}
		t = now
	}
}
