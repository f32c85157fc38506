package arch

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

// layers orders the directories of the module, from the top. A package belongs to the most specific
// directory that contains it. It may import the packages of that directory and of lower layers, but
// not those of another directory in its own layer. The imports of _test.go files are not checked.
//
// docs/internals/architecture.md has a summary of this order.
var layers = [][]string{
	// Test code is at the top, so that the product cannot import it.
	{"e2e", "services/internal/fakecluster", "services/tier/internal/tiertest", "tiering/objectstore/objecttest"},

	{"cmd", "terraform", "examples"},
	{"client"}, // above the broker, because client/clienttest starts one
	{"services/broker"},

	// The operations.
	{"services/kafka", "services/ingest", "services/admin", "services/groups", "services/telemetry"},
	{"services/transactions"},
	{"services/produce", "services/fetch"},

	{"services/segments/router", "services/segments/coordinator", "services/segments/repair"},
	{"services/segments/replica"},

	{
		"services/cluster/bootstrap",
		"services/cluster/decommission",
		"services/cluster/membership",
		"services/cluster/health",
		"services/cluster/diskspace",
		"services/cluster/zones",
		"services/cluster/levelraise",
	},
	{"services/cluster/redundancy"},

	{"services/tier", "services/schemas"},

	{"services/api/gate", "services/api/oidc", "services/api/console"},
	{"services/api/rpc", "services/ingest/textinput"},
	{"services/api/admission", "services/api/refresh", "services/api/listeners", "services/internal/slots"},

	{"services/controlplane"},

	{"services/host/transport", "services/host/clock"},
	{"services/host/machine", "services/host/keyfile"},

	// The libraries.
	{"tiering"},
	{"internal/schema"},
	{"internal/core"},
	{"storage"},
	{"internal"},
	{"gen"},
}

// findLayer returns the directory in layers to which a package belongs, and the index of its layer.
// The directory is empty if there is none.
func findLayer(path string) (dir string, index int) {
	for i, layer := range layers {
		for _, candidate := range layer {
			if isWithin(path, candidate) && len(candidate) > len(dir) {
				dir, index = candidate, i
			}
		}
	}
	return dir, index
}

// checkLayers returns an error if the order of the layers forbids an import. Both paths are
// relative to the module.
func checkLayers(from, to string) error {
	fromDir, fromIndex := findLayer(from)
	toDir, toIndex := findLayer(to)
	switch {
	case fromDir == "" || toDir == "":
		return fmt.Errorf("%s imports %s, and one of them has no layer", from, to)
	case toIndex < fromIndex:
		return fmt.Errorf("%s imports %s, which is in a higher layer", from, to)
	case toIndex == fromIndex && toDir != fromDir:
		return fmt.Errorf("%s imports %s, which is another directory of the same layer", from, to)
	}
	return nil
}

func TestImportsPointDownTheLayers(t *testing.T) {
	for _, p := range load(t) {
		from := strings.TrimPrefix(p.ImportPath, module+"/")
		if dir, _ := findLayer(from); dir == "" {
			t.Errorf("%s has no layer: add its directory to the list", from)
			continue
		}
		for _, imported := range p.Imports {
			if to, isOwn := strings.CutPrefix(imported, module+"/"); isOwn {
				if err := checkLayers(from, to); err != nil {
					t.Error(err)
				}
			}
		}
	}
}

func TestLayersNameExistingDirectoriesOnce(t *testing.T) {
	seen := map[string]bool{}
	for _, layer := range layers {
		for _, dir := range layer {
			if _, err := os.Stat("../../" + dir); err != nil {
				t.Error(err)
			}
			if seen[dir] {
				t.Errorf("%s is listed twice", dir)
			}
			seen[dir] = true
		}
	}
}

func TestLayerCheckReportsEachViolation(t *testing.T) {
	const allowed, higher, same, unknown = "", "higher layer", "same layer", "no layer"
	for _, c := range []struct{ from, to, want string }{
		{"services/kafka/groups", "services/kafka", allowed},
		{"services/kafka", "services/produce", allowed},
		{"internal/core/group", "storage", allowed},
		{"services/tier/internal/tiertest", "services/fetch", allowed},

		{"storage/journal", "services/api/rpc", higher},
		{"storage/segment", "internal/core/group", higher},
		{"internal/core/partition", "tiering", higher},
		{"internal/load", "client", higher},
		{"internal/pause", "storage", higher},
		{"internal/pause", "internal/core/access", higher},
		{"tiering/objectstore", "services/api/rpc", higher},
		{"services/api/admission", "services/api/rpc", higher},
		{"services/segments/replica", "services/segments/router", higher},
		{"services/produce", "services/admin", higher},
		{"services/produce", "services/kafka/records", higher},
		{"services/admin", "services/broker/config", higher},
		{"services/broker", "client", higher},
		{"services/broker", "tiering/objectstore/objecttest", higher},
		{"services/tier", "services/tier/internal/tiertest", higher},
		{"cmd/malachi", "e2e/testcluster", higher},

		{"services/produce", "services/fetch", same},
		{"services/kafka/admin", "services/admin", same},
		{"services/segments/router", "services/segments/coordinator", same},
		{"cmd/malachi", "terraform/provider", same},

		{"services/new", "storage", unknown},
		{"services/broker", "services/cluster/new", unknown},
		{"services/broker", "services/tiers", unknown},
	} {
		err := checkLayers(c.from, c.to)
		if (err == nil) != (c.want == allowed) || (err != nil && !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%s imports %s: got %v, want %q", c.from, c.to, err, c.want)
		}
	}
}
