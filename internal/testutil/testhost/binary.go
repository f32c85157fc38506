package testhost

import (
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"
)

// BuildVariable holds a hash of the broker's code. A cached result of a test that calls Binary
// depends on it or, without it, on the modification times of the sources and their directories.
const BuildVariable = "TEST_MALACHI_BUILD"

const (
	mainPackage = "github.com/malachilog/malachi/cmd/malachi"
	// keepBinaries is how long a binary is kept after its last use.
	keepBinaries = 24 * time.Hour
	// listSources is a go list template that prints go.mod and the sources of our own packages.
	listSources = `{{if and .Module .Module.Main}}{{.Module.GoMod}}
{{.Dir}}
{{range .GoFiles}}{{$.Dir}}/{{.}}
{{end}}{{range .EmbedFiles}}{{$.Dir}}/{{.}}
{{end}}{{end}}`
)

// overlayPath matches the part of GOFLAGS that differs between runs of the mutation checker.
var overlayPath = regexp.MustCompile(`(-overlay)=\S+`)

var current struct {
	sync.Mutex
	path string
}

// Binary returns the path of malachi, built from this checkout. Its directory has no other program.
func Binary(t testing.TB) string {
	t.Helper()
	current.Lock()
	defer current.Unlock()
	if current.path == "" {
		if os.Getenv(BuildVariable) == "" {
			sources := runGo(t, "", "list", "-buildvcs=false", "-deps", "-f", listSources, mainPackage)
			for source := range strings.SplitSeq(sources, "\n") {
				_, _ = os.Stat(source) // go test discards a cached result if a file that it examined changes
			}
		}
		// Each checkout and set of flags has its own binary, so that concurrent runs do not
		// replace each other's.
		flags := overlayPath.ReplaceAllString(os.Getenv("GOFLAGS"), "$1")
		key := sha256.Sum256([]byte(runGo(t, "", "env", "GOMOD") + flags))
		current.path = Build(t, fmt.Sprintf("%x", key[:8]), "")
	}
	return current.path
}

// Build builds malachi from the module that contains dir, and returns its path. The binary is kept
// under the given name, and go build links it again only if its sources or flags have changed.
func Build(t testing.TB, name, dir string, flags ...string) string {
	t.Helper()
	all := sharedDir(t, "bin")
	building := lock(t, filepath.Join(all, "lock"), 0)
	defer func() { _ = building.Close() }()
	binary := filepath.Join(all, name, "malachi")
	runGo(t, dir, append(append([]string{"build", "-buildvcs=false", "-o", binary}, flags...), mainPackage)...)

	// go build updates the modification time even if it does not link.
	others, _ := filepath.Glob(filepath.Join(all, "*", "malachi"))
	for _, other := range others {
		if info, err := os.Stat(other); err == nil && time.Since(info.ModTime()) > keepBinaries {
			_ = os.RemoveAll(filepath.Dir(other)) // the next build tries again
		}
	}
	return binary
}

func runGo(t testing.TB, dir string, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.CommandContext(t.Context(), "go", args...)
	cmd.Dir, cmd.Stderr = dir, &stderr
	cmd.Env = append(cmd.Environ(), "CGO_ENABLED=0") // as in a release, also for tests with the race detector
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("go %s: %v\n%s", args[0], err, &stderr)
	}
	return string(out)
}
