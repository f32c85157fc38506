package server

import (
	"io/fs"
	"log/slog"
	"math"
	"os"
	"path"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/broker/memory"
)

// heapGrowth is the broker's default GOGC.
const heapGrowth = 300

// assumedMemory is the size of a machine that does not report it, and of a pod without a limit.
const assumedMemory = 2 << 30

// devMemory is the default for each broker of `malachi dev`, which shares a developer's machine.
const devMemory = 1 << 30

// hostMemory is what bounds the memory of this process, in bytes.
type hostMemory struct {
	machine   uint64
	container uint64 // math.MaxUint64 without a limit
	heapLimit int64  // GOMEMLIMIT, or 0
	isPod     bool
}

func readHostMemory() hostMemory {
	h := hostMemory{machine: readMachineMemory(), container: readCgroupLimit(os.DirFS("/"))}
	// Tests give all their brokers the same container. They cannot use the setting for that,
	// because they also start releases that would refuse it.
	if n, err := values.Size(os.Getenv("TEST_MALACHI_CONTAINER")); err == nil {
		h = hostMemory{machine: math.MaxUint64, container: n}
	}
	h.isPod = os.Getenv("KUBERNETES_SERVICE_HOST") != ""
	if os.Getenv("GOMEMLIMIT") != "" {
		h.heapLimit = debug.SetMemoryLimit(-1)
	}
	return h
}

func (h hostMemory) available() uint64 { return min(h.machine, h.container) }

// share returns the default memory for each of some brokers, which is at least the minimum.
func (h hostMemory) share(brokers int) uint64 {
	total := h.machine / 4 * 3 // the system and other programs need some too
	if h.container < h.machine {
		total = h.container
	} else if h.isPod { // its node is shared, and would evict it
		total = min(total, assumedMemory)
	}
	each := total / uint64(brokers)
	if h.heapLimit > 0 { // caches beyond the limit would keep the collector running
		each = min(each, memory.ForHeapLimit(h.heapLimit))
	}
	return max(each, memory.Minimum)
}

// shareForDev is share for `malachi dev`. Only GOMEMLIMIT can raise it above devMemory.
func (h hostMemory) shareForDev(brokers int) uint64 {
	if h.heapLimit > 0 && h.heapLimit < math.MaxInt64 { // the maximum means "off"
		return h.share(brokers)
	}
	return min(h.share(brokers), devMemory)
}

// DefaultMemory returns the bytes that `malachi server` would take on this host, divided among some
// brokers.
func DefaultMemory(brokers int) uint64 { return readHostMemory().share(brokers) }

// tuneGC makes garbage collection less frequent, unless GOGC and GOMEMLIMIT are set. The live heap
// is only tens of megabytes while requests are megabytes each, so the default would collect
// hundreds of times per second and empty the buffer pools each time.
func (h hostMemory) tuneGC(total uint64, log *slog.Logger) {
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(heapGrowth)
	}
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(memory.HeapLimit(min(total, h.available())))
	}
	if total > h.available() {
		log.Warn("the broker is sized for more memory than its container or machine has, and can be killed under load",
			"memory", values.RoughSize(total), "available", values.RoughSize(h.available()),
			"minimum", values.RoughSize(memory.Minimum))
	}
}

// readCgroupLimit returns the lowest memory limit of this process's cgroup (v1 or v2) and its
// ancestors, or math.MaxUint64.
func readCgroupLimit(root fs.FS) uint64 {
	v1, v2 := "/", "/"
	groups, _ := fs.ReadFile(root, "proc/self/cgroup") // on an error, use the container's root cgroup
	for line := range strings.Lines(string(groups)) {
		_, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		controllers, group, _ := strings.Cut(rest, ":")
		if controllers == "" {
			v2 = group
		} else if slices.Contains(strings.Split(controllers, ","), "memory") {
			v1 = group
		}
	}
	return min(
		readLowestLimit(root, "sys/fs/cgroup/memory", v1, "memory.limit_in_bytes"),
		readLowestLimit(root, "sys/fs/cgroup", v2, "memory.max"),
	)
}

func readLowestLimit(root fs.FS, mount, group, file string) uint64 {
	limit := uint64(math.MaxUint64)
	for group = path.Join("/", group); ; group = path.Dir(group) {
		text, _ := fs.ReadFile(root, path.Join(mount, group, file)) // a missing file, like "max", is no limit
		if n, err := strconv.ParseUint(strings.TrimSpace(string(text)), 10, 64); err == nil && n > 0 {
			limit = min(limit, n)
		}
		if group == "/" {
			return limit
		}
	}
}
