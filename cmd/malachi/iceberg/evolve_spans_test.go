package main

// This file decides which versions of a schema the columns are made for.

import (
	"maps"
	"slices"
)

// versionSpan has the records of one Protobuf message, or all records of another format. The
// versions from first to last count as used.
type versionSpan struct {
	message     int // the ID of its type
	first, last int
	// firstSeen is the version of the first record.
	firstSeen int
	// earliest is the first version that the writer knows, which can precede first.
	earliest int
	records  []modelRecord
	looks    lookAhead
}

// lookAhead says which versions a writer reads when it meets the first record of a span.
type lookAhead int

const (
	looksNowhere    lookAhead = iota // a table
	looksAtExisting                  // an export that has run after each round
	looksAtAll                       // a fresh export
)

// listSpans ignores tombstones.
func (e *evolvingTopic) listSpans(records []modelRecord, looks lookAhead) (spans []*versionSpan) {
	for _, r := range records {
		if r.value == nil {
			continue
		}
		message := 0
		if e.generator.format == formatProtobuf {
			message = r.value.(recordValue).of.id
		}
		i := slices.IndexFunc(spans, func(span *versionSpan) bool { return span.message == message })
		isNewVersion := i < 0 || !spans[i].knows(r.version)
		if i < 0 {
			i = len(spans)
			spans = append(spans, e.startSpan(message, r, looks))
		}
		spans[i].use(r.version)
		spans[i].records = append(spans[i].records, r)
		// The other messages of a Protobuf file follow a new version, which can add `_type`.
		for _, other := range spans {
			if isNewVersion && !other.knows(r.version) && e.versions[r.version].root.findType(other.message) != nil {
				other.use(r.version)
			}
		}
	}
	return spans
}

func (e *evolvingTopic) startSpan(message int, r modelRecord, looks lookAhead) *versionSpan {
	span := &versionSpan{message: message, first: r.version, last: r.version, firstSeen: r.version, looks: looks}
	switch looks {
	case looksNowhere:
		span.earliest = r.version
	case looksAtExisting:
		span.last = r.newestVersion
	case looksAtAll:
		span.last = len(e.versions) - 1
	}
	return span
}

func (s *versionSpan) knows(version int) bool { return s.earliest <= version && version <= s.last }

// isUnused reports whether a version adds no columns. A table adopts those between two records, but
// an export has read the versions before its first record already, and adopts each on its own.
func (s *versionSpan) isUnused(version int) bool {
	if s.looks == looksNowhere {
		return version < s.first
	}
	hasRecord := slices.ContainsFunc(s.records, func(r modelRecord) bool { return r.version == version })
	return version < s.firstSeen && !hasRecord
}

func (s *versionSpan) use(version int) {
	s.earliest = min(s.earliest, version)
	s.first = min(s.first, version)
	s.last = max(s.last, version)
}

// canStopExport reports whether an export has met a change that can outdate its files.
func (e *evolvingTopic) canStopExport(isFresh bool) bool {
	spans := e.listSpans(e.records, looksNowhere)
	first := spans[0].firstSeen
	last := first
	for _, span := range spans {
		first = min(first, span.first)
		last = max(last, span.last)
	}
	if isFresh { // it has looked ahead, so only earlier versions can surprise it
		last = slices.MaxFunc(spans, func(a, b *versionSpan) int { return a.firstSeen - b.firstSeen }).firstSeen
	}
	// An export does not store the names of undeclared members, so any added field can be one.
	hasUndeclared := slices.ContainsFunc(e.records, func(r modelRecord) bool { return hasUndeclaredMember(r.value) })
	canStop := func(c schemaChange) bool { return c.canStopExport || (hasUndeclared && c.name == addsPlainField) }
	for _, version := range e.versions[first+1 : last+1] {
		if slices.ContainsFunc(version.changes, canStop) {
			return true
		}
	}
	return false
}

func hasUndeclaredMember(value any) bool {
	switch v := value.(type) {
	case []any:
		return slices.ContainsFunc(v, hasUndeclaredMember)
	case map[string]any:
		return slices.ContainsFunc(slices.Collect(maps.Values(v)), hasUndeclaredMember)
	case recordValue:
		for id, member := range v.members {
			if (member != nil && v.of.findDeclared(id) == nil) || hasUndeclaredMember(member) {
				return true
			}
		}
	}
	return false
}
