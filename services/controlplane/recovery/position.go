package recovery

import (
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"

	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/storage"
)

// Position says how far one survivor's replicas of the Raft groups reach. Survivors are offline and
// on different machines, so the operator carries it to the others as text.
type Position struct {
	Broker storage.BrokerID
	// Scope is a checksum of the cluster ID and the lost brokers. Positions are comparable only if
	// it is equal.
	Scope  uint32
	Groups []GroupPosition // the root group first
}

// GroupPosition is the last log entry of one group that a recovery on the survivor would keep. Term
// and Entry are 0 if the survivor has no replica.
type GroupPosition struct {
	Shard       uint64
	Term, Entry uint64
	// Quorum is set if a majority of the voters, as of this replica, has survived.
	Quorum bool
	// Sole is set if the survivor is the only voter, as it is after it has recovered the group.
	Sole bool
	// Source is the group from which a split created this one, or 0.
	Source uint64
}

// compare orders replicas as a Raft election does: the greater has every committed entry of the
// lesser. A sole voter ranks highest even if it was recovered from a stale replica, because a
// second recovery would give the group two leaders.
func (g GroupPosition) compare(other GroupPosition) int {
	if g.Sole != other.Sole {
		if g.Sole {
			return 1
		}
		return -1
	}
	return cmp.Or(cmp.Compare(g.Term, other.Term), cmp.Compare(g.Entry, other.Entry))
}

func (p Position) findGroup(shard uint64) (GroupPosition, bool) {
	i := slices.IndexFunc(p.Groups, func(g GroupPosition) bool { return g.Shard == shard })
	if i < 0 {
		return GroupPosition{}, false
	}
	return p.Groups[i], true
}

// matches reports whether two positions of one broker lead to the same plan. The log of a group
// with a quorum may differ, because a sole voter elects itself whenever it is opened.
func (p Position) matches(other Position) bool {
	return slices.EqualFunc(p.Groups, other.Groups, func(a, b GroupPosition) bool {
		return a == b || (a.Shard == b.Shard && a.Quorum && b.Quorum)
	})
}

func computeScope(cluster storage.ClusterID, lost []storage.BrokerID) uint32 {
	return crc32.ChecksumIEEE(fmt.Append(nil, cluster, slices.Compact(slices.Sorted(slices.Values(lost)))))
}

// positionFormat is the first number of an encoded position.
const positionFormat = 1

// String returns the broker's ID, a dot, and the rest in base64 with a checksum.
func (p Position) String() string {
	numbers := []uint64{positionFormat, uint64(p.Scope)}
	for _, g := range p.Groups {
		flags := g.Source << 2
		if g.Quorum {
			flags |= 1
		}
		if g.Sole {
			flags |= 2
		}
		numbers = append(numbers, g.Shard, g.Term, g.Entry, flags)
	}
	var body []byte
	for _, n := range numbers {
		body = binary.AppendUvarint(body, n)
	}
	body = binary.BigEndian.AppendUint32(body, crc32.ChecksumIEEE(append([]byte(p.Broker.String()), body...)))
	return p.Broker.String() + "." + base64.RawURLEncoding.EncodeToString(body)
}

// ParsePosition parses the result of Position.String. Errors: storage.ErrInvalid.
func ParsePosition(text string) (Position, error) {
	id, encoded, _ := strings.Cut(text, ".")
	// Any fault leaves a position that encodes differently, which the comparison below detects.
	broker, _ := storage.ParseBrokerID(id)
	body, _ := base64.RawURLEncoding.DecodeString(encoded)
	body = body[:max(len(body)-crc32.Size, 0)]
	next := func() uint64 {
		n, size := binary.Uvarint(body)
		if size <= 0 {
			size = len(body)
		}
		body = body[size:]
		return n
	}
	next() // the format
	p := Position{Broker: broker, Scope: uint32(next())}
	for len(body) > 0 {
		g := GroupPosition{Shard: next(), Term: next(), Entry: next()}
		flags := next()
		g.Source = flags >> 2
		g.Quorum, g.Sole = flags&1 != 0, flags&2 != 0
		p.Groups = append(p.Groups, g)
	}
	if p.String() != text || len(p.Groups) == 0 || p.Groups[0].Shard != raft.RootShard {
		return Position{}, fmt.Errorf("the position is incomplete, mistyped or from another version: %w",
			storage.ErrInvalid)
	}
	return p, nil
}
