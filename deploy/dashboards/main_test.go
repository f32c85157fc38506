package main

import (
	"bytes"
	"os"
	"testing"
)

func TestFilesAreCurrent(t *testing.T) {
	for _, d := range listDashboards() {
		want, err := d.render()
		if err != nil {
			t.Fatal(err)
		}
		if got, err := os.ReadFile("../grafana/" + d.name + ".json"); err != nil || !bytes.Equal(got, want) {
			t.Errorf("%s.json is stale: run make dashboards (read error: %v)", d.name, err)
		}
	}
}
