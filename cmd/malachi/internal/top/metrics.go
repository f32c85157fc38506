package top

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
)

// metric is one scraped value.
type metric struct {
	name   string
	labels map[string]string
	value  float64
}

// series maps series IDs to values.
type series map[string]metric

// seriesID returns the key of a series. The labels alternate between names and values.
func seriesID(name string, labels ...string) string {
	pairs := make([]string, 0, len(labels)/2)
	for i := 0; i+1 < len(labels); i += 2 {
		pairs = append(pairs, fmt.Sprintf("%s=%q", labels[i], labels[i+1]))
	}
	slices.Sort(pairs)
	return name + "{" + strings.Join(pairs, ",") + "}"
}

// parseMetrics reads counters and gauges of the Prometheus text format.
func parseMetrics(r io.Reader) (series, error) {
	families, err := expfmtParser().TextToMetricFamilies(r)
	if err != nil {
		return nil, fmt.Errorf("read metrics: %w", err)
	}
	out := series{}
	for name, family := range families {
		for _, m := range family.GetMetric() {
			e := metric{
				name:   name,
				labels: map[string]string{},
				value:  m.GetCounter().GetValue() + m.GetGauge().GetValue() + m.GetUntyped().GetValue(),
			}
			for _, l := range m.GetLabel() {
				e.labels[l.GetName()] = l.GetValue()
			}
			var labels []string
			for _, key := range slices.Sorted(maps.Keys(e.labels)) {
				labels = append(labels, key, e.labels[key])
			}
			out[seriesID(name, labels...)] = e
		}
	}
	return out, nil
}

func expfmtParser() *expfmt.TextParser {
	p := expfmt.NewTextParser(model.UTF8Validation)
	return &p
}
