package telemetry

import (
	"cmp"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/otlptranslator"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	"go.opentelemetry.io/otel/sdk/resource"
)

// clusterKey names the cluster in the resource, and in each point that is sent over OTLP. Backends
// do not copy a resource to the series, so queries could not tell two clusters apart otherwise.
const clusterKey = attribute.Key("malachi.cluster")

// Identity is what a broker learns about itself while it starts. Unknown fields are empty.
type Identity struct{ ClusterID, ClusterName, BrokerID, Zone string }

// identity holds the resource of all signals. It is a prometheus.Collector of target_info.
type identity struct {
	cfg     Config
	service string
	current atomic.Pointer[resource.Resource]
}

// set builds the resource. The environment's attributes take precedence.
func (i *identity) set(id Identity) {
	var attrs []attribute.KeyValue
	for key, value := range map[attribute.Key]string{
		"service.name":            i.service,
		"service.version":         i.cfg.Version,
		"service.instance.id":     i.cfg.Instance,
		clusterKey:                cmp.Or(id.ClusterName, id.ClusterID),
		"malachi.cluster.id":      id.ClusterID,
		"malachi.broker.id":       id.BrokerID,
		"cloud.availability_zone": id.Zone,
	} {
		if value != "" {
			attrs = append(attrs, key.String(value))
		}
	}
	// The last value of a key wins.
	attrs = append(resource.Default().Attributes(), attrs...)
	attrs = append(attrs, resource.Environment().Attributes()...)
	i.current.Store(resource.NewSchemaless(new(fitter).attributes(attrs)...))
}

// Identify sets the resource of everything that is exported from now on.
func (t *Telemetry) Identify(id Identity) {
	t.identity.set(id)
	if t.logs != nil {
		t.logs.attach(t.identity.current.Load())
	}
}

// Describe implements prometheus.Collector. It describes nothing, because the labels can change.
func (*identity) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (i *identity) Collect(out chan<- prometheus.Metric) {
	labels, namer := prometheus.Labels{}, otlptranslator.LabelNamer{}
	for _, attr := range i.current.Load().Attributes() {
		if name, err := namer.Build(string(attr.Key)); err == nil {
			labels[name] = attr.Value.AsString()
		}
	}
	desc := prometheus.NewDesc("target_info", "Target metadata", nil, labels)
	// An unusable attribute from the environment must not fail the whole scrape.
	if info, err := prometheus.NewConstMetric(desc, prometheus.GaugeValue, 1); err == nil {
		out <- info
	}
}

// apply gives an export the current resource, and adds the cluster to each point.
func (i *identity) apply(m *metricdata.ResourceMetrics) {
	m.Resource = i.current.Load()
	cluster, isKnown := m.Resource.Set().Value(clusterKey)
	if !isKnown {
		return
	}
	for _, scoped := range m.ScopeMetrics {
		for _, one := range scoped.Metrics {
			forEachPoint(one.Data, func(attrs *attribute.Set) {
				*attrs = attribute.NewSet(append(attrs.ToSlice(), clusterKey.String(cluster.AsString()))...)
			})
		}
	}
}
