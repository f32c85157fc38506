package sweep

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// ListDeletedCopies returns the deleted topics from which undeletes have given t its records, or
// which got the same records.
func (s *Service) ListDeletedCopies(ctx context.Context, t *metadata.Topic) ([]metadata.Deletion, error) {
	if t.RestoreTime == 0 {
		return nil, nil
	}
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return nil, fmt.Errorf("find the deleted copies of topic %s: %w", t.Name, err)
	}
	return metadata.SelectCopies(all.ListDeletions(), t.UID), nil
}

// errCopyRemains means that an erasure must wait for the sweep of a deleted topic. The erasure does
// not hasten that sweep, because the deleted topic can have records that no other topic has.
var errCopyRemains = errors.New("the topic was undeleted, and its deleted copy may still hold the key")

// WaitError means that an erasure waits only for a sweep that is not overdue. It is not a failure.
type WaitError struct{ graceEnd time.Time }

func (e *WaitError) Error() string {
	return fmt.Sprintf("%v: the first sweep after %s deletes it, if the topic has adopted its objects by then",
		errCopyRemains, e.graceEnd.UTC().Format(time.RFC3339))
}

// explainRemaining returns a *WaitError until two sweeps could have deleted all copies.
func (s *Service) explainRemaining(copies []metadata.Deletion) error {
	var graceEnd storage.Time
	for _, d := range copies {
		graceEnd = max(graceEnd, d.Grace.End(d.Time, storage.Time(s.cfg.Grace)))
	}
	if s.topics.Now() < graceEnd.Add(storage.Time(2*s.cfg.Every)) {
		return &WaitError{time.Unix(0, int64(graceEnd))}
	}
	return fmt.Errorf("%w: run `malachi restore adopt`, and then `malachi sweep`", errCopyRemains)
}

// checkCopiesGone returns errCopyRemains while a bucket or the brokers have data of the copies.
func (s *Service) checkCopiesGone(ctx context.Context, url string, copies []metadata.Deletion) error {
	if len(copies) == 0 || s.topics.CachedState().Claim(url).Epoch == 0 {
		return nil
	}
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return err
	}
	for _, d := range copies {
		if d.Topic != nil { // the brokers have not removed its replicas yet
			return errCopyRemains
		}
		prefix := tiering.TopicPrefix(s.buckets.Cluster, d.UID)
		// Uploads come first, so that one which completes in between is listed as an object.
		err := objectstore.EachUpload(ctx, b, prefix, func(objectstore.UploadInfo) error { return errCopyRemains })
		if err == nil {
			err = objectstore.Each(ctx, b, prefix, func(objectstore.Info) error { return errCopyRemains })
		}
		if err != nil {
			return err
		}
	}
	return nil
}
