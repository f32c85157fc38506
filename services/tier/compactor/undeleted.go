package compactor

import (
	"context"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// listUIDs returns the UIDs under which a topic's records can be stored: its own, and those from
// before its undeletes.
func (s *Service) listUIDs(ctx context.Context, t *metadata.Topic) ([]storage.TopicUID, error) {
	copies, err := s.deps.Sweep.ListDeletedCopies(ctx, t)
	uids := []storage.TopicUID{t.UID}
	for _, d := range copies {
		uids = append(uids, d.UID)
	}
	return uids, err
}

// checkSalvage is Broker.CheckSalvage for all UIDs of a topic.
func (s *Service) checkSalvage(ctx context.Context, t *metadata.Topic) error {
	uids, err := s.listUIDs(ctx, t)
	if err != nil {
		return err
	}
	for _, uid := range uids {
		if err := s.deps.Broker.CheckSalvage(&metadata.Topic{UID: uid, Name: t.Name}); err != nil {
			return err
		}
	}
	return nil
}

// drainAllUIDs is Broker.DrainStaging for all UIDs of a topic.
func (s *Service) drainAllUIDs(ctx context.Context, t *metadata.Topic) (func(context.Context) error, error) {
	uids, err := s.listUIDs(ctx, t)
	if err != nil {
		return nil, err
	}
	awaits := make([]func(context.Context) error, len(uids))
	for i, uid := range uids {
		if awaits[i], err = s.deps.Broker.DrainStaging(ctx, uid); err != nil {
			return nil, err
		}
	}
	return func(ctx context.Context) error {
		return runEach(ctx, len(awaits), func(ctx context.Context, i int) error { return awaits[i](ctx) })
	}, nil
}
