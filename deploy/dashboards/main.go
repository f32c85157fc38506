// Command dashboards writes the Grafana dashboards in deploy/grafana. Run `make dashboards`.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"path/filepath"
)

func main() {
	for _, d := range listDashboards() {
		text, err := d.render()
		if err != nil {
			log.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join("grafana", d.name+".json"), text, 0o644); err != nil {
			log.Fatal(err)
		}
	}
}

func listDashboards() []dashboard {
	return []dashboard{
		overview(), topics(), groups(), clients(), transactions(), mirrors(), tables(), durability(), tiering(),
		broker(),
	}
}

type dashboard struct {
	name               string // of the file and in the UID, which links depend on
	title, description string
	variables          []object
	rows               [][]panel // the panels of a row share its width
}

// selector offers the values of a label.
func selector(name, title, series, label string) object {
	return object{
		"name": name, "label": title, "type": "query", "datasource": datasource, "refresh": 2, "sort": 1,
		"query": object{"query": fmt.Sprintf("label_values(%s, %s)", series, label), "refId": name},
	}
}

// multiSelector starts with "All", which also matches series without the label.
func multiSelector(label, title, series string) object {
	s := selector(label, title, series, label)
	s["multi"] = true
	s["includeAll"] = true
	s["allValue"] = ".*"
	s["current"] = object{"text": "All", "value": "$__all"}
	return s
}

func textbox(name, title, value string) object {
	return object{
		"name": name, "label": title, "type": "textbox", "query": value,
		"current": object{"text": value, "value": value},
	}
}

func (d dashboard) render() ([]byte, error) {
	const gridWidth = 24
	var panels []object
	y := 0
	for _, row := range d.rows {
		width := gridWidth / len(row)
		for i, p := range row {
			panels = append(panels, p.render(len(panels)+1, i*width, y, width))
		}
		y += row[0].height
	}
	variables := append([]object{
		{"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"},
		selector("cluster", "Cluster", "malachi_ready_ratio", "malachi_cluster"),
	}, d.variables...)
	variables = append(variables, textbox("stale_after", "Stale after", "45s"))

	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", " ")
	err := encoder.Encode(object{
		"uid": "malachi-" + d.name, "title": "Malachi: " + d.title, "description": d.description,
		"tags": []string{"malachi"}, "editable": true, "schemaVersion": 39, "version": 1,
		"timezone": "browser", "refresh": "10s", "time": object{"from": "now-1h", "to": "now"},
		"templating": object{"list": variables}, "annotations": object{"list": []object{}}, "panels": panels,
		"links": []object{{
			"type": "dashboards", "title": "Malachi", "tags": []string{"malachi"}, "asDropdown": true,
			"includeVars": true, "keepTime": true, "icon": "external link", "tooltip": "", "targetBlank": false,
		}},
	})
	return text.Bytes(), err
}
