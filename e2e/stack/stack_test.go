// Package stack runs the smoke test of deploy/stack.sh on free ports.
package stack

import (
	"flag"
	"net"
	"os/exec"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testport"
)

var enabled = flag.Bool("stack", false, "run the local stack, whose programs must be built")

func TestLocalStack(t *testing.T) {
	if !*enabled {
		t.Skip("make stack-test runs it")
	}
	addresses := testport.Reserve(t, 220) // the brokers are 100 ports apart
	cmd := exec.CommandContext(t.Context(), "../../deploy/stack.sh")
	cmd.Env = append(cmd.Environ(), "SMOKE=1", "DATA="+t.TempDir())
	for name, i := range map[string]int{"API_PORT": 0, "S3_PORT": 216, "PROMETHEUS_PORT": 217, "OTLP_PORT": 219} {
		_, port, _ := net.SplitHostPort(addresses[i])
		cmd.Env = append(cmd.Env, name+"="+port)
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("got %v, want no error\n%s", err, out)
	}
}
