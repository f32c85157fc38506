package telemetry

// This file makes exports acceptable to a collector. Protobuf refuses a whole request for one
// string that is not UTF-8, and a receiver refuses a request that is too large. Names and error
// texts come from clients, so both are handled here, after the last place that could add one.

import (
	"context"
	"errors"
	"slices"
	"strings"
	"unicode/utf8"

	"go.opentelemetry.io/otel/attribute"
)

const (
	// maxRequestBytes is half of the 4 MiB that a gRPC receiver accepts by default. The other half
	// covers the resource, the buckets of histograms, and any error in the estimated sizes.
	maxRequestBytes = 2 << 20
	// maxItemText limits the text of one log line, span or point, so that it always fits a request.
	maxItemText = 1 << 20

	// These exceed what the encoding adds to each item and to each attribute.
	itemOverhead      = 256
	attributeOverhead = 32

	truncationMark = "…(truncated)"
)

// fitter repairs the text of one item, and estimates the item's encoded size.
type fitter struct {
	bytes int
}

// text replaces invalid UTF-8, and truncates what exceeds maxItemText.
func (f *fitter) text(s string) string {
	s = strings.ToValidUTF8(s, string(utf8.RuneError))
	// A short text always stays, so that one long attribute does not erase those after it.
	if room := max(maxItemText-f.bytes, 1024); len(s) > room {
		for !utf8.RuneStart(s[room]) {
			room--
		}
		s = s[:room] + truncationMark
	}
	f.bytes += len(s)
	return s
}

// attributes returns a repaired copy.
func (f *fitter) attributes(attrs []attribute.KeyValue) []attribute.KeyValue {
	attrs = slices.Clone(attrs)
	for i, a := range attrs {
		attrs[i] = attribute.KeyValue{Key: attribute.Key(f.text(string(a.Key))), Value: f.value(a.Value)}
	}
	return attrs
}

func (f *fitter) value(v attribute.Value) attribute.Value {
	f.bytes += attributeOverhead
	switch v.Type() {
	case attribute.STRING:
		return attribute.StringValue(f.text(v.AsString()))
	case attribute.MAP:
		return attribute.MapValue(f.attributes(v.AsMap())...)
	case attribute.EMPTY, attribute.BOOL, attribute.INT64, attribute.FLOAT64:
		return v
	default: // a broker exports no lists, but a library's log line could have one
		return attribute.StringValue(f.text(v.String()))
	}
}

// exportFitted repairs each item with fit, and exports the items in order, in requests of at most
// maxRequestBytes. A request that fails does not prevent the others.
func exportFitted[T any](
	ctx context.Context, items []T, fit func(*fitter, T) T, export func(context.Context, []T) error,
) (err error) {
	var request []T
	var bytes int
	for _, item := range items {
		f := fitter{bytes: itemOverhead}
		item = fit(&f, item)
		if len(request) > 0 && bytes+f.bytes > maxRequestBytes {
			err = errors.Join(err, export(ctx, request))
			request, bytes = nil, 0
		}
		request = append(request, item)
		bytes += f.bytes
	}
	return errors.Join(err, export(ctx, request))
}
