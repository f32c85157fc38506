// Package arch enforces the repository's rules for imports, conditions, feature levels, comments,
// pages and checks.
package arch

import (
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// tierTest is test code that several packages share.
const tierTest = "services/tier/internal/tiertest"

const module = "github.com/malachilog/malachi"

type pkg struct {
	ImportPath string
	Imports    []string
	Dir        string
	GoFiles    []string // without tests
}

func load(t *testing.T) []pkg {
	t.Helper()
	// Walk the tree so that the test cache tracks it. The cache does not see what go list reads.
	if err := filepath.WalkDir("../..", func(path string, d fs.DirEntry, err error) error {
		if d != nil && d.IsDir() && path != "../.." &&
			(strings.HasPrefix(d.Name(), ".") || d.Name() == "node_modules") {
			return fs.SkipDir
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), "go", "list", "-json=ImportPath,Imports,Dir,GoFiles", module+"/...")
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	var all []pkg
	for d := json.NewDecoder(strings.NewReader(string(out))); ; {
		var p pkg
		if err := d.Decode(&p); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			t.Fatal(err)
		}
		all = append(all, p)
	}
	if len(all) < 20 {
		t.Fatalf("only %d packages: this test looks in the wrong place", len(all))
	}
	return all
}

// rank returns a package's layer. A package may import only its own or lower layers; gen is exempt.
func rank(path string) int {
	if strings.HasPrefix(path, "internal/core/") || strings.HasPrefix(path, "internal/schema") {
		return rank("storage")
	}
	for i, tree := range []string{"storage", "tiering", "services", "client", "cmd", "terraform"} {
		if path == tree || strings.HasPrefix(path, tree+"/") {
			return i + 1
		}
	}
	return 0
}

// service returns the service that a package belongs to. Packages of one service may import each
// other.
func service(path string) string {
	parts, depth := strings.Split(path, "/"), 2
	if len(parts) > 2 && slices.Contains([]string{"api", "cluster", "host", "segments"}, parts[1]) {
		depth = 3
	}
	return strings.Join(parts[:min(depth, len(parts))], "/")
}

// shared lists the packages that any service may import. All others are connected only in
// services/broker.
var shared = []string{
	"services/internal/slots", "services/api/rpc", "services/api/rpc/decompress", "services/controlplane",
	"services/controlplane/metadata", "services/controlplane/root", "services/controlplane/watch",
	"services/controlplane/workqueue", "services/controlplane/recovery", "services/segments/replica",
	"services/segments/repair", "services/segments/repair/healing", "services/host/transport",
	"services/segments/replica/wire", "services/cluster/redundancy", "services/tier", "services/tier/restore",
	"services/tier/sweep", "services/api/refresh", "services/api/gate", "services/api/admission", "services/produce",
	"services/tier/compactor", "services/fetch", "services/host/machine", "services/transactions",
	"services/api/listeners",
}

func violations(all []pkg) (out []string) {
	only := map[string][]string{ // library prefix -> the one tree that may import it
		"github.com/hashicorp/memberlist":       {"services/cluster/membership", "e2e/sim/memnet"},
		"github.com/hashicorp/terraform-plugin": {"terraform/provider"},
		"go.opentelemetry.io/otel/sdk":          {"services/telemetry"},
		"go.opentelemetry.io/otel/trace":        {"services/telemetry", "client/tracing"},
		"github.com/prometheus/client_":         {"services/telemetry"},
		"github.com/twmb/franz-go":              {"services/kafka", "e2e/sim", "e2e/containers/load"},
		"github.com/bufbuild/protocompile":      {"internal/schema/protobuf"},
		"github.com/santhosh-tekuri/jsonschema": {"internal/schema/jsonschema"},
		"github.com/spf13/cobra":                {"cmd"},
		"cloud.google.com/":                     {"tiering/objectstore/gcsstore"},
		"google.golang.org/api/":                {"tiering/objectstore/gcsstore"},
		"github.com/Azure/":                     {"tiering/objectstore/azurestore", "tiering/objectstore/objecttest"},
		"github.com/aws/":                       {"tiering/objectstore/s3store"},
		"github.com/minio/":                     {"tiering/objectstore/miniostore"},
		"github.com/versity/":                   {"a process of its own"}, // the S3 server of the tests
	}
	// Only bucketurl imports the drivers. Everything else uses the interface.
	drivers := []string{
		"tiering/objectstore/s3store", "tiering/objectstore/miniostore", "tiering/objectstore/dirstore",
		"tiering/objectstore/gcsstore", "tiering/objectstore/azurestore",
	}
	pure := []string{
		"storage", "storage/batch", "internal/core/frontier", "internal/core/group", "internal/core/group/member",
		"storage/producers", "storage/replication", "services/controlplane/metadata", "services/controlplane/root",
		"services/controlplane/voters", "services/controlplane/split", "internal/core/placement", "tiering",
		"tiering/page", "internal/core/access", "services/cluster/decommission/succession",
		"storage/replication/catchup", "internal/core/filter", "storage/keyindex", "storage/compaction",
		"internal/core/condition", "internal/core/partition", "internal/core/group/classic", "tiering/policy/override",
		"tiering/policy/retainrules", "tiering/policy/topicconfig", "internal/core/transaction", "internal/core/space",
		"internal/schema", "internal/schema/registry", "storage/timeindex", "services/broker/departure",
		"internal/core/group/consumer", "internal/core/group/membership", "internal/core/mirror",
		"internal/core/mirror/copier", "internal/core/fairshare",
	}
	impure := []string{"os", "net", "net/http", "time", "math/rand", "math/rand/v2", "crypto/rand", "sync", "context"}
	// batch and condition pool codecs. root uses durations, and a separate test checks that it
	// never reads the clock.
	excused := map[string]string{
		"storage/batch": "sync", "services/controlplane/root": "time", "tiering": "time",
		"storage/replication/catchup": "time", "internal/core/condition": "sync", "tiering/policy/override": "time",
		"services/broker/departure":  "time",
		"tiering/policy/retainrules": "time", "internal/core/transaction": "context",
	}
	// To the Terraform provider.
	known := []string{
		"client", "storage", "internal/core/partition", "services/host/transport", "services/controlplane/metadata",
		"internal/core/access", "internal/schema", "internal/schema/formats", "internal/schema/registry",
	}
	for _, p := range all {
		from := strings.TrimPrefix(p.ImportPath, module+"/")
		for _, imp := range p.Imports {
			to, ours := strings.CutPrefix(imp, module+"/")
			if ours {
				switch {
				case strings.HasPrefix(to, "gen/"), from == tierTest:
				case strings.HasPrefix(from, "internal/") && strings.HasPrefix(to, "internal/") && rank(to) == 0:
				case strings.HasPrefix(from, "internal/") && rank(from) == 0:
					out = append(out, from+" imports "+to+": internal packages may import only each other")
				case strings.HasPrefix(to, "e2e/") && rank(from) > 0:
					out = append(out, from+" imports "+to+", which is for tests")
				case slices.Contains(drivers, to) && from != "tiering/objectstore/bucketurl":
					out = append(out, from+" imports "+to+": drivers are opened by tiering/objectstore/bucketurl")
				case to == "tiering/objectstore/objecttest", to == "services/internal/fakecluster", to == tierTest:
					out = append(out, from+" imports "+to+", which is for tests")
				case from == "client" || strings.HasPrefix(from, "client/"):
					allowed := rank(to) == rank("storage") || to == "internal/codec" ||
						to == "internal/pause" || to == "client" || strings.HasPrefix(to, "client/internal/") ||
						(from == "client/clienttest" && (to == "services/broker" || to == "internal/core/access"))
					if !allowed {
						out = append(out,
							from+" imports "+to+": the SDK may import only the API, storage and the codec")
					}
				case strings.HasPrefix(from, "terraform/") && !slices.Contains(known, to) &&
					!strings.HasPrefix(to, "internal/") && !strings.HasPrefix(to, "terraform/"):
					out = append(out,
						from+" imports "+to+": the provider may import only the API, the SDK and name validation")
				case rank(from) > 0 && rank(to) > rank(from):
					out = append(out, from+" imports "+to+", which is in a higher layer")
				case rank(from) == 3 && rank(to) == 3 && service(from) != "services/broker" &&
					!slices.Contains(shared, to) && service(from) != service(to):
					out = append(out, from+" imports "+to+": only services/broker may connect services")
				}
				continue
			}
			for lib, owners := range only {
				if strings.HasPrefix(imp, lib) && !slices.ContainsFunc(owners, func(o string) bool {
					return from == o || strings.HasPrefix(from, o+"/")
				}) {
					out = append(out, from+" imports "+imp+", which belongs to "+owners[0])
				}
			}
			if slices.Contains(pure, from) && slices.Contains(impure, imp) && imp != excused[from] {
				out = append(out, from+" is pure and imports "+imp)
			}
		}
	}
	return out
}

func TestImportsFollowLayering(t *testing.T) {
	for _, v := range violations(load(t)) {
		t.Error(v)
	}
}

func TestImportCheckReportsEachViolation(t *testing.T) {
	bad := []pkg{
		{ImportPath: module + "/services/broker", Imports: []string{"github.com/twmb/franz-go/pkg/kmsg"}},
		{ImportPath: module + "/services/produce", Imports: []string{module + "/services/kafka/records"}},
		{ImportPath: module + "/storage/journal", Imports: []string{module + "/services/api/rpc"}},
		{ImportPath: module + "/services/produce", Imports: []string{module + "/services/admin"}},
		{ImportPath: module + "/internal/core/frontier", Imports: []string{"time"}},
		{ImportPath: module + "/client", Imports: []string{module + "/services/broker"}},
		{ImportPath: module + "/services/broker", Imports: []string{"github.com/hashicorp/memberlist"}},
		{ImportPath: module + "/internal/core/placement", Imports: []string{"math/rand/v2"}},
		{ImportPath: module + "/tiering/objectstore", Imports: []string{"github.com/aws/aws-sdk-go-v2/service/s3"}},
		{ImportPath: module + "/tiering/objectstore/s3store", Imports: []string{"github.com/minio/minio-go/v7"}},
		{
			ImportPath: module + "/tiering/objectstore/objecttest",
			Imports:    []string{"github.com/versity/versitygw/s3api"},
		},
		{ImportPath: module + "/services/tier/upload", Imports: []string{module + "/tiering/objectstore/dirstore"}},
		{ImportPath: module + "/tiering/objectstore", Imports: []string{module + "/services/api/rpc"}},
		{ImportPath: module + "/services/broker", Imports: []string{module + "/tiering/objectstore/objecttest"}},
		{ImportPath: module + "/internal/load", Imports: []string{module + "/client"}},
		{ImportPath: module + "/terraform/provider", Imports: []string{module + "/services/broker"}},
		{ImportPath: module + "/cmd/malachi", Imports: []string{module + "/terraform/provider"}},
		{
			ImportPath: module + "/cmd/malachi",
			Imports:    []string{"github.com/hashicorp/terraform-plugin-framework/types"},
		},
	}
	if got := violations(bad); len(got) != len(bad) {
		t.Errorf("want %d violations, got %d: %v", len(bad), len(got), got)
	}
}
