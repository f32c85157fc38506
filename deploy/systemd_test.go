package deploy

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

func TestUnitDoesNotRestartAfterPermanentErrors(t *testing.T) {
	unit, err := os.ReadFile("systemd/malachi.service")
	if err != nil {
		t.Fatal(err)
	}
	codes := regexp.MustCompile(`(?m)^RestartPreventExitStatus=(.*)$`).FindSubmatch(unit)
	if codes == nil {
		t.Fatal("every end is followed by a start")
	}
	malachi, dir := build(t), t.TempDir()
	for name, text := range map[string]string{
		"gone.yaml":    "",
		"unknown.yaml": "data: " + dir + "\nno_such_key: 1\n",
		"refused.yaml": "data: " + malachi + "\nbootstrap: true\n", // not a directory
	} {
		path := filepath.Join(dir, name)
		if text != "" {
			if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		// A broker that starts instead must not outlive the test.
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		cmd := exec.CommandContext(ctx, malachi, "server", "--config", path)
		said, err := cmd.CombinedOutput()
		cancel()
		if code := cmd.ProcessState.ExitCode(); err == nil ||
			!slices.Contains(strings.Fields(string(codes[1])), strconv.Itoa(code)) {
			t.Errorf("%s: after exit code %d it starts again: %s", name, code, said)
		}
	}
}
