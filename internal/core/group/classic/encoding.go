package classic

import (
	"encoding/binary"
	"maps"
	"slices"
)

// A coordinator that assigns partitions to classic consumers must read their subscriptions and
// write their assignments, which are otherwise opaque.

// nullBytes is the length of absent user data.
const nullBytes = 0xffffffff

// Partitions lists partition numbers by the name of their topic.
type Partitions map[string][]int32

// Subscription is the metadata with which a consumer joins.
type Subscription struct {
	Topics []string
	// Owned are the partitions that a cooperative consumer keeps reading while it joins.
	Owned Partitions
}

// ParseSubscription reports false if the metadata is malformed. It ignores the fields that were
// added after version 1.
func ParseSubscription(metadata string) (s Subscription, ok bool) {
	in := reader{rest: metadata}
	version := in.takeNumber(2)
	for n := in.takeNumber(4); n > 0 && !in.short; n-- {
		s.Topics = append(s.Topics, in.take(in.takeNumber(2)))
	}
	in.takeUserData()
	if version >= 1 {
		s.Owned = in.takePartitions()
	}
	return s, !in.short
}

// ParseAssignment reports false if the assignment is malformed. An empty one has no partitions.
func ParseAssignment(assignment string) (_ Partitions, userData string, ok bool) {
	if assignment == "" {
		return nil, "", true
	}
	in := reader{rest: assignment}
	in.take(2) // the version
	partitions := in.takePartitions()
	userData = in.takeUserData()
	return partitions, userData, !in.short
}

// takeUserData accepts its absence at the end, where some clients omit it.
func (r *reader) takeUserData() string {
	if r.rest == "" {
		return ""
	}
	size := r.takeNumber(4)
	if size == nullBytes {
		return ""
	}
	return r.take(size)
}

func (r *reader) takePartitions() Partitions {
	out := Partitions{}
	for n := r.takeNumber(4); n > 0 && !r.short; n-- {
		topic := r.take(r.takeNumber(2))
		for left := r.takeNumber(4); left > 0 && !r.short; left-- {
			out[topic] = append(out[topic], int32(r.takeNumber(4)))
		}
	}
	return out
}

// EncodeSubscription returns the metadata of a consumer of some topics, in version 0.
func EncodeSubscription(topics []string) string {
	b := appendHeader(len(topics))
	for _, topic := range topics {
		b = appendName(b, topic)
	}
	return string(binary.BigEndian.AppendUint32(b, nullBytes))
}

// EncodeAssignment returns a consumer's assignment, in version 0.
func EncodeAssignment(partitions Partitions) string {
	b := appendHeader(len(partitions))
	for _, topic := range slices.Sorted(maps.Keys(partitions)) {
		b = binary.BigEndian.AppendUint32(appendName(b, topic), uint32(len(partitions[topic])))
		for _, number := range partitions[topic] {
			b = binary.BigEndian.AppendUint32(b, uint32(number))
		}
	}
	return string(binary.BigEndian.AppendUint32(b, nullBytes))
}

func appendHeader(topics int) []byte {
	return binary.BigEndian.AppendUint32([]byte{0, 0}, uint32(topics))
}

func appendName(b []byte, name string) []byte {
	return append(binary.BigEndian.AppendUint16(b, uint16(len(name))), name...)
}
