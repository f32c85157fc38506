package kafka

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/storage"
)

const (
	// maxListed limits the topics, groups or other resources that one request names.
	maxListed = 16 << 10
	// structMemory is what an entry of a response takes before it is encoded, in a list that grows.
	structMemory = 256
)

// boundLists merges the repeated names of a request whose response can be much larger than it is,
// and limits the lists of every request (INV-O10). The entries of other requests have their own
// data or results, and must stay.
func boundLists(request kmsg.Request) error {
	switch r := request.(type) {
	case *kmsg.MetadataRequest:
		r.Topics = mergeRepeats(r.Topics, nil, func(t kmsg.MetadataRequestTopic) string {
			return *cmp.Or(t.Topic, new("")) + string(t.TopicID[:])
		})
	case *kmsg.DescribeGroupsRequest:
		r.Groups = mergeRepeats(r.Groups, nil, func(name string) string { return name })
	case *kmsg.ConsumerGroupDescribeRequest:
		r.Groups = mergeRepeats(r.Groups, nil, func(name string) string { return name })
	case *kmsg.DescribeConfigsRequest:
		type resource = kmsg.DescribeConfigsRequestResource
		r.Resources = mergeRepeats(r.Resources,
			func(into *resource, more resource) { into.ConfigNames = union(into.ConfigNames, more.ConfigNames) },
			func(e resource) string { return string(rune(e.ResourceType)) + e.ResourceName })
	case *kmsg.OffsetFetchRequest:
		mergeOffsetFetch(r)
	}
	for _, field := range reflect.ValueOf(request).Elem().Fields() {
		if field.Kind() != reflect.Slice || field.Type().Elem().Kind() == reflect.Uint8 {
			continue
		}
		if err := checkListed(field.Len()); err != nil {
			return err
		}
	}
	return nil
}

func checkListed(n int) error {
	if n > maxListed {
		return fmt.Errorf("a request names %d topics, groups or other resources, but at most %d are allowed: %w",
			n, maxListed, storage.ErrTooLarge)
	}
	return nil
}

// mergeOffsetFetch also gives the single group of the versions before 8 the form of the later ones.
func mergeOffsetFetch(r *kmsg.OffsetFetchRequest) {
	type group = kmsg.OffsetFetchRequestGroup
	type topic = kmsg.OffsetFetchRequestGroupTopic
	if r.Version < 8 {
		r.Groups = []group{{Group: r.Group}}
		if r.Topics != nil || r.Version < 2 {
			r.Groups[0].Topics = make([]topic, len(r.Topics))
		}
		for i, t := range r.Topics {
			r.Groups[0].Topics[i] = topic{Topic: t.Topic, Partitions: t.Partitions}
		}
	}
	r.Groups = mergeRepeats(r.Groups, func(into *group, more group) { into.Topics = union(into.Topics, more.Topics) },
		func(g group) string { return g.Group })
	for i, g := range r.Groups {
		topics := mergeRepeats(g.Topics,
			func(into *topic, more topic) { into.Partitions = append(into.Partitions, more.Partitions...) },
			func(t topic) string { return t.Topic + string(t.TopicID[:]) })
		for j, t := range topics {
			topics[j].Partitions = mergeRepeats(t.Partitions, nil, func(number int32) int32 { return number })
		}
		r.Groups[i].Topics = topics
	}
}

// union joins two lists in which nil stands for everything.
func union[T any](a, b []T) []T {
	if a == nil || b == nil {
		return nil
	}
	return append(a, b...)
}

// mergeRepeats keeps the first entry of each key, in place. merge, unless it is nil, adds the later
// ones to it.
func mergeRepeats[T any, K comparable](list []T, merge func(into *T, more T), keyOf func(T) K) []T {
	indexes, kept := map[K]int{}, list[:0]
	for _, entry := range list {
		key := keyOf(entry)
		if i, repeated := indexes[key]; !repeated {
			indexes[key], kept = len(kept), append(kept, entry)
		} else if merge != nil {
			merge(&kept[i], entry)
		}
	}
	return slices.Clip(kept)
}

// ErrNoMemory closes the connection of a request whose response exceeds the memory budget.
var ErrNoMemory = fmt.Errorf("no memory for the response: %w", storage.ErrOverloaded)

// ReserveEntries accounts for entries of the response, whose texts and lists have a total size. The
// response is then encoded into a buffer that need not grow. Errors: ErrNoMemory.
func (c *Call) ReserveEntries(entries, bytes int) error {
	encoded := entries*entryBytes + bytes
	c.ResponseBytes += encoded
	if !c.Ticket.ReserveResponse(entries*structMemory + bytes + encoded) {
		return ErrNoMemory
	}
	return nil
}

// Walker skips through the body of a request without allocating, for API.CountOpaqueBytes. kmsg
// sizes each array by its declared length.
type Walker struct {
	kbin.Reader
	Flexible bool
}

// Length reads the length of an array or of bytes.
func (w *Walker) Length() int32 {
	if w.Flexible {
		return int32(w.Uvarint()) - 1
	}
	return w.Int32()
}

// SkipBytes returns how many it has skipped.
func (w *Walker) SkipBytes() int { return len(w.Span(int(max(w.Length(), 0)))) }

// SkipString is like SkipBytes.
func (w *Walker) SkipString() int { return len(w.readString()) }

func (w *Walker) readString() []byte {
	if w.Flexible {
		return w.Span(int(max(w.Length(), 0)))
	}
	return w.Span(int(max(w.Int16(), 0)))
}

// readClientID reads the rest of a request's header, whose string is never compact.
func (w *Walker) readClientID() string {
	id := w.Span(int(max(w.Int16(), 0)))
	w.SkipTags()
	return string(id)
}

// SkipTags skips the end of a structure.
func (w *Walker) SkipTags() {
	if !w.Flexible {
		return
	}
	for left := w.Uvarint(); left > 0 && w.Ok(); left-- {
		w.Uvarint() // the tag
		w.Span(int(w.Uvarint()))
	}
}
