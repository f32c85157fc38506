package main

// This file runs the writer of version 0.8.0, whose tables have the faults that `repair` fixes.

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

const (
	// releasedCommit is version 0.8.0.
	releasedCommit = "0af4f454"
	// releasedVariable can name a malachi-iceberg of that version, which saves building it.
	releasedVariable = "TEST_ICEBERG_0_8_0"
)

// buildReleasedWriter builds it from the repository's history, and so makes the test a long one. It
// skips the test if the clone lacks that history.
func buildReleasedWriter(t *testing.T) (program string) {
	t.Helper()
	if testing.Short() {
		t.Skip("needs make iceberg-test ALL=1")
	}
	if program = os.Getenv(releasedVariable); program != "" {
		return program
	}
	if exec.Command("git", "cat-file", "-e", releasedCommit+"^{commit}").Run() != nil {
		t.Skipf("WARNING: no table of 0.8.0 was tried: commit %s is not in this clone (git fetch "+
			"--unshallow brings it)", releasedCommit)
	}
	dir := t.TempDir()
	archive := filepath.Join(dir, "sources.tar")
	program = filepath.Join(dir, "malachi-iceberg")
	for _, args := range [][]string{
		{"git", "-C", "../../..", "archive", "--output", archive, releasedCommit},
		{"tar", "-x", "-f", archive, "-C", dir},
		// With -trimpath, the directory does not force a rebuild.
		{"go", "build", "-C", filepath.Join(dir, "cmd/malachi/iceberg"), "-trimpath", "-buildvcs=false", "-o", program},
	} {
		cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
		cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v: %v\n%s", args, err, out)
		}
	}
	return program
}

// syncWith writes all topics to the fixture's lake with another program.
func (f *fixture) syncWith(program string) {
	f.t.Helper()
	cmd := exec.CommandContext(f.t.Context(), program, "sync", "*", "--to", f.lake, "--server", f.server)
	if out, err := cmd.CombinedOutput(); err != nil {
		f.t.Fatalf("%v: got %v, want success:\n%s", cmd.Args, err, out)
	}
}
