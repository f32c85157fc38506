package conformance

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testhost"
)

var release = flag.String("release", "", "commit of the release that TestRelease uses")

// packRelease unpacks a release, and packages its SDKs with the tools of this checkout.
const packRelease = `root=$(cd ../.. && pwd)
	git -C "$root" archive "$RELEASE" | tar -x -C "$TREE"
	cd "$TREE"
	ln -s "$root/sdk/typescript/node_modules" sdk/typescript
	(cd sdk/typescript && npm run -s build)
	PATH="$root/.tools/sdk-python/bin:$PATH" sdk/package.sh "$(cat internal/version/VERSION)" packages`

func TestReleaseWorksWithThisVersion(t *testing.T) {
	if *release == "" {
		t.Skip("make sdk-compat runs it")
	}
	if exec.Command("git", "cat-file", "-e", *release+"^{commit}").Run() != nil {
		t.Skipf("WARNING: no release was tried: commit %s is not in this clone (git fetch --unshallow)", *release)
	}
	tree := t.TempDir()
	cmd := exec.CommandContext(t.Context(), "sh", "-ec", packRelease)
	cmd.Env = append(os.Environ(), "RELEASE="+*release, "TREE="+tree)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("package %s: %v\n%s", *release, err, out)
	}
	t.Run("old-broker", func(t *testing.T) {
		runAcrossVersions(t, install(t), testhost.Build(t, *release, tree, "-trimpath"))
	})
	t.Run("old-sdks", func(t *testing.T) {
		runAcrossVersions(t, installFrom(t, tree, filepath.Join(tree, "packages")), testhost.Binary(t))
	})
}

func runAcrossVersions(t *testing.T, in installation, broker string) {
	t.Helper()
	selected := []string{
		"records", "burst", "split-and-merge", "cursor", "rebalance", "stop", "retries", "crashes",
		"concurrent-rebalance",
	}
	sdks, single := in.startNativeSDKs(t), startClusterOf(t, 1, broker)
	for _, scenario := range scenarios {
		if slices.Contains(selected, scenario.name) {
			t.Run(scenario.name, func(t *testing.T) { runWithEach(t, single, sdks, scenario.run) })
		}
	}
}
