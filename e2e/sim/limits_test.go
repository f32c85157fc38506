package sim

import (
	"cmp"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/broker"
)

// limitChoices has the small values that a script can set for its whole run. A name with a dot is
// an internal size, which the product reads with sizes.Get. The others are applied by configure.
var limitChoices = map[string]string{
	"transaction.round-bytes": "1 200",
	"transaction.page-bytes":  "1 500",
	"transaction.lanes":       "16",

	"journal.group-bytes":        "4096",
	"journal.place-bytes":        "4096",
	"journal.checkpoint-seconds": "1 3",
	"segment.open-files":         "2",
	"replica.history-page-bytes": "300 1000",
	"replica.page-bytes":         "300 4096",
	"replica.ship-bytes":         "1 1000",
	"replica.tail-bytes":         "1 1000",
	"replica.lag-bytes":          "500 5000",
	"replica.table-bytes":        "2000",
	"repair.page-bytes":          "4096",

	"fetch.window-bytes":       "300 2000",
	"fetch.feed-window-bytes":  "1 5000",
	"fetch.backfill-offsets":   "1 5",
	"fetch.scan-bytes":         "1000 5000",
	"fetch.max-shares":         "2 3",
	"fetch.tails-per-round":    "2 3",
	"groups.remembered-ranges": "1 4",
	"fetch.offsets-per-lookup": "1",
	"fetch.segments-per-mark":  "1 3",
	"wire.announce-bytes":      "1",
	"keys.leaf-bytes":          "32",
	"keys.due-segments":        "1 2",

	"compaction.batch-bytes":    "1 200",
	"compaction.keys":           "8 24",
	"compaction.segment-bytes":  "1000 4000",
	"compaction.scan-bytes":     "2000",
	"compaction.marker-seconds": "20 40",
	"compaction.dirty-bytes":    "1",

	"restore.stripe-objects": "1 3",

	"bucket.part-bytes":    "4096 16384",
	"bucket.chunk-bytes":   "1024 4096",
	"bucket.cache-bytes":   "262144",
	"bucket.scrub-seconds": "60",
	"fold.cached-entries":  "30",
	"fold.page-entries":    "3 4",

	"metadata.chunk-bytes":      "500",
	"metadata.frame-bytes":      "1 300",
	"metadata.snapshot-entries": "30 100",

	"split-after-seconds":  "6",
	"balance.roll-seconds": "3",

	"fold-segments":  "2 3",
	"disk-reserve":   "2097152",
	"response-bytes": "67108864",
	"page-records":   "1 3",
	"users":          "2",
}

// limits holds the chosen values by name. The others are those of production.
type limits map[string]int

// drawLimits reduces about half of the limits, and all that are required. Some seeds reduce no
// others, because a large page or round has cases that a small one lacks.
func drawLimits(seed uint64, required []string) limits {
	rng, drawn := rand.New(rand.NewPCG(seed, 3)), limits{}
	reduces := rng.IntN(8) > 0
	for _, name := range slices.Sorted(maps.Keys(limitChoices)) {
		if (reduces && rng.IntN(2) == 0) || slices.Contains(required, name) {
			drawn[name] = number(pick(rng, strings.Fields(limitChoices[name])))
		}
	}
	return drawn
}

// formatVariable returns the environment variable with which the product gets its sizes.
func (l limits) formatVariable() string {
	text := sizes.Variable + "="
	for _, name := range slices.Sorted(maps.Keys(l)) {
		text += fmt.Sprint(name, "=", l[name], " ")
	}
	return text
}

func (l limits) configure(c *broker.Config) {
	c.SegmentMaxBytes, c.SegmentMaxAge = segmentMaxBytes, segmentMaxAge
	c.DiskReserve = cmp.Or(uint64(l["disk-reserve"]), c.DiskReserve)
	c.ResponseBytes = int64(l["response-bytes"])
	c.KafkaSessionTimeout = sessionTimeout
	c.SplitAfter = cmp.Or(time.Duration(l["split-after-seconds"])*time.Second, c.SplitAfter)
	if l["fold-segments"] > 0 {
		c.FoldSegments, c.FoldAfter = l["fold-segments"], time.Second
	}
	if l["users"] > 0 {
		c.AdminKeys = append(c.AdminKeys, hashKeyOf(adminUser))
	}
}

func TestEveryInternalSizeIsDrawn(t *testing.T) {
	use, used := regexp.MustCompile(`sizes\.Get(?:\[\w+\])?\(\s*"(.+?)"`), map[string]bool{}
	for _, root := range []string{"../../services", "../../internal/core", "../../storage", "../../tiering"} {
		if err := filepath.WalkDir(root, func(path string, _ fs.DirEntry, err error) error {
			if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
				return err
			}
			source, err := os.ReadFile(path)
			for _, m := range use.FindAllStringSubmatch(string(source), -1) {
				used[m[1]] = true
				if limitChoices[m[1]] == "" {
					t.Errorf("add %s to limitChoices", m[1])
				}
			}
			return err
		}); err != nil {
			t.Fatal(err)
		}
	}
	for name := range limitChoices {
		if strings.Contains(name, ".") && !used[name] {
			t.Errorf("the product has no size %s", name)
		}
	}
}
