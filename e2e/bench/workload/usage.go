package workload

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
)

const (
	ticksPerSecond = 100
	sectorBytes    = 512
)

// usage is what the processes and the machine have used so far.
type usage struct {
	at time.Time

	serverCPU, clientCPU, machineCPU float64 // seconds
	jitCPU                           float64 // the part of serverCPU that a JVM spent compiling

	residentBytes float64 // of the servers
	serverBytes   float64 // written by the servers, as the kernel attributes them

	hasDevice   bool
	deviceBytes float64 // written to the device by all processes
	dirtyBytes  float64 // in the page cache, and still to be written
}

// procReader reads numbers from the kernel's files, and keeps the first error.
type procReader struct{ err error }

// sum adds the fields at the given positions, counted from the last occurrence of marker.
func (r *procReader) sum(path, marker string, positions ...int) (total float64) {
	if r.err != nil {
		return 0
	}
	content, err := os.ReadFile(path)
	if err != nil {
		r.err = err
		return 0
	}
	text := string(content)
	if marker != "" {
		at := strings.LastIndex(text, marker)
		if at < 0 {
			r.err = fmt.Errorf("%s has no %q", path, marker)
			return 0
		}
		text = text[at+len(marker):]
	}
	fields := strings.Fields(text)
	for _, i := range positions {
		if i >= len(fields) {
			r.err = fmt.Errorf("%s has too few fields", path)
			return 0
		}
		n, err := strconv.ParseFloat(fields[i], 64)
		r.err = errors.Join(r.err, err)
		total += n
	}
	return total
}

func (r *procReader) cpuSeconds(pid int) float64 {
	return r.sum(fmt.Sprintf("/proc/%d/stat", pid), ")", 11, 12) / ticksPerSecond
}

// jitSeconds returns the CPU time of a JVM's compiler threads, and 0 for other programs.
func jitSeconds(pid int) (seconds float64) {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid))
	for _, path := range threads {
		var r procReader // fails for all other threads
		seconds += r.sum(path, " CompilerThre)", 11, 12) / ticksPerSecond
	}
	return seconds
}

// readUsage fails if a server has ended.
func readUsage(dir string, servers []*target.Process) (usage, error) {
	var r procReader
	u := usage{at: time.Now(), clientCPU: r.cpuSeconds(os.Getpid())}
	for _, p := range servers {
		u.serverCPU += r.cpuSeconds(p.PID())
		u.jitCPU += jitSeconds(p.PID())
		u.residentBytes += 1024 * r.sum(fmt.Sprintf("/proc/%d/status", p.PID()), "VmRSS:", 0)
		u.serverBytes += r.sum(fmt.Sprintf("/proc/%d/io", p.PID()), "\nwrite_bytes:", 0)
	}
	u.machineCPU = r.sum("/proc/stat", "cpu ", 0, 1, 2, 5, 6, 7) / ticksPerSecond // all but idle and iowait
	var stat unix.Stat_t
	if err := errors.Join(r.err, unix.Stat(dir, &stat)); err != nil {
		return u, fmt.Errorf("read resource usage: %w", err)
	}
	device := fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(stat.Dev), unix.Minor(stat.Dev))
	if _, err := os.Stat(device); errors.Is(err, fs.ErrNotExist) { // as on tmpfs
		return u, nil
	}
	u.hasDevice = true
	u.deviceBytes = sectorBytes * r.sum(device, "", 6)
	u.dirtyBytes = 1024 * (r.sum("/proc/meminfo", "\nDirty:", 0) + r.sum("/proc/meminfo", "\nWriteback:", 0))
	return u, r.err
}

// since returns the costs of an interval in which the given records were written.
func (u usage) since(before usage, records int64, size int) report.Metrics {
	seconds := u.at.Sub(before.at).Seconds()
	server, client := u.serverCPU-before.serverCPU, u.clientCPU-before.clientCPU
	other := math.Round((u.machineCPU-before.machineCPU-server-client)*ticksPerSecond) / ticksPerSecond
	m := report.Metrics{
		report.Seconds:     seconds,
		report.ServerCores: server / seconds,
		report.OtherCores:  max(0, other) / seconds,
		report.ResidentMB:  u.residentBytes / 1e6,
		"client_cores":     client / seconds,
	}
	if u.jitCPU > 0 {
		m[report.JITCores] = max(0, u.jitCPU-before.jitCPU) / seconds
	}
	if records == 0 {
		return m
	}
	bytes := float64(records) * float64(size)
	m[report.Records] = float64(records) / seconds
	m[report.Megabytes] = bytes / 1e6 / seconds
	m[report.CPUPerRecord] = 1e6 * server / float64(records)
	if u.hasDevice {
		// Dirty pages count, so that a system without fsync is charged for the writes that it
		// defers.
		m[report.Amplification] = (u.deviceBytes + u.dirtyBytes - before.deviceBytes - before.dirtyBytes) / bytes
		m["process_bytes_per_byte"] = (u.serverBytes - before.serverBytes) / bytes
	}
	return m
}
