package deploy

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/grafana/grafana-foundation-sdk/go/cog"
	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
	"github.com/grafana/grafana-foundation-sdk/go/prometheus"
	"github.com/grafana/grafana-foundation-sdk/go/stat"
	"github.com/grafana/grafana-foundation-sdk/go/timeseries"
)

// validateDashboard checks field names, types and constraints against Grafana's schema. The SDK
// does not check the values of enumerations, or the options of unregistered panel types.
func validateDashboard(text []byte) error {
	cog.NewRuntime().RegisterPanelcfgVariant(stat.VariantConfig())
	cog.NewRuntime().RegisterPanelcfgVariant(timeseries.VariantConfig())
	cog.NewRuntime().RegisterDataqueryVariant(prometheus.VariantConfig())
	var strict, d dashboard.Dashboard
	var raw struct {
		Panels []struct{ FieldConfig json.RawMessage }
	}
	errs := []error{strict.UnmarshalJSONStrict(text), json.Unmarshal(text, &d), json.Unmarshal(text, &raw)}
	for _, p := range raw.Panels { // a panel is strict only about the custom part of this
		if p.FieldConfig != nil { // a row has none
			errs = append(errs, new(dashboard.FieldConfigSource).UnmarshalJSONStrict(p.FieldConfig))
		}
	}
	// The SDK reports success as an empty list of errors, and then leaves strict incomplete.
	return errors.Join(slices.DeleteFunc(append(errs, d.Validate()), func(err error) bool {
		list, ok := errors.AsType[cog.BuildErrors](err)
		return ok && len(list) == 0
	})...)
}

func TestDashboardsMatchGrafanaSchema(t *testing.T) {
	files, err := filepath.Glob("grafana/*.json")
	if err != nil || len(files) == 0 {
		t.Fatalf("no dashboards: %v", err)
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if err := validateDashboard(text); err != nil {
			t.Errorf("%s: got %v, want no error", file, err)
		}
	}
}

func TestInvalidDashboardsAreDetected(t *testing.T) {
	text, err := os.ReadFile("grafana/overview.json")
	if err != nil {
		t.Fatal(err)
	}
	if err := validateDashboard(text); err != nil {
		t.Fatal(err)
	}
	for valid, invalid := range map[string]string{
		`"refresh"`:       `"refesh"`,
		`"gridPos"`:       `"gridPosition"`,
		`"w": 12`:         `"w": 25`,
		`"instant": true`: `"instant": "yes"`,
		`"expr"`:          `"expression"`,
		`"colorMode"`:     `"colourMode"`,
		`"placement"`:     `"place"`,
		`"fillOpacity"`:   `"opacity"`,
		`"match"`:         `"matches"`,
		`"steps"`:         `"step"`,
	} {
		if validateDashboard(bytes.Replace(text, []byte(valid), []byte(invalid), 1)) == nil {
			t.Errorf("%s instead of %s is accepted", invalid, valid)
		}
	}
}
