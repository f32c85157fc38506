package server

import (
	"log/slog"
	"math"
	"runtime/debug"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/malachilog/malachi/services/broker/memory"
)

const noLimit = math.MaxUint64

func TestLowestCgroupLimitCounts(t *testing.T) {
	type files = map[string]string
	for name, c := range map[string]struct {
		groups string
		files  files
		want   uint64
	}{
		"none":         {"", nil, noLimit},
		"no limit":     {"0::/\n", files{"memory.max": "max"}, noLimit},
		"container":    {"0::/\n", files{"memory.max": "500"}, 500},
		"unit":         {"0::/a/b\n", files{"a/b/memory.max": "400", "a/memory.max": "500"}, 400},
		"slice":        {"0::/a/b\n", files{"a/b/memory.max": "max", "a/memory.max": "500"}, 500},
		"outside":      {"0::/../..\n", files{"memory.max": "500"}, 500},
		"v1 container": {"4:memory:/a\n", files{"memory/memory.limit_in_bytes": "500"}, 500},
		"v1 unit": {"4:cpu,memory:/a\n3:pids:/b\n0::/\n", files{
			"memory/memory.limit_in_bytes": "9223372036854771712", "memory/a/memory.limit_in_bytes": "500",
		}, 500},
	} {
		root := fstest.MapFS{"proc/self/cgroup": {Data: []byte(c.groups)}}
		for path, text := range c.files {
			root["sys/fs/cgroup/"+path] = &fstest.MapFile{Data: []byte(text + "\n")}
		}
		if got := readCgroupLimit(root); got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
}

func TestDefaultMemoryFollowsTheHost(t *testing.T) {
	for name, c := range map[string]struct {
		host hostMemory
		want uint64
	}{
		"machine":          {hostMemory{128 << 30, noLimit, 0, false}, 96 << 30},
		"small machine":    {hostMemory{512 << 20, noLimit, 0, false}, memory.Minimum},
		"container":        {hostMemory{8 << 30, 512e6, 0, false}, 512e6},
		"small container":  {hostMemory{8 << 30, 256 << 20, 0, false}, memory.Minimum},
		"loose container":  {hostMemory{8 << 30, 16 << 30, 0, false}, 6 << 30},
		"pod":              {hostMemory{64 << 30, 16 << 30, 0, true}, 16 << 30},
		"unlimited pod":    {hostMemory{64 << 30, noLimit, 0, true}, 2 << 30},
		"GOMEMLIMIT":       {hostMemory{8 << 30, noLimit, 768 << 20, false}, 1 << 30},
		"small GOMEMLIMIT": {hostMemory{8 << 30, noLimit, 1 << 20, false}, memory.Minimum},
		"GOMEMLIMIT=off":   {hostMemory{8 << 30, noLimit, math.MaxInt64, false}, 6 << 30},
	} {
		if got := c.host.share(1); got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
	if got := (hostMemory{machine: 8 << 30, container: noLimit}).share(3); got != 2<<30 {
		t.Errorf("each of three brokers gets %d", got)
	}
}

func TestDevTakesLittleMemoryByDefault(t *testing.T) {
	for name, c := range map[string]struct {
		host    hostMemory
		brokers int
		want    uint64
	}{
		"laptop":           {hostMemory{32 << 30, noLimit, 0, false}, 1, 1 << 30},
		"cluster":          {hostMemory{32 << 30, noLimit, 0, false}, 9, 1 << 30},
		"small machine":    {hostMemory{2 << 30, noLimit, 0, false}, 3, 512 << 20},
		"small container":  {hostMemory{32 << 30, 600 << 20, 0, false}, 1, 600 << 20},
		"shared container": {hostMemory{32 << 30, 1800 << 20, 0, false}, 3, 600 << 20},
		"small GOMEMLIMIT": {hostMemory{32 << 30, noLimit, 450 << 20, false}, 1, 600 << 20},
		"large GOMEMLIMIT": {hostMemory{32 << 30, noLimit, 3 << 30, false}, 3, 4 << 30},
		"GOMEMLIMIT=off":   {hostMemory{32 << 30, noLimit, math.MaxInt64, false}, 1, 1 << 30},
	} {
		if got := c.host.shareForDev(c.brokers); got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
}

func TestEachDevNodeGetsTheChosenMemory(t *testing.T) {
	t.Setenv("TEST_MALACHI_CONTAINER", "64GiB")
	t.Setenv("GOMEMLIMIT", "")
	for flag, want := range map[int]uint64{0: 1 << 30, 1536 << 20: 1536 << 20} {
		f := devFlags{data: t.TempDir(), api: ":0", ops: ":0", logLevel: "info", nodes: 3, memory: flag}
		nodes, err := planTestNodes(t, f)
		if err != nil {
			t.Fatal(err)
		}
		for _, n := range nodes {
			cfg, err := loadConfig(n.config, nil)
			if err != nil {
				t.Fatal(err)
			}
			if cfg.Memory != want {
				t.Errorf("node %d gets %d bytes, want %d", n.number, cfg.Memory, want)
			}
		}
	}
}

func TestMemoryAsPeopleTypeIt(t *testing.T) {
	for _, text := range []string{"480MiB", "512M", "512Mi", "2g", "1.5 GB", "1073741824"} {
		if _, err := loadConfig("", []string{"MALACHI_DATA=d", "MALACHI_MEMORY=" + text}); err != nil {
			t.Error(err)
		}
	}
	for text, want := range map[string]string{
		"479MiB": "at least 480MiB", "4096": "with a unit", "0": "omit the key",
		"75%": "want a size", "auto": "want a size", "-1": "want a size",
	} {
		_, err := loadConfig("", []string{"MALACHI_DATA=d", "MALACHI_MEMORY=" + text})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: the error is %v", text, err)
		}
	}
}

func TestRuntimeVariablesKeepTheirEffect(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(50))
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(5 << 30))
	for _, c := range []struct {
		gogc, gomemlimit string
		total            uint64
		percent          int
		limit            int64
	}{
		{"50", "", 4 << 30, 50, 3 << 30},
		{"", "5GiB", 4 << 30, heapGrowth, 5 << 30},
		{"", "", 64 << 30, heapGrowth, 6 << 30}, // garbage stays within the container
	} {
		t.Setenv("GOGC", c.gogc)
		t.Setenv("GOMEMLIMIT", c.gomemlimit)
		hostMemory{machine: 16 << 30, container: 8 << 30}.tuneGC(c.total, slog.New(slog.DiscardHandler))
		percent, limit := debug.SetGCPercent(50), debug.SetMemoryLimit(5<<30)
		if percent != c.percent || limit != c.limit {
			t.Errorf("%+v: got %d and %d", c, percent, limit)
		}
	}
}
