package storage

import (
	"errors"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Errors that cross package boundaries. They are compared with errors.Is; services/api/rpc maps
// each to one Connect code and Reason.
var (
	// ErrCorrupt means that data failed validation (magic, version, length, CRC or digest) and must
	// not be used.
	ErrCorrupt = sentinel("corrupt data")
	// ErrNewerFormat means that this build does not support the data's format version or feature
	// level. Nothing was changed.
	ErrNewerFormat = sentinel("data written by a newer version")
	// ErrTooLarge means that a limit would be exceeded. The wrapping error names the limit.
	ErrTooLarge = sentinel("limit exceeded")
	// ErrInvalid means that an argument or external input is malformed.
	ErrInvalid = sentinel("invalid argument")

	// ErrVnodeNotFound means that no vnode has the ID.
	ErrVnodeNotFound = sentinel("vnode not found")
	// ErrTokenOutOfRange means that the token of a split is outside the arc of its vnode.
	ErrTokenOutOfRange = sentinel("token out of range")
	// ErrTokenTaken means that the arc of a vnode already ends at the token of a split.
	ErrTokenTaken = sentinel("token already in use")
	// ErrSplitInProgress means that another vnode split has not finished.
	ErrSplitInProgress = sentinel("another split is in progress")
	// ErrArcTooLarge means that a vnode split would move too much metadata at once.
	ErrArcTooLarge = sentinel("arc too large")

	// ErrFenced means that the replica is fenced and permanently rejects appends.
	ErrFenced = sentinel("segment is fenced")
	// ErrSealed means that the segment is sealed.
	ErrSealed = sentinel("segment is sealed")
	// ErrUnknownSegment means that this broker never opened the segment, or has dropped it.
	ErrUnknownSegment = sentinel("segment is not on this broker")
	// ErrGap means that an append starts past the replica's end.
	ErrGap = sentinel("append starts beyond the end")
	// ErrStorageFailed means that a write or fsync in the data directory failed. The broker rejects
	// appends and reports no end offsets to the seal protocol until the failure is cleared.
	ErrStorageFailed = sentinel("storage has failed")
	// ErrDamaged means that the replica is known to be corrupt. It does not count toward a seal
	// quorum and is not a source for repair.
	ErrDamaged = sentinel("replica is damaged")
	// ErrDiskFull means that free space is below the reserve. Retryable.
	ErrDiskFull = sentinel("disk is full")
	// ErrOverloaded means that a queue or the journal is full. Retryable.
	ErrOverloaded = sentinel("overloaded")
	// ErrStaleBoot means that the segment was opened before this process started and must be
	// sealed.
	ErrStaleBoot = sentinel("segment was opened before the restart")
	// ErrStaleRoute means that this broker does not serve the topic, range or segment. Retryable
	// after a new route lookup.
	ErrStaleRoute = sentinel("stale route")
	// ErrStaleSequence means that the producer has already written a newer batch to the range, or
	// other records under the same sequence. Nothing was appended.
	ErrStaleSequence = sentinel("producer has already used this sequence")
	// ErrFencedProducer means that another process uses the producer ID with a newer epoch. Nothing
	// was appended.
	ErrFencedProducer = sentinel("producer is fenced by a newer epoch")
	// ErrResplit means that part of the batch may already be in the log. Nothing was appended. The
	// caller must split the batch and send each part separately.
	ErrResplit = sentinel("part of the batch may already be written")
	// ErrUnavailable means that a shard, replica or range cannot serve the request now. The request
	// had no effect. Retryable.
	ErrUnavailable = sentinel("unavailable")
	// ErrOutcomeUnknown means that the append was queued and may or may not be in the log.
	ErrOutcomeUnknown = sentinel("outcome unknown")
	// ErrBeyondEnd means that a cursor or read is past the end.
	ErrBeyondEnd = sentinel("beyond the end")
	// ErrClosed means that the receiver was closed.
	ErrClosed = sentinel("closed")

	// ErrTopicNotFound means that no topic has the name or UID.
	ErrTopicNotFound = sentinel("topic not found")
	// ErrTopicExists means that the name is taken by a topic with different settings or a different
	// creation nonce.
	ErrTopicExists = sentinel("topic exists")
	// ErrPolicyNotFound means that no policy has the name.
	ErrPolicyNotFound = sentinel("policy not found")
	// ErrPolicyUnresolved means that the topic's policy does not exist and the range has no
	// previous segment to take settings from.
	ErrPolicyUnresolved = sentinel("the topic's policy does not exist")
	// ErrConflict means that the expected version or state did not match.
	ErrConflict = sentinel("conflict")

	// ErrDataDirRefused means that this process cannot use the data directory: it has a newer
	// format, belongs to another cluster, is in use, or is a clone. The exit code is 78.
	ErrDataDirRefused = sentinel("data directory refused")
)

// sentinels holds the messages of the errors above. It is written only during package
// initialization.
var sentinels []string

func sentinel(text string) error {
	sentinels = append(sentinels, text)
	return errors.New(text)
}

// Text returns err's message for display, with each sentinel's message at most once. Errors that
// are wrapped by several layers or relayed between brokers can repeat it.
func Text(err error) string {
	s := dropRepeatedParts(err.Error())
	for _, words := range sentinels {
		for countWords(s, words) > 1 {
			shorter, ok := cutPart(s, words)
			if !ok {
				break
			}
			s = shorter
		}
	}
	return s
}

// dropRepeatedParts removes consecutive duplicates among the colon-separated parts of s.
func dropRepeatedParts(s string) string {
	parts := strings.Split(s, ": ")
	return strings.Join(slices.Compact(parts), ": ")
}

// countWords counts occurrences of words in s that are not quoted or part of a longer word, name or
// path.
func countWords(s, words string) (n int) {
	for at := 0; ; {
		i := strings.Index(s[at:], words)
		if i < 0 {
			return n
		}
		i += at
		at = i + len(words)
		before, _ := utf8.DecodeLastRuneInString(s[:i])
		after, _ := utf8.DecodeRuneInString(s[at:])
		if !isWordRune(before) && !isWordRune(after) {
			n++
		}
	}
}

func isWordRune(r rune) bool {
	return r != utf8.RuneError && (unicode.IsLetter(r) || unicode.IsDigit(r) || strings.ContainsRune(`-_/"'`, r))
}

// cutPart removes the last colon-separated part of s that equals words.
func cutPart(s, words string) (string, bool) {
	for end := len(s); end > 0; {
		i := strings.LastIndex(s[:end], ": "+words)
		if i < 0 {
			break
		}
		if rest := s[i+2+len(words):]; rest == "" || strings.ContainsRune(":;,)\n", rune(rest[0])) {
			return s[:i] + rest, true
		}
		end = i
	}
	return strings.CutPrefix(s, words+": ")
}

// SupersededError is the ErrStaleSequence that a newer, durable batch of the producer causes.
type SupersededError struct {
	// AppendTime is when the refused batch was stored. If the range does not know, it is when the
	// newer batch was stored.
	AppendTime Time
}

func (*SupersededError) Error() string {
	return ErrStaleSequence.Error() + ", or written a newer batch"
}

func (*SupersededError) Unwrap() error { return ErrStaleSequence }
