package ops

import (
	"encoding/json"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

// This file evaluates dashboards as Grafana does with its default settings.

type dashboard struct {
	UID        string
	Panels     []panel
	Templating struct {
		List []struct {
			Name, Type, AllValue string
			Query                any
		}
	}
}

type target struct {
	Expr, LegendFormat string
	Instant, Range     bool
}

type panel struct {
	Type, Title string
	Targets     []target
	FieldConfig struct {
		Defaults struct {
			Mappings []struct {
				Options struct {
					Match  string
					Result struct{ Color string }
				}
			}
			Thresholds struct {
				Steps []struct {
					Color string
					Value float64
				}
			}
		}
	}
}

func readDashboards(t *testing.T) []dashboard {
	t.Helper()
	files, err := filepath.Glob("../../deploy/grafana/*.json")
	if err != nil || len(files) == 0 {
		t.Fatalf("no dashboards: %v", err)
	}
	all := make([]dashboard, len(files))
	for i, file := range files {
		raw, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if err := json.Unmarshal(raw, &all[i]); err != nil {
			t.Fatalf("%s: got %v, want no error", file, err)
		}
	}
	return all
}

// expand replaces the chosen variables, given as pairs of name and value, and those with a default.
func (d dashboard) expand(expr string, chosen ...string) string {
	pairs := append(slices.Clone(chosen),
		"$__rate_interval_ms", "60000", "$__rate_interval", "1m", "$__interval", "15s", "$__range", "15m")
	for _, v := range d.Templating.List {
		if v.Type == "textbox" {
			pairs = append(pairs, "$"+v.Name, fmt.Sprint(v.Query))
		} else if v.AllValue != "" {
			pairs = append(pairs, "$"+v.Name, v.AllValue)
		}
	}
	return strings.NewReplacer(pairs...).Replace(expr)
}

var (
	legendLabel = regexp.MustCompile(`\{\{\w+}}`)
	labelValues = regexp.MustCompile(`label_values\((.*), (\w+)\)`)
)

// screen has the legends of each panel by its title, and the options of each selector. A tile's
// legend ends with "=" and its value. A query without a result has the legend noData.
type screen map[string][]string

const noData = "NO DATA"

// draw runs the queries of a dashboard over the last 15 minutes.
func (p prometheus) draw(d dashboard, chosen ...string) (screen, error) {
	shown := screen{}
	add := func(title string, legends []string) {
		if len(legends) == 0 {
			legends = []string{noData}
		}
		shown[title] = append(shown[title], legends...)
	}
	for _, v := range d.Templating.List {
		if v.Type != "query" {
			continue
		}
		m := labelValues.FindStringSubmatch(d.expand(fmt.Sprint(v.Query), chosen...))
		var options []string
		if err := p.call("label/"+m[2]+"/values", url.Values{"match[]": {m[1]}}, &options); err != nil {
			return nil, err
		}
		add("$"+v.Name, options)
	}
	for _, panel := range d.Panels {
		for _, target := range panel.Targets {
			target.Expr = d.expand(target.Expr, chosen...)
			legends, err := p.listLegends(target)
			if err != nil {
				return nil, err
			}
			add(panel.Title, legends)
		}
	}
	return shown, nil
}

func (p prometheus) listLegends(q target) (legends []string, err error) {
	path, form := "query", url.Values{"query": {q.Expr}}
	if q.Range {
		end := time.Now().Truncate(15 * time.Second).Unix()
		path = "query_range"
		form.Set("start", fmt.Sprint(end-15*60))
		form.Set("end", fmt.Sprint(end))
		form.Set("step", "15")
	}
	var data struct{ Result []sample }
	if err := p.call(path, form, &data); err != nil {
		return nil, err
	}
	for _, s := range data.Result {
		legend := legendLabel.ReplaceAllStringFunc(q.LegendFormat, func(label string) string {
			return s.Metric[strings.Trim(label, "{}")]
		})
		legend = strings.Join(strings.Fields(legend), " ")
		if q.Instant {
			legends = append(legends, fmt.Sprint(legend, "=", s.Value[1]))
		} else if slices.ContainsFunc(s.Values, func(point [2]any) bool { return point[1] != "NaN" }) {
			legends = append(legends, legend)
		}
	}
	return legends, nil
}
