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

// readUnit returns the values of each setting of a unit.
func readUnit(t *testing.T, name string) map[string][]string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("systemd", name))
	if err != nil {
		t.Fatal(err)
	}
	unit := map[string][]string{}
	for _, m := range regexp.MustCompile(`(?m)^(\w+)=(.*)$`).FindAllStringSubmatch(string(text), -1) {
		unit[m[1]] = append(unit[m[1]], m[2])
	}
	return unit
}

func TestCopierUnitIsConfinedLikeTheBroker(t *testing.T) {
	broker, copier := readUnit(t, "malachi.service"), readUnit(t, "malachi-mirror@.service")
	confines := regexp.MustCompile(`^(Protect|Private|Restrict|SystemCall|NoNew|Lock|MemoryDeny|LimitCORE)|Capabilit`)
	for name, want := range broker {
		if confines.MatchString(name) && !slices.Equal(copier[name], want) {
			t.Errorf("%s is %q, want %q", name, copier[name], want)
		}
	}
	if len(copier["User"]) != 1 || slices.Equal(copier["User"], broker["User"]) {
		t.Errorf("the user %q can read the broker's files", copier["User"])
	}
}

func TestCopierUnitDoesNotRestartAfterPermanentErrors(t *testing.T) {
	unit, malachi := readUnit(t, "malachi-mirror@.service"), build(t)
	permanent := strings.Fields(unit["RestartPreventExitStatus"][0])
	args := strings.Fields(strings.NewReplacer("${TOPICS}", "orders", "$OPTIONS", "").Replace(unit["ExecStart"][0]))
	// The error must name the cause, because an unknown flag in the unit has the same exit code.
	for cause, text := range map[string]string{"source.properties": "", "bootstrap.servers": "client.id=copier\n"} {
		dir := t.TempDir()
		if text != "" {
			if err := os.WriteFile(filepath.Join(dir, "source.properties"), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		// A copier that starts instead must not outlive the test.
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		cmd := exec.CommandContext(ctx, malachi, args[1:]...)
		cmd.Dir, cmd.Env = dir, []string{"HOME=" + dir, "MALACHI_SERVER=127.0.0.1:1"}
		said, _ := cmd.CombinedOutput()
		cancel()
		code := cmd.ProcessState.ExitCode()
		if !slices.Contains(permanent, strconv.Itoa(code)) || !strings.Contains(string(said), cause) {
			t.Errorf("without %s, the exit code is %d: %s", cause, code, said)
		}
	}
}
