package ops

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/settings"
	"github.com/malachilog/malachi/internal/version"
	"github.com/malachilog/malachi/storage"
)

// readFile returns a file by its path in the repository.
func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile("../../" + path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// findRow returns the other cells of the first table row that starts with the cell name. It ignores
// bold and code markup.
func findRow(t *testing.T, page, name string) []string {
	t.Helper()
	for line := range strings.Lines(strings.NewReplacer("`", "", "**", "").Replace(readFile(t, page))) {
		if rest, ok := strings.CutPrefix(line, "| "+name+" | "); ok {
			return strings.Split(strings.TrimSuffix(rest, " |\n"), " | ")
		}
	}
	t.Fatalf("%s has no table row for %q", page, name)
	return nil
}

func TestUpgradeGuideHasTheCurrentVersionAndLevel(t *testing.T) {
	t.Parallel()
	const page = "docs/operate/upgrading.md"
	// A release's own commit still lists it as the development version.
	release := regexp.QuoteMeta(strings.TrimSuffix(version.Number(), "-dev"))
	for _, want := range []string{
		fmt.Sprintf(`(?m)^\| %s(-dev)? \|.*\| %d \|$`, release, storage.CurrentLevel),
		fmt.Sprintf("`malachi cluster level %d`", storage.CurrentLevel),
		fmt.Sprintf("serve only at level %d or above", storage.FloorLevel),
	} {
		if !regexp.MustCompile(want).MatchString(readFile(t, page)) {
			t.Errorf("nothing in %s matches %s", page, want)
		}
	}
}

func TestPolicyGuideHasTheBuiltInValues(t *testing.T) {
	t.Parallel()
	admin := clienttest.Start(t).Client(t).Admin()
	described, err := admin.DescribePolicy(t.Context(), &v1.DescribePolicyRequest{Name: "default"})
	if err != nil {
		t.Fatal(err)
	}
	for _, setting := range settings.All {
		documented := strings.ReplaceAll(findRow(t, "docs/operate/policies.md", setting.Name)[0], ",", "")
		if setting.Name == "replication_factor" || setting.Name == "min_replicas" {
			continue // a cluster of one broker lowers both
		}
		if want := setting.Text(described.GetPolicy().GetEffective()); documented != want {
			t.Errorf("docs/operate/policies.md gives %s as %s, but it is %s", setting.Name, documented, want)
		}
	}
}

// The limits and the configuration in docs/reference are generated from the code.
func TestGuidesRepeatCurrentValues(t *testing.T) {
	t.Parallel()
	limit := func(name string) string { return findRow(t, "docs/reference/limits.md", name)[1] }
	setting := func(name string) string { return findRow(t, "docs/reference/configuration.md", name)[0] }
	_, toolchain, _ := strings.Cut(readFile(t, "Makefile"), "GOTOOLCHAIN := go")
	toolchain, _, _ = strings.Cut(toolchain, "\n")
	for _, c := range []struct{ page, phrase, value string }{
		{"README.md", "downloads Go %s.", toolchain},
		{"docs/start/concepts.md", "%s by default, and", limit("record_bytes")},
		{"docs/develop/producing.md", "%s, unless its topic allows", limit("record_bytes")},
		{"docs/develop/large-records.md", "a record has at most %s", limit("record_bytes")},
		{"docs/data/ingestion.md", "the body is larger than %s", limit("body_bytes")},
		{"docs/reference/http.md", "one batch of at most %s", limit("batch_bytes")},
		{"docs/operate/operations.md", "`replace_after`, which is `%s`", setting("replace_after")},
		{"docs/deploy/sizing.md", "`journal_max_bytes` (%s)", setting("journal_max_bytes")},
		{"docs/operate/tiering.md", "has %s newer segments", setting("fold_segments")},
	} {
		// Pages wrap lines, and put a space before a unit.
		unspaced := strings.NewReplacer(" ", "", "\n", "").Replace
		if want := fmt.Sprintf(c.phrase, c.value); !strings.Contains(unspaced(readFile(t, c.page)), unspaced(want)) {
			t.Errorf("%s does not say %q", c.page, want)
		}
	}
}

func TestReadmeRepeatsTheBenchmarkPage(t *testing.T) {
	t.Parallel()
	for _, system := range []string{"Malachi", "Kafka with fsync", "Kafka without fsync"} {
		got, want := findRow(t, "README.md", system), findRow(t, "docs/reference/measurements.md", system)[:3]
		if !slices.Equal(got, want) {
			t.Errorf("the README has %q for %s, and docs/reference/measurements.md has %q", got, system, want)
		}
	}
}
