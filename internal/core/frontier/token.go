package frontier

import (
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// The first byte of a decoded token.
const (
	tokenVersion  = 1
	memberVersion = 2
	keyVersion    = 3
	keysVersion   = 4
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Token encodes f as an opaque cursor: base64url of a version byte, a protobuf Cursor or KeyCursor,
// and a CRC32C. It is neither secret nor signed; a forged token can only select a position in the
// same topic.
func (f *Frontier) Token() (string, error) {
	if f.Key != nil {
		return encodeToken(keyVersion, &intrav1.KeyCursor{KeyHash: uint64(*f.Key), At: f.toProto()})
	}
	return encodeToken(tokenVersion, f.toProto())
}

func (f *Frontier) toProto() *intrav1.Cursor {
	m := &intrav1.Cursor{TopicUid: f.Topic[:], Rotation: f.Rotation, Since: f.Since}
	positions := make([]intrav1.CursorPosition, len(f.Positions)) // one allocation, because every page has a cursor
	m.Positions = make([]*intrav1.CursorPosition, len(positions))
	for i, p := range f.Positions {
		m.Positions[i] = fillPosition(&positions[i], p)
	}
	return m
}

// PositionToProto converts p to the form used in cursors and metadata, which store the topic
// separately.
func PositionToProto(p Position) *intrav1.CursorPosition {
	return fillPosition(new(intrav1.CursorPosition), p)
}

func fillPosition(m *intrav1.CursorPosition, p Position) *intrav1.CursorPosition {
	m.Timeline, m.RangeSeq = uint64(p.Range.Timeline), p.Range.Seq
	m.Prefix, m.Depth = p.Slice.Prefix, uint32(p.Slice.Depth)
	m.Offset = uint64(p.Offset)
	return m
}

// PositionFromProto is the inverse of PositionToProto. It returns false if the slice is invalid.
func PositionFromProto(p *intrav1.CursorPosition, topic storage.TopicUID) (Position, bool) {
	out := Position{
		Range:  storage.RangeID{Topic: topic, Timeline: storage.Timeline(p.GetTimeline()), Seq: p.GetRangeSeq()},
		Slice:  storage.Slice{Prefix: p.GetPrefix(), Depth: uint8(min(p.GetDepth(), math.MaxUint8))},
		Offset: storage.Offset(p.GetOffset()),
	}
	return out, out.Slice.Valid()
}

func encodeToken(version byte, m proto.Message) (string, error) {
	b, err := proto.MarshalOptions{Deterministic: true}.MarshalAppend([]byte{version}, m)
	if err != nil {
		return "", fmt.Errorf("encode cursor: %w", err)
	}
	b = binary.LittleEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
	s := base64.RawURLEncoding.EncodeToString(b)
	if len(s) > storage.MaxCursorBytes {
		return "", fmt.Errorf("cursor of %d bytes, limit %d: %w", len(s), storage.MaxCursorBytes, storage.ErrTooLarge)
	}
	return s, nil
}

// decodeToken checks a token's size, version and checksum, and reads its body.
func decodeToken(token string, version byte, m proto.Message) error {
	if len(token) > storage.MaxCursorBytes {
		return fmt.Errorf("cursor of %d bytes, limit %d: %w", len(token), storage.MaxCursorBytes, storage.ErrTooLarge)
	}
	b, err := base64.RawURLEncoding.DecodeString(token)
	if err != nil || len(b) < 5 {
		return fmt.Errorf("the cursor is not base64url text: %w", ErrMalformed)
	}
	body, sum := b[:len(b)-4], binary.LittleEndian.Uint32(b[len(b)-4:])
	if crc32.Checksum(body, castagnoli) != sum {
		return fmt.Errorf("checksum mismatch: %w", ErrMalformed)
	}
	switch body[0] {
	case version:
	case memberVersion:
		return fmt.Errorf("only Poll and Commit accept a consumer group member's cursor: %w", ErrMalformed)
	case keyVersion:
		return ErrKeyCursor
	case keysVersion:
		return errKeysCursor
	case tokenVersion:
		return fmt.Errorf("expected a consumer group member's cursor, as returned by Poll: %w", ErrMalformed)
	default:
		return fmt.Errorf("version %d: %w", body[0], ErrMalformed)
	}
	if err := proto.Unmarshal(body[1:], m); err != nil || len(m.ProtoReflect().GetUnknown()) > 0 {
		return fmt.Errorf("cannot decode the cursor: %w", ErrMalformed)
	}
	return nil
}

// OtherTopicError reports a cursor that another topic has issued. It matches ErrMalformed.
type OtherTopicError struct {
	Topic storage.TopicUID // of the cursor
}

func (e *OtherTopicError) Error() string {
	return "the cursor belongs to another topic, or to a deleted topic of the same name: " + ErrMalformed.Error()
}

// Unwrap makes it an ErrMalformed.
func (e *OtherTopicError) Unwrap() error { return ErrMalformed }

// Parse decodes and validates an untrusted token for the given topic. Allocation is bounded by the
// token's size. Errors: ErrMalformed, which can be an *OtherTopicError, and storage.ErrTooLarge.
func Parse(token string, topic storage.TopicUID) (Frontier, error) {
	m := new(intrav1.Cursor)
	if err := decodeToken(token, tokenVersion, m); err != nil {
		return Frontier{}, err
	}
	f, err := fromProto(m, topic)
	if err != nil {
		return Frontier{}, err
	}
	return f, f.Check()
}

// ParseAny is Parse that also accepts a key cursor. The caller must check the result's Key.
func ParseAny(token string, topic storage.TopicUID) (Frontier, error) {
	f, err := Parse(token, topic)
	if !errors.Is(err, ErrKeyCursor) {
		return f, err
	}
	m := new(intrav1.KeyCursor)
	if err := decodeToken(token, keyVersion, m); err != nil {
		return Frontier{}, err
	}
	if f, err = fromProto(m.GetAt(), topic); err != nil {
		return Frontier{}, err
	}
	f.Key = new(storage.Position(m.GetKeyHash()))
	return f, f.Check()
}

func fromProto(m *intrav1.Cursor, topic storage.TopicUID) (Frontier, error) {
	if len(m.GetTopicUid()) != len(topic) {
		return Frontier{}, fmt.Errorf("cannot decode the cursor: %w", ErrMalformed)
	}
	f := Frontier{Topic: storage.TopicUID(m.GetTopicUid()), Rotation: m.GetRotation(), Since: m.GetSince()}
	if f.Topic != topic {
		return Frontier{}, &OtherTopicError{Topic: f.Topic}
	}
	if len(m.GetPositions()) > MaxPositions {
		return Frontier{}, fmt.Errorf("%d positions: %w", len(m.GetPositions()), ErrMalformed)
	}
	f.Positions = make([]Position, 0, len(m.GetPositions()))
	for _, p := range m.GetPositions() {
		at, ok := PositionFromProto(p, topic)
		if !ok {
			return Frontier{}, fmt.Errorf("slice %s: %w", at.Slice, ErrMalformed)
		}
		f.Positions = append(f.Positions, at)
	}
	return f, nil
}

// MemberToken encodes the cursor of a consumer group's member, after it has set m.At to f.
func (f *Frontier) MemberToken(m *intrav1.MemberCursor) (string, error) {
	m.At = f.toProto()
	return encodeToken(memberVersion, m)
}

// ParseMember decodes the output of MemberToken, and checks its partial frontier. Errors are those
// of Parse.
func ParseMember(token string, topic storage.TopicUID) (Frontier, *intrav1.MemberCursor, error) {
	m := new(intrav1.MemberCursor)
	if err := decodeToken(token, memberVersion, m); err != nil {
		return Frontier{}, nil, err
	}
	f, err := fromProto(m.GetAt(), topic)
	if err != nil {
		return Frontier{}, nil, err
	}
	return f, m, f.CheckPart()
}
