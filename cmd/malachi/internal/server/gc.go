package server

import (
	"io/fs"
	"os"
	"path"
	"runtime/debug"
	"strconv"
	"strings"
)

// heapGrowth is how far a broker's heap may grow beyond what lives, in percent, before the collector runs.
const heapGrowth = 300

// heapLimit is where the collector stops being lazy.
const heapLimit = 1 << 30

// tuneGC makes the collector run less often in a broker process. Little lives in its heap, some ten megabytes, but requests and pages
// are of megabytes: at the default it would run hundreds of times a second under load, and empty the buffer pools each time. GOGC and GOMEMLIMIT in
// the environment win.
func tuneGC() {
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(heapGrowth)
	}
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(memoryLimit(os.DirFS("/")))
	}
}

// memoryLimit is heapLimit, or three quarters of what the process may take if that is less: the kernel kills it at the limit, however much of the heap is garbage. root is
// the file system; a container and a systemd unit find their limits there, by cgroups v2 or v1.
func memoryLimit(root fs.FS) int64 {
	own := ""
	groups, _ := fs.ReadFile(root, "proc/self/cgroup") // without it there are the limits of a container
	for line := range strings.Lines(string(groups)) {
		if name, ok := strings.CutPrefix(strings.TrimSpace(line), "0::/"); ok {
			own = name
		}
	}
	limit := int64(heapLimit)
	for _, name := range []string{path.Join("sys/fs/cgroup", own, "memory.max"), "sys/fs/cgroup/memory.max", "sys/fs/cgroup/memory/memory.limit_in_bytes"} {
		text, err := fs.ReadFile(root, name)
		if err != nil {
			continue
		}
		if most, err := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64); err == nil && most > 0 { // "max" is no limit
			limit = min(limit, most/4*3)
		}
	}
	return limit
}
