package broker

import (
	"context"
	"fmt"
	"path/filepath"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
)

// recordDevPath saves where a development broker runs. It first refuses a copy that shares a bucket
// with its original, because the sweeps of each would delete objects that the other needs.
func (b *Broker) recordDevPath(ctx context.Context) error {
	if b.cfg.DevBucket == "" {
		return nil
	}
	if m := b.dir.Marker(); b.cfg.IsCopy(m) {
		shared, err := b.findOutsideBucket(ctx)
		if err != nil {
			return err
		}
		if shared != "" {
			return fmt.Errorf("%w: %s is a copy of %s, and would delete its objects in the bucket %s: start the "+
				"original, or delete it to use the copy instead. To experiment with its records, use "+
				"`malachi restore` in a new directory", storage.ErrDataDirRefused, b.cfg.Data, m.DevPath, shared)
		}
	}
	path, err := filepath.Abs(b.cfg.Data)
	if err != nil {
		return err
	}
	_, err = b.dir.Update(func(m *datadir.Marker) { m.DevPath = path })
	return err
}

// findOutsideBucket returns a bucket that the cluster has written to, and that was not copied with
// the data directory, or "". The flags do not tell, because a policy or an earlier start can name
// one.
func (b *Broker) findOutsideBucket(ctx context.Context) (url string, _ error) {
	st, err := b.cp.ReadState(ctx)
	if err != nil {
		return "", err
	}
	for _, known := range st.Buckets {
		isInUse := known.Claim.Epoch > 0 && known.MovedTo == ""
		if isInUse && known.URL != b.cfg.DevBucket && !b.cfg.IsBucketOfOriginal(known.URL, st.Cluster) {
			return known.URL, nil
		}
	}
	return "", nil
}
