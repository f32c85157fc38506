package target

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// FindBuild returns the path of a Malachi binary, given a file or a commit of the repository in the
// working directory. It builds a commit once, and keeps the binary in cache.
func FindBuild(ctx context.Context, build, cache string) (string, error) {
	if info, err := os.Stat(build); err == nil && info.Mode().IsRegular() {
		return filepath.Abs(build)
	}
	out, err := exec.CommandContext(ctx, "git", "rev-parse", "--verify", "--end-of-options", build+"^{commit}").Output()
	if err != nil {
		return "", fmt.Errorf("build %q is neither a file nor a commit: run make build, or fetch the history", build)
	}
	commit := strings.TrimSpace(string(out))
	binary, err := filepath.Abs(filepath.Join(cache, "malachi-"+commit[:12]))
	if err != nil {
		return "", err
	}
	if _, err := os.Stat(binary); err == nil {
		return binary, nil
	}
	source, err := os.MkdirTemp("", "benchpeers-source-")
	if err != nil {
		return "", err
	}
	const script = `git -C "$(git rev-parse --show-toplevel)" archive "$1" | tar -x -C "$2" &&
		CGO_ENABLED=0 go build -C "$2" -buildvcs=false -trimpath -o "$3" ./cmd/malachi`
	if out, err = exec.CommandContext(ctx, "sh", "-c", script, "sh", commit, source, binary).
		CombinedOutput(); err != nil {
		err = fmt.Errorf("build %s: %w\n%s", build, err, out)
	}
	return binary, errors.Join(err, os.RemoveAll(source))
}
