package claim

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// Patience is how long another copy of this cluster has to object before a broker writes to a bucket.
const Patience = 10 * time.Second

// Help is what somebody can do whose cluster is not the only one of its name any more.
const Help = "if that copy is gone for good: malachi tiering reclaim; else give this cluster another bucket or prefix, and what it has in this one stays readable; " +
	"if its bucket was moved here: malachi tiering move"

// Taken is ErrTaken for people, as a storage.ErrConflict.
func Taken(url string) error {
	return fmt.Errorf("bucket %s: %w: %s: %w", url, ErrTaken, Help, storage.ErrConflict)
}

// ControlPlane is the metadata of a cluster, as far as it has claims.
type ControlPlane interface {
	// CachedState is what was last applied here of what is cluster-wide.
	CachedState() *root.State
	// ReadState is State as of everything that was decided before the call.
	ReadState(context.Context) (*root.State, error)
	// ClaimBucket records a claim on a bucket in the place of the last one.
	ClaimBucket(ctx context.Context, url string, last, next tiering.Claim) error
	// SameBucket records that a URL means the bucket of another one, in other words.
	SameBucket(ctx context.Context, url, as string) error
}

// OnRecord is the register of the claims on one bucket that is the metadata of the cluster.
func OnRecord(cp ControlPlane, url string) Register { return onRecord{cp, url} }

type onRecord struct {
	cp  ControlPlane
	url string
}

// Last implements Register.
func (r onRecord) Last() tiering.Claim { return r.cp.CachedState().Claim(r.url) }

// Read implements Register.
func (r onRecord) Read(ctx context.Context) (tiering.Claim, error) {
	st, err := r.cp.ReadState(ctx)
	if err != nil {
		return tiering.Claim{}, err
	}
	return st.Claim(r.url), nil
}

// Record implements Register.
func (r onRecord) Record(ctx context.Context, last, next tiering.Claim) error {
	return r.cp.ClaimBucket(ctx, r.url, last, next)
}

// Recognise implements Register: a URL may say the same in other words, or name a copy.
func (r onRecord) Recognise(ctx context.Context, there Store) (bool, error) {
	st, err := r.cp.ReadState(ctx)
	if err != nil {
		return false, err
	}
	for _, b := range st.Buckets {
		if b.Claim.Epoch == 0 {
			continue
		}
		at, err := there.Read(ctx, b.Claim.Epoch)
		if err != nil {
			return false, err
		}
		if at.Token == b.Claim.Token {
			return true, r.cp.SameBucket(ctx, r.url, b.URL)
		}
	}
	return false, nil
}
