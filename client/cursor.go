package client

import (
	"fmt"
	"hash/crc32"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

// Start is where a consumer begins. The zero value is Earliest.
type Start struct {
	position *malachiv1.StartPosition // nil: the token
	token    string
}

// Earliest starts at the oldest retained record.
func Earliest() Start { return Start{} }

// Latest starts after the records that exist when the consumer first reads.
func Latest() Start {
	return Start{position: &malachiv1.StartPosition{At: &malachiv1.StartPosition_Latest{Latest: true}}}
}

// At starts at the first record appended at or after t. A future time means Latest.
func At(t time.Time) Start {
	return Start{position: &malachiv1.StartPosition{At: &malachiv1.StartPosition_Time{Time: timestamppb.New(t)}}}
}

// Cursor starts at a position from Consumer.Cursor or from a broker. An empty token means Earliest.
func Cursor(token string) Start { return Start{token: token} }

// AtOffset starts at a Kafka offset, and reads only that partition, as a Kafka consumer does. It is
// the same as Cursor with PARTITION@OFFSET. It can also end a read of that partition, or be the
// target of ResetGroup for a Kafka group.
func AtOffset(number int32, offset int64) Start {
	return Cursor(partition.Cursor{Number: number, Offset: offset}.String())
}

func (s Start) isOffset() bool {
	_, ok := partition.ParseCursor(s.token)
	return ok
}

// Broker cursors point between pages. A position within a page is the page's cursor plus the next
// offset of each range that has advanced. A record count would not work, because a second fetch may
// return a different page.
//
// A token is the broker's cursor, optionally followed by "~", a list of prefix.depth.offset, "~"
// and a checksum. Broker cursors contain no "~". GetCursor combines both parts into a plain cursor.
const (
	tokenSep    = "~"
	maxProgress = 2048 // ranges of a topic
)

// progress is, per range, the first offset not delivered.
type progress map[storage.Slice]storage.Offset

func encodeProgress(done progress) (out []*malachiv1.Delivered) {
	for s, offset := range done {
		slice := encodeSlice(s)
		out = append(out, &malachiv1.Delivered{Slice: slice, Offset: uint64(offset)})
	}
	return out
}

// formatToken encodes a cursor and the progress past it.
func formatToken(cursor string, done progress) string {
	if len(done) == 0 {
		return cursor
	}
	parts := make([]string, 0, len(done))
	for s, o := range done {
		parts = append(parts, fmt.Sprintf("%d.%d.%d", s.Prefix, s.Depth, o))
	}
	slices.Sort(parts)
	token := cursor + tokenSep + strings.Join(parts, ",")
	return token + tokenSep + tokenChecksum(token)
}

// tokenTime marks a token that holds a time, in Unix nanoseconds.
const tokenTime = "t"

// formatStart encodes an unresolved start position. Latest becomes began, or the current time.
func formatStart(s *malachiv1.StartPosition, began time.Time) string {
	at := began
	if t := s.GetTime(); t != nil {
		at = t.AsTime()
	} else if at.IsZero() {
		at = time.Now()
	}
	token := tokenSep + tokenTime + strconv.FormatInt(at.UnixNano(), 10)
	return token + tokenSep + tokenChecksum(token)
}

// parseStart decodes a token from formatStart, and reports whether it is one.
func parseStart(token string) (*malachiv1.StartPosition, bool) {
	list, found := strings.CutPrefix(token, tokenSep+tokenTime)
	nanos, sum, _ := strings.Cut(list, tokenSep)
	n, err := strconv.ParseInt(nanos, 10, 64)
	if !found || err != nil || sum != tokenChecksum(tokenSep+tokenTime+nanos) {
		return nil, false
	}
	return At(time.Unix(0, n)).position, true
}

// decode returns either an unresolved position, or a cursor and the progress past it.
func (s Start) decode() (position *malachiv1.StartPosition, cursor string, done progress, err error) {
	if at, ok := parseStart(s.token); ok {
		return at, "", progress{}, nil
	}
	if cursor, done, err = parseToken(s.token); done == nil {
		done = progress{}
	}
	return s.position, cursor, done, err
}

// tokenChecksum detects copy and paste errors. It does not authenticate the token.
func tokenChecksum(token string) string {
	return fmt.Sprintf("%08x", crc32.ChecksumIEEE([]byte(token)))
}

// parseToken reads what formatToken wrote. Errors wrap ErrInvalid or ErrTooLarge.
func parseToken(token string) (cursor string, done progress, err error) {
	cursor, list, found := strings.Cut(token, tokenSep)
	if len(cursor) > storage.MaxCursorBytes {
		return "", nil, fmt.Errorf("cursor of %d bytes, limit %d: %w",
			len(cursor), storage.MaxCursorBytes, storage.ErrTooLarge)
	}
	if !found {
		return cursor, nil, nil
	}
	list, sum, _ := strings.Cut(list, tokenSep)
	if sum != tokenChecksum(cursor+tokenSep+list) {
		return "", nil, fmt.Errorf("cursor checksum mismatch; copy the whole cursor unchanged: %w", storage.ErrInvalid)
	}
	if n := strings.Count(list, ",") + 1; n > maxProgress {
		return "", nil, fmt.Errorf("cursor names %d ranges, limit %d: %w", n, maxProgress, storage.ErrTooLarge)
	}
	done = progress{}
	for part := range strings.SplitSeq(list, ",") {
		f := strings.SplitN(part, ".", 4)
		if len(f) != 3 {
			return "", nil, fmt.Errorf("cursor: %.60q is not prefix.depth.offset: %w", part, storage.ErrInvalid)
		}
		prefix, err1 := strconv.ParseUint(f[0], 10, 32)
		depth, err2 := strconv.ParseUint(f[1], 10, 8)
		offset, err3 := strconv.ParseUint(f[2], 10, 64)
		s := storage.Slice{Prefix: uint32(prefix), Depth: uint8(depth)}
		isNumeric := err1 == nil && err2 == nil && err3 == nil
		if _, repeated := done[s]; !isNumeric || repeated || !s.Valid() {
			return "", nil, fmt.Errorf("cursor: %.60q is not prefix.depth.offset: %w", part, storage.ErrInvalid)
		}
		done[s] = storage.Offset(offset)
	}
	return cursor, done, nil
}
