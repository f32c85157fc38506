package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// checkService installs the packages under a running systemd, and uses them as testdata/service.sh
// says.
func checkService(t *testing.T, deb, rpm string) {
	t.Helper()
	if _, err := exec.LookPath("systemd-nspawn"); err != nil || os.Getuid() != 0 {
		t.Log("THE PACKAGE IS NOT INSTALLED: that needs root and systemd-nspawn, " +
			"which Debian's package systemd-container has")
		return
	}
	if _, err := exec.LookPath("needrestart"); err != nil {
		report := t.Log
		if os.Getenv("CI") == "true" {
			report = t.Error
		}
		report("upgrades with needrestart are not tested: install Debian's needrestart package")
	}
	out := t.TempDir()
	text, err := exec.CommandContext(t.Context(), "unshare", "--mount", "bash", "testdata/boot.sh", deb, rpm,
		out).CombinedOutput()
	read := func(name string) string {
		b, _ := os.ReadFile(filepath.Join(out, name)) // it may not have been written
		return string(b)
	}
	switch printed := read("printed"); {
	case printed == "":
		t.Logf("THE PACKAGE IS NOT INSTALLED: this machine boots no systemd: %v: %s\n%s", err, text, read("boot"))
	case !strings.HasSuffix(printed, "\nall is well\n"):
		t.Errorf("%v: the commands ended early:\n%s\nthe broker said:\n%s", err, printed, read("journal"))
	}
}
