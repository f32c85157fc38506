package buckets

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// Run renews the claims on all of the cluster's buckets and health-checks the default bucket, until
// ctx is done. Call Close after Run and all users have finished.
func (bs *Buckets) Run(ctx context.Context) {
	var loops jobs.Group
	loops.Start(ctx, "bucket-check", bs.checkUntilHealthy)
	loops.Start(ctx, "bucket-claims", bs.renewLoop)
	loops.Wait()
}

func (bs *Buckets) renewLoop(ctx context.Context) {
	var running jobs.Group
	defer running.Wait()
	tick := time.NewTicker(topics.PollInterval)
	defer tick.Stop()
	scanner := bs.topics.NewScanner()
	defer scanner.Close()
	users := bucketUsers{}
	for {
		changes, changed := scanner.TakeDue()
		users.remove(changes)
		bs.addUsers(users, changed)
		bs.addUsers(users, slices.Values(bs.topics.ListDraining(changes))) // one may need its bucket's first claim
		for _, url := range bs.listClaimed(users) {
			if b, err := bs.Get(ctx, url); err == nil {
				running.Go(ctx, func() { bs.renewClaim(ctx, b) })
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// renewClaim renews the claim on one bucket and logs its loss.
func (bs *Buckets) renewClaim(ctx context.Context, b *Bucket) {
	if bs.closeIfMoved(b) {
		return
	}
	before := b.Taken()
	b.Renew(ctx)
	if before && !b.Taken() { // reclaimed; the clone may have changed the manifests
		b.ManifestRanges.Clear()
		b.SchemasVersion.Store(0)
	}
	if b.Taken() && !before {
		bs.log.ErrorContext(ctx, "stopped writing to the bucket",
			"bucket", b.URL, "reason", claim.ErrTaken, "what_to_do", claim.Help)
	}
}

// Claimed returns the URLs of the buckets that this cluster writes or has written to: the default
// bucket, those of active and draining topics, and those with a recorded claim.
func (bs *Buckets) Claimed() []string {
	users := bucketUsers{}
	bs.addUsers(users, bs.topics.All())
	bs.addUsers(users, slices.Values(bs.topics.ListDraining(watch.Changes{All: true})))
	return bs.listClaimed(users)
}

// bucketUsers holds the topics by the bucket in their policy, except for the default bucket.
type bucketUsers map[string]map[storage.TopicUID]bool

func (u bucketUsers) remove(changes watch.Changes) {
	for url, uids := range u {
		for _, uid := range changes.Topics {
			delete(uids, uid)
		}
		if changes.All || len(uids) == 0 {
			delete(u, url)
		}
	}
}

func (bs *Buckets) addUsers(u bucketUsers, all iter.Seq[*metadata.Topic]) {
	for t := range all {
		if url := bs.topics.Policy(t).Bucket; url != bs.topics.Bucket {
			if u[url] == nil {
				u[url] = map[storage.TopicUID]bool{}
			}
			u[url][t.UID] = true
		}
	}
}

func (bs *Buckets) listClaimed(users bucketUsers) (out []string) {
	add := func(url string) {
		if url != "" && !slices.Contains(out, url) {
			out = append(out, url)
		}
	}
	add(bs.topics.Location(bs.topics.Bucket).URL)
	for _, url := range slices.Sorted(maps.Keys(users)) {
		add(bs.topics.Location(url).URL)
	}
	for _, b := range bs.topics.CachedState().Buckets {
		if b.MovedTo == "" {
			add(b.URL)
		}
	}
	return out
}

// ClaimLost reports whether a clone of this cluster owns the bucket.
func (bs *Buckets) ClaimLost(url string) bool {
	at := bs.topics.Location(url)
	bs.mu.Lock()
	defer bs.mu.Unlock()
	b := bs.byPlace[at]
	return b != nil && b.Taken()
}

// CloseSource closes a restore's source bucket to bound memory use, unless the cluster may still
// need it. The caller ensures that no other restore is reading it.
func (bs *Buckets) CloseSource(ctx context.Context, url string) error {
	at := bs.topics.Location(url)
	if slices.ContainsFunc(bs.Claimed(), func(other string) bool { return bs.topics.Location(other) == at }) {
		return nil
	}
	if bs.checkUnused(ctx, at.URL) != nil {
		return nil
	}
	bs.mu.Lock()
	b := bs.byPlace[at]
	delete(bs.byPlace, at)
	delete(bs.failed, at)
	bs.mu.Unlock()
	if b == nil {
		return nil
	}
	over, cancel := context.WithCancel(ctx)
	cancel()
	if err := errors.Join(b.Cold.Run(over), b.opened.Close()); err != nil {
		return fmt.Errorf("close bucket %s: %w", at.URL, err)
	}
	return nil
}
