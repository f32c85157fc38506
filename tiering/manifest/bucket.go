package manifest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Ref names a manifest. A name is used by one content, once:
//
//	<cluster>/m1/<topic uid>/<meta version>.manifest
//	<cluster>/m1/cluster/<version>.manifest
//	<cluster>/g1/<topic uid>/<version>.groups
//
// The version has 20 digits, so that a listing is in the order of versions.
type Ref struct {
	Cluster storage.ClusterID
	Topic   storage.TopicUID // zero: the cluster's own
	Version uint64
	Groups  bool // of the topic's consumer groups
}

const (
	clusterDir   = "cluster"
	suffix       = ".manifest"
	groupsSuffix = ".groups"
)

// probes is how many versions above the highest listed one are requested. Listings can be
// stale, and consecutive manifests usually have nearby versions.
const probes = 16

// Prefix returns the key prefix of a cluster's manifests.
func Prefix(c storage.ClusterID) string { return c.String() + "/m1/" }

// GroupsPrefix returns the key prefix of a cluster's consumer group backups.
func GroupsPrefix(c storage.ClusterID) string { return c.String() + "/g1/" }

// prefix returns the key prefix shared by all versions of r.
func (r Ref) prefix() string {
	if r.Groups {
		return GroupsPrefix(r.Cluster) + r.Topic.String() + "/"
	}
	if r.Topic.IsZero() {
		return Prefix(r.Cluster) + clusterDir + "/"
	}
	return Prefix(r.Cluster) + r.Topic.String() + "/"
}

// Key returns the object key.
func (r Ref) Key() string { return fmt.Sprintf("%s%020d%s", r.prefix(), r.Version, r.suffix()) }

func (r Ref) suffix() string {
	if r.Groups {
		return groupsSuffix
	}
	return suffix
}

// ParseKey is the inverse of Key. Other keys yield storage.ErrInvalid.
func ParseKey(c storage.ClusterID, key string) (Ref, error) {
	r := Ref{Cluster: c}
	rest, groups := strings.CutPrefix(key, GroupsPrefix(c))
	r.Groups = groups
	if !groups {
		rest, _ = strings.CutPrefix(key, Prefix(c))
	}
	dir, version, _ := strings.Cut(rest, "/")
	var topicErr, versionErr error
	if groups || dir != clusterDir {
		r.Topic, topicErr = storage.ParseTopicUID(dir)
	}
	r.Version, versionErr = strconv.ParseUint(strings.TrimSuffix(version, r.suffix()), 10, 64)
	if topicErr != nil || versionErr != nil || r.Version == 0 || r.Key() != key { // accept only the canonical form
		return Ref{}, fmt.Errorf("object %.200q is not a manifest of cluster %s: %w", key, c, storage.ErrInvalid)
	}
	return r, nil
}

// Manifest is a *Topic, a *Cluster or *Groups.
type Manifest interface {
	Ref() Ref
	Encode() ([]byte, error)
}

// Ref identifies this manifest in a bucket.
func (t *Topic) Ref() Ref { return Ref{Cluster: t.Cluster, Topic: t.UID, Version: t.MetaVersion} }

// Ref identifies this manifest in a bucket.
func (c *Cluster) Ref() Ref { return Ref{Cluster: c.Cluster, Version: c.Version} }

// Write durably stores m and never overwrites. An existing manifest with the same version and
// content counts as success. Errors: storage.ErrConflict (the version has different content, which
// needs an operator), storage.ErrCorrupt or ErrNewerFormat (the existing object is unreadable),
// those of Encode, or objectstore's. Write is safe to retry after an unknown outcome.
func Write(ctx context.Context, b objectstore.Bucket, m Manifest) error {
	file, err := m.Encode()
	if err != nil {
		return err
	}
	key := m.Ref().Key()
	opts := objectstore.PutOptions{IfAbsent: true, Metadata: true}
	_, err = objectstore.Send(ctx, b, key, objectstore.ContentOf(file), objectstore.SendOptions{PutOptions: opts})
	switch {
	case err == nil:
		return nil
	case !objectstore.Exists(err):
		return fmt.Errorf("write manifest: %w", err)
	}
	// The object may be the result of this writer's own earlier attempt, so its content decides.
	existing, err := readFile(ctx, b, key)
	if err != nil {
		return fmt.Errorf("read existing manifest %s: %w", key, err)
	}
	if bytes.Equal(existing, file) {
		return nil
	}
	same, err := sameContent(existing, m, file)
	switch {
	case err != nil:
		return fmt.Errorf("manifest %s exists but is unreadable: %w", key, err)
	case !same:
		return fmt.Errorf("manifest %s exists with different content: %w", key, storage.ErrConflict)
	}
	return nil
}

// WriteOrRepair is Write, but replaces an existing object that is corrupt. That loses nothing,
// because a version has only one content.
func WriteOrRepair(ctx context.Context, b objectstore.Bucket, m Manifest) error {
	if err := Write(ctx, b, m); !isUndecodable(err) {
		return err
	}
	file, err := m.Encode()
	if err != nil {
		return err
	}
	return replaceFile(ctx, b, m.Ref().Key(), file)
}

// isUndecodable reports whether an object was transferred intact, but its content is corrupt.
func isUndecodable(err error) bool {
	return errors.Is(err, storage.ErrCorrupt) && !errors.Is(err, objectstore.ErrCorrupt)
}

func replaceFile(ctx context.Context, b objectstore.Bucket, key string, file []byte) error {
	opts := objectstore.SendOptions{PutOptions: objectstore.PutOptions{Metadata: true}}
	if _, err := objectstore.Send(ctx, b, key, objectstore.ContentOf(file), opts); err != nil {
		return fmt.Errorf("replace a corrupt backup: %w", err)
	}
	return nil
}

// sameContent compares after re-encoding, because another build may encode the same content
// differently.
func sameContent(existing []byte, m Manifest, file []byte) (bool, error) {
	var decoded Manifest
	var err error
	switch r := m.Ref(); {
	case r.Groups:
		decoded, err = DecodeGroups(existing)
	case r.Topic.IsZero():
		decoded, err = DecodeCluster(existing)
	default:
		decoded, err = DecodeTopic(existing)
	}
	if err != nil {
		return false, err
	}
	b, err := decoded.Encode()
	return err == nil && bytes.Equal(b, file), err
}

// Newest reads a topic's manifest with the highest version, probing past a possibly stale listing.
// It never falls back to an older version; use NewestReadable or ReadTopic for that. Errors:
// objectstore.ErrNotFound (no manifest), storage.ErrCorrupt, storage.ErrNewerFormat, or
// objectstore's.
func Newest(ctx context.Context, b objectstore.Bucket, c storage.ClusterID, topic storage.TopicUID) (*Topic, error) {
	return readNewest(ctx, b, Ref{Cluster: c, Topic: topic}, ReadTopic)
}

// NewestCluster is Newest for the cluster manifest.
func NewestCluster(ctx context.Context, b objectstore.Bucket, c storage.ClusterID) (*Cluster, error) {
	return readNewest(ctx, b, Ref{Cluster: c}, ReadCluster)
}

func readNewest[T any](
	ctx context.Context, b objectstore.Bucket, r Ref, readAt func(context.Context, objectstore.Bucket, Ref) (T, error),
) (T, error) {
	var none T
	seen, err := Versions(ctx, b, r)
	if err != nil {
		return none, err
	}
	if len(seen) > 0 {
		r.Version = seen[len(seen)-1]
	}
	if r.Version, err = probeNewerVersions(ctx, b, r); err != nil {
		return none, err
	}
	if r.Version == 0 {
		return none, objectstore.Fail("read manifest", r.prefix(), objectstore.ErrNotFound, nil)
	}
	m, err := readAt(ctx, b, r)
	if errors.Is(err, objectstore.ErrNotFound) { // it was listed, so this does not mean that the topic has no manifest
		return none, objectstore.Fail("read manifest",
			r.Key(), objectstore.ErrUnavailable, errors.New("the object is listed but was not found"))
	}
	return m, err
}

// probeNewerVersions returns the highest version that exists, probing concurrently above r's until
// it has seen a gap of probes versions.
func probeNewerVersions(ctx context.Context, b objectstore.Bucket, r Ref) (uint64, error) {
	best := r.Version
	for probed := best; probed-best < probes && probed < math.MaxUint64; {
		found := make([]bool, min(probes-(probed-best), math.MaxUint64-probed))
		running, ctx := each.WithContext(ctx)
		for i := range found {
			next := r
			next.Version = probed + 1 + uint64(i)
			running.Go(func() (err error) {
				found[i], err = probeKey(ctx, b, next.Key())
				return err
			})
		}
		if err := running.Wait(); err != nil {
			return 0, fmt.Errorf("look for newer manifests: %w", err)
		}
		for _, exists := range found {
			probed++
			if exists {
				best = probed
			}
		}
	}
	return best, nil
}

// probeKey reports whether an object exists. It uses GET, because a failed HEAD has no error code
// and costs the drivers a second request.
func probeKey(ctx context.Context, b objectstore.Bucket, key string) (bool, error) {
	body, _, err := b.Get(ctx, key, objectstore.Range{Length: 1})
	switch {
	case err == nil:
		return true, body.Close()
	case errors.Is(err, objectstore.ErrRange): // it is empty
		return true, nil
	case errors.Is(err, objectstore.ErrNotFound):
		return false, nil
	}
	return false, err
}

// Versions lists the versions of r's manifest in ascending order, ignoring r.Version and unparsable
// keys.
func Versions(ctx context.Context, b objectstore.Bucket, r Ref) ([]uint64, error) {
	var out []uint64
	err := listKeys(ctx, b, r.prefix(), func(key string) {
		if found, err := ParseKey(r.Cluster, key); err == nil {
			out = append(out, found.Version)
		}
	})
	return out, err
}

// HighestAbove returns the highest listed version above r's, or 0.
func HighestAbove(ctx context.Context, b objectstore.Bucket, r Ref) (uint64, error) {
	best := uint64(0)
	err := objectstore.EachAfter(ctx, b, r.prefix(), r.Key(), func(o objectstore.Info) error {
		if found, err := ParseKey(r.Cluster, o.Key); err == nil {
			best = found.Version
		}
		return nil
	})
	if err != nil {
		return 0, fmt.Errorf("look for newer manifests: %w", err)
	}
	return best, nil
}

// Topics lists the topics that have a manifest, in UID order, and any unparsable keys.
func Topics(
	ctx context.Context, b objectstore.Bucket, c storage.ClusterID,
) (topics []storage.TopicUID, unparsable []string, err error) {
	err = listKeys(ctx, b, Prefix(c), func(key string) {
		r, err := ParseKey(c, key)
		switch {
		case err != nil:
			unparsable = append(unparsable, key)
		case !r.Topic.IsZero() && (len(topics) == 0 || topics[len(topics)-1] != r.Topic):
			topics = append(topics, r.Topic)
		}
	})
	return topics, unparsable, err
}

// errPageFull ends a listing early.
var errPageFull = errors.New("the page is full")

// ListNewest returns the highest listed manifest of up to limit topics (0 means all) whose UIDs
// follow after, in UID order.
func ListNewest(
	ctx context.Context, b objectstore.Bucket, c storage.ClusterID, after storage.TopicUID, limit int,
) (out []Ref, err error) {
	from := Prefix(c) + after.String() + "0" // "0" follows "/" in the order of bytes
	err = objectstore.EachAfter(ctx, b, Prefix(c), from, func(o objectstore.Info) error {
		switch r, err := ParseKey(c, o.Key); {
		case err != nil || r.Topic.IsZero():
		case len(out) > 0 && out[len(out)-1].Topic == r.Topic:
			out[len(out)-1] = r
		case limit > 0 && len(out) == limit:
			return errPageFull
		default:
			out = append(out, r)
		}
		return nil
	})
	if err != nil && !errors.Is(err, errPageFull) {
		return nil, fmt.Errorf("list manifests: %w", err)
	}
	return out, nil
}

// listKeys calls each for every key with the prefix.
func listKeys(ctx context.Context, b objectstore.Bucket, prefix string, each func(key string)) error {
	err := objectstore.Each(ctx, b, prefix, func(o objectstore.Info) error {
		each(o.Key)
		return nil
	})
	if err != nil {
		return fmt.Errorf("list manifests: %w", err)
	}
	return nil
}

// CheckReadable returns the error from reading the manifest r, if any.
func CheckReadable(ctx context.Context, b objectstore.Bucket, r Ref) (err error) {
	if r.Topic.IsZero() {
		_, err = ReadCluster(ctx, b, r)
	} else {
		_, err = ReadTopic(ctx, b, r)
	}
	return err
}

// ReadTopic reads one topic manifest. Errors include the key: objectstore.ErrNotFound,
// storage.ErrCorrupt (also if the content does not match the key), storage.ErrNewerFormat, or
// objectstore's.
func ReadTopic(ctx context.Context, b objectstore.Bucket, r Ref) (*Topic, error) {
	return readAs(ctx, b, r, DecodeTopic)
}

// ReadCluster is ReadTopic for the cluster manifest.
func ReadCluster(ctx context.Context, b objectstore.Bucket, r Ref) (*Cluster, error) {
	return readAs(ctx, b, r, DecodeCluster)
}

func readAs[T Manifest](
	ctx context.Context, b objectstore.Bucket, r Ref, decode func([]byte) (T, error),
) (none T, err error) {
	file, err := readFile(ctx, b, r.Key())
	if err != nil {
		return none, fmt.Errorf("read manifest: %w", err)
	}
	m, err := decode(file)
	switch {
	case err != nil:
		return none, fmt.Errorf("read manifest %s: %w", r.Key(), err)
	case m.Ref() != r:
		return none, fmt.Errorf("read manifest %s: it holds %s: %w", r.Key(), m.Ref().Key(), storage.ErrCorrupt)
	}
	return m, nil
}

// readFile downloads a manifest, rejecting oversized objects first.
func readFile(ctx context.Context, b objectstore.Bucket, key string) (_ []byte, err error) {
	body, info, err := b.Get(ctx, key, objectstore.Whole)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, body.Close()) }()
	limit := int64(MaxBytes)
	if strings.HasSuffix(key, groupsSuffix) {
		limit = maxChunkedBytes
	}
	if info.Size > limit {
		return nil, fmt.Errorf("object %q has %d bytes, a manifest at most %d: %w",
			key, info.Size, limit, storage.ErrCorrupt)
	}
	return io.ReadAll(io.LimitReader(body, limit+1)) // grows with what arrives, not with what was announced
}

// NewestReadable is like Newest, but falls back to older versions on corruption and returns a
// warning for the operator. A newer format does not cause a fallback.
func NewestReadable(
	ctx context.Context, b objectstore.Bucket, cluster storage.ClusterID, uid storage.TopicUID,
) (m *Topic, note string, err error) {
	m, err = Newest(ctx, b, cluster, uid)
	if !errors.Is(err, storage.ErrCorrupt) {
		return m, "", err
	}
	ref := Ref{Cluster: cluster, Topic: uid}
	versions, lerr := Versions(ctx, b, ref)
	if lerr != nil {
		return nil, "", lerr
	}
	for _, v := range slices.Backward(versions) {
		ref.Version = v
		older, oerr := ReadTopic(ctx, b, ref)
		if errors.Is(oerr, storage.ErrCorrupt) {
			continue
		}
		return older, fmt.Sprintf(
			"its newest manifest is damaged, so version %d is used: data deleted since then may reappear", v), oerr
	}
	return nil, "", err
}

// outdatedTombstoneLeap is more versions than a bucket can have missed.
const outdatedTombstoneLeap = 1 << 48

// IsOutdatedTombstone reports whether EnsureTombstone has made t from a state before the deletion.
func (t *Topic) IsOutdatedTombstone() bool { return t.MetaVersion > outdatedTombstoneLeap }

// EnsureTombstone makes the newest manifest of a deleted topic, which is r, a tombstone. The topic
// must no longer be in the metadata, or its cluster could write the next version too.
func EnsureTombstone(ctx context.Context, b objectstore.Bucket, r Ref) error {
	m, err := ReadTopic(ctx, b, r)
	if errors.Is(err, storage.ErrCorrupt) { // a restore would use an older one
		m, _, err = NewestReadable(ctx, b, r.Cluster, r.Topic)
	}
	if errors.Is(err, objectstore.ErrNotFound) {
		return nil // the sweep deletes a tombstone last
	}
	if err != nil || m.State == TopicDeleting {
		return err
	}
	// An undelete takes a tombstone with a version that the topic has had for its last state.
	r.Version += outdatedTombstoneLeap
	m.State, m.MetaVersion = TopicDeleting, max(m.MetaVersion, r.Version)+1
	return Write(ctx, b, m)
}
