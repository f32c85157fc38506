package ops

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testguide"
)

func TestTutorialPrintsWhatItShows(t *testing.T) {
	requireShownOutput(t, blocksOf(readWalkthrough(t, "../../docs/start/tutorial.md")))
}

func TestProductionChecklistPasses(t *testing.T) {
	blocks := blocksOf(readWalkthrough(t, "../../docs/deploy/production.md"))
	// The first block names the reader's cluster. The fixture starts one, and sets the same names.
	blocks[0].Code = readWalkthrough(t, "testdata/production.sh")
	requireShownOutput(t, blocks)
}

const startBroker = `malachi dev --api 127.0.0.1:4040 --ready-file ready 2> dev.log &
	until [ -s ready ]; do kill -0 $!; sleep 0.1; done
	export MALACHI_SERVER=127.0.0.1:4040`

// The page's Python examples run in e2e/clients.
func TestStateGuidePrintsWhatItShows(t *testing.T) {
	page := readWalkthrough(t, "../../docs/develop/state.md") + readWalkthrough(t, "../../docs/operate/erasure.md")
	requireShownOutput(t, append(testguide.Blocks{{Code: startBroker}}, blocksOf(page)...))
}

func TestSizingBenchmarkRuns(t *testing.T) {
	page := strings.NewReplacer("https://broker1:4040", "http://127.0.0.1:4040",
		"--rate 50000/s", "--rate 500/s", "--duration 10m", "--duration 1s",
	).Replace(readWalkthrough(t, "../../docs/deploy/sizing.md"))
	requireShownOutput(t, append(testguide.Blocks{{Code: startBroker}}, blocksOf(page)...))
}

// readWalkthrough returns a file whose commands start brokers, which short tests skip.
func readWalkthrough(t *testing.T, path string) string {
	t.Helper()
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// requireShownOutput runs the blocks, and checks that each prints the lines that the page shows
// after it, in that order. It returns the output of each.
func requireShownOutput(t *testing.T, blocks testguide.Blocks) []string {
	t.Helper()
	checked := 0
	outputs := runBlocks(t, blocks)
	for i, printed := range outputs {
		rest := printed
		for line := range strings.Lines(blocks[i].Shown) {
			at := shownLine(line).FindStringIndex(rest)
			if at == nil {
				t.Fatalf("section %q does not print %q, but:\n%s", blocks[i].Section, line, printed)
			}
			rest = rest[at[1]:]
			checked++
		}
	}
	if checked == 0 {
		t.Error("the page shows no output")
	}
	return outputs
}

// shownLine matches a whole line of output. Columns may have any width, and … stands for any text.
func shownLine(line string) *regexp.Regexp {
	words := strings.Join(strings.Fields(regexp.QuoteMeta(line)), " +")
	return regexp.MustCompile(fmt.Sprintf(`(?m)^ *%s *$`, strings.ReplaceAll(words, "…", ".*")))
}
