package server

import (
	"os"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

// The test runs itself as a child, which allows core dumps as far as it can and then crashes.
func TestCrashAbortsWithoutDumpingMemory(t *testing.T) {
	crashes := map[string]func(){
		"panic: ":       func() { panic("broken invariant") },
		"fatal error: ": new(sync.Mutex).Unlock,
		"SIGQUIT: ":     func() { _ = unix.Kill(os.Getpid(), unix.SIGQUIT) },
	}
	if crash := crashes[os.Getenv("CRASH")]; crash != nil {
		var limit unix.Rlimit
		if err := unix.Getrlimit(unix.RLIMIT_CORE, &limit); err != nil {
			t.Fatal(err)
		}
		if err := unix.Setrlimit(unix.RLIMIT_CORE, &unix.Rlimit{Cur: limit.Max, Max: limit.Max}); err != nil {
			t.Fatal(err)
		}
		if err := abortOnCrash(); err != nil {
			t.Fatal(err)
		}
		if filter, err := os.ReadFile("/proc/self/coredump_filter"); err == nil && string(filter) != "00000000\n" {
			t.Fatalf("a core dump handler would receive the mappings %s", filter)
		}
		go crash()
		<-t.Context().Done()
	}
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	for message := range crashes {
		cmd := exec.CommandContext(t.Context(), self, "-test.run=^"+t.Name()+"$")
		cmd.Dir, cmd.Env = t.TempDir(), []string{"CRASH=" + message}
		out, err := cmd.CombinedOutput()
		if err == nil || cmd.ProcessState == nil ||
			cmd.ProcessState.Sys().(syscall.WaitStatus).Signal() != syscall.SIGABRT ||
			!strings.Contains(string(out), message) {
			t.Errorf("%s%v, want SIGABRT and the message: %.300s", message, err, out)
		}
		if files, err := os.ReadDir(cmd.Dir); err != nil || len(files) > 0 {
			t.Errorf("%sthe crash left %v: %v", message, files, err)
		}
	}
}
