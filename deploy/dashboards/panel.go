package main

import "fmt"

// object is a part of Grafana's JSON model. grafana_test.go checks it against the schema.
type object = map[string]any

var datasource = object{"type": "prometheus", "uid": "${datasource}"}

type panel struct {
	kind, title, description string
	height                   int
	queries                  []query
	defaults, options        object
}

func (p panel) describe(text string) panel {
	p.description = text
	return p
}

// heading starts a section.
func heading(title string) []panel { return []panel{{kind: "row", title: title, height: 1}} }

func graph(title, unit string, queries ...query) panel {
	custom := object{"fillOpacity": 8, "showPoints": "never", "axisSoftMin": 0}
	if unit == "short" || unit == "cps" || unit == "reqps" {
		custom["axisSoftMax"] = 1 // a line of zeros would get an axis up to 100
	}
	return panel{
		kind: "timeseries", title: title, height: 7, queries: queries,
		defaults: object{"unit": unit, "custom": custom},
		options: object{
			"legend":  object{"displayMode": "list", "placement": "bottom", "showLegend": true, "calcs": []string{}},
			"tooltip": object{"mode": "multi", "sort": "desc"},
		},
	}
}

// stack draws a graph as stacked bars, so that series with equal values do not hide each other.
func (p panel) stack() panel {
	p.defaults["decimals"] = 0
	p.defaults["custom"] = object{
		"drawStyle": "bars", "fillOpacity": 80, "showPoints": "never", "axisSoftMin": 0, "axisSoftMax": 1,
		"stacking": object{"mode": "normal", "group": "A"},
	}
	return p
}

// colors are a tile's thresholds, in ascending order.
type colors []object

func base(color string) colors { return colors{{"color": color, "value": nil}} }

func (c colors) from(value float64, color string) colors {
	return append(c, object{"color": color, "value": value})
}

// tile shows one current value. If names are given, they replace the values 0, 1 and so on.
func tile(title, unit, expr string, steps colors, names ...string) panel {
	mappings := []object{{
		"type": "special", "options": object{"match": "null", "result": object{"text": "No data", "color": "red"}},
	}}
	for value, name := range names {
		mappings = append(mappings, object{"type": "value", "options": object{fmt.Sprint(value): object{"text": name}}})
	}
	return panel{
		kind: "stat", title: title, height: 3, queries: []query{{expr: expr}},
		defaults: object{
			"unit": unit, "mappings": mappings,
			"thresholds": object{"mode": "absolute", "steps": steps},
		},
		options: object{
			"colorMode": "background_solid", "graphMode": "none", "justifyMode": "auto", "textMode": "value",
			"orientation": "horizontal", "reduceOptions": object{"calcs": []string{"lastNotNull"}},
			"wideLayout": true, "showPercentChange": false, "percentChangeColorMode": "standard",
		},
	}
}

// list names the highest current series of expr. Without any, it shows fallback as "none".
func list(title, unit, color, expr, fallback string, labels ...string) panel {
	expr = orNone(fmt.Sprintf("topk(%d, %s)", maxLines, expr), fallback, labels[0])
	p := tile(title, unit, "sort_desc("+expr+")", base("green").from(1, color))
	p.height = 5
	p.queries[0].legend = formatLegend(labels)
	p.options["colorMode"] = "value"
	p.options["textMode"] = "value_and_name"
	if unit == "" {
		p.options["textMode"] = "name"
	}
	p.options["text"] = object{"titleSize": 14, "valueSize": 16}
	return p
}

func (p panel) render(id, x, y, width int) object {
	out := object{
		"id": id, "type": p.kind, "title": p.title, "gridPos": object{"x": x, "y": y, "w": width, "h": p.height},
	}
	if p.kind == "row" {
		out["collapsed"] = false
		out["panels"] = []object{}
		return out
	}
	// With a range query, a tile would show the last value from before an outage.
	isInstant := p.kind == "stat"
	var targets []object
	for i, q := range p.queries {
		targets = append(targets, object{
			"refId": string(rune('A' + i)), "datasource": datasource, "expr": q.expr, "legendFormat": q.legend,
			"instant": isInstant, "range": !isInstant,
		})
	}
	out["description"] = p.description
	out["datasource"] = datasource
	out["targets"] = targets
	out["fieldConfig"] = object{"defaults": p.defaults, "overrides": []object{}}
	out["options"] = p.options
	return out
}
