package claim

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// ObjectionPeriod is how long a clone has to object before a broker writes to a bucket.
const ObjectionPeriod = 10 * time.Second

// Help explains how to resolve ErrTaken.
const Help = "if the clone is permanently stopped, run `malachi tiering reclaim`; " +
	"otherwise give this cluster another bucket or prefix (existing objects stay readable); " +
	"if the bucket was moved here, run `malachi tiering move`"

// TakenError returns ErrTaken with Help, as a storage.ErrConflict.
func TakenError(url string) error {
	return fmt.Errorf("bucket %s: %w: %s: %w", url, ErrTaken, Help, storage.ErrConflict)
}

// ControlPlane is the metadata interface for claims.
type ControlPlane interface {
	// CachedState returns the possibly stale cluster state.
	CachedState() *root.State
	// ReadState is a linearizable read of the cluster state.
	ReadState(context.Context) (*root.State, error)
	// ClaimBucket replaces a bucket's claim by compare-and-set.
	ClaimBucket(ctx context.Context, url string, last, next tiering.Claim) error
	// SameBucket records url as an alias of as.
	SameBucket(ctx context.Context, url, as string) error
}

// NewRegister returns a Register for one bucket, backed by the cluster metadata.
func NewRegister(cp ControlPlane, url string) Register { return metadataRegister{cp, url} }

type metadataRegister struct {
	cp  ControlPlane
	url string
}

// Last implements Register.
func (r metadataRegister) Last() tiering.Claim { return r.cp.CachedState().Claim(r.url) }

// Read implements Register.
func (r metadataRegister) Read(ctx context.Context) (tiering.Claim, error) {
	st, err := r.cp.ReadState(ctx)
	if err != nil {
		return tiering.Claim{}, err
	}
	return st.Claim(r.url), nil
}

// Record implements Register.
func (r metadataRegister) Record(ctx context.Context, last, next tiering.Claim) error {
	return r.cp.ClaimBucket(ctx, r.url, last, next)
}

// Recognise implements Register. The URL may be an alias or a copy of a known bucket.
func (r metadataRegister) Recognise(ctx context.Context, store Store) (bool, error) {
	st, err := r.cp.ReadState(ctx)
	if err != nil {
		return false, err
	}
	for _, b := range st.Buckets {
		if b.Claim.Epoch == 0 {
			continue
		}
		at, err := store.Read(ctx, b.Claim.Epoch)
		if err != nil {
			return false, err
		}
		if at.Token == b.Claim.Token {
			return true, r.cp.SameBucket(ctx, r.url, b.URL)
		}
	}
	return false, nil
}
