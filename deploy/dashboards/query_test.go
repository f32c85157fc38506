package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// Prometheus scrapes once a minute by default. The other broker has sent OTLP, and has then died.
const stalenessTest = `
tests:
  - interval: 1m
    input_series:
      - {series: 'up{instance="scraped"}', values: 1 1}
      - {series: 'ready{instance="scraped"}', values: 1 1}
      - {series: 'ready{instance="dead"}', values: 1 1}
    promql_expr_test:
      - {expr: %[1]q, eval_time: 70s, exp_samples: [{value: 2}]}
      - {expr: %[1]q, eval_time: 115s, exp_samples: [{value: 1}]}
`

func TestOnlyOTLPValuesBecomeStale(t *testing.T) {
	promtool, err := exec.LookPath("promtool")
	if err != nil {
		t.Skip("promtool is not installed")
	}
	expr := strings.NewReplacer("$cluster", "", "$stale_after", "45s").Replace(sum(gauge("ready")))
	file := filepath.Join(t.TempDir(), "test.yaml")
	if err := os.WriteFile(file, fmt.Appendf(nil, stalenessTest, expr), 0o600); err != nil {
		t.Fatal(err)
	}
	if output, err := exec.CommandContext(t.Context(), promtool, "test", "rules", file).CombinedOutput(); err != nil {
		t.Errorf("got %v, want no error: %s", err, output)
	}
}
