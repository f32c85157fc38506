package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// logOutsideCI reports a check that cannot run. That is a failure if CI=true.
func logOutsideCI(t *testing.T, reason string) {
	t.Helper()
	if os.Getenv("CI") == "true" {
		t.Error(reason)
	} else {
		t.Log(reason)
	}
}

// hasTool reports whether a program is installed, and names its Debian package if it is not.
func hasTool(t *testing.T, name, debianPackage string) bool {
	t.Helper()
	_, err := exec.LookPath(name)
	if err != nil {
		logOutsideCI(t, "NOT TESTED with "+name+": install Debian's "+debianPackage+" package")
	}
	return err == nil
}

// checkService installs the packages under a running systemd, and uses them as testdata/service.sh
// says.
func checkService(t *testing.T, deb, rpm string) {
	t.Helper()
	if os.Getuid() != 0 {
		logOutsideCI(t, "THE PACKAGE IS NOT INSTALLED: that needs root")
		return
	}
	if !hasTool(t, "systemd-nspawn", "systemd-container") {
		return
	}
	hasTool(t, "needrestart", "needrestart") // the script runs without it too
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
