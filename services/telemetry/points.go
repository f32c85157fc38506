package telemetry

// This file divides an export of metrics into requests.

import (
	"context"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/sdk/instrumentation"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
)

// pointOverhead exceeds what the encoding adds to a number. A histogram is larger, but a broker has
// too few of them to fill the margin of maxRequestBytes.
const pointOverhead = 48

// metricPart is a metric with as many of its points as fit one request.
type metricPart struct {
	scope  instrumentation.Scope
	metric metricdata.Metrics
	bytes  int
}

// exportMetrics repairs the text of all points, and exports them in few requests.
func exportMetrics(
	ctx context.Context, m *metricdata.ResourceMetrics, export func(context.Context, *metricdata.ResourceMetrics) error,
) error {
	var parts []metricPart
	for _, scoped := range m.ScopeMetrics {
		for _, metric := range scoped.Metrics {
			parts = append(parts, divideMetric(scoped.Scope, metric)...)
		}
	}
	measure := func(f *fitter, part metricPart) metricPart {
		f.bytes += part.bytes
		return part
	}
	return exportFitted(ctx, parts, measure, func(ctx context.Context, parts []metricPart) error {
		return export(ctx, &metricdata.ResourceMetrics{Resource: m.Resource, ScopeMetrics: groupByScope(parts)})
	})
}

// divideMetric repairs a metric's points in place, and returns its parts.
func divideMetric(scope instrumentation.Scope, metric metricdata.Metrics) (parts []metricPart) {
	var first, next, bytes int
	endPart := func() {
		part := metricPart{scope: scope, metric: metric, bytes: len(metric.Description) + bytes}
		part.metric.Data = slicePoints(metric.Data, first, next)
		parts, first, bytes = append(parts, part), next, 0
	}
	forEachPoint(metric.Data, func(attrs *attribute.Set) {
		f := fitter{bytes: pointOverhead}
		*attrs = attribute.NewSet(f.attributes(attrs.ToSlice())...)
		if bytes+f.bytes > maxRequestBytes {
			endPart()
		}
		next, bytes = next+1, bytes+f.bytes
	})
	endPart()
	return parts
}

func groupByScope(parts []metricPart) (scopes []metricdata.ScopeMetrics) {
	for _, part := range parts {
		if len(scopes) == 0 || scopes[len(scopes)-1].Scope != part.scope {
			scopes = append(scopes, metricdata.ScopeMetrics{Scope: part.scope})
		}
		last := &scopes[len(scopes)-1]
		last.Metrics = append(last.Metrics, part.metric)
	}
	return scopes
}

// slicePoints returns data with only some of its points.
func slicePoints(data metricdata.Aggregation, from, to int) metricdata.Aggregation {
	switch data := data.(type) {
	case metricdata.Gauge[int64]:
		data.DataPoints = data.DataPoints[from:to]
		return data
	case metricdata.Gauge[float64]:
		data.DataPoints = data.DataPoints[from:to]
		return data
	case metricdata.Sum[int64]:
		data.DataPoints = data.DataPoints[from:to]
		return data
	case metricdata.Sum[float64]:
		data.DataPoints = data.DataPoints[from:to]
		return data
	case metricdata.Histogram[float64]:
		data.DataPoints = data.DataPoints[from:to]
		return data
	case metricdata.ExponentialHistogram[float64]:
		data.DataPoints = data.DataPoints[from:to]
		return data
	case metricdata.Summary:
		data.DataPoints = data.DataPoints[from:to]
		return data
	}
	return data
}

// forEachPoint visits the attributes of all kinds of data that a broker exports.
func forEachPoint(data metricdata.Aggregation, visit func(*attribute.Set)) {
	switch data := data.(type) {
	case metricdata.Gauge[int64]:
		forEachNumber(data.DataPoints, visit)
	case metricdata.Gauge[float64]:
		forEachNumber(data.DataPoints, visit)
	case metricdata.Sum[int64]:
		forEachNumber(data.DataPoints, visit)
	case metricdata.Sum[float64]:
		forEachNumber(data.DataPoints, visit)
	case metricdata.Histogram[float64]:
		for i := range data.DataPoints {
			visit(&data.DataPoints[i].Attributes)
		}
	case metricdata.ExponentialHistogram[float64]:
		for i := range data.DataPoints {
			visit(&data.DataPoints[i].Attributes)
		}
	case metricdata.Summary:
		for i := range data.DataPoints {
			visit(&data.DataPoints[i].Attributes)
		}
	}
}

func forEachNumber[N int64 | float64](points []metricdata.DataPoint[N], visit func(*attribute.Set)) {
	for i := range points {
		visit(&points[i].Attributes)
	}
}
