package manifest

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Groups is a backup of a topic's consumer group positions. It is versioned separately, because
// commits do not change the topic's metadata. A higher version never has older state; see
// WriteGroups.
type Groups struct {
	Cluster storage.ClusterID
	Topic   storage.TopicUID
	Version uint64          // from 1
	Groups  []GroupPosition // by name
}

// GroupPosition is a consumer group's committed position. It may refer to ranges that are newer
// than the topic's manifest.
type GroupPosition struct {
	Group
	Committed storage.Time  // time of the last commit
	Offsets   group.Offsets // of a Kafka group, whose frontier has no positions
	// Transactional means that transactions commit positions in the topic, so it is the same for
	// all groups of a backup. It needs storage.LevelWatermarks.
	Transactional bool
}

// Ref identifies this backup in a bucket.
func (g *Groups) Ref() Ref {
	return Ref{Cluster: g.Cluster, Topic: g.Topic, Version: g.Version, Groups: true}
}

// Check reports the first reason why g may not be written: storage.ErrInvalid.
func (g *Groups) Check() error {
	if g.Cluster.IsZero() || g.Topic.IsZero() || g.Version == 0 {
		return invalid("no cluster, topic or version")
	}
	for i := range g.Groups {
		p := &g.Groups[i]
		check, longest := p.Frontier.Check, MaxName
		if len(p.Offsets) > 0 {
			check, longest = p.Offsets.Check, group.MaxKafkaName
		}
		if !isValidText(p.Name, 1, longest) || (i > 0 && g.Groups[i-1].Name >= p.Name) || p.Frontier.Topic != g.Topic {
			return invalid("group %.40q has no name, is out of order, or belongs to another topic", p.Name)
		}
		if err := check(); err != nil {
			return invalid("group %.40q: %v", p.Name, err)
		}
	}
	return nil
}

// Encode serializes g. Errors: storage.ErrInvalid (Check), storage.ErrTooLarge.
func (g *Groups) Encode() ([]byte, error) {
	if err := g.Check(); err != nil {
		return nil, fmt.Errorf("groups of topic %s: %w", g.Topic, err)
	}
	if !needsChunks(g.Groups) {
		return g.encodeChunk(g.Groups)
	}
	return g.encodeChunked()
}

// encodeChunk returns an unchunked file with some of g's groups.
func (g *Groups) encodeChunk(groups []GroupPosition) ([]byte, error) {
	p := &intrav1.GroupsManifest{ClusterId: g.Cluster[:], TopicUid: g.Topic[:], Version: g.Version}
	for i := range groups {
		at := &groups[i]
		p.Groups = append(p.Groups, &intrav1.GroupPlace{
			Name:       at.Name,
			Generation: at.Generation,
			Frontier:   cursorToProto(&at.Frontier),
			CommitTime: int64(at.Committed),
			Offsets:    at.Offsets.ToProto(),
		})
	}
	return encodeFile(chooseChunkVersion(groups), kindGroups, p)
}

// transactionalGroupsVersion has the body of namesVersion.
const transactionalGroupsVersion = 5

func chooseChunkVersion(groups []GroupPosition) uint16 {
	if len(groups) > 0 && groups[0].Transactional {
		return transactionalGroupsVersion
	}
	version := uint16(formatVersion)
	for i := range groups {
		if len(groups[i].Offsets) == 0 {
			continue
		}
		if group.NeedsLevelNames(groups[i].Name) {
			return namesVersion
		}
		version = offsetsVersion
	}
	return version
}

// DecodeGroups reads what Groups.Encode wrote. Errors: storage.ErrCorrupt, storage.ErrNewerFormat.
func DecodeGroups(b []byte) (*Groups, error) {
	decode := decodeChunk
	if isChunked(b) {
		decode = decodeChunked
	}
	g, err := decode(b)
	if err != nil {
		return nil, err
	}
	if err := g.Check(); err != nil {
		return nil, fmt.Errorf("manifest: %w: %w", storage.ErrCorrupt, err)
	}
	return g, nil
}

// decodeChunk reads an unchunked file. The caller checks the result.
func decodeChunk(b []byte) (*Groups, error) {
	var p intrav1.GroupsManifest
	if err := decodeFile(b, kindGroups, &p); err != nil {
		return nil, err
	}
	d := &decoder{}
	g := &Groups{Cluster: d.id(p.ClusterId), Topic: d.id(p.TopicUid), Version: p.Version}
	for _, at := range p.Groups {
		place := d.group(&intrav1.GroupFrontier{
			Name: at.GetName(), Generation: at.GetGeneration(), Frontier: at.GetFrontier(),
		}, g.Topic)
		g.Groups = append(g.Groups, GroupPosition{
			Group: place, Committed: storage.Time(at.GetCommitTime()), Offsets: group.OffsetsFromProto(at.GetOffsets()),
			Transactional: binary.LittleEndian.Uint16(b[8:]) == transactionalGroupsVersion,
		})
	}
	if d.hasInvalidField || binary.LittleEndian.Uint16(b[8:]) != chooseChunkVersion(g.Groups) {
		return nil, corrupt("malformed groups")
	}
	return g, nil
}

// WriteGroups backs up the positions returned by read, which must be linearizable. last is the
// version that the caller wrote before, or 0. It returns the new version, or 0 if there are no
// groups and no earlier backup.
//
// A delayed writer must not replace newer positions. So it finds the highest version first, then
// reads the groups, and then creates the next version, which only one writer can do. Errors are
// those of read and Write. After storage.ErrConflict, retry with last set to 0.
func WriteGroups(
	ctx context.Context, b objectstore.Bucket, c storage.ClusterID, topic storage.TopicUID, last uint64,
	read func() ([]GroupPosition, error),
) (version uint64, err error) {
	ref := Ref{Cluster: c, Topic: topic, Version: last, Groups: true}
	if last == 0 {
		seen, err := Versions(ctx, b, ref)
		if err != nil {
			return 0, err
		}
		if len(seen) > 0 {
			ref.Version = seen[len(seen)-1]
		}
	}
	groups, err := read()
	if err != nil || (len(groups) == 0 && ref.Version == 0) {
		return 0, err
	}
	return ref.Version + 1, Write(ctx, b, &Groups{Cluster: c, Topic: topic, Version: ref.Version + 1, Groups: groups})
}

// ReadGroups is ReadTopic for the groups of a topic.
func ReadGroups(ctx context.Context, b objectstore.Bucket, r Ref) (*Groups, error) {
	return readAs(ctx, b, r, DecodeGroups)
}

// NewestGroups reads the latest listed backup of a topic's consumer groups. On corruption it falls
// back to an older one and returns a warning; older positions only cause redelivery. Errors:
// objectstore.ErrNotFound (no backup), storage.ErrCorrupt, storage.ErrNewerFormat, or
// objectstore's.
func NewestGroups(
	ctx context.Context, b objectstore.Bucket, c storage.ClusterID, topic storage.TopicUID,
) (g *Groups, note string, err error) {
	ref := Ref{Cluster: c, Topic: topic, Groups: true}
	versions, err := Versions(ctx, b, ref)
	if err != nil {
		return nil, "", err
	}
	err = objectstore.Fail("read groups", ref.prefix(), objectstore.ErrNotFound, nil)
	for _, ref.Version = range slices.Backward(versions) {
		var rerr error
		if g, rerr = ReadGroups(ctx, b, ref); rerr == nil {
			return g, note, nil
		}
		if !errors.Is(rerr, storage.ErrCorrupt) {
			return nil, "", rerr
		}
		if note == "" {
			note = "its newest consumer group backup is damaged, so records consumed since the previous one are " +
				"redelivered"
			err = rerr
		}
	}
	return nil, "", err
}

func cursorToProto(f *frontier.Frontier) *intrav1.Cursor {
	c := &intrav1.Cursor{Rotation: f.Rotation}
	for _, p := range f.Positions {
		c.Positions = append(c.Positions, frontier.PositionToProto(p))
	}
	return c
}
