package main

// This file decides which versions of a schema the columns are made for.

import "slices"

// versionSpan has the records of one Protobuf message, or all records of another format. The
// versions from first to last count as used.
type versionSpan struct {
	message     int // the ID of its type
	first, last int
	// firstSeen is the version of the first record.
	firstSeen int
	records   []modelRecord
}

// listSpans ignores tombstones.
func (e *evolvingTopic) listSpans(records []modelRecord) (spans []versionSpan) {
	for _, r := range records {
		if r.value == nil {
			continue
		}
		message := 0
		if e.generator.format == formatProtobuf {
			message = r.value.(recordValue).of.id
		}
		i := slices.IndexFunc(spans, func(span versionSpan) bool { return span.message == message })
		if i < 0 {
			i = len(spans)
			spans = append(spans, versionSpan{message: message, first: r.version, firstSeen: r.version})
		}
		span := &spans[i]
		span.first = min(span.first, r.version)
		span.last = max(span.last, r.version)
		span.records = append(span.records, r)
	}
	return spans
}

// lookAhead adds the versions that existed when an export met the first record of each span.
func (e *evolvingTopic) lookAhead(spans []versionSpan, isFresh bool) []versionSpan {
	for i, span := range spans {
		spans[i].last = max(span.last, span.records[0].newestVersion)
		if isFresh {
			spans[i].last = len(e.versions) - 1
		}
	}
	return spans
}

// canStopExport reports whether an export has met a change that can outdate its files.
func (e *evolvingTopic) canStopExport(isFresh bool) bool {
	spans := e.listSpans(e.records)
	first := spans[0].firstSeen
	last := first
	for _, span := range spans {
		first = min(first, span.first)
		last = max(last, span.last)
	}
	if isFresh { // it has looked ahead, so only earlier versions can surprise it
		last = slices.MaxFunc(spans, func(a, b versionSpan) int { return a.firstSeen - b.firstSeen }).firstSeen
	}
	for _, version := range e.versions[first+1 : last+1] {
		if slices.ContainsFunc(version.changes, func(c schemaChange) bool { return c.canStopExport }) {
			return true
		}
	}
	return false
}
