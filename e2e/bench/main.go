// Command benchpeers runs one set of loads against replicated logs on loopback, Malachi among them,
// and prints medians over runs.
//
//	benchpeers -targets "nats-always;malachi" -nodes 3 -w w1,w2,w3,w4 -runs 5
//
// The servers' programs are found on PATH. All files go under -dir.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

var (
	dir     = flag.String("dir", filepath.Join(os.TempDir(), "peers"), "scratch directory")
	targets = flag.String("targets", "nats-always",
		"semicolon list: malachi nats-always nats-default ceiling-append ceiling-recycled ceiling-direct")
	nodes = flag.Int("nodes", 3, "nodes (and replicas)")
	work  = flag.String("w", "w1,w2,w3,w4",
		"workloads: w1 w2 w3 w4 w5 w6 w7 w8, or hold: only keep the servers up for -e2e")
	runs    = flag.Int("runs", 5, "runs; medians are printed")
	dur     = flag.Duration("dur", 3*time.Second, "time per run of w1-w4")
	window  = flag.Int("window", 1000, "records in flight in w2 and w4")
	backlog = flag.Int64("backlog", 1<<30, "bytes of the backlog in w5")
	topics  = flag.Int("topics", 1000, "topics in w7")
	rate    = flag.Int("rate", 1000, "records/s in w6 and w7")
	e2eDur  = flag.Duration("e2e", 10*time.Second, "time per run of w6 and w7")
	qmax    = flag.Float64("quiet", 0.4, "wait until the machine is less busy than this before a run")
	qlim    = flag.Duration("quietwait", 10*time.Second, "but at most this long")
	reuse   = flag.Bool("reuse", false,
		"start each target once instead of once per run (for servers that start slowly; not with w5)")
	wrap = flag.String("wrap", "", "command put before each server's, e.g. a tracer that delays fsync")
	out  = flag.String("json", "", "append one JSON line per run to this file")
)

// newPeer returns the named peer, or nil if the name is unknown.
func newPeer(name, dir string) Peer {
	w := strings.Fields(*wrap)
	switch name {
	case "malachi":
		return &malachiPeer{dir: dir, wrap: w}
	case "nats-always":
		return &natsPeer{dir: dir, sync: "always", wrap: w}
	case "nats-default":
		return &natsPeer{dir: dir, sync: "2m", wrap: w}
	case "ceiling-append", "ceiling-recycled", "ceiling-direct":
		return &ceilPeer{dir: dir, mode: strings.TrimPrefix(name, "ceiling-"), wrap: w}
	}
	return nil
}

// A result is one run of one workload: named numbers.
type result map[string]float64

type runKey struct{ peer, work string }

var (
	results = map[runKey][]result{}
	order   []runKey
	current Peer
	curMu   sync.Mutex
)

// record keeps and shows one run.
func record(name, w string, r result, err error) {
	k := runKey{name, w}
	if err != nil {
		fmt.Fprintf(os.Stderr, "%s %s: %v\n", name, w, err)
		return
	}
	if _, ok := results[k]; !ok {
		order = append(order, k)
	}
	results[k] = append(results[k], r)
	fmt.Fprintf(os.Stderr, "%s %s nodes=%d load=%s %s\n", name, w, *nodes, loadAverage(), show(r))
	if *out != "" {
		if f, err := os.OpenFile(*out, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644); err == nil {
			json.NewEncoder(f).Encode(map[string]any{
				"target": name, "nodes": *nodes, "w": w, "load": loadAverage(), "wrap": *wrap, "r": r,
			})
			f.Close()
		}
	}
}

func show(r result) string {
	var s []string
	for _, n := range slices.Sorted(maps.Keys(r)) {
		s = append(s, fmt.Sprintf("%s=%.4g", n, r[n]))
	}
	return strings.Join(s, " ")
}

func peerDir(name string) string { return filepath.Join(*dir, fmt.Sprintf("%s.%d", name, os.Getpid())) }

// begin returns the running peer, or starts one on an empty directory.
func begin(name string) (Peer, error) {
	curMu.Lock()
	p := current
	curMu.Unlock()
	if p != nil {
		return p, nil
	}
	d := peerDir(name)
	os.RemoveAll(d)
	os.MkdirAll(d, 0o755)
	if p = newPeer(name, d); p == nil {
		fmt.Fprintf(os.Stderr, "no target %q\n", name)
		os.Exit(2)
	}
	curMu.Lock()
	current = p
	curMu.Unlock()
	return p, p.Start(*nodes)
}

// end stops the current peer and removes its files.
func end(name string) {
	curMu.Lock()
	defer curMu.Unlock()
	if current != nil {
		current.Stop()
		current = nil
	}
	os.RemoveAll(peerDir(name))
}

// one makes one run of one workload.
func one(name string, run int, w string) {
	if !*reuse {
		defer end(name)
	}
	p, err := begin(name)
	if err != nil {
		record(name, w, nil, err)
		return
	}
	topic := fmt.Sprintf("%s-r%d", w, run)
	n := 1
	if w == "w7" {
		n = *topics
	}
	t0 := time.Now()
	if err := p.CreateTopics(topic, n); err != nil {
		record(name, w, nil, err)
		return
	}
	created := time.Since(t0)
	time.Sleep(500 * time.Millisecond)
	awaitQuiet()
	if w == "hold" { // keep the servers up for other load generators
		fmt.Fprintf(os.Stderr, "%s is up for %v\n", name, *e2eDur)
		time.Sleep(*e2eDur)
		return
	}
	if w == "w5" {
		backlogRead(p, topic, func(row string, r result, err error) { record(name, row, r, err) })
		return
	}
	r, err := measure(p, w, topic)
	if err == nil && w == "w7" {
		r["create_s"] = created.Seconds()
	}
	record(name, w, r, err)
}

// median reports the median of each metric across runs, and the range of the main ones.
func median(rs []result) result {
	med := result{}
	for n := range rs[0] {
		var v []float64
		for _, r := range rs {
			v = append(v, r[n])
		}
		slices.Sort(v)
		med[n] = v[len(v)/2]
		if n == "MB_s" || strings.HasSuffix(n, "p99_us") || n == "rec_s" {
			med[n+"_min"], med[n+"_max"] = v[0], v[len(v)-1]
		}
	}
	return med
}

func main() {
	if len(os.Args) > 1 && os.Args[1] == "serve-ceiling" {
		serveCeiling(os.Args[2:])
		return
	}
	flag.Parse()
	sig := make(chan os.Signal, 1)
	signal.Notify(sig, os.Interrupt, syscall.SIGTERM)
	go func() {
		<-sig
		curMu.Lock()
		if current != nil {
			current.Stop()
		}
		os.Exit(130)
	}()
	ts, ws := strings.Split(*targets, ";"), strings.Split(*work, ",")
	if *reuse {
		for _, t := range ts {
			for r := range *runs {
				for _, w := range ws {
					one(t, r, w)
				}
			}
			end(t)
		}
	} else {
		// Interleave the peers so that background noise affects them equally.
		for r := range *runs {
			for _, w := range ws {
				for _, t := range ts {
					one(t, r, w)
				}
			}
		}
	}
	for _, k := range order {
		fmt.Printf("%s %s nodes=%d runs=%d %s\n", k.peer, k.work, *nodes, len(results[k]), show(median(results[k])))
	}
}
