package main

import (
	"fmt"
	"strings"
)

// maxLines is the number of series that a panel shows of an unbounded set, such as the topics.
const maxLines = 8

// The matchers of the selectors.
const (
	ofTopic = `topic=~"$topic"`
	ofGroup = `group=~"$group"`
)

// series selects a metric in the chosen cluster.
func series(metric string, matchers ...string) string {
	return metric + "{" + strings.Join(append([]string{`malachi_cluster="$cluster"`}, matchers...), ", ") + "}"
}

// gauge selects current values. OTLP does not mark the end of a series, so a plain selector would
// return a dead broker's values, or a check that has since passed, for five more minutes. A scraped
// broker, which has "up", does get these marks, so its values count at any scrape interval.
func gauge(metric string, matchers ...string) string {
	return fmt.Sprintf("(last_over_time(%[1]s[$stale_after]) or (%[1]s and on (instance) %[2]s))",
		series(metric, matchers...), series("up"))
}

func rate(metric string, matchers ...string) string {
	return "rate(" + series(metric, matchers...) + "[$__rate_interval])"
}

// countEvents returns the growth of a counter whose series appear with their first event. PromQL's
// increase would miss that first value. A series that is new, or was reset, counts in full.
func countEvents(window, metric string, matchers ...string) string {
	return fmt.Sprintf(
		"(last_over_time(%[1]s[%[2]s]) - last_over_time(%[1]s[5m] offset %[2]s) >= 0 or last_over_time(%[1]s[%[2]s]))",
		series(metric, matchers...), window)
}

// eventRate is countEvents per second.
func eventRate(metric string, matchers ...string) string {
	return countEvents("$__rate_interval", metric, matchers...) + " * 1000 / $__rate_interval_ms"
}

func aggregate(operator, expr string, labels []string) string {
	if len(labels) == 0 {
		return operator + "(" + expr + ")"
	}
	return fmt.Sprintf("%s by (%s) (%s)", operator, strings.Join(labels, ", "), expr)
}

func sum(expr string, by ...string) string     { return aggregate("sum", expr, by) }
func highest(expr string, by ...string) string { return aggregate("max", expr, by) }
func lowest(expr string, by ...string) string  { return aggregate("min", expr, by) }

func quantile(q float64, buckets string, by ...string) string {
	return fmt.Sprintf("histogram_quantile(%v, %s)", q, sum(buckets, append([]string{"le"}, by...)...))
}

// named adds the reporting broker's name. After a disk is replaced, an instance briefly has two
// identities, and a join with both would fail.
func named(expr string) string {
	return fmt.Sprintf("(%s) * on (instance) group_left (broker_name) topk by (instance) (1, %s)",
		expr, series("malachi_broker_info"))
}

// onBroker keeps the series of the chosen broker.
func onBroker(expr string) string {
	return expr + " and on (instance) " + series("malachi_broker_info", `broker_name="$broker"`)
}

// top keeps the series with the highest peaks in the time range. A plain topk chooses again at each
// step, and so does not limit the lines of a graph.
func top(expr string) string { return keepExtremes("topk", "max_over_time", expr) }

// bottom is top for values that are worse when they are low.
func bottom(expr string) string { return keepExtremes("bottomk", "min_over_time", expr) }

func keepExtremes(choose, rank, expr string) string {
	return fmt.Sprintf("(%[1]s) and %[2]s(%[3]d, %[4]s((%[1]s)[$__range:$__interval] @ end()))",
		expr, choose, maxLines, rank)
}

// zero is 0 while any broker reports. Unlike vector(0), it does not hide a silent cluster.
func zero() string { return "0 * " + highest(gauge("malachi_ready_ratio")) }

// orNone replaces an empty result with fallback, in a series whose label is "none".
func orNone(expr, fallback, label string) string {
	return fmt.Sprintf(`(%s) or on () label_replace(%s, %q, "none", "", "")`, expr, fallback, label)
}

// query is an expression with the template of its legend.
type query struct{ legend, expr string }

func formatLegend(labels []string) string { return "{{" + strings.Join(labels, "}} {{") + "}}" }

// line draws an expression that has at most one series.
func line(legend, expr string) query { return query{legend, expr} }

// lines draws the highest series of an expression that has the given labels.
func lines(expr string, labels ...string) query {
	// While only omitted series have values, "none" would be wrong.
	fallback := zero() + " unless on () (" + expr + ")"
	return query{formatLegend(labels), orNone(top(expr), fallback, labels[0])}
}

func sumLines(expr string, by ...string) query { return lines(sum(expr, by...), by...) }

// highestLines suits values that a coordinator reports. When it moves, two brokers briefly have the
// series, and a sum would count both.
func highestLines(expr string, by ...string) query { return lines(highest(expr, by...), by...) }

// activeLines omits the series that are zero.
func activeLines(expr string, by ...string) query { return lines(sum(expr, by...)+" > 0", by...) }

func p99Lines(buckets string, by ...string) query {
	return lines(quantile(0.99, buckets, by...)+" >= 0", by...) // an idle histogram gives NaN
}

func brokerLines(expr string) query {
	return query{"{{broker_name}}", top(sum(named(expr), "broker_name"))}
}

func lowBrokerLines(expr string) query {
	return query{"{{broker_name}}", bottom(lowest(named(expr), "broker_name"))}
}
