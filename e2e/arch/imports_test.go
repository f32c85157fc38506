package arch

import (
	"fmt"
	"strings"
	"testing"
)

// confined lists, by the prefix of an import path, the only packages that may import it.
// raft_test.go does the same for the Raft library.
var confined = map[string][]string{
	"github.com/hashicorp/memberlist":       {"services/cluster/membership", "e2e/sim/memnet"},
	"github.com/hashicorp/terraform-plugin": {"terraform/provider/..."},
	"go.opentelemetry.io/otel/sdk":          {"services/telemetry"},
	"go.opentelemetry.io/otel/trace":        {"services/telemetry", "client/tracing"},
	"github.com/prometheus/client_":         {"services/telemetry"},
	"github.com/twmb/franz-go":              {"services/kafka/...", "e2e/sim/...", "e2e/containers/load"},
	"github.com/bufbuild/protocompile":      {"internal/schema/protobuf"},
	"github.com/santhosh-tekuri/jsonschema": {"internal/schema/jsonschema"},
	"github.com/spf13/cobra":                {"cmd/..."},
	"cloud.google.com/":                     {"tiering/objectstore/gcsstore"},
	"google.golang.org/api/":                {"tiering/objectstore/gcsstore"},
	"github.com/Azure/": {
		"tiering/objectstore/azurestore",
		"tiering/objectstore/objecttest/azuretest",
	},
	"github.com/aws/":     {"tiering/objectstore/s3store"},
	"github.com/minio/":   {"tiering/objectstore/miniostore"},
	"github.com/versity/": {}, // the S3 server of the tests runs in a process of its own

	// Two packages open the drivers, and everything else uses the interface. Only the programs link
	// the cloud SDKs, which would make every test binary slow to build.
	module + "/tiering/objectstore/dirstore":   {"tiering/objectstore/bucketurl"},
	module + "/tiering/objectstore/azurestore": {"tiering/objectstore/drivers"},
	module + "/tiering/objectstore/gcsstore":   {"tiering/objectstore/drivers"},
	module + "/tiering/objectstore/miniostore": {"tiering/objectstore/drivers"},
	module + "/tiering/objectstore/s3store":    {"tiering/objectstore/drivers"},
	module + "/tiering/objectstore/drivers":    {"cmd/malachi", "cmd/malachi/iceberg", "cmd/demo"},
}

// clientImports lists, by directory, all packages of this module that its code may import. The
// layers would allow much more, but these programs must stay small and must use the public API. The
// most specific directory applies.
var clientImports = map[string][]string{
	"client": {
		"client", "client/internal/...", "gen/go/malachi/v1/...", "internal/codec", "internal/errorigin",
		"internal/pause", "internal/core/filter", "internal/core/group/member", "internal/core/partition", "storage",
		"storage/batch",
	},
	"client/clienttest": {"client", "gen/go/malachi/v1/...", "internal/core/access", "services/broker"},
	"terraform": {
		"terraform/...", "client", "gen/go/malachi/v1/...", "services/host/keyfile",
		"internal/pause", "internal/schema/schemaclient", "internal/settings", "internal/values", "internal/version",
		// To validate names, grants and schemas while planning.
		"services/controlplane/metadata", "internal/core/access", "internal/core/partition", "storage",
		"internal/core/consent", "internal/schema", "internal/schema/formats", "internal/schema/registry",
		"tiering/policy/override", // to compare the spellings of an override
	},
}

// checkImport returns an error if confined or clientImports forbids an import. from is relative to
// the module, and imported is a full import path.
func checkImport(from, imported string) error {
	for prefix, importers := range confined {
		if strings.HasPrefix(imported, prefix) && !matchesAny(from, importers) {
			return fmt.Errorf("%s imports %s, which is confined to %v", from, imported, importers)
		}
	}
	var clientDir string
	for dir := range clientImports {
		if isWithin(from, dir) && len(dir) > len(clientDir) {
			clientDir = dir
		}
	}
	to, isOwn := strings.CutPrefix(imported, module+"/")
	if isOwn && clientDir != "" && !matchesAny(to, clientImports[clientDir]) {
		return fmt.Errorf("%s imports %s, but may import only %v", from, to, clientImports[clientDir])
	}
	return nil
}

func TestLibrariesAreConfinedAndClientsStaySmall(t *testing.T) {
	for _, p := range load(t) {
		for _, imported := range p.Imports {
			if err := checkImport(strings.TrimPrefix(p.ImportPath, module+"/"), imported); err != nil {
				t.Error(err)
			}
		}
	}
}

func TestImportCheckReportsEachViolation(t *testing.T) {
	for _, c := range []struct{ from, imported string }{
		{"services/broker", "github.com/twmb/franz-go/pkg/kmsg"},
		{"services/broker", "github.com/hashicorp/memberlist"},
		{"services/telemetry/ops", "github.com/prometheus/client_golang/prometheus"},
		{"cmd/malachi", "github.com/hashicorp/terraform-plugin-framework/types"},
		{"tiering/objectstore", "github.com/aws/aws-sdk-go-v2/service/s3"},
		{"tiering/objectstore/s3store", "github.com/minio/minio-go/v7"},
		{"tiering/objectstore/objecttest", "github.com/versity/versitygw/s3api"},
		{"services/tier/upload", module + "/tiering/objectstore/dirstore"},
		{"client", module + "/services/broker"},
		{"client", module + "/storage/journal"},
		{"client/tracing", module + "/internal/core/access"},
		{"client/clienttest", module + "/services/admin"},
		{"terraform/provider", module + "/services/broker"},
		{"terraform/provider", module + "/internal/core/group"},
	} {
		if checkImport(c.from, c.imported) == nil {
			t.Errorf("%s may import %s", c.from, c.imported)
		}
	}
}
